//! A small thread pool for store reads, separate from the data threads, because a disk may hang and large reads take
//! long.
//!
//! Tokio's shared blocking pool would grow to hundreds of threads, because it starts a new one whenever none is idle.
//! Each thread retains its peak memory.

use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;

/// The pool size. More concurrent reads would not make a disk faster.
const THREADS: usize = 16;

pub struct StoreReads {
    permits: Semaphore,
    /// A runtime that is only used for its blocking pool. `None` only during `drop`.
    threads: Option<Runtime>,
}

impl StoreReads {
    pub fn new(thread_name: &str) -> StoreReads {
        let mut threads = Builder::new_current_thread();
        threads
            .thread_name(thread_name)
            .max_blocking_threads(THREADS);
        let threads = threads.build();
        StoreReads {
            permits: Semaphore::new(THREADS),
            threads: Some(threads.expect("a runtime without I/O or threads always builds")),
        }
    }

    /// Runs `read` on the pool. Returns `None` if the process is shutting down or the read panicked.
    pub async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        // Callers queue here and not in the pool, so that a cancelled caller leaves no queued read behind.
        let _permit = self.permits.acquire().await.ok()?;
        self.threads.as_ref()?.spawn_blocking(read).await.ok()
    }
}

impl Drop for StoreReads {
    fn drop(&mut self) {
        // A hanging read must not block the process from exiting.
        if let Some(threads) = self.threads.take() {
            threads.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::collections::HashSet;
    use std::thread::{ThreadId, current, sleep};
    use std::time::Duration;

    #[tokio::test]
    async fn many_reads_share_few_threads() {
        let reads = StoreReads::new("store-read");
        let read = || {
            sleep(Duration::from_millis(1));
            current().id()
        };
        let ids = join_all((0..400).map(|_| reads.run(read))).await;
        let threads: HashSet<ThreadId> = ids.into_iter().flatten().collect();
        assert!((1..=THREADS).contains(&threads.len()), "{threads:?}");
    }
}
