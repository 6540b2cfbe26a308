//! Group commit: the queued batches of all shards are written as one *round*, with one sync.
//!
//! The writer thread writes all rounds, so a slow or stalled disk blocks no other thread. Under load, the *submitters*, the
//! threads that queue batches, decide together when a round starts.
//!
//! Batches become durable in submission order. On a full disk the queue waits, and is retried in the same order. Any
//! other write failure is final: this process writes and reports nothing more, because the disk's contents are unknown.
//! Reads continue in both cases. A batch whose write failed may still be found after a restart.
//!
//! A round can be made durable in the store's journal, and its data written to RocksDB later. That later write is a
//! *drain*, which the *drainer* thread runs in the background. The *reclaimer* thread frees disk space by flushing and
//! compacting RocksDB.

mod rounds;

pub use super::report::{Persisted, Report, Sink, State, WriteFailure};
pub use rounds::{Clock, Hook, Stage};

use super::commit;
use super::database::Database;
use super::drainer::Drainer;
use super::pace::Pace;
use super::progress::Progress;
use super::queue::{Origin, Queue, QueuedBatch, Urgency};
use super::reclaim::Reclaimer;
use crate::panics::Panics;
use rounds::Shared;
use std::fmt;
use std::sync::Arc;
use std::thread::JoinHandle;
use understudy_protocol::store::Batch;

/// The single writer of a store. Dropping it writes the queued batches and stops its thread.
pub struct Writer {
    shared: Arc<Shared>,
    /// The field order matters: dropping the drainer drains a last time, and dropping the reclaimer then flushes that
    /// data.
    _drainer: Drainer,
    _reclaimer: Reclaimer,
    thread: Option<JoinHandle<()>>,
    panics: Panics,
}

/// One thread's handle to the writer. Its batches keep their order. All batches of a shard must come from one
/// submitter.
#[derive(Clone)]
pub struct Submitter {
    /// The queue's handle to this submitter, through which the reports on its batches are sent.
    origin: Arc<Origin>,
    shared: Arc<Shared>,
}

impl Writer {
    pub fn start(database: Arc<Database>, clock: Clock) -> Writer {
        Writer::start_with_hook(database, clock, Arc::new(|_| Ok(())))
    }

    pub fn start_with_hook(database: Arc<Database>, clock: Clock, hook: Hook) -> Writer {
        let queue = Queue::default();
        queue.set_pace(Pace::new(database.queue_bytes));
        let shared = Arc::new(Shared {
            database,
            queue,
            progress: Progress::default(),
            clock,
            hook,
        });
        let thread_shared = shared.clone();
        let panics = Panics::default();
        let guard = panics.watch();
        let thread = std::thread::Builder::new()
            .name("writer".into())
            .spawn(move || {
                let _guard = guard;
                thread_shared.run();
            })
            .expect("cannot start the writer thread");
        Writer {
            _drainer: Drainer::start(shared.database.clone(), &panics),
            _reclaimer: Reclaimer::start(shared.database.clone()),
            shared,
            thread: Some(thread),
            panics,
        }
    }

    /// Whether the writer or drainer thread has panicked. Writing has then stopped, without any report to the
    /// submitters.
    pub fn panicked(&self) -> bool {
        self.panics.happened()
    }

    /// Creates a submitter for one thread. Its reports go to `sink`.
    pub fn submitter(&self, sink: impl Sink + 'static) -> Submitter {
        Submitter {
            origin: self.shared.queue.add_origin(Box::new(sink)),
            shared: self.shared.clone(),
        }
    }

    /// Requests a synced write, so that [`Progress::last_synced`] shows whether the disk works. Returns at once. A
    /// round that is due anyway serves as the probe. Works on a full disk until the space set aside by
    /// `storage.reserve_bytes` runs out.
    pub fn probe(&self) {
        self.shared.queue.request_probe();
    }

    /// Requests a round that stores the dedup entries that are only in memory, before the process ends. Returns at once,
    /// with true while that round is outstanding.
    pub fn store_dedup_entries(&self) -> bool {
        let is_outstanding =
            self.state() == State::Writing && self.shared.database.dedup_memtable.stop_deferring();
        if is_outstanding {
            self.probe();
        }
        is_outstanding
    }

    /// Whether the queue would be at most half full with this many more bytes.
    pub fn has_room_for(&self, bytes: usize) -> bool {
        self.shared.queue.has_room_for(bytes)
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
            // A panic in the thread has already printed its message.
            let _ = thread.join();
        }
    }
}

impl Submitter {
    /// Queues batches. Each is reported by its number when it is durable. An error means that the writer has failed, and
    /// accepts neither these nor later batches.
    pub fn submit(&self, batches: impl IntoIterator<Item = Batch>) -> Result<(), WriteFailure> {
        self.enqueue(batches, Urgency::Awaited)
    }

    /// Like `submit`, for batches that no client waits for. They are written with the next awaited batch, or alone
    /// after a few milliseconds.
    pub fn submit_in_background(
        &self,
        batches: impl IntoIterator<Item = Batch>,
    ) -> Result<(), WriteFailure> {
        self.enqueue(batches, Urgency::Background)
    }

    /// Makes all queued batches awaited, including those of other submitters. Returns at once.
    pub fn start_round(&self) {
        self.shared.queue.await_all();
    }

    /// Whether several clients have been writing at once. A submitter should then gather the batches of all threads with
    /// `submit_in_background`, and call `start_round`.
    pub fn is_under_load(&self) -> bool {
        self.shared.queue.is_under_load()
    }

    fn enqueue(
        &self,
        batches: impl IntoIterator<Item = Batch>,
        urgency: Urgency,
    ) -> Result<(), WriteFailure> {
        let waiting = |batch| QueuedBatch {
            origin: self.origin.clone(),
            bytes: commit::weight(&batch),
            batch,
        };
        let batches: Vec<QueuedBatch> = batches.into_iter().map(waiting).collect();
        let publish = |bytes| self.shared.set_queued(bytes);
        self.shared.queue.push(batches, urgency, publish)
    }

    /// Whether the queue is below its limit. If not, a driver must accept no new work (client writes, replicated
    /// records) until [`Report::Capacity`]. It still submits the batches that its replicas emit in the meantime.
    pub fn has_capacity(&self) -> bool {
        self.shared.queue.has_capacity(&self.origin)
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
