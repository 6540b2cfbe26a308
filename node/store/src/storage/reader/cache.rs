//! Finds out whether a lookup would read a file, and loads its blocks into the cache. Neither step returns data, so a
//! wrong result only costs time.

use crate::storage::database::Database;
use crate::storage::keys::{self, Family, Key};
use crate::storage::tuning::FILTER_BITS_PER_KEY;
use rocksdb::{ReadOptions, ReadTier};
use std::sync::LazyLock;
use understudy_proto::{RequestId, ShardId};
use understudy_protocol::store::Generation;

/// A read of one stored key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Lookup(Family, Key);

impl Lookup {
    pub fn object(shard: ShardId, generation: Generation, key: &[u8]) -> Lookup {
        Lookup(Family::Objects, keys::inline_object(shard, generation, key))
    }

    pub fn dedup(shard: ShardId, generation: Generation, id: RequestId) -> Lookup {
        Lookup(
            Family::Dedup,
            Key::from(&keys::dedup(shard, generation, id)),
        )
    }
}

impl Database {
    pub fn is_cached(&self, Lookup(family, key): &Lookup) -> bool {
        static CACHE_ONLY: LazyLock<ReadOptions> = LazyLock::new(|| {
            let mut options = ReadOptions::default();
            options.set_read_tier(ReadTier::BlockCache);
            options
        });
        // The closure never succeeds, so that its result is not remembered as an absent key.
        let deferred = self.deferred.get_or(*family, key, || Err(()));
        deferred.is_ok()
            || self
                .db
                .get_pinned_cf_opt(self.family(*family), key, &CACHE_ONLY)
                .is_ok()
    }

    /// Returns the size of the value. Ignores errors, because the read that follows reports them.
    pub fn load(&self, Lookup(family, key): &Lookup) -> usize {
        let value = self.db.get_pinned_cf(self.family(*family), key);
        value.ok().flatten().map_or(0, |it| it.len())
    }

    /// Estimates the cache that the filters of the dedup entries need, so that a new idempotency key reads no file.
    pub fn dedup_filter_bytes(&self) -> u64 {
        self.estimated_keys(Family::Dedup) * FILTER_BITS_PER_KEY / 8
    }

    /// Returns the number of files that reads need to keep open.
    pub fn data_files(&self) -> u64 {
        let levels = (0..7).map(|level| format!("rocksdb.num-files-at-level{level}"));
        let names = levels.chain(["rocksdb.num-blob-files".to_string()]);
        names.flat_map(|name| self.db.int_properties(&name)).sum()
    }
}
