//! Bounds the bytes that wait in the mailboxes and in the writer's queue, for all data threads together.
//!
//! A stream of large writes is first *delayed*, which slows its client down through flow control. A write that still
//! finds no room is *refused* with `OVERLOADED` before it has had any effect. Replicated data is *dropped*, as a network
//! may drop it: the replica requests it again. Its threshold is higher, so a node keeps up with its peers before it
//! accepts new writes. Pulses and acknowledgements always pass, so leases do not depend on memory.

use super::command::ClientWrite;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{sleep, timeout};
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::COPY_CHUNK_BYTES_MAX;
use understudy_protocol::shard::message::Message;
use understudy_runtime::memory::{THROTTLE, Work};
use understudy_store::storage::Writer;

/// Smaller writes are bounded by their number, and are never delayed.
pub const LARGE_WRITE_BYTES: usize = 4 * 1024;
/// The approximate memory of a write in flight, apart from its keys and values.
const WRITE_OVERHEAD_BYTES: usize = 512;
/// The longest delay of one message. A client abandons an attempt after a second without progress.
const DELAY_MAX: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The usual size of the message that a delayed stream holds.
const MESSAGE_BYTES: usize = 1024 * 1024;

#[derive(Debug)]
pub struct Admission {
    /// The limit of `mailbox_bytes`, and of the writer's queue.
    queue_bytes: usize,
    /// The bytes of the large writes in all mailboxes.
    mailbox_bytes: AtomicUsize,
    /// The memory of the pending writes of all data threads, as each has last reported it.
    pending_bytes: AtomicUsize,
    /// Limits the number of delayed streams, because each holds a message.
    delayed: Semaphore,
    /// Held by the stream that continues next.
    next: Mutex<()>,
}

impl Admission {
    pub fn new(queue_bytes: usize) -> Admission {
        Admission {
            queue_bytes,
            mailbox_bytes: AtomicUsize::new(0),
            pending_bytes: AtomicUsize::new(0),
            delayed: Semaphore::new(queue_bytes / MESSAGE_BYTES),
            next: Mutex::new(()),
        }
    }

    /// Returns the share of one kind of queue in the node's memory.
    pub fn queue_bytes(&self) -> usize {
        self.queue_bytes
    }

    /// Replaces the pending bytes that a data thread has reported. Returns the part of the thread's `limit` that the other
    /// threads have taken, since all threads together get two shares.
    pub(super) fn report_pending(&self, before: usize, now: usize, limit: usize) -> usize {
        let all = match before == now {
            true => self.pending_bytes.load(Relaxed),
            false => (self.pending_bytes).fetch_add(now.wrapping_sub(before), Relaxed),
        };
        (all - before).saturating_sub(self.queue_bytes.saturating_mul(2).saturating_sub(limit))
    }

    /// Waits for a limited time until the queues have room for a message of writes.
    pub async fn wait_for_room(&self, writer: &Writer) {
        let Ok(_permit) = self.delayed.try_acquire() else {
            return;
        };
        let waiting = async {
            let _next = self.next.lock().await;
            // A write takes about twice its size in the writer's queue: as a record, and as an object.
            while THROTTLE.is_exhausted(Work::LargeWrite)
                || !writer.has_room_for(2 * self.mailbox_bytes.load(Relaxed))
            {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = timeout(DELAY_MAX, waiting).await;
    }

    /// Admits a write to a mailbox. Returns the bytes to pass to `release` when the write leaves it.
    pub(super) fn admit_write(&self, write: &ClientWrite) -> Result<usize, Failure> {
        let bytes = write.request.size();
        if bytes < LARGE_WRITE_BYTES {
            throttle_write(bytes)?;
            return Ok(0);
        }
        if self.mailbox_bytes.load(Relaxed) >= self.queue_bytes {
            let why = "too many bytes of writes are queued at this node; retry later";
            return Err(Failure::no(Reason::Overloaded, why));
        }
        throttle_write(bytes)?;
        self.mailbox_bytes.fetch_add(bytes, Relaxed);
        Ok(bytes)
    }

    pub(super) fn release(&self, bytes: usize) {
        if bytes > 0 {
            self.mailbox_bytes.fetch_sub(bytes, Relaxed);
        }
    }
}

/// Admits a write for another node, which this node holds until the response arrives.
pub fn admit_forwarded(write: &ClientWrite) -> Result<(), Failure> {
    match THROTTLE.is_on() {
        true => throttle_write(write.request.size()),
        false => Ok(()),
    }
}

fn throttle_write(bytes: usize) -> Result<(), Failure> {
    match bytes < LARGE_WRITE_BYTES {
        true => THROTTLE.admit(Work::SmallWrite, bytes + WRITE_OVERHEAD_BYTES),
        false => THROTTLE.admit(Work::LargeWrite, bytes),
    }
}

/// Whether a message from a peer may be delivered.
pub fn admit_message(message: &Message, is_writer_full: bool) -> bool {
    if !is_writer_full && !THROTTLE.is_on() {
        return true;
    }
    let (work, bytes) = match message {
        Message::Records(message) => {
            let bytes: usize = message.records.iter().map(|it| it.size()).sum();
            match message.commit == LogPosition::ZERO || message.catches_up {
                true => (Work::LazyRecords, bytes),
                false => (Work::InSyncRecords, bytes),
            }
        }
        Message::CopyChunk(_) | Message::Delta(_) => (Work::Chunk, COPY_CHUNK_BYTES_MAX),
        Message::Transaction(message) => (Work::InSyncRecords, message.size()),
        _ => return true,
    };
    // Commit points and the first record of an epoch are small, and a failover waits for them. So are the messages that
    // release the locks of a transaction.
    bytes < WRITE_OVERHEAD_BYTES || !is_writer_full && THROTTLE.admit(work, bytes).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_loses_only_the_part_of_its_limit_that_other_threads_use() {
        let admission = Admission::new(50);
        assert_eq!(admission.report_pending(0, 30, 60), 0);
        assert_eq!(admission.report_pending(0, 50, 60), 0, "70 bytes are left");
        assert_eq!(admission.report_pending(30, 30, 60), 10);
        assert_eq!(admission.report_pending(50, 0, 60), 0);
        assert_eq!(admission.report_pending(30, 30, 100), 0);
    }
}
