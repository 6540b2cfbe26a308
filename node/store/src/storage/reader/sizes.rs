//! How much a store takes, on the disk and in memory.

use crate::storage::keys::{self, Family};
use crate::storage::open::Database;
use understudy_proto::ShardId;

/// Bytes on disk, about: what is still in memory or dead and not yet compacted is not counted exactly.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sizes {
    pub objects: u64,
    pub log: u64,
    pub dedup: u64,
    pub orphans: u64,
}

impl Database {
    /// How much the parts of a shard take on disk.
    pub fn sizes(&self, shard: ShardId) -> Sizes {
        let of = |family| {
            let range = keys::of_shard(shard);
            let range = rocksdb::Range::new(&range.from, &range.to);
            self.db
                .get_approximate_sizes_cf(self.family(family), &[range])[0]
        };
        Sizes {
            objects: of(Family::Objects),
            log: of(Family::Log),
            dedup: of(Family::Dedup),
            orphans: of(Family::Orphans),
        }
    }

    /// About how many keys a family has, over all shards.
    pub fn estimated_keys(&self, family: Family) -> u64 {
        let estimate = rocksdb::properties::ESTIMATE_NUM_KEYS;
        let found = self.db.property_int_value_cf(self.family(family), estimate);
        let dedup_memtable = match family {
            Family::Dedup => self.dedup_memtable.len() as u64,
            _ => 0,
        };
        let stored = found.ok().flatten().unwrap_or(0) + dedup_memtable;
        stored.saturating_add_signed(self.deferred.keys(family))
    }

    /// Memory of the block cache, memtables included.
    pub fn memory(&self) -> u64 {
        self.cache.get_usage().max(self.write_buffers.get_usage()) as u64
    }
}
