//! Reclaims disk space in a background thread. Deleted and trimmed data stays in RocksDB's files until a compaction, and
//! the journal keeps the size that it once needed.
//!
//! | when | work | module |
//! |---|---|---|
//! | always | frees the blob files of dropped and trimmed logs | `log_files` |
//! | the store has few writes | compacts the families in which enough was deleted | `quiet`, `job` |
//! | the operator requests it | compacts everything | `job` |
//! | the disk is nearly full | compacts every range with deletions at once | `low_space` |
//!
//! # Why reclaiming loses nothing
//!
//! The thread writes no key of a replica. It only starts drains, flushes of all families, and compactions, each of
//! which may happen at any time anyway (`durability.rs`). The journal frees a file only when the flushed checkpoint is
//! in the other one. Flushes and compactions use space before they free any, so each runs only if it fits.

mod job;
pub(super) mod log_files;
mod low_space;
mod quiet;

use super::database::Database;
use super::report::WriteFailure;
use job::Job;
use log_files::{collect_garbage, compact_dropped_logs};
use low_space::Pass;
use quiet::QuietPlanner;
use std::sync::Arc;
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
/// The interval at which the write rate is measured, and compactions of a quiet store are planned.
const QUIET_INTERVAL: Duration = Duration::from_secs(10);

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

fn run(database: &Database, stopped: &Receiver<()>) {
    let mut schedule = Schedule::new(database, Instant::now());
    let stop = || stopped.try_recv() == Err(TryRecvError::Disconnected);
    let mut pause = CHECK_INTERVAL;
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        schedule.tick(&Instant::now, &stop);
        let next = schedule.rest_until.max(schedule.refused_until);
        pause = CHECK_INTERVAL.min(next.saturating_duration_since(Instant::now()));
    }
}

/// The work of the thread, and the times at which it is due.
struct Schedule<'a> {
    database: &'a Database,
    planner: QuietPlanner,
    planned_at: Instant,
    /// The job that the planner started, and the job that the operator requested. At most one exists.
    automatic: Option<Job>,
    requested: Option<Job>,
    next_dropped: Instant,
    /// The end of the rest after a pass. A request or a fuller disk ends the rest early.
    rest_until: Instant,
    /// The end of the pause after RocksDB rejected work. Nothing ends this pause early.
    refused_until: Instant,
    /// The result of `fullness` when the last pass began.
    fullness: u8,
}

impl Schedule<'_> {
    fn new(database: &Database, now: Instant) -> Schedule<'_> {
        Schedule {
            database,
            planner: QuietPlanner::default(),
            planned_at: now,
            automatic: None,
            requested: None,
            next_dropped: now,
            rest_until: now,
            refused_until: now,
            fullness: 0,
        }
    }

    /// Runs a pass if one is due.
    fn tick(&mut self, clock: &dyn Fn() -> Instant, stop: &dyn Fn() -> bool) {
        let (began, fullness) = (clock(), fullness(self.database.disk.gauge.space()));
        let is_urgent = self.take_request() || fullness > self.fullness;
        if is_urgent {
            self.rest_until = began;
        }
        if began < self.rest_until.max(self.refused_until) {
            return;
        }
        self.fullness = fullness;
        let result = self.pass(began, stop);
        let ended = clock();
        self.rest_until = match self.requested {
            Some(_) => ended,
            None => ended + (ended - began) * REST_FACTOR,
        };
        match result {
            Ok(pause) => self.rest_until += pause,
            Err(failure) => {
                // The writer reports a failure of the disk.
                tracing::debug!(%failure, "reclaimer: freeing disk space failed");
                (self.automatic, self.refused_until) = (None, ended + REFUSED_PAUSE);
                if self.requested.is_some() {
                    self.end_request(Err(failure));
                }
            }
        }
    }

    /// Starts a requested job, unless one is running. Returns whether it did.
    fn take_request(&mut self) -> bool {
        if self.requested.is_some() || !self.database.compactions.start() {
            return false;
        }
        tracing::info!("store: the requested compaction has started");
        match Job::everything(self.database) {
            Ok(job) => (self.automatic, self.requested) = (None, Some(job)),
            Err(failure) => self.end_request(Err(failure)),
        }
        self.requested.is_some()
    }

    fn end_request(&mut self, result: Result<(), WriteFailure>) {
        match &result {
            Ok(()) => tracing::info!("store: the requested compaction is complete"),
            Err(failure) => tracing::warn!(%failure, "store: the requested compaction failed"),
        }
        self.requested = None;
        self.database.compactions.end(result);
    }

    /// Returns the pause before the next pass.
    fn pass(&mut self, now: Instant, stop: &dyn Fn() -> bool) -> Result<Duration, WriteFailure> {
        let (database, mut pause) = (self.database, CHECK_INTERVAL);
        let is_low = self.fullness > 0;
        if is_low && low_space::reclaim(database, stop)? == Pass::NoGain {
            pause = NO_GAIN_PAUSE;
        }
        if stop() {
            return Ok(pause);
        }
        if let Some(job) = &mut self.requested {
            match job.advance(database)? {
                Some(pause) => return Ok(pause),
                None => self.end_request(Ok(())),
            }
        }
        if database.damage().is_some() {
            return Ok(pause);
        }
        if now >= self.next_dropped {
            self.next_dropped = now + DROPPED_INTERVAL;
            compact_dropped_logs(database)?;
        }
        if collect_garbage(database, self.planner.is_quiet)? {
            // More garbage may be waiting.
            return Ok(Duration::ZERO);
        }
        // A failed step would also pause the work for a full disk.
        if is_low && !database.disk.fits(2 * database.compaction_bytes) {
            return Ok(pause);
        }
        Ok(self.advance_automatic(now)?.unwrap_or(pause))
    }

    /// Plans a job if it is time, and runs one step. Returns the pause before the next step, if there is one.
    fn advance_automatic(&mut self, now: Instant) -> Result<Option<Duration>, WriteFailure> {
        if self.automatic.is_none() && now >= self.planned_at + QUIET_INTERVAL {
            let elapsed = now - std::mem::replace(&mut self.planned_at, now);
            self.automatic = self.planner.check(self.database, elapsed)?;
        }
        let Some(job) = &mut self.automatic else {
            return Ok(None);
        };
        let pause = job.advance(self.database)?;
        if pause.is_none() {
            self.automatic = None;
            self.planner.on_job_finished(self.database);
        }
        Ok(pause)
    }
}

fn fullness(space: DiskSpace) -> u8 {
    match space {
        DiskSpace::Enough => 0,
        DiskSpace::Tight => 1,
        DiskSpace::Short { .. } => 2,
    }
}

#[cfg(test)]
mod tests;
