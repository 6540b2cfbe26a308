//! [`Database`] owns the parts of an open store, and lends them to the modules that sync, drain, flush and read.
//!
//! This file has the commit of a round (group commit), the lookups on which reads build, and the shutdown. `open.rs`
//! constructs a `Database`, and `reader.rs` has its public reads.

use super::changes::Changes;
use super::commit::{encoded_bytes, put_change, put_dedup_flush};
use super::compaction_requests::CompactionRequests;
use super::damage;
use super::dead_ranges::DeadRanges;
use super::decode::read_error;
use super::dedup_memtable::DedupMemtable;
use super::deferred::{Deferred, Value};
use super::deletions::DeletionTally;
use super::disk_space::{Disk, DiskUsage};
use super::drain::Draining;
use super::durability::{Durability, Syncing};
use super::feature_level::StoredLevel;
use super::flush::Flushing;
use super::keys::{Family, KeyRange};
use super::pace::Backlog;
use super::report::WriteFailure;
use super::rocks::Rocks;
use super::view::ReadView;
use crate::journal;
use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::ReadOptions;
use rocksdb::{Cache, WriteBufferManager};
use std::fmt;
use std::fs::File;
use std::io;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use understudy_proto::ShardId;
use understudy_protocol::features::{Feature, FeatureLevel};
use understudy_protocol::store::{Batch, Page, StoreChange, StoreError};

/// One open store. Reads go to it directly (`reader.rs`), writes through the one [`super::Writer`].
pub struct Database {
    pub(super) db: Rocks,
    pub(super) cache: Cache,
    pub(super) write_buffers: WriteBufferManager,
    pub(super) disk: Disk,
    /// The deleted key ranges that a compaction could reclaim.
    pub(super) dead: DeadRanges,
    /// True if replicas were dropped, and their remains may still be in the memtables.
    pub(super) dropped: AtomicBool,
    /// True if blob files may hold dropped logs that no compaction has seen yet. That is so after every start.
    pub(super) has_dropped_logs: AtomicBool,
    /// True if data was deleted since the reclaimer last drained.
    pub(super) has_new_deletions: AtomicBool,
    /// The changes since the reclaimer last took the tally.
    pub(super) deletions: Mutex<DeletionTally>,
    pub(super) written_bytes: AtomicU64,
    /// Served while a [`super::Writer`] exists.
    pub compactions: CompactionRequests,
    /// The limit of the writer's queue.
    pub(super) queue_bytes: usize,
    /// The approximate temporary disk space that one compaction needs.
    pub(super) compaction_bytes: u64,
    pub(super) durability: Mutex<Durability>,
    pub(super) journal_settings: journal::Settings,
    /// The description of corruption that was recorded before the store was opened.
    pub(super) damage: Option<String>,
    pub(super) level: StoredLevel,
    /// The changes that are durable in the journal but not yet in RocksDB.
    pub(super) deferred: Deferred,
    pub(super) dedup_memtable: DedupMemtable,
    /// Released when the process ends, however it ends. Declared last: it is dropped after the store is closed.
    pub(super) _lock: File,
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Database({})", self.disk.dir.display())
    }
}

impl Database {
    /// Writes the batches atomically and syncs them. Without batches, writes a probe that tests the disk.
    pub(super) fn write_synced<'a>(
        &self,
        batches: impl Iterator<Item = &'a Batch> + Clone,
    ) -> Result<(), WriteFailure> {
        let mut out = Changes::with_capacity(batches.clone().map(encoded_bytes).sum());
        let may_defer = self.level.durable().has(Feature::EntriesInLog);
        let dedup_flush = self.dedup_memtable.plan_flush(batches.clone(), may_defer);
        put_dedup_flush(&dedup_flush, &mut out);
        let (mut has_drop, mut has_deletion) = (false, false);
        let mut deletions = DeletionTally::default();
        for batch in batches.clone() {
            let with_dedup = dedup_flush.writes_entries(batch.shard);
            for change in &batch.changes {
                put_change(batch.shard, change, with_dedup, &mut out);
                deletions.count(change);
                match change {
                    StoreChange::DropGeneration { .. } | StoreChange::DropReplica => {
                        has_drop = true
                    }
                    StoreChange::InChild { changes, .. } => {
                        has_drop |= matches!(changes[..], [StoreChange::DropGeneration { .. }, ..]);
                    }
                    StoreChange::PutObject { object: None, .. }
                    | StoreChange::TrimLog { .. }
                    | StoreChange::DropOrphan { .. } => has_deletion = true,
                    _ => {}
                }
            }
        }
        let new_level = self.level.put_level(&mut out);
        let bytes = out.encoded_bytes() as u64;
        self.sync(out, new_level.unwrap_or(self.level.durable()))?;
        if let Some(new_level) = new_level {
            self.level.set_durable_level(new_level);
        }
        self.written_bytes.fetch_add(bytes, Relaxed);
        if has_drop || has_deletion {
            self.has_new_deletions.store(true, Relaxed);
        }
        // After the flag, so that the reclaimer drains every deletion that it has counted.
        self.deletions.lock().add(deletions);
        if has_drop {
            self.dropped.store(true, Relaxed);
            self.has_dropped_logs.store(true, Relaxed);
        }
        self.dedup_memtable.on_durable(dedup_flush, batches);
        Ok(())
    }

    /// Returns and clears the flag that replicas were dropped, so that the caller flushes their remains. The flag stays
    /// set while the disk lacks the space for that.
    pub(super) fn take_dropped(&self) -> bool {
        self.dropped.load(Relaxed)
            && self.flushing().flush_fits()
            && self.dropped.swap(false, Relaxed)
    }

    /// Returns the most that one compaction of the family writes, without moving blobs, before it frees its input.
    pub(super) fn compaction_space(&self, family: Family) -> u64 {
        let inputs = [
            "rocksdb.live-sst-files-size",
            "rocksdb.cur-size-all-mem-tables",
        ];
        let bytes: u64 = inputs
            .map(|name| self.db.int_property(family, name))
            .iter()
            .sum();
        self.compaction_bytes.min(bytes + bytes / 4)
    }

    /// Writes and syncs a repair from the startup check. Only allowed before a [`super::Writer`] exists.
    pub fn repair(&self, batch: &Batch) -> Result<(), WriteFailure> {
        self.write_synced(std::iter::once(batch))
    }

    /// Records that the cluster has reached this level. Batches submitted from now on are not durable before the level
    /// is. The new features may be used once [`understudy_protocol::store::Stored::feature_level`] returns the level.
    pub fn raise_feature_level(&self, to: FeatureLevel) {
        self.level.raise(to);
    }

    /// Flushes everything that is durable, so that the next start has nothing to replay. Blocks until the flush has ended. Returns false
    /// if the flush was skipped for lack of free space.
    pub fn flush_all(&self) -> Result<bool, WriteFailure> {
        self.drain()?;
        Ok(self.flush(true)?)
    }

    /// Flushes, and cancels compactions, which could delay the exit for minutes. Replaces RocksDB's own flush at shutdown, which does not
    /// check the free space.
    pub(super) fn stop_background_work(&self) {
        if self.syncing().has_journal()
            && let Err(error) = self.flush(true)
        {
            tracing::debug!(%error, "the store was not flushed before closing");
        }
        self.db.cancel_all_background_work(false);
    }

    /// Returns the description of the damage that was recorded before this process opened the store.
    pub fn damage(&self) -> Option<&str> {
        self.damage.as_deref()
    }

    /// Durably marks the store as damaged. Takes effect at the next open.
    pub fn mark_damaged(&self, reason: &str) -> io::Result<()> {
        damage::write_marker(&self.disk.dir, reason)
    }

    pub fn disk_usage(&self) -> io::Result<DiskUsage> {
        self.disk.disk_usage()
    }

    /// Returns the disk space of the whole store.
    pub fn bytes_on_disk(&self) -> u64 {
        self.disk.bytes_of(|_| true)
    }

    /// Estimates the disk space that the store would need after a compaction. Deleted data counts until RocksDB has
    /// compacted its keys.
    pub fn bytes_in_use(&self) -> u64 {
        let sum = |name| self.db.int_properties(name).into_iter().sum::<u64>();
        let in_files = sum("rocksdb.live-sst-files-size") + sum("rocksdb.live-blob-file-size");
        let in_memory = sum("rocksdb.cur-size-all-mem-tables") + self.deferred.young_bytes() as u64;
        in_files.saturating_sub(sum("rocksdb.live-blob-file-garbage-size")) + in_memory
    }

    /// Returns the bytes of all changes since the store was opened.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Relaxed)
    }

    /// Returns the bytes of the batches that wait for the writer.
    pub fn queued_bytes(&self) -> u64 {
        self.disk.gauge.queued()
    }

    /// Changes the capacity of the cache, which includes the memtables. Evicts blocks if necessary.
    pub fn set_cache_bytes(&self, bytes: usize) {
        self.cache.clone().set_capacity(bytes);
    }

    pub(super) fn write_buffer_bytes(&self) -> u64 {
        self.write_buffers.get_buffer_size() as u64
    }

    pub fn backlog(&self) -> Backlog {
        // This property excludes flushed memtables that readers still hold.
        let memtables = self.db.int_properties("rocksdb.cur-size-all-mem-tables");
        let budget = self.write_buffer_bytes().max(1);
        let max_of = |name| self.db.int_properties(name).into_iter().max().unwrap_or(0);
        Backlog {
            memtables_percent: memtables.iter().sum::<u64>() * 100 / budget,
            files: max_of("rocksdb.num-files-at-level0"),
            compaction_bytes: max_of("rocksdb.estimate-pending-compaction-bytes"),
        }
    }

    /// Returns how often RocksDB stalled writes by itself. With the store's options it never does.
    pub fn stalls(&self) -> u64 {
        let stalls_of = |family| {
            let stats = self.db.property(family, "rocksdb.cf-write-stall-stats");
            let totals = stats.split(", ").filter(|part| part.starts_with("total-"));
            let count = |part: &str| part.rsplit(' ').next()?.trim().parse::<u64>().ok();
            totals.filter_map(count).sum::<u64>()
        };
        Family::ALL.map(stalls_of).into_iter().sum()
    }

    /// Takes a view in which only these families may be read. The view shares their in-memory tables copy-on-write, so
    /// the next change of a table clones it while the view exists.
    pub(super) fn view(&self, shard: ShardId, families: &[Family]) -> ReadView<'_> {
        ReadView::new(&self.db, &self.deferred, shard, families)
    }

    pub(super) fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let value = self.find(family, key);
        value.map_err(|e| read_error(family, key, &e))
    }

    pub(super) fn find(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, rocksdb::Error> {
        Ok(self.find_value(family, key)?.map(Value::into_stored))
    }

    /// Looks up a key in a family other than the log.
    pub(super) fn find_value(
        &self,
        family: Family,
        key: &[u8],
    ) -> Result<Option<Value>, rocksdb::Error> {
        // Creating the options would cost a tenth of the lookup.
        static OPTIONS: LazyLock<ReadOptions> = LazyLock::new(ReadOptions::default);
        self.deferred.get_or(family, key, || {
            let value = self
                .db
                .get_pinned_cf_opt(self.family(family), key, &OPTIONS)?;
            Ok(value.map(|value| Value::Stored(Bytes::copy_from_slice(&value))))
        })
    }

    /// Like [`ReadView::page`], for a range within the shard.
    pub(super) fn page<T>(
        &self,
        shard: ShardId,
        family: Family,
        range: &KeyRange,
        bytes_max: usize,
        read: impl FnMut(&[u8], &[u8]) -> Result<(usize, T), StoreError>,
    ) -> Result<Page<T>, StoreError> {
        let view = self.view(shard, &[family]);
        view.page(family, range, bytes_max, usize::MAX, read)
    }

    pub(super) fn family(&self, family: Family) -> &rocksdb::ColumnFamily {
        self.db.family(family)
    }

    pub(super) fn sync(&self, out: Changes, level: FeatureLevel) -> Result<(), WriteFailure> {
        self.syncing().sync(out, level)
    }

    pub(super) fn drain(&self) -> Result<(), WriteFailure> {
        self.draining().drain()
    }

    pub(super) fn begin_flush(&self) {
        self.draining().begin_flush();
    }

    pub(super) fn flush(&self, wait: bool) -> Result<bool, rocksdb::Error> {
        self.flushing().flush(wait)
    }

    pub(super) fn syncing(&self) -> Syncing<'_> {
        Syncing {
            db: &self.db,
            dir: &self.disk.dir,
            durability: &self.durability,
            journal_settings: self.journal_settings,
            deferred: &self.deferred,
            dead: &self.dead,
            draining: self.draining(),
        }
    }

    pub(super) fn draining(&self) -> Draining<'_> {
        Draining {
            db: &self.db,
            deferred: &self.deferred,
            dead: &self.dead,
            gauge: &self.disk.gauge,
            flushing: self.flushing(),
        }
    }

    pub(super) fn flushing(&self) -> Flushing<'_> {
        Flushing {
            db: &self.db,
            disk: &self.disk,
        }
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.stop_background_work();
    }
}
