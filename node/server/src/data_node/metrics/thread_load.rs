//! Finds the shards that keep a data thread busy while another thread is idle. Such a shard's namespace would gain from more
//! shards.

use crate::data_node::node::Node;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_proto::{NamespaceId, ShardId};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);
/// A thread below this load, in percent, could take over a part of a shard's work.
const IDLE_BELOW: u32 = 50;

/// For each namespace with such a shard, the load of that shard's thread in percent.
pub type ThreadLoads = BTreeMap<NamespaceId, u32>;

/// A local primary's work during one interval.
struct Writes {
    shard: ShardId,
    thread: usize,
    records: u64,
}

pub(super) async fn run(node: Arc<Node>) {
    let runtimes = node.host.runtimes();
    let busy_times = || {
        let times = runtimes
            .iter()
            .map(|it| it.metrics().worker_total_busy_duration(0));
        times.collect::<Vec<Duration>>()
    };
    let mut versions = HashMap::new();
    loop {
        let (began, before) = (Instant::now(), busy_times());
        sleep(SAMPLE_INTERVAL).await;
        let percent = |(after, before): (Duration, Duration)| {
            ((after - before).div_duration_f64(began.elapsed()) * 100.0).min(100.0) as u32
        };
        let loads = Vec::from_iter(busy_times().into_iter().zip(before).map(percent));
        let (earlier, mut writes) = (std::mem::take(&mut versions), Vec::new());
        for primary in node.host.primaries().await {
            let (shard, version) = (primary.shard, primary.applied.version.0);
            versions.insert(shard, version);
            writes.push(Writes {
                shard,
                thread: node.host.thread_index(shard),
                records: earlier
                    .get(&shard)
                    .map_or(0, |it| version.saturating_sub(*it)),
            });
        }
        let (directory, mut by_namespace) = (node.directory.read(), ThreadLoads::new());
        for (shard, load) in hot_shards(&loads, &writes) {
            if let Some(row) = directory.shard(shard) {
                let highest = by_namespace.entry(row.namespace).or_default();
                *highest = load.max(*highest);
            }
        }
        *node.metrics.thread_loads.lock() = by_namespace;
    }
}

/// Returns the shards that had most of their thread's writes, each with the thread's load.
fn hot_shards(loads: &[u32], writes: &[Writes]) -> Vec<(ShardId, u32)> {
    let mut totals = vec![0; loads.len()];
    for it in writes {
        totals[it.thread] += it.records;
    }
    let has_idle_thread = |own: usize| {
        let mut others = loads
            .iter()
            .enumerate()
            .filter(|(thread, _)| *thread != own);
        others.any(|(_, load)| *load < IDLE_BELOW)
    };
    let hot = writes
        .iter()
        .filter(|it| 2 * it.records > totals[it.thread] && has_idle_thread(it.thread));
    hot.map(|it| (it.shard, loads[it.thread])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_hot_if_it_dominates_its_thread_and_another_thread_is_idle() {
        let hot = |loads: &[u32], records: [u64; 2]| {
            let writes = [0, 1].map(|it| Writes {
                shard: ShardId(it as u64),
                thread: 0,
                records: records[it],
            });
            hot_shards(loads, &writes)
        };
        assert_eq!(hot(&[95, 10], [10, 900]), [(ShardId(1), 95)]);
        assert_eq!(hot(&[95, 10], [450, 450]), []);
        assert_eq!(hot(&[95, 90], [10, 900]), []);
        assert_eq!(hot(&[95], [10, 900]), []);
    }
}
