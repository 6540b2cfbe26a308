//! Writes and reports a round (group commit) on the writer thread. Checks the free space,
//! waits on a full disk, and throttles the next round while RocksDB lags.

use crate::storage::database::Database;
use crate::storage::disk_space::Threshold;
use crate::storage::pace::Pace;
use crate::storage::progress::Progress;
use crate::storage::queue::{Next, Origin, Queue, QueuedBatch, Round};
use crate::storage::report::{Persisted, Report, State, WriteFailure};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use understudy_proto::failure::Reason;
use understudy_protocol::store::{Batch, StoreChange};
use understudy_protocol::time::{Duration as CoreDuration, Instant};

/// The retry interval on a full disk.
const FULL_RETRY: Duration = Duration::from_millis(100);
/// RocksDB checks every five seconds whether a full disk has space again, and then resumes. If it has not resumed after
/// this time, it never will: it hit a quota, or could not create a file.
const REFUSED_MAX: CoreDuration = CoreDuration::from_millis(20_000);
/// The interval at which an idle writer checks the free space.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval of periodic flushes, if at least `FLUSH_BYTES` were written. Under load, full memtables flush sooner.
/// Without load a start would otherwise have to replay hours of writes.
const FLUSH_INTERVAL: CoreDuration = CoreDuration::from_millis(600_000);
const FLUSH_BYTES: u64 = 1 << 20;
/// The flush interval after replicas were dropped, because reads of all shards have to skip the dead data in the
/// memtables.
const DROPPED_INTERVAL: CoreDuration = CoreDuration::from_millis(1_000);
/// The interval of probes while rounds are throttled.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// The number of batches for which a report has room at first.
const REPORT_CAPACITY: usize = 32;

/// The stages of a round, for test hooks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// The batches were taken from the queue.
    Taken,
    /// The batches are about to be written.
    Writing,
    /// The batches are durable. An error here simulates a write that reached the disk but was reported as failed.
    Written,
    /// The reports were sent.
    Reported,
}

/// A test hook that is called at each stage of a round with batches. Its error is treated as the write's error.
pub type Hook = Arc<dyn Fn(Stage) -> Result<(), WriteFailure> + Send + Sync>;

/// The node's suspend-proof clock.
pub type Clock = Arc<dyn Fn() -> Instant + Send + Sync>;

pub(super) struct Shared {
    pub database: Arc<Database>,
    pub queue: Queue,
    pub progress: Progress,
    pub clock: Clock,
    pub hook: Hook,
}

impl Shared {
    pub(super) fn run(&self) {
        self.check_space();
        let mut flushed = ((self.clock)(), 0);
        loop {
            self.flush_if_due(&mut flushed);
            match self.queue.next(IDLE_INTERVAL) {
                Next::Stop => return,
                Next::Idle => self.check_space(),
                Next::Write(round) => match self.write_round(&round) {
                    Ok(()) => {}
                    Err(failure) if failure.reason == Reason::StorageFull => return,
                    Err(failure) => return self.queue.set_state(State::Failed(failure)),
                },
            }
        }
    }

    fn write_round(&self, round: &Round) -> Result<(), WriteFailure> {
        let old_sync_us = self.progress.sync_us.load(Relaxed);
        self.commit(round)?;
        if round.batches.is_empty() {
            return Ok(());
        }
        let mut pace = self.finish(round, old_sync_us);
        self.throttle(round.bytes as f64, &mut pace)
    }

    /// Reports a durable round, and returns the updated write limits. `old_sync_us` is the total sync time before the
    /// round.
    fn finish(&self, round: &Round, old_sync_us: u64) -> Pace {
        let took = self.progress.sync_us.load(Relaxed) - old_sync_us;
        let mut pace = self.queue.pace();
        let checks_backlog = pace.on_round(round.bytes, Duration::from_micros(took));
        self.queue.set_pace(pace);
        self.report(round);
        if checks_backlog {
            pace.on_backlog(self.database.backlog());
            self.queue.set_pace(pace);
        }
        pace
    }

    /// Starts a periodic flush if one is due. `last` is the time of the last such flush, and the bytes written by then.
    fn flush_if_due(&self, last: &mut (Instant, u64)) {
        let (now, written) = ((self.clock)(), self.progress.bytes.load(Relaxed));
        let due = now.since(last.0) >= FLUSH_INTERVAL && written - last.1 >= FLUSH_BYTES;
        let dropped = now.since(last.0) >= DROPPED_INTERVAL && self.database.take_dropped();
        if due || dropped {
            *last = (now, written);
            self.database.begin_flush();
        }
    }

    /// Sleeps for the time that `bytes` take at the current rate limit, while flushes and compactions lag.
    fn throttle(&self, mut bytes: f64, pace: &mut Pace) -> Result<(), WriteFailure> {
        while let Some(rate) = pace.rate.filter(|_| bytes >= 1.0) {
            let length = Duration::from_secs_f64(bytes / rate as f64).min(PROBE_INTERVAL);
            let pause = self.queue.pause(length);
            if pause.stop {
                return Ok(());
            }
            let slept_us = length.as_micros() as u64;
            self.progress.throttled_us.fetch_add(slept_us, Relaxed);
            bytes -= rate as f64 * length.as_secs_f64();
            if length == PROBE_INTERVAL || pause.probe {
                // The probe shows that the disk works. Also, RocksDB starts a flush only when something is written.
                self.probe()?;
                pace.on_backlog(self.database.backlog());
                self.queue.set_pace(*pace);
            }
        }
        Ok(())
    }

    /// Writes a round, and retries for as long as the disk is full. Returns `StorageFull` only if the writer is
    /// stopping.
    fn commit(&self, round: &Round) -> Result<(), WriteFailure> {
        let mut refused_since = None;
        loop {
            match self.try_commit(round) {
                Err(failure) if failure.reason == Reason::StorageFull => {
                    self.progress.failures.fetch_add(1, Relaxed);
                    if self.check_stuck(round, &mut refused_since) {
                        return Err(WriteFailure {
                            reason: Reason::StorageFailed,
                            message: format!(
                                "writes keep failing for lack of space although the disk has free space: {}",
                                failure.message
                            ),
                        });
                    }
                    self.queue.set_state(State::Full);
                    self.write_small(round)?;
                    let pause = self.queue.pause(FULL_RETRY);
                    if pause.stop {
                        return Err(failure);
                    }
                    if pause.probe {
                        self.probe()?;
                    }
                }
                Err(failure) => {
                    self.progress.failures.fetch_add(1, Relaxed);
                    return Err(failure);
                }
                Ok(()) => {
                    self.check_space();
                    return Ok(());
                }
            }
        }
    }

    /// Whether the round has been rejected for `REFUSED_MAX` although the disk had space. `since` is the start of that
    /// period.
    fn check_stuck(&self, round: &Round, since: &mut Option<Instant>) -> bool {
        let has_space = self
            .database
            .disk
            .has_space(round.bytes as u64, Threshold::FULL);
        if !matches!(has_space, Ok(true)) {
            *since = None;
            return false;
        }
        let now = (self.clock)();
        now.since(*since.get_or_insert(now)) >= REFUSED_MAX
    }

    fn try_commit(&self, round: &Round) -> Result<(), WriteFailure> {
        if round.batches.is_empty() {
            return self.write(round);
        }
        (self.hook)(Stage::Taken)?;
        let threshold = match round.is_small() {
            true => Threshold::SMALL,
            false => Threshold::ACCEPTED,
        };
        if !self.has_space(round.bytes as u64, threshold)? {
            return Err(WriteFailure {
                reason: Reason::StorageFull,
                message: "the disk's reserve is used up".into(),
            });
        }
        (self.hook)(Stage::Writing)?;
        self.write(round)?;
        (self.hook)(Stage::Written)
    }

    /// Lets small batches of other shards overtake a round that does not fit: promises, epoch starts, and trims, which
    /// free space.
    fn write_small(&self, round: &Round) -> Result<(), WriteFailure> {
        let small = self.queue.take_small(round);
        if small.batches.is_empty() {
            return Ok(());
        }
        if !self.has_space(small.bytes as u64, Threshold::SMALL)? {
            self.queue.put_back(small);
            return Ok(());
        }
        match self.write(&small) {
            Ok(()) => self.report(&small),
            Err(failure) if failure.reason == Reason::StorageFull => self.queue.put_back(small),
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    fn write(&self, round: &Round) -> Result<(), WriteFailure> {
        let began = (self.clock)();
        let batches = round.batches.iter().map(|queued| &queued.batch);
        match self.database.write_synced(batches) {
            Ok(()) => self.progress.on_synced(began, (self.clock)()),
            Err(failure) => {
                if failure.reason == Reason::StorageFull {
                    // The disk is responsive, so the node keeps its leases and can serve reads.
                    self.progress.on_disk_full((self.clock)());
                }
                return Err(failure);
            }
        }
        Ok(())
    }

    /// Writes a probe while a round waits. A full disk is not an error here.
    fn probe(&self) -> Result<(), WriteFailure> {
        match self.write(&Round::default()) {
            Err(failure) if failure.reason != Reason::StorageFull => Err(failure),
            _ => Ok(()),
        }
    }

    /// Sends one report to each submitter of the round.
    fn report(&self, round: &Round) {
        let batches = &round.batches;
        if batches.is_empty() {
            return;
        }
        let records = batches.iter().map(|queued| records(&queued.batch)).sum();
        self.progress
            .on_round(batches.len() as u64, records, round.bytes as u64);
        self.queue.on_written(|bytes| self.set_queued(bytes));
        for (origin, persisted) in by_origin(batches) {
            origin.sink.report(Report::Persisted(persisted));
        }
        self.queue.notify_capacity();
        // Only a test's hook acts here, by ending the process.
        let _ = (self.hook)(Stage::Reported);
    }

    pub(super) fn set_queued(&self, bytes: usize) {
        let bytes = bytes as u64;
        self.progress.queued_bytes.store(bytes, Relaxed);
        self.database.disk.gauge.set_queued(bytes);
    }

    fn check_space(&self) {
        match self.database.disk.is_full() {
            Ok(false) => self.queue.set_state(State::Writing),
            Ok(true) => self.queue.set_state(State::Full),
            // The next write will report the disk's error.
            Err(_) => {}
        }
    }

    fn has_space(&self, bytes: u64, threshold: Threshold) -> Result<bool, WriteFailure> {
        self.database
            .disk
            .has_space(bytes, threshold)
            .map_err(|error| WriteFailure {
                reason: Reason::StorageFailed,
                message: format!("cannot measure the free disk space: {error}"),
            })
    }
}

fn records(batch: &Batch) -> u64 {
    let is_record = |change: &&StoreChange| change.appended().is_some();
    batch.changes.iter().filter(is_record).count() as u64
}

/// Returns the highest batch number of each shard, grouped by submitter.
fn by_origin(batches: &[QueuedBatch]) -> Vec<(&Arc<Origin>, Persisted)> {
    let mut origins: Vec<(&Arc<Origin>, Persisted)> = Vec::with_capacity(1);
    // Newest first, so that the stable sort puts each shard's last batch before its others.
    for (left, queued) in batches.iter().enumerate().rev() {
        let origin = &queued.origin;
        let at = origins
            .iter()
            .position(|(known, _)| Arc::ptr_eq(known, origin));
        let at = at.unwrap_or_else(|| {
            origins.push((origin, Vec::with_capacity(REPORT_CAPACITY.min(left + 1))));
            origins.len() - 1
        });
        origins[at]
            .1
            .push((queued.batch.shard, queued.batch.number));
    }
    for (_, persisted) in &mut origins {
        persisted.sort_by_key(|(shard, _)| *shard);
        persisted.dedup_by_key(|(shard, _)| *shard);
    }
    origins
}
