//! What waits for the writer: batches in the order in which they were submitted, and the state that everybody sees.
//!
//! A sync costs about the same however much it writes. So what nobody waits for goes with something that is waited for, and where
//! many wait, those who were just answered have a moment to ask again.
//!
//! That moment is as long as the last sync took, but at most 5 ms.
//!
//! One round is under way at a time. The writer's thread takes it, or on a quick disk the submitter that waits for it.

use super::pace::Pace;
use super::writer::{Report, Sink, State, WriteFailure};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use understudy_proto::ShardId;
use understudy_proto::failure::Reason;
use understudy_protocol::store::Batch;

/// One submitter: where its reports go.
pub(super) struct Origin {
    pub sink: Box<dyn Sink>,
    /// It found the queue full and is told when it is not.
    pub wants_room: AtomicBool,
}

pub(super) struct QueuedBatch {
    pub origin: Arc<Origin>,
    pub batch: Batch,
    pub bytes: usize,
}

/// What one round writes. Without batches it is a probe.
#[derive(Default)]
pub(super) struct Round {
    pub batches: Vec<QueuedBatch>,
    pub bytes: usize,
}

/// Promises, epoch starts, trims, outcomes without values: what may be written when hardly any room is left.
const SMALL_BYTES: usize = 16 * 1024;

/// How long a batch for which nobody waits is kept for others at most.
const BACKGROUND_MAX: Duration = Duration::from_millis(5);

impl Round {
    pub fn is_small(&self) -> bool {
        self.bytes <= SMALL_BYTES
    }
}

/// While somebody has it, nobody else gets a round.
pub(super) struct Turn<'a>(&'a Queue);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut inner = self.0.lock();
        inner.writing = false;
        self.0.wake(&inner);
    }
}

/// Who is to write what is pushed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// Nobody waits for it.
    Background,
    /// The caller writes it if that is quick.
    Awaited,
}

/// What the writer's thread is to do next.
pub(super) enum Next<'a> {
    Write(Round, Turn<'a>),
    /// Nothing waits; look at the disk again.
    Look,
    Stop,
}

#[derive(Default)]
pub(super) struct Queue {
    inner: Mutex<Inner>,
    /// Only the writer's thread waits for it.
    changed: Condvar,
}

#[derive(Default)]
struct Inner {
    waiting: VecDeque<QueuedBatch>,
    bytes: usize,
    /// How many came since the last round was taken and are waited for.
    came: usize,
    /// So many may be under way at once: those of the last round, whoever waited for them may ask again, and those that came while
    /// it was written.
    crowd: usize,
    /// Somebody has the [`Turn`].
    writing: bool,
    /// How many rounds were taken.
    rounds: u64,
    probe: bool,
    stop: bool,
    state: State,
    pace: Pace,
    origins: Vec<Weak<Origin>>,
    /// For what the writer's thread sleeps.
    wake_on: WakeOn,
}

/// What wakes the writer's thread.
#[derive(Clone, Copy, Default)]
enum WakeOn {
    /// Any batch.
    #[default]
    Batch,
    /// So many that are waited for, or as much as a round takes.
    Crowd(usize),
    /// The end of a submitter's round.
    Turn,
    Stop,
}

impl Queue {
    /// A store that is not writing tells it to a submitter that comes later.
    pub fn add_origin(&self, sink: Box<dyn Sink>) -> Arc<Origin> {
        let origin = Arc::new(Origin {
            sink,
            wants_room: AtomicBool::new(false),
        });
        let mut inner = self.lock();
        inner.origins.retain(|origin| origin.strong_count() > 0);
        inner.origins.push(Arc::downgrade(&origin));
        if inner.state != State::Writing {
            // Under the lock, so that no newer state can be told before it.
            origin.sink.report(Report::State(inner.state.clone()));
        }
        origin
    }

    /// Gives the bytes that wait, and the round that the caller is to write, if it may.
    pub fn push(
        &self,
        batches: Vec<QueuedBatch>,
        urgency: Urgency,
        may_write: bool,
    ) -> Result<(usize, Option<(Round, Turn<'_>)>), WriteFailure> {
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
        inner.bytes += batches.iter().map(|waiting| waiting.bytes).sum::<usize>();
        if urgency == Urgency::Awaited {
            inner.came += batches.len();
        }
        inner.waiting.extend(batches);
        let bytes = inner.bytes;
        let is_free = may_write && !inner.writing && inner.state == State::Writing;
        if urgency == Urgency::Awaited && is_free && inner.pace.is_quick(bytes) {
            return Ok((bytes, Some((inner.take_round(), Turn(self)))));
        }
        self.wake(&inner);
        Ok((bytes, None))
    }

    pub fn has_room(&self, origin: &Origin) -> bool {
        let room = self.lock().has_room();
        if !room {
            origin.wants_room.store(true, Relaxed);
        }
        room
    }

    pub fn ask_probe(&self) {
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

    /// Waits for something to do, at most so long. What was submitted before a stop is still written.
    pub fn next(&self, patience: Duration) -> Next<'_> {
        let mut inner = self.lock();
        self.sleep(&mut inner, WakeOn::Batch, patience);
        let rounds = inner.rounds;
        if !inner.waiting.is_empty() && self.sleep(&mut inner, WakeOn::Crowd(1), BACKGROUND_MAX) {
            let (crowd, gather) = (inner.crowd, inner.pace.gather);
            self.sleep(&mut inner, WakeOn::Crowd(crowd), gather);
        }
        if !self.sleep(&mut inner, WakeOn::Turn, patience) {
            return Next::Look;
        }
        if matches!(inner.state, State::Failed(_)) {
            return Next::Stop;
        }
        // A submitter took what this thread had waited with. What came since has its own time.
        let is_new = inner.rounds != rounds && !inner.has(WakeOn::Crowd(1));
        if is_new || inner.waiting.is_empty() && !inner.probe {
            return if inner.stop { Next::Stop } else { Next::Look };
        }
        Next::Write(inner.take_round(), Turn(self))
    }

    /// Waits for the time to try again; `true`: the writer is to stop instead. `probe`: a probe is asked for.
    pub fn pause(&self, length: Duration) -> Pause {
        let mut inner = self.lock();
        self.sleep(&mut inner, WakeOn::Stop, length);
        Pause {
            stop: inner.stop,
            probe: std::mem::take(&mut inner.probe),
        }
    }

    /// Tells every submitter, when it is a change.
    pub fn set_state(&self, state: State) {
        let mut inner = self.lock();
        if inner.state == state || matches!(inner.state, State::Failed(_)) {
            return;
        }
        inner.state = state.clone();
        match state {
            State::Full => tracing::warn!(
                "the disk is full: less than storage.reserve_bytes is left. Reads and deletes go on; writes that grow are refused \
                 until there is room"
            ),
            State::Writing => tracing::info!("the disk is not full any more; all writes are taken"),
            State::Failed(_) => {}
        }
        if let State::Failed(_) = state {
            // Never written, never reported: whoever waits for them learns it by the state.
            inner.waiting.clear();
            inner.bytes = 0;
        }
        // Under the lock: another thread may set the next state, which must not be told before this one.
        for origin in inner.origins.iter().filter_map(Weak::upgrade) {
            origin.sink.report(Report::State(state.clone()));
        }
    }

    /// Tells those who found the queue full that it is not.
    pub fn tell_room(&self) {
        let inner = self.lock();
        if !inner.has_room() {
            return;
        }
        let origins: Vec<_> = inner.origins.iter().filter_map(Weak::upgrade).collect();
        drop(inner);
        for origin in origins {
            if origin.wants_room.swap(false, Relaxed) {
                origin.sink.report(Report::Room);
            }
        }
    }

    /// Small batches of shards of which nothing waits before them, neither in the round nor in the queue.
    pub fn take_small(&self, before: &Round) -> Round {
        let mut inner = self.lock();
        let mut held: BTreeSet<ShardId> = before.batches.iter().map(|w| w.batch.shard).collect();
        let mut small = Round::default();
        let (mut taken, mut rest) = (Vec::new(), VecDeque::new());
        for waiting in std::mem::take(&mut inner.waiting) {
            let shard = waiting.batch.shard;
            if !held.contains(&shard) && small.bytes + waiting.bytes <= SMALL_BYTES {
                small.bytes += waiting.bytes;
                taken.push(waiting);
            } else {
                held.insert(shard);
                rest.push_back(waiting);
            }
        }
        inner.waiting = rest;
        inner.bytes -= small.bytes;
        small.batches = taken;
        small
    }

    /// Before everything that waits.
    pub fn put_back(&self, round: Round) {
        let mut inner = self.lock();
        inner.bytes += round.bytes;
        for waiting in round.batches.into_iter().rev() {
            inner.waiting.push_front(waiting);
        }
    }

    /// The last round is durable, and who waits for it is about to hear it. Gives the bytes that wait now.
    pub fn on_written(&self) -> usize {
        let mut inner = self.lock();
        inner.crowd += inner.came;
        inner.bytes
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

    /// The writer's thread waits for that, at most so long. Whether it came.
    fn sleep(&self, inner: &mut MutexGuard<'_, Inner>, wake_on: WakeOn, length: Duration) -> bool {
        inner.wake_on = wake_on;
        let lacks = |inner: &mut Inner| !inner.has(wake_on);
        !self
            .changed
            .wait_while_for(inner, lacks, length)
            .timed_out()
    }

    /// Wakes it when what it waits for is there.
    fn wake(&self, inner: &Inner) {
        if inner.has(inner.wake_on) {
            self.changed.notify_one();
        }
    }
}

/// Between two tries on a full disk.
pub(super) struct Pause {
    pub stop: bool,
    pub probe: bool,
}

impl Inner {
    fn has_room(&self) -> bool {
        self.bytes < self.pace.queue_bytes()
    }

    fn has(&self, wake_on: WakeOn) -> bool {
        let is_called = self.stop || self.probe;
        match wake_on {
            WakeOn::Batch => is_called || !self.waiting.is_empty(),
            WakeOn::Crowd(count) => {
                is_called || self.came >= count || self.bytes >= self.pace.round_bytes()
            }
            WakeOn::Turn => !self.writing,
            WakeOn::Stop => self.stop,
        }
    }

    /// The oldest batches, as many as fit a round and at least one. On a full disk that one alone: it may have to wait, and the
    /// others not.
    fn take_round(&mut self) -> Round {
        (self.writing, self.probe) = (true, false);
        self.rounds += 1;
        let alone = self.state == State::Full;
        let mut round = Round::default();
        while let Some(next) = self.waiting.front() {
            let fits = !alone && round.bytes + next.bytes <= self.pace.round_bytes();
            if !round.batches.is_empty() && !fits {
                break;
            }
            let next = self.waiting.pop_front().expect("front was there");
            round.bytes += next.bytes;
            round.batches.push(next);
        }
        self.bytes -= round.bytes;
        // What is left waited for long enough.
        let left = self.waiting.len();
        self.crowd = std::mem::replace(&mut self.came, left);
        round
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For tests that are not to depend on time.
    const LONG: Duration = Duration::from_secs(3_600);

    struct Nobody;

    impl Sink for Nobody {
        fn report(&self, _: Report) {}
    }

    /// In which a round waits for a crowd, however long.
    fn queue() -> (Queue, Arc<Origin>) {
        let mut pace = Pace::default();
        pace.gather = LONG;
        let queue = Queue::default();
        queue.set_pace(pace);
        let origin = queue.add_origin(Box::new(Nobody));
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
            .push(vec![waiting], urgency, false)
            .expect("it is open");
    }

    fn round(queue: &Queue) -> usize {
        match queue.next(LONG) {
            Next::Write(round, _) => round.batches.len(),
            Next::Look | Next::Stop => panic!("something waits"),
        }
    }

    #[test]
    fn who_was_answered_has_time_to_ask_again_and_who_is_alone_waits_for_nobody() {
        let (queue, origin) = queue();
        for _ in 0..2 {
            push(&queue, &origin, true);
            assert_eq!(round(&queue), 1);
            queue.on_written();
        }
        push(&queue, &origin, true);
        assert_eq!(round(&queue), 1);
        // Another one comes while that is written: there are two.
        push(&queue, &origin, true);
        queue.on_written();
        std::thread::scope(|scope| {
            let next = scope.spawn(|| round(&queue));
            push(&queue, &origin, true);
            assert_eq!(next.join().expect("it takes a round"), 2);
        });
        queue.on_written();
        push(&queue, &origin, true);
        queue.ask_probe();
        assert_eq!(round(&queue), 1, "a probe waits for nobody");
    }

    #[test]
    fn what_nobody_waits_for_is_written_all_the_same() {
        let (queue, origin) = queue();
        push(&queue, &origin, false);
        assert_eq!(round(&queue), 1);
        push(&queue, &origin, false);
        push(&queue, &origin, true);
        assert_eq!(round(&queue), 2);
    }
}
