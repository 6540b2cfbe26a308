//! Estimates of a store's size on disk and in memory.

use crate::storage::keys::{self, Family};
use crate::storage::open::Database;
use understudy_proto::ShardId;

/// Approximate bytes on disk. Data in memory, and deleted data that is not compacted yet, make them inexact.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sizes {
    pub objects: u64,
    pub log: u64,
    pub dedup: u64,
    pub orphans: u64,
}

impl Database {
    /// Estimates the disk space of a shard in each family.
    pub fn sizes(&self, shard: ShardId) -> Sizes {
        let estimate = |family| {
            let range = keys::of_shard(shard);
            let range = rocksdb::Range::new(&range.from, &range.to);
            self.db
                .get_approximate_sizes_cf(self.family(family), &[range])[0]
        };
        Sizes {
            objects: estimate(Family::Objects),
            log: estimate(Family::Log),
            dedup: estimate(Family::Dedup),
            orphans: estimate(Family::Orphans),
        }
    }

    /// Estimates the number of keys in a family, over all shards. In the log a key may hold many records.
    pub fn estimated_keys(&self, family: Family) -> u64 {
        let estimate = rocksdb::properties::ESTIMATE_NUM_KEYS;
        let in_db = self.db.property_int_value_cf(self.family(family), estimate);
        let dedup_memtable = match family {
            Family::Dedup => self.dedup_memtable.len() as u64,
            _ => 0,
        };
        let stored = in_db.ok().flatten().unwrap_or(0) + dedup_memtable;
        stored.saturating_add_signed(self.deferred.keys(family))
    }

    /// Memory of the block cache, memtables included.
    pub fn memory(&self) -> u64 {
        self.cache.get_usage().max(self.write_buffers.get_usage()) as u64
    }
}
