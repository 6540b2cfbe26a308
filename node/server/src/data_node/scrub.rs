//! The background scrub: compares the objects of each shard whose primary is on this node with those of the other
//! replicas. It works page by page, at no more than the configured rate, and at the configured interval for each shard.
//!
//! The replica decides what is compared and what follows from a difference. This file sets the pace, and produces the
//! logs and metrics.

use super::node::Node;
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_proto::ShardId;
use understudy_proto::failure::Failure;
use understudy_proto::limits::SCRUB_PAGE_BYTES;
use understudy_protocol::shard::{ScrubbedPage, ScrubbedReplica};
use understudy_runtime::config::ScrubSettings;

/// The time that the replicas have to compare a page. A replica that is further behind is not compared.
pub const PAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between checks for a shard that is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before repeating a pass that found a difference or was interrupted, and before a new primary's first pass.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Compares one page of a shard whose primary is on this node, updates the metrics, and logs any difference.
pub(super) async fn compare(
    node: &Node,
    shard: ShardId,
    after: Option<Bytes>,
    primary_wins: bool,
) -> Result<ScrubbedPage, Failure> {
    let page = node
        .host
        .scrub(shard, after, SCRUB_PAGE_BYTES, primary_wins, PAGE_TIMEOUT)
        .await?;
    node.counts.scrubs.objects.fetch_add(page.objects, Relaxed);
    node.counts.scrubs.bytes.fetch_add(page.bytes, Relaxed);
    for (replica, result) in &page.copies {
        if let ScrubbedReplica::Differs { objects, keys } = result {
            node.counts.scrubs.differing.fetch_add(*objects, Relaxed);
            tracing::error!(%shard, node = %replica.node, store = %replica.store, objects, ?keys, "scrub: a copy has other objects than its primary; it will be rebuilt if most copies agree with the primary, and otherwise `understudy cluster verify` says how to decide");
        }
    }
    if !page.primary_differs.is_empty() {
        tracing::error!(%shard, keys = ?page.primary_differs, "scrub: more copies agree against this primary than with it; it hands over and will be rebuilt");
    }
    Ok(page)
}

pub(super) async fn run(node: Arc<Node>, settings: ScrubSettings) {
    if settings.bytes_per_second == 0 {
        return;
    }
    let interval = Duration::from_millis(settings.every_ms);
    let rate = settings.bytes_per_second;
    tokio::join!(
        compare_primaries(&node, interval, rate),
        super::self_check::run(&node, interval, rate)
    );
}

async fn compare_primaries(node: &Node, interval: Duration, bytes_per_second: u64) {
    let retry_delay = RETRY_DELAY.min(interval);
    // The time of each shard's next pass, and the key after which that pass resumes.
    let mut due: HashMap<ShardId, (Instant, Option<Bytes>)> = HashMap::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let primaries: Vec<ShardId> = {
            let directory = node.directory.read();
            let ours = directory
                .shards()
                .filter(|(_, entry)| entry.primary == Some(node.me));
            ours.map(|(shard, _)| shard).collect()
        };
        due.retain(|shard, _| primaries.contains(shard));
        for shard in &primaries {
            // The first pass comes soon, because the previous primary may have handed over after a scrub found its data
            // to be wrong. The jitter keeps the shards from starting together.
            let first_delay = retry_delay + interval.div_f64(24.0).mul_f64(jitter(*shard));
            due.entry(*shard)
                .or_insert_with(|| (Instant::now() + first_delay, None));
        }
        let next = due.iter().min_by_key(|(_, (at, _))| *at);
        let Some((shard, (at, after))) = next.map(|(shard, due)| (*shard, due.clone())) else {
            continue;
        };
        if at <= Instant::now() {
            let next = match pass(node, shard, after, bytes_per_second).await {
                PassResult::Clean => (Instant::now() + interval, None),
                // Check again soon, when the replica may be rebuilt or a missing replica may vote.
                PassResult::Different => (Instant::now() + retry_delay, None),
                PassResult::Interrupted(after) => (Instant::now() + retry_delay, after),
            };
            due.insert(shard, next);
        }
    }
}

/// The result of a pass over a shard.
enum PassResult {
    /// All pages were compared, and none differed.
    Clean,
    /// All pages were compared, and some differed.
    Different,
    /// The pass failed after this key.
    Interrupted(Option<Bytes>),
}

/// Returns a fixed pseudo-random number from 0 to 1 for the shard.
fn jitter(shard: ShardId) -> f64 {
    let hash = xxhash_rust::xxh3::xxh3_64(&shard.0.to_be_bytes());
    (hash >> 32) as f64 / f64::from(u32::MAX)
}

/// Compares the shard's pages after the key `after`, at the given rate.
async fn pass(
    node: &Node,
    shard: ShardId,
    mut after: Option<Bytes>,
    bytes_per_second: u64,
) -> PassResult {
    let mut different = false;
    loop {
        let page = match compare(node, shard, after.clone(), false).await {
            Ok(page) => page,
            Err(failure) => {
                tracing::debug!(%shard, %failure, "scrub: pass interrupted; it resumes later");
                return PassResult::Interrupted(after);
            }
        };
        let differs = |result: &ScrubbedReplica| matches!(result, ScrubbedReplica::Differs { .. });
        different |= page.copies.values().any(differs);
        // Even an empty page costs the replicas a message.
        let bytes = page.bytes.max(1_024);
        sleep(Duration::from_secs_f64(
            bytes as f64 / bytes_per_second as f64,
        ))
        .await;
        after = page.next;
        if after.is_none() {
            node.counts.scrubs.passes.fetch_add(1, Relaxed);
            return match different {
                true => PassResult::Different,
                false => PassResult::Clean,
            };
        }
    }
}
