//! How a batch of RocksDB becomes durable: in the store's journal, or below the feature level of that in RocksDB's own log.
//!
//! A frame of the journal holds the batch as RocksDB encodes it. After the frame's sync its changes are `deferred`, and go into RocksDB's
//! memtables with many others, followed by the mark (the journal's checkpoint). A start replays the frames after the flushed mark.
//!
//! # Why a flushed mark is never ahead of the data
//!
//! 1. Every flush is atomic, and covers all families that have unflushed data (`tuning`). That includes the flushes that RocksDB starts
//!    for a full memtable, for the write buffer manager, for a manual compaction and after an error. *Never flush a single family.*
//! 2. Flushes must also be committed in the order in which they began. RocksDB orders two flushes only if both have a memtable of the
//!    same family. So every write without RocksDB's log includes a key of `meta` ([`Database::write_to_memory`]): the flush with a mark
//!    waits for each earlier memtable of `meta`, and so for the data that is committed with that memtable.
//! 3. Independently of rule 2, the store runs one flush at a time (`tuning`), and RocksDB takes flush requests in their order. The limit
//!    is per database, whatever size the thread pool of the process has.
//! 4. A failed flush stops writes and cancels the queued flushes. Recovery flushes all families again.
//!    After a failed sync of the directory RocksDB's recovery never finishes: nothing is lost, but the node needs a restart.
//!
//! None of these rules depends on the number of processors.
//!
//! The batch that raises the level is the last in RocksDB's log, and has the first mark.

use super::changes::{Change, Changes};
use super::keys::{self, Family, StoreKey};
use super::open::{Database, OpenError, from_rocksdb, io_error, unfit};
use super::writer::WriteFailure;
use crate::journal::{self, Journal, Mark, Replay};
use crate::wal::{self, Mended, Reached, Unfit};
use rocksdb::{ErrorKind, ReadOptions, ReadTier, WriteBatch, WriteOptions};
use std::io;
use std::time::{Duration, Instant};
use understudy_proto::failure::Reason;
use understudy_protocol::features::{Feature, FeatureLevel};

/// While the journal waits for a flush, another one is asked for so often: RocksDB gives one up when it fails.
const FLUSH_AGAIN: Duration = Duration::from_secs(1);
/// A start tells of so many bytes before it takes them in.
const TOLD_BYTES: u64 = 1 << 20;
/// A batch of RocksDB begins with a sequence number (8) and the count of its changes (4, little-endian), which follow.
const BATCH_HEAD_BYTES: usize = 12;

/// Where writes become durable.
#[derive(Debug)]
pub(super) enum Durability {
    /// The store is being opened.
    Unknown,
    Log(Reached),
    /// With when a flush was last asked for.
    Journal(Box<Journal>, Option<Instant>),
}

impl Database {
    /// Brings RocksDB to where it was, and begins to write where that was done before. `logs`: as they were before RocksDB read them.
    pub(super) fn recover(&self, logs: Mended) -> Result<(), OpenError> {
        let stored = self.stored_mark(ReadTier::All);
        let durability = match stored.map_err(|e| from_rocksdb(&e))? {
            Some(mark) => {
                let mark = mark.ok_or_else(|| damaged("the mark of its journal is none"))?;
                let journal = self.replay(mark)?;
                logs.ended().map_err(unfit)?;
                Durability::Journal(Box::new(journal), None)
            }
            None => {
                let has_frames = journal::has_frames(&self.folder);
                if has_frames.map_err(|e| io_error("look for a journal", &e))? {
                    return Err(damaged("it has a journal, and no mark in it"));
                }
                let found = self.db.latest_sequence_number();
                Durability::Log(logs.opened(found).map_err(unfit)?)
            }
        };
        *self.durability.lock() = durability;
        Ok(())
    }

    fn replay(&self, from: Mark) -> Result<Journal, OpenError> {
        let mut replay = Replay::begin(&self.folder, from).map_err(unfit)?;
        let (rounds, bytes) = replay.size();
        if bytes >= TOLD_BYTES {
            tracing::info!(rounds, bytes, "the store takes in the end of its journal");
        }
        if let Some((all, mark)) = as_one_batch(&mut replay).map_err(unfit)? {
            let taken = self.write_to_memory(all, Some(mark));
            taken.map_err(|e| self.refused_at_start(&e))?;
        }
        let journal = replay.finish(self.journal_settings);
        journal.map_err(|e| io_error("open its journal", &e))
    }

    /// RocksDB compacts from the moment it is open, and takes no write once it has met an unreadable block. That is noted, as a running
    /// node would do, and the store is opened again.
    fn refused_at_start(&self, error: &rocksdb::Error) -> OpenError {
        if error.kind() == ErrorKind::Corruption
            && self.damage.is_none()
            && let Err(error) = self.note_damage(error.as_ref())
        {
            return io_error("note its damage", &error);
        }
        from_rocksdb(error)
    }

    /// Durable and readable when it returns. An empty one is a probe. `level`: the store's, with this batch.
    pub(super) fn sync(&self, out: Changes, level: FeatureLevel) -> Result<(), WriteFailure> {
        let mut durability = self.durability.lock();
        match &mut *durability {
            Durability::Unknown => unreachable!("nobody has a store before it is open"),
            Durability::Journal(journal, asked) => self.write_to_journal(out, journal, asked),
            Durability::Log(reached) if !level.has(Feature::Journal) => {
                self.write_to_log(&out, None, reached)
            }
            Durability::Log(reached) => {
                let journal = Journal::create(&self.folder, self.journal_settings);
                let journal = journal.map_err(|e| journal_failure(&e))?;
                self.write_to_log(&out, Some(journal.mark()), reached)?;
                *durability = Durability::Journal(Box::new(journal), None);
                Ok(())
            }
        }
    }

    fn write_to_log(
        &self,
        changes: &Changes,
        mark: Option<Mark>,
        reached: &Reached,
    ) -> Result<(), WriteFailure> {
        let mut out = self.with_mark(self.batch_of(changes), mark);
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
                Change::Key(key, None) => self.note_deleted(*family, key),
                Change::Range(range) => self.dead.note(*family, (**range).clone()),
            }
        }
        Ok(())
    }

    fn write_to_journal(
        &self,
        out: Changes,
        journal: &mut Journal,
        asked: &mut Option<Instant>,
    ) -> Result<(), WriteFailure> {
        let is_full = journal.is_full();
        let turned = match is_full.then(|| self.flushed_mark()).flatten() {
            Some(flushed) => journal.turn(flushed).map_err(|e| journal_failure(&e))?,
            None => false,
        };
        if out.is_empty() && !turned {
            journal.probe().map_err(|e| journal_failure(&e))?;
            return self.probe_rocksdb();
        }
        self.make_way()?;
        let mark = journal.write(self.batch_of(&out).data());
        let mark = mark.map_err(|e| journal_failure(&e))?;
        if self.deferred.append(out, mark) {
            // Else it would take its memory beside the next one. It is durable anyway: the next round is told of a refusal.
            let _ = self.drain();
        }
        if turned || is_full && asked.is_none_or(|at| at.elapsed() >= FLUSH_AGAIN) {
            *asked = Some(Instant::now());
            self.begin_flush();
        }
        Ok(())
    }

    /// The only write that bypasses RocksDB's log. It always changes `meta`, which orders the flushes (rule 2 above).
    pub(super) fn write_to_memory(
        &self,
        mut out: WriteBatch,
        mark: Option<Mark>,
    ) -> Result<(), rocksdb::Error> {
        if mark.is_none() {
            self.put_probe(&mut out);
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db.write_opt(self.with_mark(out, mark), &options)
    }

    fn with_mark(&self, mut out: WriteBatch, mark: Option<Mark>) -> WriteBatch {
        if let Some(mark) = mark {
            let key = keys::store(StoreKey::Journal);
            out.put_cf(self.family(Family::Meta), key, mark.encode());
        }
        out
    }

    fn put_probe(&self, out: &mut WriteBatch) {
        out.put_cf(self.family(Family::Meta), keys::store(StoreKey::Probe), b"");
    }

    /// `Some(None)`: what is stored is no mark.
    fn stored_mark(&self, tier: ReadTier) -> Result<Option<Option<Mark>>, rocksdb::Error> {
        let mut options = ReadOptions::default();
        options.set_read_tier(tier);
        let (meta, key) = (self.family(Family::Meta), keys::store(StoreKey::Journal));
        let found = self.db.get_pinned_cf_opt(meta, key, &options)?;
        Ok(found.map(|bytes| Mark::decode(&bytes)))
    }

    /// The one in RocksDB's files. `None`: there is none yet, or it cannot be read, and the next flush brings one.
    pub(super) fn flushed_mark(&self) -> Option<Mark> {
        self.stored_mark(ReadTier::Persisted).ok()??
    }

    pub(super) fn has_journal(&self) -> bool {
        matches!(*self.durability.lock(), Durability::Journal(..))
    }

    /// Gives the disk what the journal takes of it for flushed frames, a part at once and the rest when it is asked again.
    pub(super) fn shrink_journal(&self) -> io::Result<()> {
        // Read under the lock: a mark of two turns ago would pass for one of this turn.
        match (&mut *self.durability.lock(), self.flushed_mark()) {
            (Durability::Journal(journal, _), Some(flushed)) => journal.shrink(flushed),
            _ => Ok(()),
        }
    }
}

/// All frames that are left, and the mark after them. Between two writes RocksDB may begin a flush, and when that fails on a full disk
/// it takes no further one: the store would not open.
fn as_one_batch(replay: &mut Replay) -> Result<Option<(WriteBatch, Mark)>, Unfit> {
    let mut all = vec![0; BATCH_HEAD_BYTES];
    let (mut count, mut last) = (0u32, None);
    while let Some((payload, mark)) = replay.next_frame()? {
        let Some((&[.., a, b, c, d], changes)) = payload.split_first_chunk::<BATCH_HEAD_BYTES>()
        else {
            return Err(Unfit::Damaged("a frame of its journal is no batch".into()));
        };
        // RocksDB refuses a batch whose count is wrong.
        count = count.saturating_add(u32::from_le_bytes([a, b, c, d]));
        all.extend_from_slice(changes);
        last = Some(mark);
    }
    all[8..BATCH_HEAD_BYTES].copy_from_slice(&count.to_le_bytes());
    Ok(last.map(|mark| (WriteBatch::from_data(&all), mark)))
}

fn damaged(what: &str) -> OpenError {
    OpenError::Damaged(what.to_string())
}

/// What a failed write means. A full disk gets room again; everything else is final for this process: after a failed sync
/// nobody knows what the disk holds.
pub(super) fn failure(error: &rocksdb::Error) -> WriteFailure {
    let text = error.to_string();
    let full = ["No space left", "Disk quota exceeded", "Space limit"];
    let reason = match error.kind() {
        ErrorKind::Corruption => Reason::StorageCorrupt,
        _ if full.iter().any(|sign| text.contains(sign)) => Reason::StorageFull,
        _ => Reason::StorageFailed,
    };
    WriteFailure {
        reason,
        message: text,
    }
}

fn journal_failure(error: &io::Error) -> WriteFailure {
    let reason = match wal::is_for_want_of_room(error) {
        true => Reason::StorageFull,
        false => Reason::StorageFailed,
    };
    let message = format!("the journal: {error}");
    WriteFailure { reason, message }
}
