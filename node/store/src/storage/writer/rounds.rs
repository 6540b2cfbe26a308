//! A round from the queue to its report, on the writer's thread or a submitter's: room is looked for, a full disk is waited for, and
//! what RocksDB lags behind holds the next round back.

use super::{Persisted, Report, Shared, Stage, State, WriteFailure};
use crate::storage::pace::Pace;
use crate::storage::queue::{Next, Origin, QueuedBatch, Round};
use crate::storage::room::Share;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use understudy_proto::ShardId;
use understudy_proto::failure::Reason;
use understudy_protocol::store::{Batch, StoreChange};
use understudy_protocol::time::{Duration as Length, Instant};

/// How often a full disk is tried again.
const FULL_RETRY: Duration = Duration::from_millis(100);
/// RocksDB looks every five seconds whether a full disk has room again, and then goes on. One that does not for so long never
/// will: it met a quota, or could not make a file.
const REFUSED_MAX: Length = Length::from_millis(20_000);
/// How often the room is looked at while nothing is written.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// After which time what was written is flushed, if it was at least so much. Under load full memtables see to
/// it sooner; without load a start would have to read the writes of hours.
const FLUSH_INTERVAL: Length = Length::from_millis(600_000);
const FLUSH_BYTES: u64 = 1 << 20;
/// The same after copies were dropped: reads walk over what is dead in memory, whosever it was.
const DROPPED_INTERVAL: Length = Length::from_millis(1_000);
/// How often a probe is written while rounds are held back.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

impl Shared {
    pub(super) fn run(&self) {
        self.look_at_room();
        let mut flushed = ((self.clock)(), 0);
        loop {
            self.flush_now_and_then(&mut flushed);
            match self.queue.next(LOOK_INTERVAL) {
                Next::Stop => return,
                Next::Look => self.look_at_room(),
                Next::Write(round, _turn) => match self.round(&round) {
                    Ok(()) => {}
                    Err(failure) if failure.reason == Reason::StorageFull => return,
                    Err(failure) => return self.queue.set_state(State::Failed(failure)),
                },
            }
        }
    }

    fn round(&self, round: &Round) -> Result<(), WriteFailure> {
        let before = self.progress.sync_us.load(Relaxed);
        self.commit(round)?;
        if round.batches.is_empty() {
            return Ok(());
        }
        let mut pace = self.finish(round, before);
        self.hold_back(round.bytes as f64, &mut pace)
    }

    /// Tried once: to wait for room is for the writer's thread.
    pub(super) fn round_of_submitter(&self, round: Round) {
        let before = self.progress.sync_us.load(Relaxed);
        match self.try_commit(&round) {
            Ok(()) => {
                self.look_at_room();
                self.progress.rounds_of_submitters.fetch_add(1, Relaxed);
                self.finish(&round, before);
            }
            Err(failure) if failure.reason == Reason::StorageFull => {
                self.queue.set_state(State::Full);
                self.queue.put_back(round);
            }
            Err(failure) => {
                self.progress.failures.fetch_add(1, Relaxed);
                self.queue.set_state(State::Failed(failure));
            }
        }
    }

    /// Reports a round that is durable, and gives the pace after it. `before`: the time of all syncs until it began.
    fn finish(&self, round: &Round, before: u64) -> Pace {
        self.report(round);
        let took = self.progress.sync_us.load(Relaxed) - before;
        let mut pace = self.queue.pace();
        if pace.on_round(round.bytes, Duration::from_micros(took)) {
            pace.see(self.database.backlog());
        }
        self.queue.set_pace(pace);
        pace
    }

    /// `last`: when, and how much had been written by then.
    fn flush_now_and_then(&self, last: &mut (Instant, u64)) {
        let (now, written) = ((self.clock)(), self.progress.bytes.load(Relaxed));
        let due = now.since(last.0) >= FLUSH_INTERVAL && written - last.1 >= FLUSH_BYTES;
        let dropped = now.since(last.0) >= DROPPED_INTERVAL && self.database.takes_dropped();
        if due || dropped {
            *last = (now, written);
            self.database.begin_flush();
        }
    }

    /// Lets flushes and compactions catch up after so many bytes, for as long as they are behind.
    fn hold_back(&self, mut bytes: f64, pace: &mut Pace) -> Result<(), WriteFailure> {
        while let Some(rate) = pace.rate.filter(|_| bytes >= 1.0) {
            let length = Duration::from_secs_f64(bytes / rate as f64).min(PROBE_INTERVAL);
            let pause = self.queue.pause(length);
            if pause.stop {
                return Ok(());
            }
            let held = length.as_micros() as u64;
            self.progress.held_back_us.fetch_add(held, Relaxed);
            bytes -= rate as f64 * length.as_secs_f64();
            if length == PROBE_INTERVAL || pause.probe {
                // It tells that the disk works, and RocksDB begins a flush only when something is written.
                self.probe()?;
                pace.see(self.database.backlog());
                self.queue.set_pace(*pace);
            }
        }
        Ok(())
    }

    /// Writes a round, however long the disk is full. `StorageFull` comes out only when the writer is to stop.
    fn commit(&self, round: &Round) -> Result<(), WriteFailure> {
        let mut refused_since = None;
        loop {
            match self.try_commit(round) {
                Err(failure) if failure.reason == Reason::StorageFull => {
                    self.progress.failures.fetch_add(1, Relaxed);
                    if self.refuses_for_good(round, &mut refused_since) {
                        return Err(WriteFailure {
                            reason: Reason::StorageFailed,
                            message: format!(
                                "writes are refused for want of room, and the disk has some: {}",
                                failure.message
                            ),
                        });
                    }
                    self.queue.set_state(State::Full);
                    self.pass(round)?;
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
                    self.look_at_room();
                    return Ok(());
                }
            }
        }
    }

    /// `since`: from when on there was room and the round was refused all the same.
    fn refuses_for_good(&self, round: &Round, since: &mut Option<Instant>) -> bool {
        let has_room = self.database.has_room(round.bytes as u64, Share::FULL);
        if !matches!(has_room, Ok(true)) {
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
        let beside = match round.is_small() {
            true => Share::SMALL,
            false => Share::WRITTEN,
        };
        if !self.room(round.bytes as u64, beside)? {
            return Err(WriteFailure {
                reason: Reason::StorageFull,
                message: "the room that is kept on the disk is used up".into(),
            });
        }
        (self.hook)(Stage::Writing)?;
        self.write(round)?;
        (self.hook)(Stage::Written)
    }

    /// What is small and of other shards does not wait for a round that has no room: promises, epoch starts and trims, by which
    /// the disk gets room again.
    fn pass(&self, round: &Round) -> Result<(), WriteFailure> {
        let small = self.queue.take_small(round);
        if small.batches.is_empty() {
            return Ok(());
        }
        if !self.room(small.bytes as u64, Share::SMALL)? {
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
        let batches = round.batches.iter().map(|waiting| &waiting.batch);
        match self.database.write_synced(batches) {
            Ok(()) => self.progress.on_synced(began, (self.clock)()),
            Err(failure) => {
                if failure.reason == Reason::StorageFull {
                    // It does not hang: reads go on under the leases that this node has.
                    self.progress.on_answered((self.clock)());
                }
                return Err(failure);
            }
        }
        Ok(())
    }

    /// A probe while a round waits for room. That the disk is full is no news.
    fn probe(&self) -> Result<(), WriteFailure> {
        match self.write(&Round::default()) {
            Err(failure) if failure.reason != Reason::StorageFull => Err(failure),
            _ => Ok(()),
        }
    }

    /// One report to each submitter of the round.
    fn report(&self, round: &Round) {
        let batches = &round.batches;
        if batches.is_empty() {
            return;
        }
        let records = batches.iter().map(|waiting| records(&waiting.batch)).sum();
        self.progress
            .on_round(batches.len() as u64, records, round.bytes as u64);
        self.note_queued(self.queue.on_written() as u64);
        for (origin, persisted) in by_origin(batches) {
            origin.sink.report(Report::Persisted(persisted));
        }
        self.queue.tell_room();
        // Only a test's hook acts here, and by ending the process.
        let _ = (self.hook)(Stage::Reported);
    }

    pub(super) fn note_queued(&self, bytes: u64) {
        self.progress.queued_bytes.store(bytes, Relaxed);
        self.database.gauge.queued(bytes);
    }

    fn look_at_room(&self) {
        match self.database.is_full() {
            Ok(false) => self.queue.set_state(State::Writing),
            Ok(true) => self.queue.set_state(State::Full),
            // The disk does not tell; the next write will.
            Err(_) => {}
        }
    }

    fn room(&self, bytes: u64, beside: Share) -> Result<bool, WriteFailure> {
        self.database
            .has_room(bytes, beside)
            .map_err(|error| WriteFailure {
                reason: Reason::StorageFailed,
                message: format!("the disk does not tell its room: {error}"),
            })
    }
}

fn records(batch: &Batch) -> u64 {
    let is_record = |change: &&StoreChange| matches!(change, StoreChange::AppendRecord { .. });
    batch.changes.iter().filter(is_record).count() as u64
}

/// The highest number of each shard, by submitter.
fn by_origin(batches: &[QueuedBatch]) -> Vec<(&Arc<Origin>, Persisted)> {
    let mut origins: Vec<(&Arc<Origin>, BTreeMap<ShardId, u64>)> = Vec::new();
    for waiting in batches {
        let origin = &waiting.origin;
        let at = origins
            .iter()
            .position(|(known, _)| Arc::ptr_eq(known, origin));
        let at = at.unwrap_or_else(|| {
            origins.push((origin, BTreeMap::new()));
            origins.len() - 1
        });
        origins[at]
            .1
            .insert(waiting.batch.shard, waiting.batch.number);
    }
    let listed = |(origin, numbers): (_, BTreeMap<_, _>)| (origin, numbers.into_iter().collect());
    origins.into_iter().map(listed).collect()
}
