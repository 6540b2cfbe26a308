//! Makes the keys here those that the source had at one revision. Only what differs is written, so a copy that begins again loses no work.

use super::Copying;
use super::pages::{Page, Pages, is_compacted};
use super::target::{Changes, Target};
use crate::commands::exit::CommandError;
use serde_json::json;
use std::time::{Duration, Instant};

const TELL_EVERY: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Counts {
    keys: u64,
    written: u64,
    deleted: u64,
}

/// The revision. `None`: the source compacted it before all was read.
pub async fn make_equal(
    copying: &Copying<'_>,
    target: &mut Target<'_>,
) -> Result<Option<i64>, CommandError> {
    // What was lost until now is written again below.
    copying.leases.take_lost();
    let source = &copying.source.servers;
    let revision = copying.source.newest(&copying.span).await?;
    let mut pages = Pages::new(source, &copying.span, revision);
    let (mut counts, mut told) = (Counts::default(), Instant::now());
    loop {
        let page = match pages.next().await {
            Ok(Some(page)) => page,
            Ok(None) => break,
            Err(status) if is_compacted(&status) => return Ok(None),
            Err(status) => return Err(source.refused("a list of its keys", &status)),
        };
        counts.keys += page.found.len() as u64;
        let (keys, all) = (counts.keys, counts.keys + page.left);
        make_page_equal(copying, target, page, &mut counts).await?;
        if told.elapsed() >= TELL_EVERY {
            told = Instant::now();
            let facts = json!({ "revision": revision, "keys": keys, "of": all });
            copying.tell("copying", facts, || format!("{keys} of {all} keys"));
        }
    }
    let Counts {
        keys,
        written,
        deleted,
    } = counts;
    let leases = copying.leases.count();
    let facts = json!({ "revision": revision, "keys": keys, "written": written, "deleted": deleted, "leases": leases });
    copying.tell("copied", facts, || {
        format!("copied revision {revision}: {keys} keys and {leases} leases; {written} keys written, {deleted} deleted")
    });
    Ok(Some(revision))
}

async fn make_page_equal(
    copying: &Copying<'_>,
    target: &mut Target<'_>,
    page: Page,
    counts: &mut Counts,
) -> Result<(), CommandError> {
    // First: a lease of an earlier run must not end unnoticed after its keys were found to be there.
    let leases = page.found.iter().map(|found| found.lease);
    copying.leases.bring_over(leases).await?;
    let wanted = page.found.into_iter();
    let mut missing: Changes = wanted.map(|it| (it.key.clone(), Some(it))).collect();
    let here = target.servers;
    let mut pages = Pages::new(here, &page.span, 0);
    let refused = |status| here.refused("a list of its keys", &status);
    while let Some(page) = pages.next().await.map_err(refused)? {
        let mut surplus = Changes::new();
        for found in page.found {
            match missing.get(&found.key).and_then(Option::as_ref) {
                None => drop(surplus.insert(found.key, None)),
                Some(wanted) if wanted.value == found.value && wanted.lease == found.lease => {
                    missing.remove(&found.key);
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
