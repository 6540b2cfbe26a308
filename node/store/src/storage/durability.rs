//! Makes a round (group commit) durable in the store's own journal. A store whose feature level does not include the
//! journal yet uses RocksDB's WAL instead.
//!
//! A journal frame holds one round. After the frame's sync its changes are buffered in memory
//! (`deferred`). They later go into RocksDB's memtables in bulk, followed by a *checkpoint*: the journal position after
//! them. Startup replays the frames after the checkpoint that RocksDB has flushed to its SST files
//! (`open/recovery.rs`).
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
//! follows a new one. Patches wait for format 18 in the same way.

use super::changes::{Change, Changes, Encoded};
use super::dead_ranges::DeadRanges;
use super::deferred::{Deferred, Origin};
use super::drain::Draining;
use super::keys::{self, Family, StoreKey};
use super::report::WriteFailure;
use super::rocks::Rocks;
use crate::journal::{self, Checkpoint, Journal};
use crate::wal::{self, Reached};
use parking_lot::Mutex;
use rocksdb::ReadTier;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};
use understudy_proto::failure::Reason;
use understudy_protocol::features::{Feature, FeatureLevel};

/// The interval at which a flush is requested again while the journal waits for one. RocksDB does not retry a failed
/// flush.
const FLUSH_RETRY: Duration = Duration::from_secs(1);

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
    /// A start would find at least this format without a replay.
    flushed_level: FeatureLevel,
}

/// The parts of a store that make a round durable.
pub(super) struct Syncing<'a> {
    pub db: &'a Rocks,
    pub dir: &'a Path,
    pub durability: &'a Mutex<Durability>,
    pub journal_settings: journal::Settings,
    pub deferred: &'a Deferred,
    pub dead: &'a DeadRanges,
    pub draining: Draining<'a>,
}

impl Syncing<'_> {
    /// `level` is the format that a start would find without a replay.
    pub(super) fn use_journal(&self, journal: Journal, level: FeatureLevel) -> Durability {
        self.deferred.on_journal_opened();
        Durability::Journal(Box::new(Journaling {
            journal,
            flush_at: None,
            flushed_level: level,
        }))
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
                let journal = Journal::create(self.dir, self.journal_settings);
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
        mut out: Encoded,
        level: FeatureLevel,
        state: &mut Journaling,
    ) -> Result<(), WriteFailure> {
        let Journaling {
            journal,
            flush_at,
            flushed_level,
        } = state;
        let is_full = journal.is_full();
        let rotated = match is_full.then(|| self.flushed_checkpoint()).flatten() {
            Some(flushed) => journal.rotate(flushed).map_err(|e| journal_failure(&e))?,
            None => false,
        };
        if out.is_empty() && !rotated {
            journal.probe().map_err(|e| journal_failure(&e))?;
            return self.draining.probe_rocksdb();
        }
        self.draining.admit_round()?;
        let is_behind = |flushed: FeatureLevel| {
            let forms = [Feature::PackedLog, Feature::JournalPatches];
            forms.iter().any(|it| level.has(*it) && !flushed.has(*it))
        };
        if is_behind(*flushed_level) {
            *flushed_level = self.flushed_level().max(*flushed_level);
        }
        let may_patch = flushed_level.has(Feature::JournalPatches);
        let no_rotation = may_patch.then(|| self.deferred.shorten(&mut out));
        let (checkpoint, origin) = match flushed_level.has(Feature::PackedLog) {
            true => (journal.write(out.bytes()), Origin::Journaled),
            false => (
                journal.write(self.db.batch_of(&out).data()),
                Origin::Converted,
            ),
        };
        let checkpoint = checkpoint.map_err(|e| journal_failure(&e))?;
        let is_large = self.deferred.append(out, origin, checkpoint);
        drop(no_rotation);
        if is_large {
            // Drain now, so that this round and the next are not in memory together. The round is already durable, and
            // the next round sees a failure.
            let _ = self.draining.drain();
        }
        let awaits_flush = is_full || is_behind(*flushed_level);
        if rotated || awaits_flush && flush_at.is_none_or(|at| at.elapsed() >= FLUSH_RETRY) {
            *flush_at = Some(Instant::now());
            self.draining.begin_flush();
        }
        Ok(())
    }

    /// Leaves a frame behind as a failed sync does.
    #[cfg(test)]
    pub(super) fn write_frame_only(&self, payload: &[u8]) {
        if let Durability::Journal(state) = &mut *self.durability.lock() {
            state.journal.write(payload).unwrap();
        }
    }

    /// Returns the format in RocksDB's own files, or the lowest one if it is unreadable.
    fn flushed_level(&self) -> FeatureLevel {
        let stored = self.db.store_value(StoreKey::Format, ReadTier::Persisted);
        let bytes = stored.ok().flatten().and_then(|it| it.try_into().ok());
        FeatureLevel::from_wire(bytes.map_or(0, u32::from_be_bytes))
    }

    pub(super) fn stored_checkpoint(
        &self,
        tier: ReadTier,
    ) -> Result<StoredCheckpoint, rocksdb::Error> {
        let Some(bytes) = self.db.store_value(StoreKey::Journal, tier)? else {
            return Ok(StoredCheckpoint::Absent);
        };
        Ok(Checkpoint::decode(&bytes).map_or(StoredCheckpoint::Invalid, StoredCheckpoint::Valid))
    }

    /// Returns the checkpoint in RocksDB's SST files. `None` if there is none yet or it is unreadable; the next flush
    /// writes one.
    pub(super) fn flushed_checkpoint(&self) -> Option<Checkpoint> {
        match self.stored_checkpoint(ReadTier::Persisted) {
            Ok(StoredCheckpoint::Valid(checkpoint)) => Some(checkpoint),
            _ => None,
        }
    }

    pub(super) fn has_journal(&self) -> bool {
        matches!(*self.durability.lock(), Durability::Journal(..))
    }

    /// See [`Journal::begin_erase`].
    pub(super) fn begin_journal_erase(&self) {
        if let Durability::Journal(state) = &mut *self.durability.lock() {
            state.journal.begin_erase();
        }
    }

    pub(super) fn is_erasing_journal(&self) -> bool {
        matches!(&*self.durability.lock(), Durability::Journal(state) if state.journal.is_erasing())
    }

    /// Frees the journal's space for flushed frames: one file now, and the other at a later call.
    pub(super) fn shrink_journal(&self) -> Result<(), WriteFailure> {
        // Read the checkpoint under the lock. One from two rotations ago would be mistaken for a current one.
        match (&mut *self.durability.lock(), self.flushed_checkpoint()) {
            (Durability::Journal(state), Some(flushed)) => state
                .journal
                .shrink(flushed)
                .map_err(|e| journal_failure(&e)),
            _ => Ok(()),
        }
    }
}

/// The journal checkpoint that RocksDB has.
pub(super) enum StoredCheckpoint {
    /// The store has no journal.
    Absent,
    Invalid,
    Valid(Checkpoint),
}

fn journal_failure(error: &io::Error) -> WriteFailure {
    let reason = match wal::is_out_of_space(error) {
        true => Reason::StorageFull,
        false => Reason::StorageFailed,
    };
    let message = format!("the journal: {error}");
    WriteFailure { reason, message }
}
