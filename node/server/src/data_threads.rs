//! The data threads of a node. Each reads connections, steps the replicas of its shards, and sends responses and
//! records. A request only changes threads if another thread owns its shard.
//!
//! Apart from the replicas' own work, nothing on these threads may compute for long or wait for a disk. Such work
//! belongs on the process's other threads.
//!
//! Connections to the public and internal ports, and streams to other nodes, are spread over the threads.
//! A write that arrives on another thread than its shard's goes
//! through the mailbox of the shard's thread.

use std::cell::Cell;
use std::io;
use tokio::runtime::{Builder, Handle, Runtime};

/// The replicas get to run after this many tasks, however many more are ready.
const EVENT_INTERVAL: u32 = 61;

thread_local! {
    static INDEX: Cell<usize> = const { Cell::new(0) };
}

/// Returns the index of the current data thread, or 0 on any other thread.
pub fn current_index() -> usize {
    INDEX.get()
}

/// The runtime of one data thread. `ShardHost::start` starts the thread, once the replicas are loaded.
pub struct DataThread(Option<Runtime>);

/// Creates the runtimes of `count` data threads. Panics if `count` is 0.
pub fn data_threads(count: usize) -> io::Result<Vec<DataThread>> {
    assert!(count > 0, "a node has at least one data thread");
    (0..count).map(|_| DataThread::new()).collect()
}

impl DataThread {
    fn new() -> io::Result<DataThread> {
        let mut builder = Builder::new_current_thread();
        let builder = builder.enable_all().event_interval(EVENT_INTERVAL);
        builder.build().map(|runtime| DataThread(Some(runtime)))
    }

    fn runtime(&self) -> &Runtime {
        self.0.as_ref().expect("the runtime exists until drop")
    }

    /// Returns the handle for spawning tasks on this thread.
    pub fn handle(&self) -> Handle {
        self.runtime().handle().clone()
    }

    /// Runs the thread's tasks until `driver` completes, and then cancels them.
    pub fn run(self, index: usize, driver: impl Future<Output = ()>) {
        INDEX.set(index);
        self.runtime().block_on(driver);
    }
}

impl Drop for DataThread {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            // Shutdown does not wait for store reads that are still running.
            runtime.shutdown_background();
        }
    }
}
