//! Reclaims disk space in a background thread. The thread collects the garbage in the log's blob files (`blobs.rs`).
//! While space is low, it also removes other dead data at once instead of waiting for RocksDB.
//!
//! Two more things hold space needlessly. The journal or RocksDB's WAL holds the data of the memtables until a flush.
//! Deleted and trimmed data stays in SST files until a compaction. Flushes and compactions use space before they free
//! any, so each runs only if it fits, and only if there is something to gain.

use super::blobs::{self, LogFiles};
use super::database::Database;
use super::report::WriteFailure;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use understudy_protocol::store::DiskSpace;

/// The interval at which the free space is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After a pass the thread rests for this multiple of the pass's duration, to leave the disk to others.
const REST_FACTOR: u32 = 3;
/// The pause after a pass that freed nothing.
const NO_GAIN_PAUSE: Duration = Duration::from_secs(3);
/// The pause after RocksDB rejected a flush. RocksDB checks for free space every five seconds, and resumes only when no
/// flush request is waiting. Each request waits for a second, so frequent requests would keep it from ever resuming.
const REFUSED_PAUSE: Duration = Duration::from_secs(10);
/// The shortest interval between two compactions for dropped logs. Each needs a flush.
const DROPPED_INTERVAL: Duration = Duration::from_secs(5);
/// A flush is not worthwhile if the journal and WAL files together are smaller than this.
const LOGS_BYTES_MIN: u64 = 4 * 1024 * 1024;

/// The handle of the reclaimer thread. Dropping it stops the thread.
#[derive(Debug)]
pub(super) struct Reclaimer {
    database: Arc<Database>,
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Reclaimer {
    pub fn start(database: Arc<Database>) -> Reclaimer {
        let (stop, stopped) = channel();
        let thread_db = database.clone();
        let thread = std::thread::Builder::new()
            .name("reclaimer".into())
            .spawn(move || run(&thread_db, &stopped))
            .expect("cannot start the reclaimer thread");
        Reclaimer {
            database,
            stop: Some(stop),
            thread: Some(thread),
        }
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        drop(self.stop.take());
        self.database.stop_background_work();
        if let Some(thread) = self.thread.take() {
            // A panic in the thread has already printed its message.
            let _ = thread.join();
        }
    }
}

/// The result of one reclaim pass.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Freed,
    /// There was nothing to free, or no space for the work.
    NoGain,
    /// RocksDB is itself waiting for space.
    Refused,
}

fn run(database: &Database, stopped: &Receiver<()>) {
    let (mut pause, mut next_dropped) = (CHECK_INTERVAL, Instant::now());
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        let began = Instant::now();
        let stop = || stopped.try_recv() == Err(TryRecvError::Disconnected);
        pause = match database.disk.gauge.space() {
            DiskSpace::Enough => CHECK_INTERVAL,
            _ => match reclaim(database, &stop) {
                Pass::Freed => CHECK_INTERVAL,
                Pass::NoGain => NO_GAIN_PAUSE,
                Pass::Refused => REFUSED_PAUSE,
            },
        };
        if pause != REFUSED_PAUSE && !stop() && database.damage().is_none() {
            let mut result = Ok(());
            if began >= next_dropped {
                next_dropped = began + DROPPED_INTERVAL;
                result = compact_dropped_logs(database);
            }
            match result.and_then(|()| collect_garbage(database)) {
                // More garbage may be waiting.
                Ok(true) => pause = Duration::ZERO,
                Ok(false) => {}
                Err(WriteFailure { message, .. }) => {
                    // The writer reports a failure of the disk.
                    tracing::debug!(error = message, "reclaimer: freeing blob files failed");
                    pause = REFUSED_PAUSE;
                }
            }
        }
        pause += began.elapsed() * REST_FACTOR;
    }
}

/// Removes the references of dropped logs, as soon as that fits on the disk. They are too small for RocksDB to start a
/// compaction for them, so an idle store would keep their blob files.
pub(super) fn compact_dropped_logs(database: &Database) -> Result<(), WriteFailure> {
    if !database.has_dropped_logs.swap(false, Relaxed) {
        return Ok(());
    }
    let files = LogFiles::list(&database.db);
    if files.blob_bytes() <= files.table_bytes {
        return Ok(());
    }
    let flushed = database.flush_all();
    let table_bytes = LogFiles::list(&database.db).table_bytes;
    let needed = database.compaction_bytes.min(2 * table_bytes);
    match matches!(flushed, Ok(true)) && database.disk.fits(needed) {
        true => blobs::compact(&database.db),
        false => database.has_dropped_logs.store(true, Relaxed),
    }
    flushed.map(drop)
}

/// Runs one collection if the log has enough garbage, and the disk has space for it. Returns whether that freed a file.
pub(super) fn collect_garbage(database: &Database) -> Result<bool, WriteFailure> {
    let (db, disk) = (&database.db, &database.disk);
    let buffer = database.write_buffers.get_buffer_size() as u64;
    // A manual compaction would flush without checking the free space.
    if !blobs::has_enough_garbage(db, disk.gauge.space(), buffer)
        || !disk.fits(database.compaction_bytes)
        || !database.flush(true)?
    {
        return Ok(false);
    }
    // A collection rewrites all SST files, so it should move at least as much as those have.
    let files = LogFiles::list(db);
    let budget = match disk.fits(files.table_bytes + 2 * database.compaction_bytes) {
        true => buffer.max(files.table_bytes),
        false => buffer,
    };
    blobs::collect(db, files.share_to_collect(budget))?;
    // The library does not report a failed compaction.
    Ok(LogFiles::list(db).oldest() != files.oldest())
}

fn reclaim(database: &Database, stop: &dyn Fn() -> bool) -> Pass {
    // Drain first: only data in RocksDB can be flushed, and the drain records the dead ranges. If the drain fails,
    // so will the flush.
    let _ = database.drain();
    let may_compact = database.damage().is_none() && database.disk.fits(database.compaction_bytes);
    let logs = database.disk.logs_bytes();
    let has_dead = may_compact && !database.dead.is_empty();
    if (logs >= LOGS_BYTES_MIN || has_dead)
        && !stop()
        && let Err(error) = database.flush(true)
    {
        // The writer reports the full disk.
        tracing::debug!(%error, "reclaimer: flushing the memtables failed");
        return Pass::Refused;
    }
    if let Err(error) = database.syncing().shrink_journal() {
        tracing::warn!(%error, "reclaimer: shrinking the journal failed");
    }
    if !has_dead {
        // RocksDB still compacts on its own schedule.
        return match database.disk.logs_bytes() < logs {
            true => Pass::Freed,
            false => Pass::NoGain,
        };
    }
    for (family, range) in database.dead.take() {
        // A manual compaction flushes first if a memtable overlaps its range.
        if stop()
            || !database.disk.fits(database.compaction_bytes)
            || !database.flushing().flush_fits()
        {
            database.dead.add(family, range);
            continue;
        }
        let (from, to) = (Some(&range.from), Some(&range.to));
        database
            .db
            .compact_range_cf(database.family(family), from, to);
    }
    Pass::Freed
}
