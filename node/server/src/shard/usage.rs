//! Counts the load on this node's replicas by namespace and by the callers' site, and the latency of updates. The
//! numbers serve to plan where replicas should be.
//!
//! A request only increments counters, under locks that protect nothing else.

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use understudy_proto::limits::WRITER_SITES_MAX;
use understudy_proto::{NamespaceId, ShardId};
use understudy_protocol::request::Op;
use understudy_protocol::time::{Duration, Instant};
use understudy_runtime::clock;

/// The load on the existing namespaces since the process started.
#[derive(Debug, Default)]
pub struct Usage {
    namespaces: Mutex<FxHashMap<NamespaceId, Sites>>,
    /// The reads and updates of deleted namespaces. Only changed while `namespaces` is locked.
    deleted_requests: AtomicU64,
    updates: Mutex<FxHashMap<ShardId, UpdateTimes>>,
}

/// The load by site name. At most [`WRITER_SITES_MAX`] sites are named, and all others share the empty name.
pub type Sites = BTreeMap<String, SiteUsage>;

/// The load from the callers at one site.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct SiteUsage {
    pub reads: u64,
    /// The reads that any replica may serve.
    pub reads_anywhere: u64,
    /// The number of keys that were read.
    pub keys: u64,
    /// The number of write requests.
    pub updates: u64,
    /// The number of operations in the write requests.
    pub operations: u64,
    /// The number of those operations that change data.
    pub writes: u64,
    pub written_bytes: u64,
}

/// The number of updates and their total latency.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct UpdateTimes {
    pub count: u64,
    /// The total latency in microseconds.
    pub us: u64,
}

impl Usage {
    pub fn count_read(&self, namespace: NamespaceId, site: &str, keys: usize, anywhere: bool) {
        self.with_site(namespace, site, |usage| {
            usage.reads += 1;
            usage.reads_anywhere += u64::from(anywhere);
            usage.keys += keys as u64;
        });
    }

    pub fn count_update(&self, namespace: NamespaceId, site: &str, operations: &[Op]) {
        let writes = operations.iter().filter(|op| !matches!(op, Op::Get { .. }));
        let (count, bytes) =
            writes.fold((0, 0), |(count, bytes), op| (count + 1, bytes + op.size()));
        self.with_site(namespace, site, |usage| {
            usage.updates += 1;
            usage.operations += operations.len() as u64;
            usage.writes += count;
            usage.written_bytes += bytes as u64;
        });
    }

    fn with_site(&self, namespace: NamespaceId, site: &str, add: impl FnOnce(&mut SiteUsage)) {
        let mut namespaces = self.namespaces.lock();
        let sites = namespaces.entry(namespace).or_default();
        if let Some(usage) = sites.get_mut(site) {
            return add(usage);
        }
        let named = sites.keys().filter(|site| !site.is_empty()).count();
        let site = if named < WRITER_SITES_MAX { site } else { "" };
        add(sites.entry(site.to_string()).or_default());
    }

    pub fn sites(&self, namespace: NamespaceId) -> Sites {
        let namespaces = self.namespaces.lock();
        namespaces.get(&namespace).cloned().unwrap_or_default()
    }

    /// Returns the total of reads and updates in all namespaces, including deleted ones.
    pub fn requests(&self) -> u64 {
        let namespaces = self.namespaces.lock();
        self.deleted_requests.load(Relaxed) + namespaces.values().map(requests).sum::<u64>()
    }

    /// Drops the counters of deleted namespaces and shards. Counters that a late request recreates are dropped by the
    /// next call.
    pub fn retain(
        &self,
        has_namespace: impl Fn(NamespaceId) -> bool,
        has_shard: impl Fn(ShardId) -> bool,
    ) {
        self.namespaces.lock().retain(|namespace, sites| {
            let exists = has_namespace(*namespace);
            if !exists {
                self.deleted_requests.fetch_add(requests(sites), Relaxed);
            }
            exists
        });
        self.updates.lock().retain(|shard, _| has_shard(*shard));
    }

    /// Records the latency of an update, unless the update failed without an outcome.
    pub(super) fn record_latency(&self, shard: ShardId, arrived: Instant, has_outcome: bool) {
        if !has_outcome {
            return;
        }
        let Duration(us) = clock::now().since(arrived);
        let mut updates = self.updates.lock();
        let times = updates.entry(shard).or_default();
        times.count += 1;
        times.us += us;
    }

    /// Returns the sum of the update times of these shards.
    pub fn update_times(&self, shards: impl Iterator<Item = ShardId>) -> UpdateTimes {
        let updates = self.updates.lock();
        let times = shards.filter_map(|shard| updates.get(&shard));
        times.fold(UpdateTimes::default(), |sum, times| UpdateTimes {
            count: sum.count + times.count,
            us: sum.us + times.us,
        })
    }
}

fn requests(sites: &Sites) -> u64 {
    let sites = sites.values();
    sites.map(|usage| usage.reads + usage.updates).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn sites_beyond_the_limit_share_one_entry() {
        let usage = Usage::default();
        let put = Op::Put {
            key: Bytes::from_static(b"key"),
            value: Bytes::from_static(b"value"),
        };
        let get = Op::Get {
            key: Bytes::from_static(b"key"),
        };
        for site in 0..WRITER_SITES_MAX + 3 {
            let site = format!("site-{site}");
            usage.count_read(NamespaceId(1), &site, 2, true);
            usage.count_update(NamespaceId(1), &site, &[put.clone(), get.clone()]);
        }
        usage.count_read(NamespaceId(2), "site-0", 1, false);
        let sites = usage.sites(NamespaceId(1));
        assert_eq!(sites.len(), WRITER_SITES_MAX + 1);
        let one = SiteUsage {
            reads: 1,
            reads_anywhere: 1,
            keys: 2,
            updates: 1,
            operations: 2,
            writes: 1,
            written_bytes: 8,
        };
        assert_eq!(sites["site-0"], one);
        assert_eq!((sites[""].reads, sites[""].written_bytes), (3, 24));
        let requests = 2 * (WRITER_SITES_MAX as u64 + 3) + 1;
        assert_eq!(usage.requests(), requests);
        usage.retain(|namespace| namespace == NamespaceId(2), |_| true);
        assert!(usage.sites(NamespaceId(1)).is_empty());
        assert_eq!(usage.sites(NamespaceId(2)).len(), 1);
        assert_eq!(usage.requests(), requests, "it never falls");
    }

    #[test]
    fn only_completed_updates_are_timed() {
        let usage = Usage::default();
        for done in [true, false, true] {
            usage.record_latency(ShardId(7), clock::now(), done);
        }
        let times = usage.update_times([ShardId(7), ShardId(8)].into_iter());
        assert_eq!(times.count, 2);
        usage.retain(|_| true, |shard| shard != ShardId(7));
        let times = usage.update_times([ShardId(7)].into_iter());
        assert_eq!(times, UpdateTimes::default());
    }
}
