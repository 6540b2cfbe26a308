//! Makes the target's keys equal to the source's keys at one revision. Only differences are written, so a restarted
//! copy loses no work.

use super::CopyJob;
use super::pages::{Page, Pages, is_compacted};
use super::target::{Changes, Target};
use crate::commands::exit::CommandError;
use serde_json::json;
use std::time::{Duration, Instant};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Counts {
    keys: u64,
    written: u64,
    deleted: u64,
}

/// Copies the source's latest revision and returns it. Returns `None` if the source compacted it before everything was
/// read.
pub async fn make_equal(
    job: &CopyJob<'_>,
    target: &mut Target<'_>,
) -> Result<Option<i64>, CommandError> {
    // Keys of leases that were lost until now are rewritten below.
    job.leases.take_lost();
    let source = &job.source.servers;
    let revision = job.source.latest_revision(&job.span).await?;
    let mut pages = Pages::new(source, &job.span, revision);
    let (mut counts, mut reported_at) = (Counts::default(), Instant::now());
    loop {
        let page = match pages.next().await {
            Ok(Some(page)) => page,
            Ok(None) => break,
            Err(status) if is_compacted(&status) => return Ok(None),
            Err(status) => return Err(source.to_error("a list of its keys", &status)),
        };
        counts.keys += page.kvs.len() as u64;
        let (keys, total) = (counts.keys, counts.keys + page.remaining);
        make_page_equal(job, target, page, &mut counts).await?;
        if reported_at.elapsed() >= REPORT_INTERVAL {
            reported_at = Instant::now();
            let facts = json!({ "revision": revision, "keys": keys, "of": total });
            job.report("copying", facts, || format!("{keys} of {total} keys"));
        }
    }
    let Counts {
        keys,
        written,
        deleted,
    } = counts;
    let leases = job.leases.count();
    let facts = json!({ "revision": revision, "keys": keys, "written": written, "deleted": deleted, "leases": leases });
    job.report("copied", facts, || {
        format!("copied revision {revision}: {keys} keys and {leases} leases; {written} keys written, {deleted} deleted")
    });
    Ok(Some(revision))
}

async fn make_page_equal(
    job: &CopyJob<'_>,
    target: &mut Target<'_>,
    page: Page,
    counts: &mut Counts,
) -> Result<(), CommandError> {
    // Take over the leases first. Otherwise a lease from an earlier run could expire unnoticed after its keys were
    // found to exist.
    let leases = page.kvs.iter().map(|found| found.lease);
    job.leases.mirror(leases).await?;
    let expected = page.kvs.into_iter();
    let mut missing: Changes = expected.map(|it| (it.key.clone(), Some(it))).collect();
    let servers = target.servers;
    let mut pages = Pages::new(servers, &page.span, 0);
    let refused = |status| servers.to_error("a list of its keys", &status);
    while let Some(page) = pages.next().await.map_err(refused)? {
        let mut surplus = Changes::new();
        for actual in page.kvs {
            match missing.get(&actual.key).and_then(Option::as_ref) {
                None => drop(surplus.insert(actual.key, None)),
                Some(expected)
                    if expected.value == actual.value && expected.lease == actual.lease =>
                {
                    missing.remove(&actual.key);
                }
                Some(_) => {}
            }
        }
        counts.deleted += surplus.len() as u64;
        target.write(surplus).await?;
    }
    counts.written += missing.len() as u64;
    target.write(missing).await
}
