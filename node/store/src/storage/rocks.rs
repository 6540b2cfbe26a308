//! The open RocksDB instance: its families, the writes that bypass its log, and its properties.

use super::changes::{self, Change, Encoded, LogChange};
use super::keys::{self, Family, KeyRange, StoreKey};
use super::report::WriteFailure;
use super::view::LogEnds;
use crate::journal::Checkpoint;
use rocksdb::{
    BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, LiveFile, ReadOptions, ReadTier,
    WriteBatch, WriteOptions,
};
use rustc_hash::FxHashSet;
use std::ops::Deref;
use understudy_proto::failure::Reason;

pub(super) struct Rocks {
    pub db: DB,
    pub log_ends: LogEnds,
}

impl Deref for Rocks {
    type Target = DB;

    fn deref(&self) -> &DB {
        &self.db
    }
}

impl Rocks {
    pub fn family(&self, family: Family) -> &ColumnFamily {
        self.cf_handle(family.name())
            .expect("every family was opened")
    }

    /// The only write that bypasses RocksDB's log. It always changes `meta`, which orders the flushes
    /// (`durability.rs`).
    pub fn write_to_memory(
        &self,
        mut out: WriteBatch,
        checkpoint: Option<Checkpoint>,
    ) -> Result<(), rocksdb::Error> {
        self.put_checkpoint_or_probe(&mut out, checkpoint);
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.write_opt(out, &options)
    }

    /// Writes the batch through RocksDB's log, and syncs that. An empty batch is a probe of the disk.
    pub fn write_to_wal(
        &self,
        mut out: WriteBatch,
        checkpoint: Option<Checkpoint>,
    ) -> Result<(), rocksdb::Error> {
        if checkpoint.is_some() || out.is_empty() {
            self.put_checkpoint_or_probe(&mut out, checkpoint);
        }
        let mut options = WriteOptions::default();
        options.set_sync(true);
        self.write_opt(out, &options)
    }

    fn put_checkpoint_or_probe(&self, out: &mut WriteBatch, checkpoint: Option<Checkpoint>) {
        let meta = self.family(Family::Meta);
        match checkpoint {
            Some(at) => out.put_cf(meta, keys::store(StoreKey::Journal), at.encode()),
            None => out.put_cf(meta, keys::store(StoreKey::Probe), b""),
        }
    }

    /// Reads a store-wide value. [`ReadTier::Persisted`] gives the value that a start would find before any replay.
    pub fn store_value(
        &self,
        key: StoreKey,
        tier: ReadTier,
    ) -> Result<Option<Vec<u8>>, rocksdb::Error> {
        let mut options = ReadOptions::default();
        options.set_read_tier(tier);
        self.get_cf_opt(self.family(Family::Meta), keys::store(key), &options)
    }

    /// Converts a round into the form of formats below 13: each record and each object under its own key.
    pub fn batch_of(&self, round: &Encoded) -> WriteBatch {
        let mut out = WriteBatch::with_capacity_bytes(2 * round.bytes().len());
        let families = Family::ALL.map(|family| self.family(family));
        let mut object = Vec::new();
        for entry in round.entries() {
            let (shard, family) = (entry.shard, families[entry.family as usize]);
            match entry.change() {
                Change::Key(key, Some(value)) => out.put_cf(family, key, value),
                Change::Key(key, None) => out.delete_cf(family, key),
                Change::Patch(..) => unreachable!("these formats have no patches"),
                Change::Put(put) => {
                    let key = keys::record(shard, put.generation, put.version);
                    out.put_cf(family, key, put.record);
                    object.clear();
                    changes::view_of(put.record).encode_object(&mut object);
                    let objects = families[Family::Objects as usize];
                    out.put_cf(objects, put.object_key(shard), &object);
                }
                Change::Log(generation, LogChange::Append(version, record)) => {
                    out.put_cf(family, keys::record(shard, generation, version), record);
                }
                Change::Log(generation, LogChange::Remove(version)) => {
                    out.delete_cf(family, keys::record(shard, generation, version));
                }
                Change::Range(..) | Change::Log(..) | Change::DropLogs => {
                    let range = entry.deleted_range().expect("it deletes a range");
                    out.delete_range_cf(family, &range.from, &range.to);
                }
            }
        }
        out
    }

    /// Compacts the SST files with keys from `from` to `to` in all levels, which removes their dead data. `None` is
    /// unbounded. May flush first, without checking the free space.
    pub fn rewrite(
        &self,
        family: Family,
        from: Option<&[u8]>,
        to: Option<&[u8]>,
    ) -> Result<(), WriteFailure> {
        let is_inside = |file: &LiveFile| {
            file.start_key.as_deref() >= from && (to.is_none() || file.end_key.as_deref() <= to)
        };
        let old = self.table_files(family)?.into_iter().filter(is_inside);
        let old: FxHashSet<String> = old.map(|file| file.name).collect();
        // Returns the first old file that is left. The library does not report a failed compaction in any other way.
        let compact = |from: Option<&[u8]>, last_level: BottommostLevelCompaction| {
            let mut options = CompactOptions::default();
            options.set_bottommost_level_compaction(last_level);
            self.compact_range_cf_opt(self.family(family), from, to, &options);
            self.table_files(family).map(|files| {
                let left = files.into_iter().filter(|file| old.contains(&file.name));
                left.min_by(|a, b| a.start_key.cmp(&b.start_key))
            })
        };
        // `ForceOptimized` writes no file of the last level twice, but ends early at a long series of new files.
        let Some(left) = compact(from, BottommostLevelCompaction::ForceOptimized)? else {
            return Ok(());
        };
        match compact(left.start_key.as_deref(), BottommostLevelCompaction::Force)? {
            None => Ok(()),
            Some(file) => Err(WriteFailure {
                reason: Reason::StorageFailed,
                message: format!(
                    "RocksDB did not compact store{}; see store/LOG in the data directory",
                    file.name
                ),
            }),
        }
    }

    /// Lists the SST files of a family.
    pub fn table_files(&self, family: Family) -> Result<Vec<LiveFile>, rocksdb::Error> {
        let mut files = self.live_files()?;
        files.retain(|file| file.column_family_name == family.name());
        Ok(files)
    }

    pub fn int_properties(&self, name: &str) -> [u64; Family::ALL.len()] {
        Family::ALL.map(|family| self.int_property(family, name))
    }

    pub fn int_property(&self, family: Family, name: &str) -> u64 {
        self.property(family, name).trim().parse().unwrap_or(0)
    }

    pub fn property(&self, family: Family, name: &str) -> String {
        let value = self.property_value_cf(self.family(family), name);
        value.ok().flatten().unwrap_or_default()
    }
}

/// Returns read options for a range. `fill_cache` allows the blocks that are read to enter the cache and evict others.
pub(super) fn bounds(range: &KeyRange, fill_cache: bool) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(range.from.clone());
    options.set_iterate_upper_bound(range.to.clone());
    options.fill_cache(fill_cache);
    options
}
