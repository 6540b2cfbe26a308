//! The writer's queue: batches in submission order, and the store's shared write state.
//!
//! The batches are written in *rounds* (group commits), and a sync costs about the same for any size. A batch is
//! *awaited* if a client waits for it. Background batches are delayed, so that they can share the sync of an awaited
//! batch. With many clients, a round also lingers, so that the clients of the last round can send their next requests.
//! The lingering ends one sync's duration after the last round, and after 5 ms at most. The rule is the same on every disk, because
//! a threshold would make a node slower on a disk just below it.
//!
//! The writer thread writes one round at a time. A *submitter*, a thread that queues batches, never waits for it.
//!
//! # Why the invariants hold
//!
//! Lingering only decides when a round starts. A round takes batches from the front of the queue, and they are reported after
//! its sync, so neither their order nor their durability depends on any timing.

use super::pace::Pace;
use super::report::{Report, Sink, State, WriteFailure};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use understudy_proto::ShardId;
use understudy_proto::failure::Reason;
use understudy_protocol::store::Batch;

/// The queue's handle to one submitter, for sending it reports.
pub(super) struct Origin {
    pub sink: Box<dyn Sink>,
    /// True if the submitter found the queue full, and must be notified when it has capacity again.
    pub is_blocked: AtomicBool,
}

pub(super) struct QueuedBatch {
    pub origin: Arc<Origin>,
    pub batch: Batch,
    pub bytes: usize,
}

/// The batches of one group commit. An empty round is a probe of the disk.
#[derive(Default)]
pub(super) struct Round {
    pub batches: Vec<QueuedBatch>,
    pub bytes: usize,
}

/// The size of a round that may be written on a nearly full disk: promises, epoch starts, trims, and outcomes without
/// values.
const SMALL_BYTES: usize = 16 * 1024;

/// The longest time that a background batch waits for an awaited one.
const BACKGROUND_MAX: Duration = Duration::from_millis(5);
/// The store is under load while this many awaited batches are concurrent on average. A single client causes fewer.
const LOADED_BATCHES: usize = 4;
const LOAD_ROUNDS: usize = 8;

impl Round {
    pub fn is_small(&self) -> bool {
        self.bytes <= SMALL_BYTES
    }
}

/// Determines how soon pushed batches are written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// No client waits for the batches.
    Background,
    /// A client waits.
    Awaited,
}

/// The writer thread's next action.
pub(super) enum Next {
    Write(Round),
    /// There is nothing to write. Check the free space.
    Idle,
    Stop,
}

#[derive(Default)]
pub(super) struct Queue {
    inner: Mutex<Inner>,
    /// Only the writer thread waits on this.
    changed: Condvar,
    /// A moving sum of `expected` over about `LOAD_ROUNDS` rounds. Only the writer thread changes it.
    load: AtomicUsize,
}

#[derive(Default)]
struct Inner {
    waiting: VecDeque<QueuedBatch>,
    bytes: usize,
    /// The number of awaited batches that arrived since the last round was taken.
    arrived: usize,
    /// The estimated number of concurrent awaited batches: those of the last round, whose clients may send again, plus
    /// those that arrived while it was written.
    expected: usize,
    /// The time at which the last round became durable.
    written_at: Option<Instant>,
    probe: bool,
    stop: bool,
    state: State,
    pace: Pace,
    origins: Vec<Weak<Origin>>,
    /// The condition that the writer thread is waiting for.
    wake_on: WakeOn,
}

/// A condition that wakes the writer thread.
#[derive(Clone, Copy, Default)]
enum WakeOn {
    /// Any batch.
    #[default]
    Batch,
    /// This many awaited batches, or enough bytes for a full round.
    Awaited(usize),

    Stop,
}

impl Queue {
    /// Registers a submitter. If the store is full or has failed, the submitter gets that state at once.
    pub fn add_origin(&self, sink: Box<dyn Sink>) -> Arc<Origin> {
        let origin = Arc::new(Origin {
            sink,
            is_blocked: AtomicBool::new(false),
        });
        let mut inner = self.lock();
        inner.origins.retain(|origin| origin.strong_count() > 0);
        inner.origins.push(Arc::downgrade(&origin));
        if inner.state != State::Writing {
            // Report under the lock, so that a newer state cannot overtake this one.
            origin.sink.report(Report::State(inner.state.clone()));
        }
        origin
    }

    /// Queues batches.
    ///
    /// `publish` gets the queued bytes under the lock. Otherwise a descheduled thread could publish an outdated size, at
    /// which followers would pause for good.
    pub fn push(
        &self,
        batches: Vec<QueuedBatch>,
        urgency: Urgency,
        publish: impl FnOnce(usize),
    ) -> Result<(), WriteFailure> {
        let mut inner = self.lock();
        if let State::Failed(failure) = &inner.state {
            return Err(failure.clone());
        }
        if inner.stop {
            return Err(WriteFailure {
                reason: Reason::StorageFailed,
                message: "the writer was stopped".into(),
            });
        }
        inner.bytes += batches.iter().map(|queued| queued.bytes).sum::<usize>();
        if urgency == Urgency::Awaited {
            inner.arrived += batches.len();
        }
        inner.waiting.extend(batches);
        publish(inner.bytes);
        self.wake(&inner);
        Ok(())
    }

    /// Makes the queued batches awaited.
    pub fn await_all(&self) {
        let mut inner = self.lock();
        inner.arrived = inner.waiting.len();
        self.wake(&inner);
    }

    pub fn is_under_load(&self) -> bool {
        self.load.load(Relaxed) >= LOADED_BATCHES * LOAD_ROUNDS
    }

    pub fn has_capacity(&self, origin: &Origin) -> bool {
        let inner = self.lock();
        if !inner.has_capacity() {
            // Set under the lock. Otherwise the queue could drain, and `notify_capacity` run, before the flag is set.
            origin.is_blocked.store(true, Relaxed);
        }
        inner.has_capacity()
    }

    pub fn has_room_for(&self, bytes: usize) -> bool {
        let inner = self.lock();
        inner.bytes + bytes <= inner.pace.queue_bytes() / 2
    }

    pub fn request_probe(&self) {
        let mut inner = self.lock();
        inner.probe = true;
        self.wake(&inner);
    }

    pub fn stop(&self) {
        let mut inner = self.lock();
        inner.stop = true;
        self.wake(&inner);
    }

    pub fn state(&self) -> State {
        self.lock().state.clone()
    }

    /// Waits up to the timeout for work. Batches that were submitted before a stop are still written.
    pub fn next(&self, timeout: Duration) -> Next {
        let mut inner = self.lock();
        // Under load an awaited batch comes soon, so a background batch need not wake this thread.
        if !self.is_under_load() {
            self.sleep(&mut inner, WakeOn::Batch, timeout);
        }
        let has_work = self.is_under_load() || !inner.waiting.is_empty();
        if has_work && self.sleep(&mut inner, WakeOn::Awaited(1), BACKGROUND_MAX) {
            let expected = inner.expected;
            if let Some(left) = inner.linger_left(Instant::now()) {
                self.sleep(&mut inner, WakeOn::Awaited(expected), left);
            }
        }

        if matches!(inner.state, State::Failed(_)) {
            return Next::Stop;
        }
        if inner.waiting.is_empty() && !inner.probe {
            self.record_load(0);
            return if inner.stop { Next::Stop } else { Next::Idle };
        }
        Next::Write(inner.take_round())
    }

    /// Sleeps for `length` or until a stop. Returns whether a stop or a probe was requested.
    pub fn pause(&self, length: Duration) -> Pause {
        let mut inner = self.lock();
        self.sleep(&mut inner, WakeOn::Stop, length);
        Pause {
            stop: inner.stop,
            probe: std::mem::take(&mut inner.probe),
        }
    }

    /// Changes the state and reports the change to every submitter. `Failed` is final.
    pub fn set_state(&self, state: State) {
        let mut inner = self.lock();
        if inner.state == state || matches!(inner.state, State::Failed(_)) {
            return;
        }
        inner.state = state.clone();
        match state {
            State::Full => tracing::warn!(
                "the disk is full: less than storage.reserve_bytes is left. Reads and deletes continue; writes that add data are rejected \
                 until space is freed"
            ),
            State::Writing => {
                tracing::info!("the disk is not full any more; all writes are accepted")
            }
            State::Failed(_) => {}
        }
        if let State::Failed(_) = state {
            // These batches are never written or reported. Their submitters learn that from the state.
            inner.waiting.clear();
            inner.bytes = 0;
        }
        // Report under the lock, so that another thread's later state cannot overtake this one.
        for origin in inner.origins.iter().filter_map(Weak::upgrade) {
            origin.sink.report(Report::State(state.clone()));
        }
    }

    /// Notifies the blocked submitters if the queue has capacity again.
    pub fn notify_capacity(&self) {
        let inner = self.lock();
        if !inner.has_capacity() {
            return;
        }
        let origins = inner.origins.iter().filter_map(Weak::upgrade);
        let origins = Vec::from_iter(origins.filter(|origin| origin.is_blocked.load(Relaxed)));
        drop(inner);
        for origin in origins {
            if origin.is_blocked.swap(false, Relaxed) {
                origin.sink.report(Report::Capacity);
            }
        }
    }

    /// Takes small batches that may overtake the round `stuck`, which does not fit on the disk: those whose shard has
    /// no earlier batch in that round or in the queue.
    pub fn take_small(&self, stuck: &Round) -> Round {
        let mut inner = self.lock();
        let mut blocked: BTreeSet<ShardId> = stuck.batches.iter().map(|w| w.batch.shard).collect();
        let mut small = Round::default();
        let (mut taken, mut rest) = (Vec::new(), VecDeque::new());
        for queued in std::mem::take(&mut inner.waiting) {
            let shard = queued.batch.shard;
            if !blocked.contains(&shard) && small.bytes + queued.bytes <= SMALL_BYTES {
                small.bytes += queued.bytes;
                taken.push(queued);
            } else {
                blocked.insert(shard);
                rest.push_back(queued);
            }
        }
        inner.waiting = rest;
        inner.bytes -= small.bytes;
        small.batches = taken;
        small
    }

    /// Returns a round to the front of the queue.
    pub fn put_back(&self, round: Round) {
        let mut inner = self.lock();
        inner.bytes += round.bytes;
        for queued in round.batches.into_iter().rev() {
            inner.waiting.push_front(queued);
        }
    }

    /// Called when a round is durable, just before it is reported. `publish` gets the queued bytes, as in `push`.
    pub fn on_written(&self, publish: impl FnOnce(usize)) {
        let mut inner = self.lock();
        inner.written_at = Some(Instant::now());
        inner.expected += inner.arrived;
        self.record_load(inner.expected);
        publish(inner.bytes);
    }

    fn record_load(&self, batches: usize) {
        let load = self.load.load(Relaxed);
        let load = load - load.div_ceil(LOAD_ROUNDS) + batches.min(2 * LOADED_BATCHES);
        self.load.store(load, Relaxed);
    }

    pub fn pace(&self) -> Pace {
        self.lock().pace
    }

    pub fn set_pace(&self, pace: Pace) {
        self.lock().pace = pace;
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Blocks the writer thread until the condition holds or `length` has passed. Returns whether the condition holds.
    fn sleep(&self, inner: &mut MutexGuard<'_, Inner>, wake_on: WakeOn, length: Duration) -> bool {
        inner.wake_on = wake_on;
        let is_unmet = |inner: &mut Inner| !inner.is_met(wake_on);
        !self
            .changed
            .wait_while_for(inner, is_unmet, length)
            .timed_out()
    }

    /// Wakes the writer thread if its condition holds.
    fn wake(&self, inner: &Inner) {
        if inner.is_met(inner.wake_on) {
            self.changed.notify_one();
        }
    }
}

/// The requests that arrived during a pause of the writer thread.
pub(super) struct Pause {
    pub stop: bool,
    pub probe: bool,
}

impl Inner {
    fn has_capacity(&self) -> bool {
        self.bytes < self.pace.queue_bytes()
    }

    /// Returns how long the next round may still wait for the expected batches.
    fn linger_left(&self, now: Instant) -> Option<Duration> {
        (self.written_at? + self.pace.linger).checked_duration_since(now)
    }

    fn is_met(&self, wake_on: WakeOn) -> bool {
        let is_requested = self.stop || self.probe;
        match wake_on {
            WakeOn::Batch => is_requested || !self.waiting.is_empty(),
            WakeOn::Awaited(count) => {
                is_requested || self.arrived >= count || self.bytes >= self.pace.round_bytes()
            }

            WakeOn::Stop => self.stop,
        }
    }

    /// Takes the oldest batches that fit into a round, and at least one. On a full disk it takes only one, so that a
    /// batch that must wait does not block the others.
    fn take_round(&mut self) -> Round {
        self.probe = false;
        let only_one = self.state == State::Full;
        let (bytes_max, mut bytes, mut count) = (self.pace.round_bytes(), 0, 0);
        for next in &self.waiting {
            if count > 0 && (only_one || bytes + next.bytes > bytes_max) {
                break;
            }
            (bytes, count) = (bytes + next.bytes, count + 1);
        }
        let batches = self.waiting.drain(..count).collect();
        let round = Round { batches, bytes };
        self.bytes -= round.bytes;
        // The remaining batches have waited long enough, so they count as arrived.
        let left = self.waiting.len();
        self.expected = std::mem::replace(&mut self.arrived, left);
        round
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A timeout that never fires, so that the tests do not depend on timing.
    const LONG: Duration = Duration::from_secs(3_600);

    struct NullSink;

    impl Sink for NullSink {
        fn report(&self, _: Report) {}
    }

    /// Returns a queue whose rounds linger indefinitely for the expected batches.
    fn queue() -> (Queue, Arc<Origin>) {
        let mut pace = Pace::default();
        pace.linger = LONG;
        let queue = Queue::default();
        queue.set_pace(pace);
        let origin = queue.add_origin(Box::new(NullSink));
        (queue, origin)
    }

    fn push(queue: &Queue, origin: &Arc<Origin>, awaited: bool) {
        let waiting = QueuedBatch {
            origin: origin.clone(),
            batch: Batch {
                shard: ShardId(1),
                number: 1,
                changes: Vec::new(),
            },
            bytes: 1,
        };
        let urgency = match awaited {
            true => Urgency::Awaited,
            false => Urgency::Background,
        };
        queue
            .push(vec![waiting], urgency, drop)
            .expect("it is open");
    }

    fn round(queue: &Queue) -> usize {
        match queue.next(LONG) {
            Next::Write(round) => round.batches.len(),
            Next::Idle | Next::Stop => panic!("something waits"),
        }
    }

    #[test]
    fn a_round_lingers_for_concurrent_clients_but_not_for_a_single_one() {
        let (queue, origin) = queue();
        for _ in 0..2 {
            push(&queue, &origin, true);
            assert_eq!(round(&queue), 1);
            queue.on_written(drop);
        }
        push(&queue, &origin, true);
        assert_eq!(round(&queue), 1);
        // A second client arrives while that round is written.
        push(&queue, &origin, true);
        queue.on_written(drop);
        std::thread::scope(|scope| {
            let next = scope.spawn(|| round(&queue));
            push(&queue, &origin, true);
            assert_eq!(next.join().expect("it takes a round"), 2);
        });
        queue.on_written(drop);
        push(&queue, &origin, true);
        queue.request_probe();
        assert_eq!(round(&queue), 1, "a probe does not linger");
    }

    #[test]
    fn lingering_counts_from_the_end_of_the_last_round() {
        let (now, mut inner) = (Instant::now(), Inner::default());
        inner.pace.linger = 3 * LONG;
        inner.written_at = Some(now);
        assert_eq!(inner.linger_left(now + LONG), Some(2 * LONG));
        assert_eq!(inner.linger_left(now + 4 * LONG), None);
    }

    #[test]
    fn only_concurrent_batches_count_as_load_and_only_while_they_come() {
        let (queue, origin) = queue();
        for (batches, is_load) in [(1, false), (2, false), (8, true)] {
            for _ in 0..4 * LOAD_ROUNDS {
                (0..batches).for_each(|_| push(&queue, &origin, false));
                queue.await_all();
                assert_eq!(round(&queue), batches);
                queue.on_written(drop);
            }
            assert_eq!(queue.is_under_load(), is_load);
        }
        for _ in 0..LOAD_ROUNDS {
            assert!(matches!(queue.next(Duration::ZERO), Next::Idle));
        }
        assert!(!queue.is_under_load());
    }

    #[test]
    fn background_batches_are_written_too() {
        let (queue, origin) = queue();
        push(&queue, &origin, false);
        assert_eq!(round(&queue), 1);
        push(&queue, &origin, false);
        push(&queue, &origin, true);
        assert_eq!(round(&queue), 2);
    }
}
