//! Makes a round (group commit) durable in the store's own journal. A store whose feature level does not include the
//! journal yet uses RocksDB's WAL instead.
//!
//! A journal frame holds an encoded RocksDB `WriteBatch`. After the frame's sync its changes are buffered in memory
//! (`deferred`). They later go into RocksDB's memtables in bulk, followed by a *checkpoint*: the journal position after
//! them. Startup replays the frames after the checkpoint that RocksDB has flushed to its SST files.
//!
//! # Why a flushed checkpoint is never ahead of the data
//!
//! 1. Every flush is atomic, and covers all families that have unflushed data (`tuning`). That includes the flushes
//!    that RocksDB starts for a full memtable, for the write buffer manager, for a manual compaction and after an
//!    error. *Never flush a single family.*
//! 2. Flushes must also be committed in the order in which they began. RocksDB orders two flushes only if both have a
//!    memtable of the same family. So every write that bypasses the WAL includes a key of `meta`
//!    ([`Database::write_to_memory`]): the flush with a checkpoint waits for each earlier memtable of `meta`, and so
//!    for the data that is committed with that memtable.
//! 3. Independently of rule 2, the store runs one flush at a time (`tuning`), and RocksDB takes flush requests in their
//!    order. The limit is per database, whatever size the thread pool of the process has.
//! 4. A failed flush stops writes and cancels the queued flushes. Recovery flushes all families again. After a failed
//!    sync of the directory RocksDB's recovery never finishes: nothing is lost, but the node needs a restart.
//!
//! None of these rules depends on the number of processors.
//!
//! The batch that raises the feature level is the last in RocksDB's WAL, and carries the first checkpoint.

use super::changes::{Change, Changes};
use super::keys::{self, Family, StoreKey};
use super::open::{Database, OpenError, from_recovery, from_rocksdb, io_error};
use super::writer::WriteFailure;
use crate::journal::{self, Checkpoint, Journal, Replay};
use crate::wal::{self, Reached, RecoveredWal, RecoveryError};
use rocksdb::{ErrorKind, ReadOptions, ReadTier, WriteBatch, WriteOptions};
use std::io;
use std::time::{Duration, Instant};
use understudy_proto::failure::Reason;
use understudy_protocol::features::{Feature, FeatureLevel};

/// The interval at which a flush is requested again while the journal waits for one. RocksDB does not retry a failed
/// flush.
const FLUSH_RETRY: Duration = Duration::from_secs(1);
/// A replay of at least this size is logged.
const LARGE_REPLAY_BYTES: u64 = 1 << 20;
/// The header of a `WriteBatch`: a sequence number (8) and the number of changes (4, little-endian).
const BATCH_HEAD_BYTES: usize = 12;

/// The log in which writes become durable.
#[derive(Debug)]
pub(super) enum Durability {
    /// The store is being opened.
    Unknown,
    /// RocksDB's WAL, with the file that records how much of the WAL is durable.
    Wal(Reached),
    /// The journal, with the time of the last flush request.
    Journal(Box<Journal>, Option<Instant>),
}

impl Database {
    /// Replays the journal if the store has one, and selects the log for new writes. `logs` is the state of the WAL
    /// files before RocksDB read them.
    pub(super) fn recover(&self, logs: RecoveredWal) -> Result<(), OpenError> {
        let stored = self.stored_checkpoint(ReadTier::All);
        let durability = match stored.map_err(|e| from_rocksdb(&e))? {
            Some(checkpoint) => {
                let checkpoint =
                    checkpoint.ok_or_else(|| damaged("its journal checkpoint is invalid"))?;
                let journal = self.replay(checkpoint)?;
                logs.retire().map_err(from_recovery)?;
                Durability::Journal(Box::new(journal), None)
            }
            None => {
                let has_frames = journal::has_frames(&self.dir);
                if has_frames.map_err(|e| io_error("look for a journal", &e))? {
                    return Err(damaged("it has a journal but no checkpoint"));
                }
                let sequence = self.db.latest_sequence_number();
                Durability::Wal(logs.on_opened(sequence).map_err(from_recovery)?)
            }
        };
        *self.durability.lock() = durability;
        Ok(())
    }

    fn replay(&self, from: Checkpoint) -> Result<Journal, OpenError> {
        let mut replay = Replay::begin(&self.dir, from).map_err(from_recovery)?;
        let (rounds, bytes) = replay.size();
        if bytes >= LARGE_REPLAY_BYTES {
            tracing::info!(rounds, bytes, "store: replaying the journal");
        }
        if let Some((all, checkpoint)) = merge_frames(&mut replay).map_err(from_recovery)? {
            let written = self.write_to_memory(all, Some(checkpoint));
            written.map_err(|e| self.on_replay_error(&e))?;
        }
        let journal = replay.finish(self.journal_settings);
        journal.map_err(|e| io_error("open its journal", &e))
    }

    /// Handles a failed write during replay. RocksDB compacts as soon as it is open, and rejects writes once it has hit
    /// a corrupt block. The store is then marked as damaged, as a running node would do, and the caller opens it again.
    fn on_replay_error(&self, error: &rocksdb::Error) -> OpenError {
        if error.kind() == ErrorKind::Corruption
            && self.damage.is_none()
            && let Err(error) = self.mark_damaged(error.as_ref())
        {
            return io_error("write the damage marker", &error);
        }
        from_rocksdb(error)
    }

    /// Makes the changes durable and readable. Empty changes are a probe of the disk. `level` is the store's feature
    /// level including these changes.
    pub(super) fn sync(&self, out: Changes, level: FeatureLevel) -> Result<(), WriteFailure> {
        let mut durability = self.durability.lock();
        match &mut *durability {
            Durability::Unknown => unreachable!("the store is written only after it is open"),
            Durability::Journal(journal, flush_at) => self.write_to_journal(out, journal, flush_at),
            Durability::Wal(reached) if !level.has(Feature::Journal) => {
                self.write_to_wal(&out, None, reached)
            }
            Durability::Wal(reached) => {
                let journal = Journal::create(&self.dir, self.journal_settings);
                let journal = journal.map_err(|e| journal_failure(&e))?;
                self.write_to_wal(&out, Some(journal.checkpoint()), reached)?;
                *durability = Durability::Journal(Box::new(journal), None);
                Ok(())
            }
        }
    }

    fn write_to_wal(
        &self,
        changes: &Changes,
        checkpoint: Option<Checkpoint>,
        reached: &Reached,
    ) -> Result<(), WriteFailure> {
        let mut out = self.with_checkpoint(self.batch_of(changes), checkpoint);
        if out.is_empty() {
            self.put_probe(&mut out);
        }
        let mut options = WriteOptions::default();
        options.set_sync(true);
        self.db.write_opt(out, &options).map_err(|e| failure(&e))?;
        reached.write(self.db.latest_sequence_number());
        for (family, change) in changes.iter() {
            match change {
                Change::Key(_, Some(_)) => {}
                Change::Key(key, None) => self.record_deleted(*family, key),
                Change::Range(range) => self.dead.add(*family, (**range).clone()),
            }
        }
        Ok(())
    }

    fn write_to_journal(
        &self,
        out: Changes,
        journal: &mut Journal,
        flush_at: &mut Option<Instant>,
    ) -> Result<(), WriteFailure> {
        let is_full = journal.is_full();
        let rotated = match is_full.then(|| self.flushed_checkpoint()).flatten() {
            Some(flushed) => journal.rotate(flushed).map_err(|e| journal_failure(&e))?,
            None => false,
        };
        if out.is_empty() && !rotated {
            journal.probe().map_err(|e| journal_failure(&e))?;
            return self.probe_rocksdb();
        }
        self.admit_round()?;
        let checkpoint = journal.write(self.batch_of(&out).data());
        let checkpoint = checkpoint.map_err(|e| journal_failure(&e))?;
        if self.deferred.append(out, checkpoint) {
            // Drain now, so that this round and the next are not in memory together. The round is already durable, and
            // the next round sees a failure.
            let _ = self.drain();
        }
        if rotated || is_full && flush_at.is_none_or(|at| at.elapsed() >= FLUSH_RETRY) {
            *flush_at = Some(Instant::now());
            self.begin_flush();
        }
        Ok(())
    }

    /// The only write that bypasses RocksDB's log. It always changes `meta`, which orders the flushes (rule 2 above).
    pub(super) fn write_to_memory(
        &self,
        mut out: WriteBatch,
        checkpoint: Option<Checkpoint>,
    ) -> Result<(), rocksdb::Error> {
        if checkpoint.is_none() {
            self.put_probe(&mut out);
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db
            .write_opt(self.with_checkpoint(out, checkpoint), &options)
    }

    fn with_checkpoint(&self, mut out: WriteBatch, checkpoint: Option<Checkpoint>) -> WriteBatch {
        if let Some(checkpoint) = checkpoint {
            let key = keys::store(StoreKey::Journal);
            out.put_cf(self.family(Family::Meta), key, checkpoint.encode());
        }
        out
    }

    fn put_probe(&self, out: &mut WriteBatch) {
        out.put_cf(self.family(Family::Meta), keys::store(StoreKey::Probe), b"");
    }

    /// Reads the checkpoint. `Some(None)` means that the stored value is invalid.
    fn stored_checkpoint(
        &self,
        tier: ReadTier,
    ) -> Result<Option<Option<Checkpoint>>, rocksdb::Error> {
        let mut options = ReadOptions::default();
        options.set_read_tier(tier);
        let (meta, key) = (self.family(Family::Meta), keys::store(StoreKey::Journal));
        let stored = self.db.get_pinned_cf_opt(meta, key, &options)?;
        Ok(stored.map(|bytes| Checkpoint::decode(&bytes)))
    }

    /// Returns the checkpoint in RocksDB's SST files. `None` if there is none yet or it is unreadable; the next flush
    /// writes one.
    pub(super) fn flushed_checkpoint(&self) -> Option<Checkpoint> {
        self.stored_checkpoint(ReadTier::Persisted).ok()??
    }

    pub(super) fn has_journal(&self) -> bool {
        matches!(*self.durability.lock(), Durability::Journal(..))
    }

    /// Frees the journal's space for flushed frames: one file now, and the other at a later call.
    pub(super) fn shrink_journal(&self) -> io::Result<()> {
        // Read the checkpoint under the lock. One from two rotations ago would be mistaken for a current one.
        match (&mut *self.durability.lock(), self.flushed_checkpoint()) {
            (Durability::Journal(journal, _), Some(flushed)) => journal.shrink(flushed),
            _ => Ok(()),
        }
    }
}

/// Merges all remaining frames into one batch, and returns it with the checkpoint after them. Between two writes
/// RocksDB may start a flush. If that failed on a full disk, RocksDB would reject the next write, and the store would
/// not open.
fn merge_frames(replay: &mut Replay) -> Result<Option<(WriteBatch, Checkpoint)>, RecoveryError> {
    let mut all = vec![0; BATCH_HEAD_BYTES];
    let (mut count, mut last) = (0u32, None);
    while let Some((payload, checkpoint)) = replay.next_frame()? {
        let Some((&[.., a, b, c, d], changes)) = payload.split_first_chunk::<BATCH_HEAD_BYTES>()
        else {
            return Err(RecoveryError::Damaged(
                "a journal frame is not a write batch".into(),
            ));
        };
        // RocksDB refuses a batch whose count is wrong.
        count = count.saturating_add(u32::from_le_bytes([a, b, c, d]));
        all.extend_from_slice(changes);
        last = Some(checkpoint);
    }
    all[8..BATCH_HEAD_BYTES].copy_from_slice(&count.to_le_bytes());
    Ok(last.map(|checkpoint| (WriteBatch::from_data(&all), checkpoint)))
}

fn damaged(detail: &str) -> OpenError {
    OpenError::Damaged(detail.to_string())
}

/// Classifies a failed write. A full disk can recover. Any other failure is final for this process, because after a
/// failed sync the disk's contents are unknown.
pub(super) fn failure(error: &rocksdb::Error) -> WriteFailure {
    let text = error.to_string();
    let full_texts = ["No space left", "Disk quota exceeded", "Space limit"];
    let reason = match error.kind() {
        ErrorKind::Corruption => Reason::StorageCorrupt,
        _ if full_texts.iter().any(|sign| text.contains(sign)) => Reason::StorageFull,
        _ => Reason::StorageFailed,
    };
    WriteFailure {
        reason,
        message: text,
    }
}

fn journal_failure(error: &io::Error) -> WriteFailure {
    let reason = match wal::is_out_of_space(error) {
        true => Reason::StorageFull,
        false => Reason::StorageFailed,
    };
    let message = format!("the journal: {error}");
    WriteFailure { reason, message }
}
