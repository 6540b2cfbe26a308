//! Runs a function as a transaction: it reads any keys and buffers writes, which are committed if nothing read has changed.
//!
//! # Why it is strictly serializable
//!
//! A commit has a condition for each object that the function has read, so the whole run takes effect at the commit. A run
//! without a commit takes effect at one read of all its objects, which finds them unchanged.
//!
//! # Why it takes effect once under an idempotency key
//!
//! Each commit has other content, and the server remembers failed conditions too. So a call uses a chain of *slots*: server keys
//! that are derived from the caller's key and a number. The server runs one write in each slot, and a call moves to the next slot
//! only after it has learned that this write changed nothing. So at most one write of all calls is applied.
//!
//! That needs one shard that sees all attempts. So each commit also tests an *anchor*: a key that is derived from the caller's key,
//! and that makes its shard the coordinator. If the namespace has no transactions across shards, the anchor is the function's
//! first key. The condition names a random component, so that two calls never have the same content. All libraries do the same.
//! The servers keep both kinds of anchor consistent if the setting is turned on between two calls.

mod handle;

pub use handle::Transaction;

use super::update::contended;
use super::write::{Write, unknown_if_in_conflict};
use crate::error::{AttemptError, Error};
use crate::idempotency;
use crate::namespace::Namespace;
use crate::object::{FailedOp, Outcome, Written};
use bytes::Bytes;
use handle::Run;
use std::fmt;
use std::future::{Future, IntoFuture};
use std::marker::PhantomData;
use std::pin::Pin;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_proto::RequestId;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::shard_of_key::ANCHOR_PREFIX;

/// The result of [`Namespace::transact`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Transacted<T> {
    /// The function's result, and its commit unless it wrote nothing.
    Done { value: T, written: Option<Written> },
    /// Another call with the same idempotency key has taken effect. This call has changed nothing.
    Duplicate,
}

impl<T> Transacted<T> {
    /// Returns the function's result, or `None` for a duplicate.
    pub fn value(self) -> Option<T> {
        match self {
            Transacted::Done { value, .. } => Some(value),
            Transacted::Duplicate => None,
        }
    }
}

/// A builder for [`Namespace::transact`].
#[must_use = "the function does not run until this is awaited"]
pub struct Transact<'a, F> {
    namespace: Namespace,
    function: F,
    borrows: PhantomData<&'a ()>,
    deadline: Option<Duration>,
    idempotency_key: Option<Bytes>,
}

impl Namespace {
    /// Runs `function`, and commits its writes on condition that nothing it has read has changed. Otherwise runs it again, until
    /// the deadline. So the function must have no other effects. Its result or error always comes from consistent reads.
    ///
    /// The keys must be in one shard, unless the namespace has the setting `transactions`.
    pub fn transact<'a, F, R, T, E>(&self, function: F) -> Transact<'a, F>
    where
        F: FnMut(Transaction) -> R + 'a,
        R: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        Transact {
            namespace: self.clone(),
            function,
            borrows: PhantomData,
            deadline: None,
            idempotency_key: None,
        }
    }
}

/// The outcome of one run of the function.
enum Ending {
    /// The reads are consistent, and the writes are applied if there were any.
    Valid(Option<Box<Written>>),
    Outdated,
    Duplicate,
}

impl<F, R, T, E> Transact<'_, F>
where
    F: FnMut(Transaction) -> R,
    R: Future<Output = Result<T, E>>,
    E: From<Error>,
{
    /// Sets the time limit for all runs together. The default is the client's `deadline` setting.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Of all calls with this key, from any process, at most one takes effect within the namespace's `dedup_age_ms` after the
    /// first call. The others return [`Transacted::Duplicate`]. After an error of the class `Unknown`, call again with the same key.
    pub fn idempotency_key(mut self, key: impl Into<Bytes>) -> Self {
        self.idempotency_key = Some(key.into());
        self
    }

    pub async fn send(mut self) -> Result<Transacted<T>, E> {
        let namespace = &self.namespace;
        let deadline = namespace.shared().deadline(self.deadline);
        let mut slots = self
            .idempotency_key
            .as_deref()
            .map(Slots::new)
            .transpose()?;
        let mut error = contended();
        for round in 0.. {
            let transaction = Transaction::new(namespace.clone(), deadline);
            let result = (self.function)(transaction.clone()).await;
            match conclude(transaction.end(), result.is_ok(), slots.as_mut()).await {
                Ok(Ending::Valid(written)) => {
                    let written = written.map(|it| *it);
                    return result.map(|value| Transacted::Done { value, written });
                }
                Ok(Ending::Duplicate) => return Ok(Transacted::Duplicate),
                Ok(Ending::Outdated) => {}
                Err(failed) => {
                    error = failed;
                    break;
                }
            }
            let pause = namespace
                .shared()
                .settings
                .backoff
                .after(round, rand::random());
            if Instant::now() + pause >= deadline {
                break;
            }
            sleep(pause).await;
        }
        Err(E::from(match slots {
            Some(slots) => idempotency::final_error(slots.id(), error),
            None => error,
        }))
    }
}

/// Commits or validates a run. `is_ok` is false if the function has returned an error.
async fn conclude(run: Run, is_ok: bool, slots: Option<&mut Slots>) -> Result<Ending, Error> {
    match commit(&run, is_ok, slots).await {
        // Inconsistent reads may have led to an invalid or forbidden request.
        Err(Error::Invalid(_) | Error::Refused(_)) if run.is_current().await == Ok(false) => {
            Ok(Ending::Outdated)
        }
        ending => ending,
    }
}

async fn commit(run: &Run, is_ok: bool, slots: Option<&mut Slots>) -> Result<Ending, Error> {
    if let Some(error) = &run.failed_read {
        return Err(error.clone());
    }
    let commit = run.commit().filter(|_| is_ok);
    let has_commit = commit.is_some();
    if !has_commit && !run.is_current().await? {
        return Ok(Ending::Outdated);
    }
    let written = match (slots, commit) {
        (None, None) => return Ok(Ending::Valid(None)),
        (None, Some(commit)) => commit.deadline(run.time_left()).await?,
        (Some(slots), commit) => match slots.send(run, commit).await? {
            Some(written) => written,
            None => return Ok(Ending::Duplicate),
        },
    };
    match written.outcome {
        _ if !has_commit => Ok(Ending::Valid(None)),
        Outcome::Applied(_) => Ok(Ending::Valid(Some(Box::new(written)))),
        Outcome::Failed { why, .. } if !written.discarded() => Err(operation_failed(why)),
        _ => Ok(Ending::Outdated),
    }
}

fn operation_failed(why: FailedOp) -> Error {
    Error::Invalid(match why {
        FailedOp::TooLarge => Failure::no(
            Reason::TooLarge,
            "an object would exceed its limit on size or components",
        ),
        FailedOp::Overflow => Failure::field("ops", "a counter would overflow"),
        _ => Failure::field(
            "ops",
            "an addition has met bytes, or an append has met a counter",
        ),
    })
}

/// One call's position in the chain of an idempotency key.
struct Slots {
    /// The SHA-256 of the caller's key, in hexadecimal digits.
    digest: String,
    number: u64,
    /// `None` once the namespace has refused a transaction across shards.
    anchor: Option<Bytes>,
    nonce: Bytes,
}

impl Slots {
    fn new(key: &[u8]) -> Result<Slots, Error> {
        idempotency::chosen_id(None, Some(key)).map_err(Error::Invalid)?;
        let digest = ring::digest::digest(&ring::digest::SHA256, key);
        Ok(Slots {
            digest: String::from_iter(digest.as_ref().iter().map(|byte| format!("{byte:02x}"))),
            number: 1,
            anchor: Some([ANCHOR_PREFIX, key].concat().into()),
            nonce: format!("{:032x}", rand::random::<u128>()).into(),
        })
    }

    fn id(&self) -> RequestId {
        RequestId::from_idempotency_key(format!("{}/{}", self.digest, self.number).as_bytes())
    }

    /// Sends the commit in the first free slot. Returns `None` if another call has taken effect.
    ///
    /// A run without a commit may have seen the effect of such a call. It sends a write whose condition never holds.
    async fn send(&mut self, run: &Run, commit: Option<Write>) -> Result<Option<Written>, Error> {
        if let Some(anchor) = &self.anchor
            && run.keys().any(|key| key < anchor)
        {
            let why = "with an idempotency key, no key of a transaction may consist of zero bytes or begin with 16 of them";
            return Err(Error::Invalid(Failure::field("key", why)));
        }
        loop {
            let anchor = self.anchor.as_ref().or(run.first_key.as_ref());
            let anchor = anchor.map_or(Bytes::from_static(ANCHOR_PREFIX), Bytes::clone);
            let (write, bound) = match commit.clone() {
                Some(commit) => (commit, 0),
                None => {
                    let key = run.first_key.clone().unwrap_or(anchor.clone());
                    let probe = run.namespace.transaction().read(key);
                    // A call from before the setting `transactions` may have used the slot in the shard of any of these keys.
                    let tested = run.keys_read().filter(|_| self.anchor.is_some()).cloned();
                    (tested.fold(probe, Write::if_absent), 1)
                }
            };
            let write = write.if_component_at_least(anchor, self.nonce.clone(), bound);
            let write = write.request_id(self.id()).deadline(run.time_left());
            let error = match write.send_detailed().await {
                Ok(detailed) => {
                    let written = unknown_if_in_conflict(detailed)?.written;
                    self.number += 1;
                    return Ok(Some(written));
                }
                Err(error) => error,
            };
            match (error.first_applied(), error.failure().map(|it| it.reason)) {
                (Some(true), _) => return Ok(None),
                (Some(false), _) => self.number += 1,
                (None, Some(Reason::CrossShard)) if self.anchor.is_some() => self.anchor = None,
                (None, Some(Reason::RequestIdReused)) => {
                    let last =
                        AttemptError::Failure(error.failure().expect("it has a reason").clone());
                    let request_id = Some(self.id());
                    return Err(Error::OutcomeUnknown { request_id, last });
                }
                _ => return Err(error),
            }
        }
    }
}

impl<'a, F, R, T, E> IntoFuture for Transact<'a, F>
where
    F: FnMut(Transaction) -> R + Send + 'a,
    R: Future<Output = Result<T, E>> + Send + 'a,
    T: Send + 'a,
    E: From<Error> + Send + 'a,
{
    type Output = Result<Transacted<T>, E>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

impl<F> fmt::Debug for Transact<'_, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Transact({})", self.namespace.name())
    }
}
