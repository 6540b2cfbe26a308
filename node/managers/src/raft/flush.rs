//! The log's writer thread, which does group commit: one sync of the write-ahead log serves all waiters.
//!
//! A waiter has already written its data, unsynced, so any sync that begins afterwards covers it. Waiters complete in the order of arrival.
//! After a failed sync the disk's contents are unknown, so every later sync fails too.

use super::sync_time::SyncTimes;
use super::types::TypeConfig;
use openraft::storage::IOFlushed;
use rocksdb::{DB, WriteBatch};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Instant;
use tokio::sync::oneshot;
use understudy_store::wal::{self, Reached};

/// The durable position of the log. The position is recorded in a file beside the log and in each write, so that recovery after a power cut
/// can distinguish a tail that was never durable from one that is missing.
pub(super) struct Durable {
    reached: Reached,
    sequence: AtomicU64,
    times: SyncTimes,
}

impl Durable {
    pub(super) fn new(reached: Reached, sequence: u64) -> Durable {
        Durable {
            reached,
            sequence: AtomicU64::new(sequence),
            times: SyncTimes::default(),
        }
    }

    /// Returns a new write batch, which begins with the durable position.
    pub(super) fn batch(&self) -> WriteBatch {
        let mut batch = WriteBatch::default();
        batch.put_log_data(wal::mark(self.sequence.load(Relaxed)));
        batch
    }

    pub(super) fn times(&self) -> &SyncTimes {
        &self.times
    }

    /// Makes everything durable that was written before.
    pub(super) fn sync(&self, db: &DB) -> Result<(), rocksdb::Error> {
        let written = db.latest_sequence_number();
        let began = Instant::now();
        db.flush_wal(true)?;
        self.times.record(began.elapsed());
        let previous = self.sequence.fetch_max(written, Relaxed);
        self.reached.write(previous.max(written));
        Ok(())
    }
}

/// A caller that waits for a sync. A waiter that is dropped, because the thread has panicked, completes with an error. Otherwise openraft
/// would wait forever.
pub(super) struct Waiter(Option<Waiting>);

enum Waiting {
    Append(IOFlushed<TypeConfig>),
    Vote(oneshot::Sender<io::Result<()>>),
}

impl Waiter {
    pub(super) fn append(flushed: IOFlushed<TypeConfig>) -> Waiter {
        Waiter(Some(Waiting::Append(flushed)))
    }

    pub(super) fn vote(response: oneshot::Sender<io::Result<()>>) -> Waiter {
        Waiter(Some(Waiting::Vote(response)))
    }

    fn answer(mut self, result: io::Result<()>) {
        self.complete(result);
    }

    fn complete(&mut self, result: io::Result<()>) {
        match self.0.take() {
            Some(Waiting::Append(flushed)) => flushed.io_completed(result),
            // The receiver is gone if the group is stopping.
            Some(Waiting::Vote(response)) => drop(response.send(result)),
            None => {}
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.complete(Err(thread_ended()));
    }
}

fn thread_ended() -> io::Error {
    io::Error::other("the log's writer thread has ended")
}

pub(super) struct Flusher {
    queue: Option<mpsc::Sender<Waiter>>,
    thread: Option<JoinHandle<()>>,
}

impl Flusher {
    pub(super) fn start(db: Arc<DB>, durable: Arc<Durable>) -> io::Result<Flusher> {
        let (queue, waiting) = mpsc::channel();
        let thread = std::thread::Builder::new()
            .name("raft-log".to_string())
            .spawn(move || run(&db, &durable, &waiting))?;
        Ok(Flusher {
            queue: Some(queue),
            thread: Some(thread),
        })
    }

    /// Queues a waiter whose data is already written.
    pub(super) fn submit(&self, waiter: Waiter) {
        let queue = self.queue.as_ref().expect("the queue is there until drop");
        if let Err(mpsc::SendError(waiter)) = queue.send(waiter) {
            waiter.answer(Err(thread_ended()));
        }
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.queue = None;
        if let Some(thread) = self.thread.take() {
            // After a panic of the thread, all waiters have already received an error.
            let _ = thread.join();
        }
    }
}

fn run(db: &DB, durable: &Durable, waiting: &mpsc::Receiver<Waiter>) {
    let mut failed: Option<String> = None;
    while let Ok(first) = waiting.recv() {
        let batch: Vec<Waiter> = std::iter::once(first).chain(waiting.try_iter()).collect();
        if failed.is_none() {
            failed = durable.sync(db).err().map(|error| error.to_string());
            if let Some(why) = &failed {
                tracing::error!(%why, "raft: cannot sync the log; this manager stops");
            }
        }
        for waiter in batch {
            waiter.answer(match &failed {
                None => Ok(()),
                Some(why) => Err(io::Error::other(why.clone())),
            });
        }
    }
}
