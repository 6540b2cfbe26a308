//! The Raft log on disk: the entries, the vote and the committed id, in a RocksDB database in `raft/` inside the data directory.
//!
//! Writes go to the write-ahead log unsynced, and are readable at once. The writer thread (`flush`) makes them durable in order. RocksDB's
//! log is sequential, so a crash leaves a prefix of the writes, and never a later vote without an earlier entry. A log that has a gap or
//! does not open is an error, and is never treated as a shorter log.

use super::codec;
use super::compaction::EntrySizes;
use super::flush::{Durable, Flusher, Waiter};
use super::types::{Entry, LogId, TypeConfig, Vote};
use futures::{Stream, StreamExt, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader, entry::RaftEntry};
use parking_lot::Mutex;
use rocksdb::{ColumnFamily, DB, DBRecoveryMode, Direction, IteratorMode, Options, ReadOptions};
use serde::{Serialize, de::DeserializeOwned};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use understudy_proto::limits::LOG_READ_BYTES_MAX;
use understudy_store::wal::{self, RecoveryError};

/// Key: the index, big-endian. Value: the entry.
const LOG: &str = "log";
/// Key: one of the names below.
const META: &str = "meta";
const VOTE: &[u8] = b"vote";
const COMMITTED: &[u8] = b"committed";
const PURGED: &[u8] = b"purged";
const IDENTITY: &[u8] = b"identity";
const ADMISSION: &[u8] = b"standing";

/// Entries are small; a memtable of this size holds many thousand, and a restart replays little more than that.
const MEMTABLE_BYTES: usize = 2 * 1024 * 1024;
const INFO_LOG_BYTES: usize = 1024 * 1024;

/// The log store; clones share one database.
#[derive(Clone)]
pub(crate) struct Log {
    shared: Arc<Shared>,
}

struct Shared {
    // The fields are in drop order: the thread ends, then the last handle closes the database, and then `_closed` signals.
    flusher: Flusher,
    db: Arc<DB>,
    durable: Arc<Durable>,
    ends: Mutex<Ends>,
    /// Changed under the lock of `ends`.
    sizes: EntrySizes,
    #[cfg(test)]
    fails: std::sync::atomic::AtomicBool,
    _closed: Closed,
}

/// Signals on drop that the database is closed and its directory is unlocked.
struct Closed(Option<oneshot::Sender<()>>);

impl Drop for Closed {
    fn drop(&mut self) {
        if let Some(closed) = self.0.take() {
            let _ = closed.send(());
        }
    }
}

/// Both ends of the log. `last` is the purged id when no entry is left.
#[derive(Clone, Copy, Default)]
struct Ends {
    purged: Option<LogId>,
    last: Option<LogId>,
}

impl Log {
    /// Opens or creates the log. The receiver resolves when the last handle is dropped and the directory can be opened again.
    pub(crate) fn open(dir: &Path) -> io::Result<(Log, oneshot::Receiver<()>)> {
        let logs = wal::recover(dir).map_err(recovery_error)?;
        let db = Arc::new(open_database(dir)?);
        let sequence = db.latest_sequence_number();
        let reached = logs.on_opened(sequence).map_err(recovery_error)?;
        let durable = Arc::new(Durable::new(reached, sequence));
        let sizes = EntrySizes::default();
        let ends = find_ends(&db, &sizes)?;
        let (closed, until_closed) = oneshot::channel();
        let shared = Shared {
            flusher: Flusher::start(db.clone(), durable.clone())?,
            db,
            durable,
            ends: Mutex::new(ends),
            sizes,
            #[cfg(test)]
            fails: Default::default(),
            _closed: Closed(Some(closed)),
        };
        let log = Log {
            shared: Arc::new(shared),
        };
        Ok((log, until_closed))
    }

    /// The index of the last entry, or of the last one that was purged.
    pub(crate) fn last_index(&self) -> Option<u64> {
        self.shared.ends.lock().last.map(|id| id.index)
    }

    pub(super) fn sizes(&self) -> EntrySizes {
        self.shared.sizes.clone()
    }

    /// Returns the shortest of the recent sync times, or `None` if there were too few syncs.
    pub(super) fn shortest_sync(&self) -> Option<Duration> {
        self.shared.durable.times().shortest()
    }

    /// Returns whether the log has neither an entry nor a vote.
    pub(super) fn is_unused(&self) -> io::Result<bool> {
        Ok(self.last_index().is_none() && self.meta::<Vote>(VOTE)?.is_none())
    }

    /// Returns whether the log has that entry, or has purged its index.
    pub(super) fn contains(&self, id: LogId) -> io::Result<bool> {
        let purged = self.shared.ends.lock().purged;
        if purged.is_some_and(|purged| purged.index >= id.index) {
            return Ok(true);
        }
        let entries = self.read(id.index, id.index + 1, usize::MAX)?;
        Ok(entries.first().is_some_and(|entry| entry.log_id() == id))
    }

    /// Durably drops every entry. The log continues after `last`, which a snapshot covers.
    pub(super) fn begin_after(&self, last: LogId) -> io::Result<()> {
        let mut ends = self.shared.ends.lock();
        let mut batch = self.shared.durable.batch();
        batch.delete_range_cf(self.log(), 0_u64.to_be_bytes(), u64::MAX.to_be_bytes());
        let purged = codec::encode(&last)?;
        batch.put_cf(column(&self.shared.db, META), PURGED, purged);
        self.shared.db.write(batch).map_err(db_error)?;
        self.shared.sizes.truncate(0);
        *ends = Ends {
            purged: Some(last),
            last: Some(last),
        };
        self.shared.durable.sync(&self.shared.db).map_err(db_error)
    }

    /// Reads the value of [`Log::save_identity`].
    pub(crate) fn identity<T: DeserializeOwned>(&self) -> io::Result<Option<T>> {
        self.meta(IDENTITY)
    }

    /// Durably stores the identity of the log's owner.
    pub(crate) fn save_identity<T: Serialize>(&self, identity: &T) -> io::Result<()> {
        self.put_meta(IDENTITY, identity)?;
        self.shared.durable.sync(&self.shared.db).map_err(db_error)
    }

    /// Reads the value of [`Log::save_admission`]. It has its own key, because an older version would drop unknown fields when it rewrites
    /// the identity.
    pub(crate) fn admission<T: DeserializeOwned>(&self) -> io::Result<Option<T>> {
        self.meta(ADMISSION)
    }

    /// Durably stores the admission state.
    pub(crate) fn save_admission<T: Serialize>(&self, admission: &T) -> io::Result<()> {
        self.put_meta(ADMISSION, admission)?;
        self.shared.durable.sync(&self.shared.db).map_err(db_error)
    }

    fn log(&self) -> &ColumnFamily {
        column(&self.shared.db, LOG)
    }

    fn meta<T: DeserializeOwned>(&self, name: &[u8]) -> io::Result<Option<T>> {
        read_meta(&self.shared.db, name)
    }

    fn put_meta<T: Serialize>(&self, name: &[u8], value: &T) -> io::Result<()> {
        let mut batch = self.shared.durable.batch();
        batch.put_cf(column(&self.shared.db, META), name, codec::encode(value)?);
        self.shared.db.write(batch).map_err(db_error)
    }

    /// Reads the entries in `first..end`, up to `bytes_max` bytes. The first entry is returned whatever its size.
    fn read(&self, first: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        for item in entries_from(&self.shared.db, first) {
            let (index, value) = item?;
            bytes += value.len();
            if index >= end || (bytes > bytes_max && !entries.is_empty()) {
                break;
            }
            let entry: Entry = codec::decode(&value)?;
            refuse_gap(entries.last().map(|entry| entry.log_id()), entry.log_id())?;
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Appends all entries, or none.
    fn write_entries(&self, entries: impl Iterator<Item = Entry>) -> io::Result<()> {
        #[cfg(test)]
        self.fail_if_injected()?;
        let mut ends = self.shared.ends.lock();
        let mut last = ends.last;
        let mut batch = self.shared.durable.batch();
        let mut sizes = Vec::new();
        for entry in entries {
            let id = entry.log_id();
            refuse_gap(last, id)?;
            let value = codec::encode(&entry)?;
            sizes.push((id.index, value.len()));
            batch.put_cf(self.log(), id.index.to_be_bytes(), value);
            last = Some(id);
        }
        self.shared.db.write(batch).map_err(db_error)?;
        ends.last = last;
        for (index, bytes) in sizes {
            self.shared.sizes.push(index, bytes);
        }
        Ok(())
    }
}

#[cfg(test)]
impl Log {
    /// Makes every later append fail.
    pub(crate) fn fail_writes(&self) {
        let fails = &self.shared.fails;
        fails.store(true, std::sync::atomic::Ordering::SeqCst);
    }

    fn fail_if_injected(&self) -> io::Result<()> {
        match self.shared.fails.load(std::sync::atomic::Ordering::SeqCst) {
            true => Err(io::Error::other("no room, as the test wants it")),
            false => Ok(()),
        }
    }
}

/// An empty log may begin anywhere: with the first entry of all, or behind a snapshot.
fn refuse_gap(last: Option<LogId>, next: LogId) -> io::Result<()> {
    match last {
        Some(last) if next.index != last.index + 1 => Err(codec::invalid(format!(
            "entry {next} does not follow the log's last entry {last}"
        ))),
        _ => Ok(()),
    }
}

fn open_database(dir: &Path) -> io::Result<DB> {
    // Preallocation does not speed up syncs, and would make an empty log take 70 MB.
    let mut options = Options::default()
        .get_options_from_string("allow_fallocate=false")
        .expect("RocksDB has this option");
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // `wal` has already truncated the unsynced tail after a power cut, and detects it if RocksDB drops more.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_track_and_verify_wals_in_manifest(true);
    options.set_atomic_flush(true);
    // The default is 1 GiB.
    options.set_max_manifest_file_size(1024 * 1024);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_max_total_wal_size(4 * MEMTABLE_BYTES as u64);
    // A write stall would look like a hung disk. The backlog stays small, because Raft waits for each sync.
    options.set_max_write_buffer_number(i32::MAX);
    options.set_level_zero_slowdown_writes_trigger(i32::MAX);
    options.set_level_zero_stop_writes_trigger(i32::MAX);
    options.set_soft_pending_compaction_bytes_limit(usize::MAX / 2);
    options.set_hard_pending_compaction_bytes_limit(usize::MAX / 2);
    // RocksDB's info log is kept small, without periodic statistics.
    options.set_stats_dump_period_sec(0);
    options.set_max_log_file_size(INFO_LOG_BYTES);
    options.set_keep_log_file_num(4);
    options.set_max_open_files(64);
    DB::open_cf_with_opts(
        &options,
        dir,
        [(LOG, options.clone()), (META, options.clone())],
    )
    .map_err(db_error)
}

/// Reads both ends and checks that nothing is missing between them. Records the size of each entry.
fn find_ends(db: &DB, sizes: &EntrySizes) -> io::Result<Ends> {
    let purged: Option<LogId> = read_meta(db, PURGED)?;
    let mut last = purged;
    let from = purged.map_or(0, |id| id.index + 1);
    for item in entries_from(db, from) {
        let (index, value) = item?;
        sizes.push(index, value.len());
        let entry: Entry = codec::decode(&value)?;
        refuse_gap(last, entry.log_id())?;
        last = Some(entry.log_id());
    }
    Ok(Ends { purged, last })
}

fn entries_from(db: &DB, from: u64) -> impl Iterator<Item = io::Result<(u64, Box<[u8]>)>> + '_ {
    let start = from.to_be_bytes();
    let mut options = ReadOptions::default();
    options.set_verify_checksums(true);
    db.iterator_cf_opt(
        column(db, LOG),
        options,
        IteratorMode::From(&start, Direction::Forward),
    )
    .map(|item| {
        let (key, value) = item.map_err(db_error)?;
        let index = <[u8; 8]>::try_from(&key[..])
            .map_err(|_| codec::invalid("a key of the log is not an index".to_string()))?;
        Ok((u64::from_be_bytes(index), value))
    })
}

fn read_meta<T: DeserializeOwned>(db: &DB, name: &[u8]) -> io::Result<Option<T>> {
    match db.get_cf(column(db, META), name).map_err(db_error)? {
        Some(bytes) => codec::decode(&bytes).map(Some),
        None => Ok(None),
    }
}

fn column<'a>(db: &'a DB, name: &str) -> &'a ColumnFamily {
    db.cf_handle(name).expect("opened with this column family")
}

fn recovery_error(why: RecoveryError) -> io::Error {
    match why {
        RecoveryError::Damaged(why) => codec::invalid(format!("the log is damaged: {why}")),
        RecoveryError::Io(error) => error,
    }
}

fn db_error(error: rocksdb::Error) -> io::Error {
    io::Error::other(error)
}

/// The indexes of a range, as [first, end).
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let first = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (first, end)
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (first, end) = bounds(&range);
        self.read(first, end, usize::MAX)
    }

    /// Reads the entries for one message to another manager.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, LOG_READ_BYTES_MAX)
    }

    /// Streams entries to the state machine, which applies thousands after a start, without holding all of them in memory.
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend {
        let (first, end) = bounds(&range);
        let parts = stream::unfold((self.clone(), first), move |(log, first)| async move {
            let entries = match log.read(first, end, LOG_READ_BYTES_MAX) {
                Ok(entries) => entries,
                // The stream ends after the error.
                Err(error) => return Some((vec![Err(error)], (log, u64::MAX))),
            };
            let next = entries.last()?.log_id().index + 1;
            Some((entries.into_iter().map(Ok).collect(), (log, next)))
        });
        Box::pin(parts.flat_map(stream::iter))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.meta(VOTE)
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let ends = *self.shared.ends.lock();
        Ok(LogState {
            last_purged_log_id: ends.purged,
            last_log_id: ends.last,
        })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.put_meta(VOTE, vote)?;
        let (response, durable) = oneshot::channel();
        self.shared.flusher.submit(Waiter::vote(response));
        durable
            .await
            .map_err(|_| io::Error::other("the log's writer thread has ended"))?
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // No sync is needed: an older value is also correct, and recovery waits for the leader's.
        self.put_meta(COMMITTED, &committed)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.meta::<Option<LogId>>(COMMITTED)?.flatten())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.write_entries(entries.into_iter())?;
        self.shared.flusher.submit(Waiter::append(callback));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let mut ends = self.shared.ends.lock();
        let from = last_log_id.map_or(0, |id| id.index + 1);
        let mut batch = self.shared.durable.batch();
        batch.delete_range_cf(self.log(), from.to_be_bytes(), u64::MAX.to_be_bytes());
        self.shared.db.write(batch).map_err(db_error)?;
        self.shared.sizes.truncate(from);
        if ends.last.is_some_and(|last| last.index >= from) {
            ends.last = last_log_id;
        }
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let mut ends = self.shared.ends.lock();
        let from = ends.purged.map_or(0, |id| id.index + 1);
        let mut batch = self.shared.durable.batch();
        if from <= log_id.index {
            batch.delete_range_cf(
                self.log(),
                from.to_be_bytes(),
                (log_id.index + 1).to_be_bytes(),
            );
        }
        batch.put_cf(
            column(&self.shared.db, META),
            PURGED,
            codec::encode(&log_id)?,
        );
        self.shared.db.write(batch).map_err(db_error)?;
        ends.purged = Some(log_id);
        self.shared.sizes.purge(log_id.index);
        // The comparison is by index, because an entry of an older term may follow the last purged one.
        if ends.last.is_none_or(|last| last.index <= log_id.index) {
            ends.last = Some(log_id);
        }
        Ok(())
    }
}
