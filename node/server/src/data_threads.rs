//! The threads on which a node's data are served. Each reads connections, steps the copies of its shards, and sends answers and records:
//! so a request is handed from thread to thread only where another thread has its shard.
//!
//! Nothing on them may compute for long or wait for a disk, but what a copy does itself: that belongs to the process' other threads.
//!
//! The connections to the public and the internal port, and the streams to other nodes, are spread over the threads. A write that arrives
//! at the thread of its shard needs no other thread while the disk is quick. Otherwise it goes through the mailbox of the shard's thread.

use std::io;
use tokio::runtime::{Builder, Handle, Runtime};

/// After so many tasks the copies have their turn, however many wait.
const TASKS_BETWEEN_TURNS: u32 = 61;

/// What such a thread runs. It begins when its copies are there, with `ShardHost::start`.
pub struct DataThread(Option<Runtime>);

/// At least one.
pub fn data_threads(count: usize) -> io::Result<Vec<DataThread>> {
    assert!(count > 0, "a node has at least one data thread");
    (0..count).map(|_| DataThread::new()).collect()
}

impl DataThread {
    fn new() -> io::Result<DataThread> {
        let mut builder = Builder::new_current_thread();
        let builder = builder.enable_all().event_interval(TASKS_BETWEEN_TURNS);
        builder.build().map(|runtime| DataThread(Some(runtime)))
    }

    fn runtime(&self) -> &Runtime {
        self.0.as_ref().expect("only its end takes it")
    }

    /// Where tasks are spawned onto it.
    pub fn handle(&self) -> Handle {
        self.runtime().handle().clone()
    }

    /// Runs its tasks until the copies end, and then ends them.
    pub fn run(self, copies: impl Future<Output = ()>) {
        self.runtime().block_on(copies);
    }
}

impl Drop for DataThread {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            // A read of the store that still runs is waited for by nobody.
            runtime.shutdown_background();
        }
    }
}
