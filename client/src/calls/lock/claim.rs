//! The writes of one owner of a lock: acquisition, renewal and release.

use super::moment::Moment;
use crate::calls::write::Write;
use crate::error::{AttemptError, Error};
use crate::namespace::Namespace;
use crate::object::{Level, Outcome, Written};
use bytes::Bytes;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tokio::runtime::Handle;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{LogPosition, RequestId};

/// The time in which the first waiter has to take a released lock. Then the queue expires, so a dead waiter blocks no other.
const HAND_OVER_TIME: Duration = Duration::from_secs(1);

/// One owner's claim to a lock. Dropping it releases the lock in the background, if the owner may have it.
#[derive(Debug)]
pub(super) struct Claim {
    pub namespace: Namespace,
    pub key: Bytes,
    pub owner: Bytes,
    pub ttl: Duration,
    /// The id of an acquisition with an unknown outcome, and the time at which it was first sent.
    unknown: Option<(RequestId, Moment)>,
    /// The waiter's component that the last acquisition removes.
    waiter: Option<Bytes>,
    may_be_stored: AtomicBool,
}

/// The response to an acquisition.
pub(super) enum Response {
    /// The lock's time to live began after `sent`.
    Acquired { token: LogPosition, sent: Moment },
    /// The lock had another holder at this log position.
    Taken(LogPosition),
    /// The acquisition may have run, but the claim cannot be used any more.
    Void(AttemptError),
}

impl Claim {
    pub fn new(namespace: Namespace, key: Bytes, ttl: Duration) -> Claim {
        Claim {
            namespace,
            key,
            owner: format!("{:032x}", rand::random::<u128>()).into(),
            ttl,
            unknown: None,
            waiter: None,
            may_be_stored: AtomicBool::new(false),
        }
    }

    /// Returns how much longer a write that was first sent at `sent` holds the lock. The margin allows for clocks
    /// that run at different rates.
    pub fn time_left(&self, sent: Moment) -> Duration {
        (self.ttl / 10 * 9).saturating_sub(sent.elapsed())
    }

    /// Tries to acquire a free lock, or one whose queue begins with the component `waiter`. After `OutcomeUnknown`, the next
    /// call retries the same write under the same request id.
    pub async fn acquire(
        &mut self,
        waiter: Option<Bytes>,
        deadline: Duration,
    ) -> Result<Response, Error> {
        if self.unknown.is_none() {
            self.waiter = waiter;
        }
        let (key, owner) = (|| self.key.clone(), self.owner.clone());
        let write = match self.waiter.clone() {
            None => self.namespace.put(key(), owner).if_absent(key()),
            // The bound holds only for an absent plain value, because an owner is no counter.
            Some(name) => (self.namespace.set_component(key(), "", owner))
                .remove_component(key(), name)
                .if_present(key())
                .if_at_most(key(), 0),
        };
        let write = write.ttl(self.ttl);
        let (write, sent) = match self.unknown {
            Some((id, sent)) => (write.request_id(id), sent),
            None => (write, Moment::now()),
        };
        // Set in advance, because the caller may drop this future.
        self.may_be_stored.store(true, SeqCst);
        let written = match write.deadline(deadline).for_lock().await {
            Ok(written) => written,
            Err(Error::Expired { failure, .. }) => {
                return Ok(Response::Void(AttemptError::Failure(failure)));
            }
            Err(Error::Refused(failure))
                if matches!(
                    failure.reason,
                    Reason::ClientIdRefused | Reason::RequestExpired
                ) =>
            {
                self.may_be_stored.store(self.unknown.is_some(), SeqCst);
                return Ok(Response::Void(AttemptError::Failure(failure)));
            }
            Err(error) => {
                self.unknown = error.request_id().map(|id| (id, sent)).or(self.unknown);
                self.may_be_stored.store(self.unknown.is_some(), SeqCst);
                return Err(error);
            }
        };
        self.unknown = None;
        let is_taken = matches!(written.outcome, Outcome::ConditionFailed { .. });
        if is_taken {
            self.may_be_stored.store(false, SeqCst);
        } else if !written.applied() {
            let why = "a failover cut off the acquisition of the lock";
            return Ok(Response::Void(AttemptError::Lost(why.to_string())));
        }
        if written.level != Level::InSync {
            // If this fails, the lock expires.
            let _ = self.release().await;
            let why = "a lazy failover can give a lock to two holders: create the namespace with mode in_sync";
            return Err(Error::Refused(Failure::no(Reason::NotAllowed, why)));
        }
        if is_taken {
            return Ok(Response::Taken(written.pair));
        }
        let token = written.pair;
        // After a later response, too little time would be left for the first renewal.
        if sent.elapsed() < self.ttl / 3 * 2 {
            return Ok(Response::Acquired { token, sent });
        }
        let sent = Moment::now();
        let is_renewed = matches!(self.renew(deadline).await, Ok(true));
        if is_renewed && !self.time_left(sent).is_zero() {
            return Ok(Response::Acquired { token, sent });
        }
        let why = "the acquisition's response was late, and the lock could not be renewed";
        Ok(Response::Void(AttemptError::Lost(why.to_string())))
    }

    /// Returns false if the lock is gone or has another owner.
    pub async fn renew(&self, deadline: Duration) -> Result<bool, Error> {
        let write = self.if_owner().expire(self.key.clone(), self.ttl);
        let written = send_once(&self.namespace, write.deadline(deadline)).await?;
        Ok(written.applied())
    }

    /// Returns false if the lock is gone or has another owner.
    pub async fn release(&self) -> Result<bool, Error> {
        if !self.may_be_stored.load(SeqCst) {
            return Ok(false);
        }
        let written = send_once(&self.namespace, self.release_write()).await?;
        self.may_be_stored.store(false, SeqCst);
        Ok(written.applied())
    }

    fn release_write(&self) -> Write {
        let write = self.if_owner().remove_component(self.key.clone(), "");
        write.ttl(HAND_OVER_TIME)
    }

    fn if_owner(&self) -> Write {
        let write = self.namespace.transaction().for_lock();
        write.if_value(self.key.clone(), self.owner.clone())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if let Some((id, _)) = self.unknown {
            self.namespace.session().forget(id);
        }
        if self.may_be_stored.load(SeqCst)
            && let Ok(runtime) = Handle::try_current()
        {
            let (namespace, release_write) = (self.namespace.clone(), self.release_write());
            runtime.spawn(async move { send_once(&namespace, release_write).await });
        }
    }
}

/// Sends a write that is not retried after this call, so its request id is not left open.
pub(super) async fn send_once(namespace: &Namespace, write: Write) -> Result<Written, Error> {
    let result = write.await;
    if let Some(id) = result.as_ref().err().and_then(Error::request_id) {
        namespace.session().forget(id);
    }
    result
}
