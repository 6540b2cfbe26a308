//! Counts the requests and bytes of one call against the shares of its connection, and releases them when the call ends.
//! Large requests and responses also pass the memory throttle.

use super::{ConnectionSlot, Limit};
use crate::memory::{THROTTLE, Work};
use parking_lot::Mutex;
use std::sync::Arc;
use understudy_proto::failure::{Applied, Failure};

/// Smaller responses are not counted. For all pending requests of a client, they total at most 512 MiB.
pub(super) const LARGE_RESPONSE: usize = 16 * 1024;

/// A request passes the memory throttle when this much of it has arrived, so that it is not refused just before its end.
/// Its size is still unknown then, so it is charged as `UPLOAD_CHARGE`.
const LARGE_UPLOAD: u64 = 64 * 1024;
const UPLOAD_CHARGE: usize = 256 * 1024;

/// The accounting of one call. It lives as long as its request, its response or any work for it.
#[derive(Debug)]
pub struct Call {
    slot: Arc<ConnectionSlot>,
    usage: Mutex<CallUsage>,
}

#[derive(Debug, Default)]
struct CallUsage {
    /// The call itself, plus the pending requests of a stream.
    requests: u64,
    bytes: u64,
    /// The part of `bytes` in complete messages that the service has not taken yet.
    complete_bytes: u64,
    /// The part of `bytes` in the pending requests of a stream.
    pending_bytes: u64,
    /// Whether a complete message has arrived, so that its request may have run.
    may_have_run: bool,
    is_stream: bool,
}

impl Call {
    /// The caller must have acquired one request from `slot`. Dropping the call releases that request.
    pub(super) fn new(slot: Arc<ConnectionSlot>) -> Call {
        let usage = CallUsage {
            requests: 1,
            ..CallUsage::default()
        };
        Call {
            slot,
            usage: Mutex::new(usage),
        }
    }

    /// Marks the call as a stream whose messages contain many requests, each with its own response. The service then
    /// calls [`Call::add_requests`] and [`Call::on_answered`].
    pub fn begin_stream(&self) {
        self.usage.lock().is_stream = true;
    }

    /// Counts `bytes` received. `complete` is the size of the messages that these bytes complete.
    pub fn receive(&self, bytes: u64, complete: u64) -> Result<(), Failure> {
        let mut usage = self.usage.lock();
        let becomes_large = usage.bytes < LARGE_UPLOAD && usage.bytes + bytes >= LARGE_UPLOAD;
        if becomes_large && !usage.is_stream && !usage.may_have_run {
            THROTTLE.admit(Work::Upload, UPLOAD_CHARGE)?;
        }
        usage.bytes += bytes;
        self.slot.add(Limit::Bytes, bytes);
        let result = match usage.is_stream {
            // Allow twice the limit, so that the next message arrives in full. Then only its requests are refused, and
            // the stream survives.
            true => {
                usage.complete_bytes += complete;
                self.slot.check_within(Limit::Bytes, 2)
            }
            false => {
                if complete > 0 {
                    // The arrival of a message means that the service has finished with the previous one.
                    let previous = std::mem::replace(&mut usage.complete_bytes, complete);
                    usage.bytes -= previous;
                    self.slot.release(Limit::Bytes, previous);
                }
                self.slot.check_within(Limit::Bytes, 1)
            }
        };
        let may_have_run = usage.may_have_run;
        usage.may_have_run |= complete > 0;
        result.map_err(|failure| match may_have_run {
            true => Failure {
                applied: Applied::Unknown,
                ..failure
            },
            false => failure,
        })
    }

    /// Counts the requests of a stream message until they have responses. On an error, each of them must fail with
    /// that error.
    pub fn add_requests(&self, requests: usize) -> Result<(), Failure> {
        let mut usage = self.usage.lock();
        usage.requests += requests as u64;
        usage.pending_bytes += std::mem::take(&mut usage.complete_bytes);
        self.slot.add(Limit::Requests, requests as u64);
        if requests == 0 {
            self.free(&mut usage, 0);
        }
        drop(usage);
        self.slot.check_within(Limit::Requests, 1)?;
        self.slot.check_within(Limit::Bytes, 1)
    }

    /// Releases this number of a stream's requests, which have their responses.
    pub fn on_answered(&self, requests: usize) {
        self.free(&mut self.usage.lock(), requests as u64);
    }

    /// Counts the response of a call until it is sent. On an error, the error must be sent instead.
    pub fn add_response(&self, bytes: usize) -> Result<(), Failure> {
        if bytes >= LARGE_RESPONSE {
            THROTTLE.admit(Work::Response, bytes)?;
            self.slot.acquire(Limit::Bytes, bytes as u64)?;
            self.usage.lock().bytes += bytes as u64;
        }
        Ok(())
    }

    /// Like `add_response`, for one response in a stream.
    pub fn add_stream_item(self: &Arc<Call>, bytes: usize) -> Result<Option<Unsent>, Failure> {
        if bytes < LARGE_RESPONSE {
            return Ok(None);
        }
        THROTTLE.admit(Work::Response, bytes)?;
        let bytes = bytes as u64;
        self.slot.acquire(Limit::Bytes, bytes)?;
        let call = self.clone();
        Ok(Some(Unsent { call, bytes }))
    }

    fn free(&self, usage: &mut CallUsage, requests: u64) {
        let pending = usage.requests - 1;
        let requests = requests.min(pending);
        // Bytes are not tracked per request. Each request releases the average, and the last one releases the rest.
        let bytes = match pending {
            0 => usage.pending_bytes,
            _ => usage.pending_bytes * requests / pending,
        };
        usage.requests -= requests;
        usage.pending_bytes -= bytes;
        usage.bytes -= bytes;
        self.slot.release(Limit::Requests, requests);
        self.slot.release(Limit::Bytes, bytes);
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let usage = self.usage.get_mut();
        let (requests, bytes) = (usage.requests, usage.bytes);
        self.slot.release(Limit::Requests, requests);
        self.slot.release(Limit::Bytes, bytes);
    }
}

/// A large response in a stream, which counts until it is put into a message.
#[derive(Debug)]
pub struct Unsent {
    call: Arc<Call>,
    bytes: u64,
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.call.slot.release(Limit::Bytes, self.bytes);
    }
}
