//! Makes a round (group commit) durable in the store's own journal. A store whose feature level does not include the
//! journal yet uses RocksDB's WAL instead.
//!
//! A journal frame holds one round. After the frame's sync its changes are buffered in memory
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
//!    (`Rocks::write_to_memory`): the flush with a checkpoint waits for each earlier memtable of `meta`, and so
//!    for the data that is committed with that memtable.
//! 3. Independently of rule 2, the store runs one flush at a time (`tuning`), and RocksDB takes flush requests in their
//!    order. The limit is per database, whatever size the thread pool of the process has.
//! 4. A failed flush stops writes and cancels the queued flushes. Recovery flushes all families again. After a failed
//!    sync of the directory RocksDB's recovery never finishes: nothing is lost, but the node needs a restart.
//!
//! None of these rules depends on the number of processors.
//!
//! # Why an older version refuses a newer store, and never misreads it
//!
//! The round that raises the feature level to 10 is the last in RocksDB's WAL, and carries the first checkpoint.
//!
//! From level 13 on a frame holds the round in the store's own encoding (`changes`), and RocksDB holds the log in runs.
//! Before that a frame holds a RocksDB `WriteBatch`. An older version checks the format that RocksDB has, replays the
//! journal, and checks again. It would take a new frame for corruption. So the store keeps writing the old forms until
//! RocksDB's own files have format 13, and requests a flush to get there. That format never decreases, so no old frame
//! follows a new one.

use super::changes::{Change, Changes, Encoded, LogChange};
use super::deferred::{Bulk, Layer, Origin};
use super::keys::{self, Family, StoreKey};
use super::open::{Database, OpenError, from_recovery, from_rocksdb, io_error};
use super::writer::WriteFailure;
use crate::journal::{self, Checkpoint, Journal, Replay};
use crate::wal::{self, Reached, RecoveredWal, RecoveryError};
use rocksdb::{ErrorKind, ReadTier, WriteBatch};
use std::io;
use std::sync::atomic::Ordering::Relaxed;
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
    Journal(Box<Journaling>),
}

#[derive(Debug)]
pub(super) struct Journaling {
    journal: Journal,
    /// The time of the last flush request.
    flush_at: Option<Instant>,
    /// True if a start would find format 13 or later without a replay.
    is_packed: bool,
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
                // The level was read before the replay.
                self.use_journal(journal, self.level.durable())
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

    /// `level` is the format that a start would find without a replay.
    fn use_journal(&self, journal: Journal, level: FeatureLevel) -> Durability {
        self.deferred.on_journal_opened();
        Durability::Journal(Box::new(Journaling {
            journal,
            flush_at: None,
            is_packed: level.has(Feature::PackedLog),
        }))
    }

    fn replay(&self, from: Checkpoint) -> Result<Journal, OpenError> {
        let mut replay = Replay::begin(&self.dir, from).map_err(from_recovery)?;
        let (rounds, bytes) = replay.size();
        if bytes >= LARGE_REPLAY_BYTES {
            tracing::info!(rounds, bytes, "store: replaying the journal");
        }
        let frames = Frames::read(&mut replay).map_err(from_recovery)?;
        if let Some(checkpoint) = frames.end {
            // Between two writes RocksDB may start a flush. If that failed on a full disk, RocksDB would reject the
            // next write, and the store would not open.
            let written = Bulk::write_at_once(&self.db, frames.batches, &frames.layer, checkpoint);
            self.dead
                .extend(written.map_err(|e| self.on_replay_error(&e))?);
            self.dropped.store(frames.has_drop, Relaxed);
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
        let out = out.finish();
        let mut durability = self.durability.lock();
        match &mut *durability {
            Durability::Unknown => unreachable!("the store is written only after it is open"),
            Durability::Journal(state) => self.write_to_journal(out, level, state),
            Durability::Wal(reached) if !level.has(Feature::Journal) => {
                self.write_to_wal(&out, None, reached)
            }
            Durability::Wal(reached) => {
                let journal = Journal::create(&self.dir, self.journal_settings);
                let journal = journal.map_err(|e| journal_failure(&e))?;
                self.write_to_wal(&out, Some(journal.checkpoint()), reached)?;
                *durability = self.use_journal(journal, level);
                Ok(())
            }
        }
    }

    fn write_to_wal(
        &self,
        round: &Encoded,
        checkpoint: Option<Checkpoint>,
        reached: &Reached,
    ) -> Result<(), WriteFailure> {
        self.db.write_to_wal(self.db.batch_of(round), checkpoint)?;
        reached.write(self.db.latest_sequence_number());
        for entry in round.entries() {
            let range = match entry.change() {
                Change::Key(key, None) if entry.family == Family::Objects => Some(keys::only(key)),
                _ => entry.deleted_range(),
            };
            self.dead.extend(range.map(|range| (entry.family, range)));
        }
        Ok(())
    }

    fn write_to_journal(
        &self,
        out: Encoded,
        level: FeatureLevel,
        state: &mut Journaling,
    ) -> Result<(), WriteFailure> {
        let Journaling {
            journal,
            flush_at,
            is_packed,
        } = state;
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
        let may_pack = level.has(Feature::PackedLog);
        *is_packed = *is_packed || may_pack && self.flushed_level().has(Feature::PackedLog);
        let (checkpoint, origin) = match *is_packed {
            true => (journal.write(out.bytes()), Origin::Journaled),
            false => (
                journal.write(self.db.batch_of(&out).data()),
                Origin::Converted,
            ),
        };
        let checkpoint = checkpoint.map_err(|e| journal_failure(&e))?;
        if self.deferred.append(out, origin, checkpoint) {
            // Drain now, so that this round and the next are not in memory together. The round is already durable, and
            // the next round sees a failure.
            let _ = self.drain();
        }
        let awaits_flush = is_full || may_pack && !*is_packed;
        if rotated || awaits_flush && flush_at.is_none_or(|at| at.elapsed() >= FLUSH_RETRY) {
            *flush_at = Some(Instant::now());
            self.begin_flush();
        }
        Ok(())
    }

    /// Returns the format in RocksDB's own files, or the lowest one if it is unreadable.
    fn flushed_level(&self) -> FeatureLevel {
        let stored = self.db.store_value(StoreKey::Format, ReadTier::Persisted);
        let bytes = stored.ok().flatten().and_then(|it| it.try_into().ok());
        FeatureLevel::from_wire(bytes.map_or(0, u32::from_be_bytes))
    }

    /// Reads the checkpoint. `Some(None)` means that the stored value is invalid.
    fn stored_checkpoint(
        &self,
        tier: ReadTier,
    ) -> Result<Option<Option<Checkpoint>>, rocksdb::Error> {
        let stored = self.db.store_value(StoreKey::Journal, tier)?;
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
            (Durability::Journal(state), Some(flushed)) => state.journal.shrink(flushed),
            _ => Ok(()),
        }
    }
}

/// The frames after a checkpoint.
struct Frames {
    /// The frames of formats below 13, merged. They precede the others.
    batches: WriteBatch,
    layer: Layer,
    /// True if the layer drops a generation or a replica.
    has_drop: bool,
    /// The checkpoint after the last frame, if there is one.
    end: Option<Checkpoint>,
}

impl Frames {
    fn read(replay: &mut Replay) -> Result<Frames, RecoveryError> {
        let invalid = || RecoveryError::Damaged("a journal frame has invalid contents".into());
        let (mut batches, mut count) = (vec![0; BATCH_HEAD_BYTES], 0u32);
        let (mut layer, mut is_packed, mut has_drop) = (Layer::default(), false, false);
        let mut end = None;
        while let Some((payload, checkpoint)) = replay.next_frame()? {
            end = Some(checkpoint);
            is_packed |= Encoded::is_format_of(&payload);
            if is_packed {
                let round = Encoded::parse(payload).ok_or_else(invalid)?;
                has_drop |= round.entries().any(|entry| {
                    matches!(
                        entry.change(),
                        Change::DropLogs | Change::Log(_, LogChange::Drop)
                    )
                });
                layer.append(round, Origin::Replayed, checkpoint);
            } else {
                let split = payload.split_first_chunk::<BATCH_HEAD_BYTES>();
                let (&[.., a, b, c, d], changes) = split.ok_or_else(invalid)?;
                // RocksDB refuses a batch whose count is wrong.
                count = count.saturating_add(u32::from_le_bytes([a, b, c, d]));
                batches.extend_from_slice(changes);
            }
        }
        batches[8..BATCH_HEAD_BYTES].copy_from_slice(&count.to_le_bytes());
        Ok(Frames {
            batches: WriteBatch::from_data(&batches),
            layer,
            has_drop,
            end,
        })
    }
}

fn damaged(detail: &str) -> OpenError {
    OpenError::Damaged(detail.to_string())
}

/// Classifies a failed write. A full disk can recover. Any other failure is final for this process, because after a
/// failed sync the disk's contents are unknown.
impl From<rocksdb::Error> for WriteFailure {
    fn from(error: rocksdb::Error) -> WriteFailure {
        let message = error.to_string();
        let full_texts = ["No space left", "Disk quota exceeded", "Space limit"];
        let reason = match error.kind() {
            ErrorKind::Corruption => Reason::StorageCorrupt,
            _ if full_texts.iter().any(|sign| message.contains(sign)) => Reason::StorageFull,
            _ => Reason::StorageFailed,
        };
        WriteFailure { reason, message }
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
