//! Counts the load on this node's replicas by namespace and by the callers' site, and the latency of updates. The
//! numbers serve to plan where replicas should be.
//!
//! A request only increments counters, in the stripe of its thread.

use crate::stripes::Stripes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::limits::WRITER_SITES_MAX;
use understudy_proto::{NamespaceId, ShardId};
use understudy_protocol::request::Op;
use understudy_protocol::time::Duration;

/// The load on the existing namespaces since the process started.
#[derive(Debug, Default)]
pub struct Usage {
    stripes: Stripes<Stripe>,
    /// The sites that are counted by name. Locked after a stripe, and only for a site that is new to the stripe.
    named: Mutex<FxHashMap<NamespaceId, BTreeSet<String>>>,
}

/// The load that one thread has counted.
#[derive(Debug, Default)]
struct Stripe {
    namespaces: FxHashMap<NamespaceId, Sites>,
    /// The reads and updates of deleted namespaces.
    deleted_requests: u64,
    updates: FxHashMap<ShardId, UpdateTimes>,
    traffic: FxHashMap<NamespaceId, [u64; Traffic::COUNT]>,
}

/// The kinds of traffic that are counted for a whole namespace. `TrafficUsage` in usage.proto defines them.
#[derive(Clone, Copy, Debug)]
pub enum Traffic {
    Http,
    Forwarded,
    UpdateAcrossShards,
    ReadAcrossShards,
    FunctionCall,
    WatchSecond,
}

impl Traffic {
    const COUNT: usize = Traffic::WatchSecond as usize + 1;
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

    pub fn count_traffic(&self, namespace: NamespaceId, kind: Traffic) {
        let mut stripe = self.stripes.own();
        stripe.traffic.entry(namespace).or_default()[kind as usize] += 1;
    }

    pub fn traffic(&self, namespace: NamespaceId, kind: Traffic) -> u64 {
        let of_stripe = |stripe: &Stripe| Some(stripe.traffic.get(&namespace)?[kind as usize]);
        let stripes = self.stripes.all();
        stripes.filter_map(|stripe| of_stripe(&stripe)).sum()
    }

    fn with_site(&self, namespace: NamespaceId, site: &str, add: impl FnOnce(&mut SiteUsage)) {
        let mut stripe = self.stripes.own();
        let sites = stripe.namespaces.entry(namespace).or_default();
        if let Some(usage) = sites.get_mut(site) {
            return add(usage);
        }
        if !site.is_empty()
            && sites.keys().filter(|site| !site.is_empty()).count() < WRITER_SITES_MAX
        {
            let mut named = self.named.lock();
            let named = named.entry(namespace).or_default();
            if named.len() < WRITER_SITES_MAX {
                named.insert(site.to_string());
            }
            for site in named.iter() {
                sites.entry(site.clone()).or_default();
            }
        }
        let site = if sites.contains_key(site) { site } else { "" };
        add(sites.entry(site.to_string()).or_default());
    }

    pub fn sites(&self, namespace: NamespaceId) -> Sites {
        let mut all = Sites::new();
        for stripe in self.stripes.all() {
            for (site, usage) in stripe.namespaces.get(&namespace).into_iter().flatten() {
                all.entry(site.clone()).or_default().add(usage);
            }
        }
        all
    }

    /// Returns the total of reads and updates in all namespaces, including deleted ones.
    pub fn requests(&self) -> u64 {
        let of_stripe = |stripe: &Stripe| {
            stripe.deleted_requests + stripe.namespaces.values().map(requests).sum::<u64>()
        };
        self.stripes.all().map(|stripe| of_stripe(&stripe)).sum()
    }

    /// Drops the counters of deleted namespaces and shards. Counters that a late request recreates are dropped by the
    /// next call.
    pub fn retain(
        &self,
        has_namespace: impl Fn(NamespaceId) -> bool,
        has_shard: impl Fn(ShardId) -> bool,
    ) {
        for mut stripe in self.stripes.all() {
            let stripe = &mut *stripe;
            stripe.namespaces.retain(|namespace, sites| {
                let exists = has_namespace(*namespace);
                if !exists {
                    stripe.deleted_requests += requests(sites);
                }
                exists
            });
            stripe.updates.retain(|shard, _| has_shard(*shard));
            stripe.traffic.retain(|id, _| has_namespace(*id));
        }
        self.named
            .lock()
            .retain(|namespace, _| has_namespace(*namespace));
    }

    /// Records the latency of an update, unless the update failed without an outcome.
    pub(super) fn record_latency(&self, shard: ShardId, Duration(us): Duration, has_outcome: bool) {
        if has_outcome {
            let mut stripe = self.stripes.own();
            let times = stripe.updates.entry(shard).or_default();
            times.count += 1;
            times.us += us;
        }
    }

    /// Returns the sum of the update times of these shards.
    pub fn update_times(&self, shards: impl Iterator<Item = ShardId>) -> UpdateTimes {
        let (shards, mut sum) = (Vec::from_iter(shards), UpdateTimes::default());
        for stripe in self
            .stripes
            .all()
            .filter(|stripe| !stripe.updates.is_empty())
        {
            for times in shards.iter().filter_map(|shard| stripe.updates.get(shard)) {
                sum.count += times.count;
                sum.us += times.us;
            }
        }
        sum
    }
}

impl SiteUsage {
    fn add(&mut self, other: &SiteUsage) {
        self.reads += other.reads;
        self.reads_anywhere += other.reads_anywhere;
        self.keys += other.keys;
        self.updates += other.updates;
        self.operations += other.operations;
        self.writes += other.writes;
        self.written_bytes += other.written_bytes;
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
            // Each read is counted in another stripe.
            std::thread::scope(|scope| {
                drop(scope.spawn(|| usage.count_read(NamespaceId(1), &site, 2, true)))
            });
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
            usage.record_latency(ShardId(7), Duration(1), done);
        }
        let times = usage.update_times([ShardId(7), ShardId(8)].into_iter());
        assert_eq!(times.count, 2);
        usage.retain(|_| true, |shard| shard != ShardId(7));
        let times = usage.update_times([ShardId(7)].into_iter());
        assert_eq!(times, UpdateTimes::default());
    }
}
