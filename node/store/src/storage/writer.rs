//! Group commit: the batches of all shards that wait are written as one, with one sync.
//!
//! While the disk is quick (`pace`), the submitter that waits for them does it: to wake the writer's thread and be woken by it would cost
//! more than the wait. Everything else is for that thread: a slow or full disk, large rounds, probes, and what nobody waits for.
//!
//! Batches become durable in the order in which they were submitted. A full disk holds the queue and is tried again, in
//! the same order; any other failed write is final: from then on nothing is written or reported by this process, because
//! nobody knows what the disk holds. Reads go on in both cases. A batch whose write failed may yet be found after a restart.

use super::commit;
use super::deferred::Drainer;
use super::open::Database;
use super::pace::Pace;
use super::progress::Progress;
use super::queue::{Next, Origin, Queue, QueuedBatch, Round, Urgency};
use super::reclaim::Reclaimer;
use super::room::Share;
use crate::panics::Panics;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::Duration;
use understudy_proto::ShardId;
use understudy_proto::failure::Reason;
use understudy_protocol::store::{Batch, StoreChange};
use understudy_protocol::time::{Duration as Length, Instant};

/// Where a submitter's reports go. Called on the thread that wrote: hand it on and return, never wait.
pub trait Sink: Send + Sync {
    fn report(&self, report: Report);
}

/// By shard: the number up to which its batches are durable.
pub type Persisted = Vec<(ShardId, u64)>;

/// What a submitter is told.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Report {
    /// One for each round that held batches of this submitter: up to which number each shard's batches are durable.
    Persisted(Persisted),
    /// The state of the store changed. Every submitter is told.
    State(State),
    /// [`Submitter::has_room`] said no before, and would say yes now.
    Room,
}

/// What the store takes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum State {
    #[default]
    Writing,
    /// The disk has less room than its reserve: no write may be begun that grows (`STORAGE_FULL`). What frees room, what the
    /// cluster needs to go on and what was begun before is written while the reserve lasts, and waits in order after that.
    Full,
    /// Nothing is written any more; reads go on.
    Failed(WriteFailure),
}

/// Why a write failed: `StorageFull`, `StorageFailed` or `StorageCorrupt`, and what the disk said.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteFailure {
    pub reason: Reason,
    pub message: String,
}

impl fmt::Display for WriteFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.reason, self.message)
    }
}

impl std::error::Error for WriteFailure {}

/// Where a round stands, for tests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// The batches were taken from the queue.
    Taken,
    /// They are about to be written.
    Writing,
    /// They are durable. An error here stands for a write that landed and was reported as failed.
    Written,
    /// The reports went out.
    Reported,
}

/// Called at each stage of a round with batches: an error takes the place of the write's own.
pub type Hook = Arc<dyn Fn(Stage) -> Result<(), WriteFailure> + Send + Sync>;

/// The node's suspend-proof clock.
pub type Clock = Arc<dyn Fn() -> Instant + Send + Sync>;

/// The one writer of a store. Dropping it writes what waits and ends its thread.
pub struct Writer {
    shared: Arc<Shared>,
    /// Dropped first: what it drains at its end is flushed when the other ends.
    _drainer: Drainer,
    _reclaimer: Reclaimer,
    thread: Option<JoinHandle<()>>,
    panics: Panics,
}

/// One thread's way to the writer. Its batches keep their order; batches of one shard come from one submitter.
#[derive(Clone)]
pub struct Submitter {
    origin: Arc<Origin>,
    shared: Arc<Shared>,
}

struct Shared {
    database: Arc<Database>,
    queue: Queue,
    progress: Progress,
    clock: Clock,
    hook: Hook,
}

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

impl Writer {
    pub fn start(database: Arc<Database>, clock: Clock) -> Writer {
        Writer::start_with_hook(database, clock, Arc::new(|_| Ok(())))
    }

    pub fn start_with_hook(database: Arc<Database>, clock: Clock, hook: Hook) -> Writer {
        let shared = Arc::new(Shared {
            database,
            queue: Queue::default(),
            progress: Progress::default(),
            clock,
            hook,
        });
        let of_thread = shared.clone();
        let panics = Panics::default();
        let watched = panics.watch();
        let thread = std::thread::Builder::new()
            .name("writer".into())
            .spawn(move || {
                let _watched = watched;
                of_thread.run();
            })
            .expect("a process that cannot start a thread cannot work");
        Writer {
            _drainer: Drainer::start(shared.database.clone(), &panics),
            _reclaimer: Reclaimer::start(shared.database.clone()),
            shared,
            thread: Some(thread),
            panics,
        }
    }

    /// Whether one of its threads has panicked: nothing is written any more, and nobody is told so.
    pub fn panicked(&self) -> bool {
        self.panics.happened()
    }

    /// A way in for one thread; its reports go to the sink.
    pub fn submitter(&self, sink: impl Sink + 'static) -> Submitter {
        Submitter {
            origin: self.shared.queue.add_origin(Box::new(sink)),
            shared: self.shared.clone(),
        }
    }

    /// Asks for a synced write, so that [`Progress::last_synced`] tells whether the disk accepts one. Returns at once; a
    /// round that is due anyway counts. Works on a full disk as long as the reserve lasts.
    pub fn probe(&self) {
        self.shared.queue.ask_probe();
    }

    pub fn progress(&self) -> &Progress {
        &self.shared.progress
    }

    pub fn state(&self) -> State {
        self.shared.queue.state()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.shared.queue.stop();
        if let Some(thread) = self.thread.take() {
            // A panic there was already told by its own message.
            let _ = thread.join();
        }
    }
}

impl Submitter {
    /// Hands batches over; each is reported by its number when it is durable. While the disk is quick this thread writes them, and they
    /// are reported before it returns. An error: the writer failed before, the batches are not taken, and no later ones will be.
    pub fn submit(&self, batches: Vec<Batch>) -> Result<(), WriteFailure> {
        self.hand_over(batches, Urgency::Awaited)
    }

    /// The same for batches for which nobody waits: they go with the next ones that are waited for, or by themselves after some
    /// milliseconds.
    pub fn submit_in_background(&self, batches: Vec<Batch>) -> Result<(), WriteFailure> {
        self.hand_over(batches, Urgency::Background)
    }

    fn hand_over(&self, batches: Vec<Batch>, urgency: Urgency) -> Result<(), WriteFailure> {
        let waiting = |batch| QueuedBatch {
            origin: self.origin.clone(),
            bytes: commit::weight(&batch),
            batch,
        };
        let batches: Vec<QueuedBatch> = batches.into_iter().map(waiting).collect();
        let may_write = !self.shared.database.must_drain();
        let (queued, taken) = self.shared.queue.push(batches, urgency, may_write)?;
        self.shared.note_queued(queued as u64);
        if let Some((round, _turn)) = taken {
            self.shared.round_of_submitter(round);
        }
        Ok(())
    }

    /// Whether the queue is below its bound. A driver that hears no takes no new work (clients' writes, records of a
    /// stream) until [`Report::Room`]; what its replicas emit meanwhile it submits all the same.
    pub fn has_room(&self) -> bool {
        self.shared.queue.has_room(&self.origin)
    }

    pub fn state(&self) -> State {
        self.shared.queue.state()
    }
}

impl Shared {
    fn run(&self) {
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
    fn round_of_submitter(&self, round: Round) {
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

    fn note_queued(&self, bytes: u64) {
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

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Writer({:?})", self.state())
    }
}

impl fmt::Debug for Submitter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Submitter({:?})", self.state())
    }
}
