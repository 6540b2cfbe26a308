//! A *drain* moves *deferred* changes (durable in the journal, and buffered in memory) into RocksDB, sorted and without
//! RocksDB's WAL. The buffer has two *layers*: the young one takes new rounds (group commits) while the old one is
//! drained. Most drains run on the thread of `drainer.rs`. The writer drains by itself if that thread lags, after a
//! large round, and when disk space is low.
//!
//! While RocksDB rejects a drain, the journal accepts no rounds either. On a full disk the rounds wait, and any other
//! failure stops the writer.
//!
//! There is one exception. RocksDB flushes a full memtable without checking the free space, and rejects all writes if
//! that fails. Failovers must still work on a disk whose free space is below the configured reserve, so there the
//! journal accepts one more layer's worth of rounds. These rounds are as safe as any others: they are synced, readers
//! find them in the young layer, and the journal keeps them until they are flushed.

use super::dead_ranges::DeadRanges;
use super::deferred::{Bulk, Deferred, Layer, Refusal, Write};
use super::disk_space::Gauge;
use super::flush::Flushing;
use super::report::WriteFailure;
use super::rocks::Rocks;
use crate::journal::Checkpoint;
use rocksdb::WriteBatch;
use understudy_proto::failure::Reason;
use understudy_protocol::store::DiskSpace;

/// The parts of a store that a drain uses.
pub(super) struct Draining<'a> {
    pub db: &'a Rocks,
    pub deferred: &'a Deferred,
    pub dead: &'a DeadRanges,
    pub gauge: &'a Gauge,
    pub flushing: Flushing<'a>,
}

impl Draining<'_> {
    /// Writes everything that is durable at the time of the call to RocksDB.
    pub(super) fn drain(&self) -> Result<(), WriteFailure> {
        self.write_deferred(true)
    }

    /// Starts to flush all in-memory data to SST files, so that its journal or WAL space can be reused.
    pub(super) fn begin_flush(&self) {
        match self.deferred.is_empty() {
            true => self.begin_rocksdb_flush(),
            false => self.deferred.drain.request(|work| work.flush = true),
        }
    }

    pub(super) fn begin_rocksdb_flush(&self) {
        if let Err(error) = self.flushing.flush(false) {
            tracing::warn!(%error, "store: cannot start a flush of the memtables");
        }
    }

    /// Whether the next round must wait for a drain. Deferred data will need disk space, which is only accounted for
    /// once RocksDB has the data.
    fn must_drain(&self) -> bool {
        self.deferred.is_overfull() || self.gauge.space() != DiskSpace::Enough
    }

    /// Drains if necessary before a round is written to the journal. An error means that the round must not be written.
    pub(super) fn admit_round(&self) -> Result<(), WriteFailure> {
        let mut result = self.deferred.drain.check_refusal();
        if result.is_ok() && self.must_drain() {
            result = self.drain();
        }
        result.or_else(|failure| self.allow_if_disk_full(failure))
    }

    /// Returns `Ok` if the journal may continue although RocksDB rejects writes with this failure.
    fn allow_if_disk_full(&self, failure: WriteFailure) -> Result<(), WriteFailure> {
        let refusal = self.deferred.drain.refusal.lock().clone();
        let added = |refusal: Refusal| {
            let now = self.deferred.young_bytes();
            now.saturating_sub(refusal.young_bytes)
        };
        let is_tolerated = failure.reason == Reason::StorageFull
            && matches!(self.gauge.space(), DiskSpace::Short { .. })
            && refusal.map_or(0, added) < self.deferred.bytes_max;
        if is_tolerated { Ok(()) } else { Err(failure) }
    }

    /// Checks that RocksDB accepts writes. Does not wait for a running drain, which will detect a failure itself.
    pub(super) fn probe_rocksdb(&self) -> Result<(), WriteFailure> {
        match self.deferred.drain.writing.try_lock() {
            Some(_writing) => self.write_probe().or_else(|it| self.allow_if_disk_full(it)),
            None => Ok(()),
        }
    }

    /// The caller holds the lock `writing`.
    fn write_probe(&self) -> Result<(), WriteFailure> {
        let write = || self.write_chunk(WriteBatch::default(), None);
        self.db.log_ends.probe(write)
    }

    pub(super) fn write_chunk(
        &self,
        chunk: WriteBatch,
        checkpoint: Option<Checkpoint>,
    ) -> Result<(), WriteFailure> {
        Ok(self.db.write_to_memory(chunk, checkpoint)?)
    }

    /// Drains the layers, or only writes a probe if `must_drain` is false. Records the result in `refusal`.
    pub(super) fn write_deferred(&self, must_drain: bool) -> Result<(), WriteFailure> {
        let drain = &self.deferred.drain;
        let _writing = drain.writing.lock();
        // Always true in a store without a journal, where no write may bypass RocksDB's WAL.
        if self.deferred.is_empty() {
            return Ok(());
        }
        // Probe first, so that no large batch is built in vain.
        let mut result = self.write_probe();
        if must_drain {
            result = result.and_then(|()| self.write_layers());
        }
        let young_bytes = self.deferred.young_bytes();
        let mut refusal = drain.refusal.lock();
        let young_bytes = refusal.as_ref().map_or(young_bytes, |it| it.young_bytes);
        *refusal = result.clone().err().map(|failure| Refusal {
            failure,
            young_bytes,
        });
        result
    }

    fn write_layers(&self) -> Result<(), WriteFailure> {
        while let Some((old, was_young)) = self.deferred.next_to_drain() {
            self.write_layer(&old, &mut |chunk, checkpoint| {
                self.write_chunk(chunk, checkpoint)
            })?;
            self.deferred.on_drained(&old);
            if was_young {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn write_layer(
        &self,
        layer: &Layer,
        write: Write<'_, WriteFailure>,
    ) -> Result<(), WriteFailure> {
        let deleted = Bulk::write_in_chunks(self.db, layer, write)?;
        // Only now record the deleted ranges for the thread that reclaims space. That thread compacts each range once,
        // which frees nothing unless RocksDB already has the deletion.
        self.dead.extend(deleted);
        Ok(())
    }
}
