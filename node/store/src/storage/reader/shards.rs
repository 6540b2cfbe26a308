//! Lists the replicas in a store, and loads the state that each needs to start. A replica's data belongs to its *live*
//! generation, or to the *staged* one that a rebuild is filling.

use super::{Order, corrupt, current, unknown_key};
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::open::Database;
use crate::storage::rocks::bounds;
use std::collections::BTreeSet;
use understudy_proto::{ShardId, Version};
use understudy_protocol::codec::Malformed;
use understudy_protocol::record::EncodedRecord;
use understudy_protocol::store::{Generation, Meta, Saved, StoreError, Stored};

impl Database {
    /// Loads the state of a starting replica.
    pub fn open_shard(&self, shard: ShardId) -> Result<Saved, StoreError> {
        let orphans = self.count_orphans(shard)?;
        let Some(bytes) = self.get(Family::Meta, &keys::meta(shard))? else {
            return self.without_meta(shard, orphans);
        };
        let mut meta =
            Meta::decode(&bytes).map_err(|e| corrupt(Family::Meta, &keys::meta(shard), e))?;
        let staged = meta.staging.as_ref().map(|s| s.contents.generation);
        let staged_last = match staged.map(|generation| self.last_record(shard, generation)) {
            None => None,
            Some(Err(StoreError::Corrupt(what))) => {
                // Staged data can be fetched again. Its remains are dropped when the next rebuild starts.
                tracing::warn!(%shard, "store: discarding the corrupt staged data of a rebuild: {what}");
                meta.staging = None;
                None
            }
            Some(last) => last?,
        };
        Ok(Saved {
            last: self.last_record(shard, meta.live.generation)?,
            staged_last,
            orphans,
            meta,
        })
    }

    /// Returns the error that kept some of the replica's dedup entries from being rebuilt from its log.
    pub fn log_damage(&self, shard: ShardId) -> Option<StoreError> {
        self.dedup_memtable.damage(shard)
    }

    /// Returns a function that reads some records from a version on. After it has hit corruption, it returns records
    /// one by one and skips unreadable ones.
    pub(in crate::storage) fn readable_records(
        &self,
        shard: ShardId,
        generation: Generation,
        bytes_max: usize,
    ) -> impl FnMut(Version) -> Result<Vec<EncodedRecord>, StoreError> {
        let mut one_by_one_upto = None;
        move |from| {
            let end = match one_by_one_upto {
                Some(end) => end,
                None => match self.records(shard, generation, from, bytes_max) {
                    Err(error @ StoreError::Corrupt(_)) => {
                        let last = self.last_record(shard, generation)?.ok_or(error)?;
                        *one_by_one_upto.insert(last.position.version)
                    }
                    read => return read,
                },
            };
            for version in (from.0..=end.0).map(Version) {
                match self.record(shard, generation, version) {
                    Ok(None) | Err(StoreError::Corrupt(_)) => {}
                    read => return Ok(read?.into_iter().collect()),
                }
            }
            Ok(Vec::new())
        }
    }

    /// Loads a shard without metadata. Data without metadata is corruption, because the replica's promise would be
    /// lost.
    fn without_meta(&self, shard: ShardId, orphans: u64) -> Result<Saved, StoreError> {
        for family in [Family::Objects, Family::Log, Family::Dedup] {
            if self.has_any(shard, family)? {
                let missing = Malformed("missing beside data");
                return Err(corrupt(Family::Meta, &keys::meta(shard), missing));
            }
        }
        Ok(Saved {
            meta: Meta::empty(),
            last: None,
            staged_last: None,
            orphans,
        })
    }

    fn has_any(&self, shard: ShardId, family: Family) -> Result<bool, StoreError> {
        let view = self.view(shard, &[family]);
        if family == Family::Log {
            return view.has_records();
        }
        let first = view.first(family, &keys::of_shard(shard), Order::Ascending, |_, _| {
            Ok(())
        })?;
        Ok(first.is_some())
    }

    fn last_record(
        &self,
        shard: ShardId,
        generation: Generation,
    ) -> Result<Option<EncodedRecord>, StoreError> {
        self.view(shard, &[Family::Log]).last_record(generation)
    }

    /// Returns the shards that have any stored data.
    pub fn shards(&self) -> Result<Vec<ShardId>, StoreError> {
        // Read the deferred changes first, so that changes that are drained in between are found in RocksDB.
        let changed = BTreeSet::from_iter(self.deferred.changed());
        let (mut shards, mut undecided) = (BTreeSet::new(), Vec::from_iter(changed.clone()));
        for family in Family::ALL {
            let stored = self.shards_in_rocksdb(family)?.into_iter();
            shards.extend(stored.filter(|shard| !changed.contains(&(*shard, family))));
        }
        // A log is only read if nothing else shows the shard, because its last record may be corrupt.
        undecided.sort_by_key(|(_, family)| *family == Family::Log);
        for (shard, family) in undecided {
            let is_undecided = shard != keys::NO_SHARD && !shards.contains(&shard);
            if is_undecided && self.has_any(shard, family)? {
                shards.insert(shard);
            }
        }
        Ok(Vec::from_iter(shards))
    }

    fn shards_in_rocksdb(&self, family: Family) -> Result<Vec<ShardId>, StoreError> {
        // Keys before the first shard id belong to no shard.
        let all = KeyRange {
            from: keys::meta(keys::FIRST_SHARD).to_vec(),
            to: keys::meta(keys::NO_SHARD).to_vec(),
        };
        let (handle, options) = (self.family(family), bounds(&all, true));
        let mut iterator = self.db.raw_iterator_cf_opt(handle, options);
        iterator.seek_to_first();
        let mut shards = Vec::new();
        while let Some((key, _)) = current(&iterator, family)? {
            let shard = keys::shard_of(key).map_err(|e| unknown_key(family, key, e))?;
            let shard = shard.expect("the range ends before NO_SHARD");
            shards.push(shard);
            iterator.seek(keys::of_shard(shard).to);
        }
        Ok(shards)
    }

    fn count_orphans(&self, shard: ShardId) -> Result<u64, StoreError> {
        let mut count = 0;
        let view = self.view(shard, &[Family::Orphans]);
        view.each(Family::Orphans, &keys::of_shard(shard), &mut |_, _| {
            count += 1;
            Ok(true)
        })?;
        Ok(count)
    }
}
