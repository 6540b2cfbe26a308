//! A lock with renewal and a fencing token, built on conditional writes and the request log.
//!
//! The lock is an object whose plain value is its holder's random *owner* id, and which has a time to live. All libraries
//! store it in this form. This module acquires the lock, `queue` waits for it, and `guard` holds it.

mod claim;
mod guard;
mod moment;
mod queue;

pub use guard::Lock;

use crate::error::Error;
use crate::namespace::Namespace;
use bytes::Bytes;
use claim::{Claim, Response};
use queue::Waiter;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use understudy_proto::failure::Failure;

const TTL_DEFAULT: Duration = Duration::from_secs(10);
const TTL_MIN: Duration = Duration::from_millis(100);

/// A builder for [`Namespace::lock`]. Awaiting it waits for the lock for ever. Dropping its future ends the wait.
#[derive(Clone, Debug)]
#[must_use = "the lock is not acquired until this is awaited"]
pub struct AcquireLock {
    namespace: Namespace,
    key: Bytes,
    ttl: Duration,
}

impl Namespace {
    /// Acquires the lock that is stored in the object `key`, and renews it in the background. Waiters get the lock in the order
    /// of their arrival. The lock is not reentrant. A namespace in mode `lazy` is refused, because a lazy failover can orphan an acquisition.
    pub fn lock(&self, key: impl Into<Bytes>) -> AcquireLock {
        AcquireLock {
            namespace: self.clone(),
            key: key.into(),
            ttl: TTL_DEFAULT,
        }
    }
}

impl AcquireLock {
    /// Sets the time after which the lock of a failed holder expires. Default: 10 s. Minimum: 100 ms.
    pub fn ttl(mut self, ttl: Duration) -> AcquireLock {
        self.ttl = ttl;
        self
    }

    /// Waits for the lock for this time, and returns `None` if another holder still has it. A time of zero tries once. If the
    /// cluster is unavailable until the time is over, the error is `Unavailable`.
    pub async fn timeout(self, time: Duration) -> Result<Option<Lock>, Error> {
        if self.ttl < TTL_MIN {
            let why = "the time to live of a lock is at least 100 ms";
            return Err(Error::Invalid(Failure::field("ttl", why)));
        }
        let (began, settings) = (Instant::now(), &self.namespace.shared().settings);
        let left = || time.saturating_sub(began.elapsed());
        let new_claim = || Claim::new(self.namespace.clone(), self.key.clone(), self.ttl);
        let (mut claim, mut failures) = (new_claim(), 0);
        let (mut waiter, mut first_in_queue) = (None::<Waiter>, None);
        loop {
            let deadline = match time.is_zero() {
                true => settings.deadline,
                false => left().max(settings.attempt_timeout).min(settings.deadline),
            };
            // If the caller gives up, the task still learns the outcome. The release could otherwise overtake the acquisition.
            let name = first_in_queue.take();
            let task = tokio::spawn(async move { (claim.acquire(name, deadline).await, claim) });
            let response;
            (response, claim) = task.await.expect("an acquisition does not panic");
            let result = match response {
                Ok(Response::Acquired { token, sent }) => {
                    if let Some(waiter) = &mut waiter {
                        waiter.on_acquired();
                    }
                    return Ok(Some(Lock::new(claim, token, sent)));
                }
                Ok(Response::Taken(_)) if left().is_zero() => break,
                Ok(Response::Taken(at)) => {
                    let new_waiter = || Waiter::new(&self.namespace, &self.key, at);
                    let turn = waiter.get_or_insert_with(new_waiter).until_turn();
                    match timeout(left(), turn).await {
                        Ok(turn) => turn.map(|name| first_in_queue = name),
                        Err(_) => break,
                    }
                }
                Ok(Response::Void(last)) => {
                    claim = new_claim();
                    Err(Error::Unavailable(last))
                }
                Err(error) => Err(error),
            };
            match result {
                Ok(()) => failures = 0,
                Err(Error::Unavailable(last) | Error::OutcomeUnknown { last, .. }) => {
                    sleep(settings.backoff.after(failures, rand::random()).min(left())).await;
                    failures += 1;
                    if left().is_zero() {
                        // Dropping the claim releases an acquisition that may have run.
                        return Err(Error::Unavailable(last));
                    }
                }
                Err(error) => return Err(error),
            }
        }
        if let Some(waiter) = waiter {
            waiter.leave().await;
        }
        Ok(None)
    }
}

impl IntoFuture for AcquireLock {
    type Output = Result<Lock, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let lock = self.timeout(Duration::MAX).await?;
            Ok(lock.expect("the longest duration never passes"))
        })
    }
}
