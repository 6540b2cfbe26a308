//! The state that the threads share to coordinate drains (`storage/drain.rs`): the requests to the drainer thread, and
//! the error with which RocksDB rejects writes.

use crate::storage::report::WriteFailure;
use parking_lot::{Condvar, Mutex};
use std::time::Duration;

#[derive(Debug, Default)]
pub(in crate::storage) struct DrainState {
    /// Held by the thread that writes to RocksDB.
    pub writing: Mutex<()>,
    /// The error of the last write to RocksDB for a layer that is still pending.
    pub refusal: Mutex<Option<Refusal>>,
    pending: Mutex<Work>,
    wakeup: Condvar,
}

#[derive(Clone, Debug)]
pub(in crate::storage) struct Refusal {
    pub failure: WriteFailure,
    /// The size of the young layer when RocksDB began to reject writes.
    pub young_bytes: usize,
}

/// The work that was requested from the drainer thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::storage) struct Work {
    pub drain: bool,
    /// Flush RocksDB after the drain.
    pub flush: bool,
    pub stop: bool,
}

impl DrainState {
    pub fn request(&self, request: impl FnOnce(&mut Work)) {
        request(&mut self.pending.lock());
        self.wakeup.notify_one();
    }

    pub fn wait(&self, timeout: Duration) -> Work {
        let mut work = self.pending.lock();
        if *work == Work::default() {
            self.wakeup.wait_for(&mut work, timeout);
        }
        std::mem::take(&mut work)
    }

    pub fn check_refusal(&self) -> Result<(), WriteFailure> {
        let refusal = self.refusal.lock().clone();
        refusal.map_or(Ok(()), |refusal| Err(refusal.failure))
    }
}
