//! Group commit: the batches of all shards that wait are written as one, with one sync.
//!
//! While the disk is quick (`pace`), the submitter that waits for them does it: to wake the writer's thread and be woken by it would cost
//! more than the wait. Everything else is for that thread: a slow or full disk, large rounds, probes, and what nobody waits for.
//!
//! Batches become durable in the order in which they were submitted. A full disk holds the queue and is tried again, in
//! the same order; any other failed write is final: from then on nothing is written or reported by this process, because
//! nobody knows what the disk holds. Reads go on in both cases. A batch whose write failed may yet be found after a restart.

mod report;
mod rounds;

pub use report::{Persisted, Report, Sink, State, WriteFailure};

use super::commit;
use super::deferred::Drainer;
use super::open::Database;
use super::progress::Progress;
use super::queue::{Origin, Queue, QueuedBatch, Urgency};
use super::reclaim::Reclaimer;
use crate::panics::Panics;
use std::fmt;
use std::sync::Arc;
use std::thread::JoinHandle;
use understudy_protocol::store::Batch;
use understudy_protocol::time::Instant;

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
