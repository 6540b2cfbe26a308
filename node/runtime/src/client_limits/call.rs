//! Counts the requests and bytes of one call against the shares of its connection, and releases them when the call ends.
//! Large requests and responses also borrow from the pool of memory.

use super::{ConnectionSlot, Limit};
use crate::memory::pool::{Borrower, LARGE_BYTES, Loan, Use};
use parking_lot::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use understudy_proto::failure::{Applied, Failure};

/// JSON needs up to this many bytes for each byte of a value.
const JSON_FACTOR: usize = 6;
const LIGHT_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The accounting of one call. It lives as long as its request, its response or any work for it.
#[derive(Debug)]
pub struct Call {
    slot: Arc<ConnectionSlot>,
    usage: Mutex<CallUsage>,
    memory: OnceLock<Borrower>,
    pub(crate) is_json: bool,
    /// Set if another server has made the call.
    pub relayed: Option<Relayed>,
}

/// The headers with which a server describes a call that it forwards.
#[derive(Clone, Copy, Debug)]
pub struct Relayed {
    /// [`SMALL_RESPONSE`](super::SMALL_RESPONSE)
    pub wants_small_response: bool,
    /// [`HEAVY_CLIENT`](super::HEAVY_CLIENT)
    pub is_heavy: bool,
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
    /// Covers `bytes`, while they are many.
    loan: Option<Loan>,
    response: Option<Box<Unsent>>,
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
            memory: OnceLock::new(),
            is_json: false,
            relayed: None,
        }
    }

    pub fn memory(&self) -> &Borrower {
        (self.memory).get_or_init(|| Borrower::new(self.slot.accounts().clone()))
    }

    pub(crate) fn is_from_member(&self) -> bool {
        self.slot.accounts().is_member
    }

    /// Whether the client holds much memory. A large request counts twice, and an object that is not read yet as a quarter of the largest value.
    pub fn is_heavy(&self) -> bool {
        if let Some(relayed) = self.relayed {
            return relayed.is_heavy;
        }
        let requests = self.slot.address.used[Limit::Bytes as usize].load(Relaxed) as usize;
        let held = |purpose| self.slot.accounts().held(purpose);
        let in_memory = requests + held(Use::Request) + held(Use::Response) + held(Use::Stream);
        in_memory + held(Use::Gathering) / 4 > LIGHT_BYTES_MAX
    }

    /// Like `memory`, with the progress of all calls on the connection.
    pub(crate) fn connection_memory(&self) -> &Borrower {
        (self.slot.memory).get_or_init(|| Borrower::new(self.slot.accounts().clone()))
    }

    /// Marks the call as a stream whose messages contain many requests, each with its own response. The service then
    /// calls [`Call::add_requests`] and [`Call::on_answered`].
    pub fn begin_stream(&self) {
        self.usage.lock().is_stream = true;
    }

    /// Counts `bytes` received. `complete` is the size of the messages that these bytes complete.
    pub fn receive(&self, bytes: u64, complete: u64) -> Result<(), Failure> {
        let mut usage = self.usage.lock();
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
        self.update_loan(&mut usage);
        let result = match usage.loan.as_ref().filter(|_| !usage.is_stream) {
            Some(loan) => result.and(loan.check()),
            None => result,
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
        let arrived = std::mem::take(&mut usage.complete_bytes);
        usage.pending_bytes += arrived;
        self.slot.add(Limit::Requests, requests as u64);
        if requests == 0 {
            self.free(&mut usage, 0);
        }
        self.slot.check_within(Limit::Requests, 1)?;
        self.slot.check_within(Limit::Bytes, 1)?;
        // A stream may always have one message.
        let accounts = self.slot.accounts();
        match usage.loan.is_none() || arrived == usage.bytes || accounts.has_room(Use::Request, 0) {
            true => Ok(()),
            false => Err(accounts.refusal()),
        }
    }

    /// Releases this number of a stream's requests, which have their responses.
    pub fn on_answered(&self, requests: usize) {
        self.free(&mut self.usage.lock(), requests as u64);
    }

    /// Returns the memory that a response of this size may need once it is encoded.
    pub fn encoded_bytes(&self, bytes: usize) -> usize {
        bytes * if self.is_json { JSON_FACTOR } else { 1 }
    }

    /// Counts a large response until it is sent. If it `may_fail`, the error must be sent instead. A stream counts its items itself.
    pub fn add_response(&self, bytes: usize, may_fail: bool) -> Result<(), Failure> {
        let mut usage = self.usage.lock();
        // A call that reads several times holds only its last result.
        usage.response = None;
        let unsent = if may_fail {
            self.count(bytes)?
        } else {
            self.hold(bytes)
        };
        usage.response = (!usage.is_stream).then(|| Box::new(unsent));
        Ok(())
    }

    /// Ends the estimate for the response, whose encoding counts from now on.
    pub(crate) fn on_encoded(&self) {
        if let Some(response) = &mut self.usage.lock().response {
            response.loan.resize(0);
        }
    }

    /// Counts one response in a stream, or refuses it.
    pub fn add_stream_item(&self, bytes: usize) -> Result<Option<Unsent>, Failure> {
        if bytes < LARGE_BYTES {
            return Ok(None);
        }
        match self.slot.accounts() {
            accounts if accounts.has_room(Use::Response, bytes) => self.count(bytes).map(Some),
            accounts => Err(accounts.refusal()),
        }
    }

    /// Counts one response in a stream, which can no longer be refused.
    pub fn hold_stream_item(&self, bytes: usize) -> Option<Unsent> {
        (bytes >= LARGE_BYTES).then(|| self.hold(bytes))
    }

    fn count(&self, bytes: usize) -> Result<Unsent, Failure> {
        let unsent = self.hold(bytes);
        self.slot.check_within(Limit::Bytes, 1).map(|()| unsent)
    }

    fn hold(&self, bytes: usize) -> Unsent {
        self.slot.add(Limit::Bytes, bytes as u64);
        Unsent {
            slot: self.slot.clone(),
            bytes: bytes as u64,
            loan: (self.slot.accounts()).take(Use::Response, self.encoded_bytes(bytes)),
        }
    }

    #[inline]
    fn update_loan(&self, usage: &mut CallUsage) {
        match (usage.bytes as usize, &mut usage.loan) {
            (..LARGE_BYTES, None) => {}
            (..LARGE_BYTES, loan) => *loan = None,
            (bytes, Some(loan)) => loan.resize(bytes),
            (bytes, loan) => *loan = Some(self.slot.accounts().take(Use::Request, bytes)),
        }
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
        self.update_loan(usage);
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

/// A large response, which counts until this value is dropped.
#[derive(Debug)]
pub struct Unsent {
    slot: Arc<ConnectionSlot>,
    bytes: u64,
    loan: Loan,
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.slot.release(Limit::Bytes, self.bytes);
    }
}
