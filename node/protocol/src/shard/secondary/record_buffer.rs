//! Briefly buffers the records for which no write is waiting, so that the follower appends them together.
//!
//! One batch for many records is cheaper, and an object that several records change is written once. Buffered records
//! are neither durable nor acknowledged, as if they were still in transit. They are appended before the replica does
//! anything else.

use crate::record::sent::SentRecord;
use crate::shard::message::Records;

/// The maximum size of the buffer.
const BYTES_MAX: usize = 256 * 1024;

#[derive(Debug, Default)]
pub struct RecordBuffer {
    message: Option<Records>,
    bytes: usize,
}

impl RecordBuffer {
    /// Buffers the message and returns `None` if its records may wait. Otherwise returns them, preceded by the buffered
    /// records.
    pub fn push(&mut self, message: Records, may_buffer: bool) -> Option<Records> {
        let bytes: usize = message.records.iter().map(SentRecord::size).sum();
        let keep_buffered = message.may_wait && may_buffer && self.bytes + bytes <= BYTES_MAX;
        let merged = match self.message.take() {
            // The buffer never holds records of another stream, because it is appended before the follower
            // resubscribes.
            Some(mut earlier) => {
                earlier.records.extend(message.records);
                earlier.commit = earlier.commit.max(message.commit);
                earlier
            }
            None => message,
        };
        if keep_buffered {
            self.bytes += bytes;
            self.message = Some(merged);
            return None;
        }
        self.bytes = 0;
        Some(merged)
    }

    pub fn is_empty(&self) -> bool {
        self.message.is_none()
    }

    /// Removes and returns the buffered records, which the caller must append now.
    pub fn take(&mut self) -> Option<Records> {
        self.bytes = 0;
        self.message.take()
    }
}
