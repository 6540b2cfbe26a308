//! The one loop that repeats a call until a shard's primary has served it, or the call's deadline is near.
//!
//! Only the node that the client has called retries, and not a primary or a relay. An attempt looks up
//! the primary anew. All attempts of a write have the same request id, so the write runs once.

use super::{Node, stopping};
use crate::shard::responder::needs_own_call;
use prost::Message;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_protocol::shard::forwarding::after_retry;
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::access::Principal;
use understudy_runtime::clock;
use understudy_runtime::memory::pool::{LARGE_BYTES, Loan, Use};
use understudy_wire::deadline::deadline_ms;

/// The time reserved for the return trip of a response that is sent at the deadline.
pub(super) const RESPONSE_MARGIN: Duration = Duration::from_millis(100);
/// The first retry is immediate. The pause before the next ones doubles from the minimum to the maximum.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(160);

tokio::task_local! {
    /// Set while a call repeats its work with a loan for the response. If it waited for further loans, that one would lie idle.
    static HAS_ROOM: ();
}

/// The time by which a call has to end.
#[derive(Clone, Copy, Debug)]
pub struct Deadline(pub Instant);

impl Deadline {
    /// `requested_ms` is a request's field `deadline_ms`.
    #[inline]
    pub fn after(start: Instant, requested_ms: u32) -> Deadline {
        Deadline(start + CoreDuration::from_millis(deadline_ms(requested_ms)))
    }

    pub fn from_now(requested_ms: u32) -> Deadline {
        Deadline::after(clock::now(), requested_ms)
    }

    pub fn left(self) -> Duration {
        Duration::from_micros(self.0.since(clock::now()).0)
    }

    /// Returns the time that is left, as a field `deadline_ms`.
    pub fn left_ms(self) -> u32 {
        to_deadline_ms(self.left())
    }

    /// Returns the time that is left at `now`. Fails if there is none, so that an attempt does not start.
    #[inline]
    pub fn check(self, now: Instant) -> Result<Duration, Failure> {
        match self.0.since(now) {
            CoreDuration::ZERO => Err(deadline_passed()),
            left => Ok(Duration::from_micros(left.0)),
        }
    }

    /// Borrows memory for the caller, and waits for room until the deadline is near.
    pub async fn borrow(
        self,
        caller: &Principal,
        purpose: Use,
        bytes: usize,
    ) -> Result<Loan, Failure> {
        let (memory, wait) = (caller.memory(), self.left().saturating_sub(RESPONSE_MARGIN));
        if HAS_ROOM.try_with(|()| ()).is_ok() {
            return Ok(memory.take(purpose, bytes));
        }
        let loan = timeout(wait, memory.borrow(purpose, bytes)).await;
        loan.map_err(|_| memory.refusal())
    }
}

/// Converts a time to a field `deadline_ms`, in which 0 would mean the default.
pub fn to_deadline_ms(time: Duration) -> u32 {
    (time.as_millis() as u32).max(1)
}

pub fn deadline_passed() -> Failure {
    let why =
        "the request's deadline passed before this attempt could begin, so the attempt did not run";
    Failure::no(Reason::DeadlinePassed, why)
}

/// The failures after which a call is repeated, among those that ask for a retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// None, because the caller chooses the node itself.
    None,
    /// Only the loss of a primary that may have run the write. The caller retries a write that certainly has not run.
    ForOutcome,
    /// All but `OVERLOADED`, which a retry by the node would make worse and hide from the caller.
    ForPrimary,
    /// All. The caller's protocol has no error that asks for a retry.
    ForRoom,
}

pub struct Retries<'a> {
    pub node: &'a Node,
    pub caller: &'a Principal,
    pub namespace: &'a str,
    /// The number of shards that the caller assumes, or 0. If the namespace has another, the caller has to plan again.
    pub shard_count: u32,
    pub patience: Patience,
    pub deadline: Deadline,
    pub is_write: bool,
}

/// The facts about the earlier attempts of a call.
#[derive(Clone, Copy, Debug, Default)]
pub struct Earlier {
    pub has_failed: bool,
    pub may_have_run: bool,
}

impl Node {
    /// Returns the retries of a read that has just arrived.
    pub(in crate::data_node) fn read_retries<'a>(
        &'a self,
        caller: &'a Principal,
        namespace: &'a str,
        requested_ms: u32,
        may_forward: bool,
    ) -> Retries<'a> {
        Retries {
            node: self,
            caller,
            namespace,
            shard_count: 0,
            patience: match may_forward {
                true => Patience::ForPrimary,
                false => Patience::None,
            },
            deadline: Deadline::from_now(requested_ms),
            is_write: false,
        }
    }
}

impl Retries<'_> {
    /// Makes attempts until one succeeds. The error covers all attempts.
    pub async fn run<T, F>(&self, attempt: impl Fn(Earlier) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        match attempt(Earlier::default()).await {
            Err(failure) => Box::pin(self.resume(failure, attempt)).await,
            response => response,
        }
    }

    async fn resume<T, F>(
        &self,
        mut failure: Failure,
        attempt: impl Fn(Earlier) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let (mut earlier, mut pause) = (Earlier::default(), Duration::ZERO);
        while self.should_retry(&failure, earlier) && self.deadline.left() > pause + RESPONSE_MARGIN
        {
            earlier.has_failed = true;
            earlier.may_have_run |= failure.applied == Applied::Unknown;
            if !pause.is_zero() {
                sleep(pause).await;
            }
            pause = (pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
            if self.node.stop.is_stopping() {
                failure = stopping();
                break;
            }
            failure = match attempt(earlier).await {
                Err(failure) => failure,
                response => return response,
            };
        }
        Err(match earlier.may_have_run {
            true => after_retry(failure),
            false => failure,
        })
    }

    fn should_retry(&self, failure: &Failure, earlier: Earlier) -> bool {
        use Reason::{NoLease, NoPrimary, Overloaded, PeerUnreachable, Starting, Stopping};
        let namespace = self.node.directory.read().namespace(self.namespace);
        let is_outdated = namespace.is_some_and(|it| ![0, it.shards].contains(&self.shard_count));
        let is_failover = matches!(
            failure.reason,
            NoLease | NoPrimary | PeerUnreachable | Starting | Stopping
        );
        let is_wanted = match self.patience {
            Patience::None => false,
            Patience::ForOutcome if !self.node.is_switching(self.namespace) => {
                is_failover && (earlier.may_have_run || failure.applied == Applied::Unknown)
            }
            Patience::ForOutcome | Patience::ForPrimary => failure.reason != Overloaded,
            Patience::ForRoom => true,
        };
        let is_relayed = self
            .caller
            .call()
            .is_some_and(|call| call.relayed.is_some());
        is_wanted && !is_outdated && !is_relayed && !failure.ends_retries()
    }

    /// Like `run`, and counts the response. `first` is the result of the first attempt.
    ///
    /// A large response for which the client has no room is dropped, and requested again when there is room. The retry of a write
    /// gets the logged outcome.
    pub async fn serve<T: Message, F>(
        &self,
        first: Result<T, Failure>,
        attempt: impl Fn(Earlier) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let mut response = match first {
            Ok(response) => response,
            Err(failure) => self.resume(failure, &attempt).await?,
        };
        let bytes = response.encoded_len();
        let Some(call) = self.caller.call().filter(|_| bytes >= LARGE_BYTES) else {
            return Ok(response);
        };
        let after_run = |failure| {
            if self.is_write {
                after_retry(failure)
            } else {
                failure
            }
        };
        if call.relayed.is_some_and(|it| it.wants_small_response) {
            return Err(after_run(needs_own_call(bytes)));
        }
        let (mut _loan, needed) = (None, call.encoded_bytes(bytes));
        if !call.memory().has_room(Use::Response, needed) {
            drop(response);
            let loan = self
                .deadline
                .borrow(self.caller, Use::Response, needed)
                .await;
            _loan = Some(loan.map_err(after_run)?);
            let earlier = Earlier {
                has_failed: true,
                may_have_run: true,
            };
            response = Box::pin(HAS_ROOM.scope((), self.run(|_| attempt(earlier))))
                .await
                .map_err(after_run)?;
        }
        call.add_response(response.encoded_len(), !self.is_write)?;
        Ok(response)
    }
}
