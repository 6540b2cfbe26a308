//! Limits the *backlog*: the bytes that the process has read for its clients, and has not sent yet.
//!
//! A stream waits for room before it reads more. While a stream waits, clients that have stopped reading are *evicted*: their
//! streams or connections end. So stalled clients take neither unbounded memory nor the room of other clients.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// The backlog of this process. Only a data node with a memory limit sets a limit.
pub static BACKLOG: Backlog = Backlog::unlimited();

/// Smaller messages are limited by their number only.
pub const LARGE_BYTES: usize = 16 * 1024;
/// The time after which a client that has not taken its next message may be evicted.
const STALL_MAX: Duration = Duration::from_secs(2);
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);

/// The kinds of reader. Each kind has its own first-come-first-served queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    Stream,
    /// A read from another node. It gets only half of the limit, or two nodes could wait for each other.
    RemoteStream,
    /// A single response, which may be larger than the limit. It too gets only half, because it may have to read the log.
    Response,
}

type Evict = Box<dyn FnOnce() + Send>;

pub struct Backlog {
    limit: AtomicUsize,
    used: AtomicUsize,
    released: Notify,
    queues: [tokio::sync::Mutex<()>; 3],
    next_id: AtomicU64,
    /// The waits for clients, oldest first.
    waits: Mutex<BTreeMap<(Instant, u64), Evict>>,
}

/// Bytes that count towards the backlog until this value is dropped.
#[derive(Debug)]
pub struct Held {
    backlog: &'static Backlog,
    bytes: usize,
}

/// A wait for a client, which ends when this value is dropped.
#[derive(Debug)]
pub struct ClientWait {
    backlog: &'static Backlog,
    key: (Instant, u64),
}

impl Backlog {
    pub const fn unlimited() -> Backlog {
        Backlog {
            limit: AtomicUsize::new(usize::MAX),
            used: AtomicUsize::new(0),
            released: Notify::const_new(),
            queues: [const { tokio::sync::Mutex::const_new(()) }; 3],
            next_id: AtomicU64::new(0),
            waits: Mutex::new(BTreeMap::new()),
        }
    }

    pub fn set_limit(&self, bytes: usize) {
        self.limit.store(bytes, SeqCst);
    }

    #[inline]
    pub fn is_limited(&self) -> bool {
        self.limit.load(SeqCst) != usize::MAX
    }

    /// Counts bytes that are already in memory.
    pub fn hold(&'static self, bytes: usize) -> Held {
        self.used.fetch_add(bytes, SeqCst);
        Held {
            backlog: self,
            bytes,
        }
    }

    /// Waits until the backlog is below its limit, and then counts the bytes.
    pub async fn reserve(&'static self, reader: Reader, bytes: usize) -> Held {
        if !self.is_limited() {
            return self.hold(bytes);
        }
        let _first = self.queues[reader as usize].lock().await;
        let limit = self.limit.load(SeqCst) >> u8::from(reader != Reader::Stream);
        let began = Instant::now();
        loop {
            let released = self.released.notified();
            // Responses that never wait for room must not stop the streams entirely.
            let is_starving = reader != Reader::Response && began.elapsed() > 2 * STALL_MAX;
            if self.used.load(SeqCst) < limit || is_starving {
                return self.hold(bytes.min(limit));
            }
            self.evict_stalled();
            let _ = timeout(EVICTION_INTERVAL, released).await;
        }
    }

    /// Begins a wait for a client. `evict` has to free the bytes that are held for the client.
    pub fn wait_for_client(&'static self, evict: impl FnOnce() + Send + 'static) -> ClientWait {
        let key = (Instant::now(), self.next_id.fetch_add(1, SeqCst));
        self.waits.lock().insert(key, Box::new(evict));
        ClientWait { backlog: self, key }
    }

    fn evict_stalled(&self) {
        let next = || {
            Some(
                self.waits
                    .lock()
                    .first_entry()
                    .filter(|it| it.key().0.elapsed() >= STALL_MAX)?
                    .remove(),
            )
        };
        while let Some(evict) = next() {
            tracing::warn!(
                "disconnecting a client that does not read, because other clients need the memory"
            );
            evict();
        }
    }
}

impl std::fmt::Debug for Backlog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Backlog({:?} of {:?})", self.used, self.limit)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if self.backlog.used.fetch_sub(self.bytes, SeqCst) >= self.backlog.limit.load(SeqCst) / 2 {
            self.backlog.released.notify_waiters();
        }
    }
}

impl Drop for ClientWait {
    fn drop(&mut self) {
        let _evict = self.backlog.waits.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn a_stalled_client_is_evicted_only_when_another_needs_its_room() {
        static LIMITED: Backlog = Backlog::unlimited();
        LIMITED.set_limit(100);
        let stalled = LIMITED.hold(60);
        let _wait = LIMITED.wait_for_client(move || drop(stalled));
        assert!(
            LIMITED
                .reserve(Reader::RemoteStream, 1)
                .now_or_never()
                .is_none()
        );
        let _second = LIMITED.reserve(Reader::Stream, 45).await;
        assert_eq!(LIMITED.used.load(SeqCst), 105);
        let _third = LIMITED.reserve(Reader::Response, 7).await;
        assert_eq!(LIMITED.used.load(SeqCst), 52);
    }
}
