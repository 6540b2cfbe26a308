//! Conditional writes: compare-and-set, and a read-modify-write loop on top of it.

use super::write::Write;
use crate::error::{AttemptError, Error};
use crate::namespace::Namespace;
use crate::object::{FailedOp, Object, Outcome, Written};
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};

/// The state that a compare-and-set expects an object to have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expected {
    /// The object is absent.
    Absent,
    /// The object has this plain value.
    Value(Bytes),
    /// The object was last written at this log position. This also detects a value that was changed and changed back.
    Pair(LogPosition),
}

impl Namespace {
    /// Replaces an object if it is in the expected state. `Written::applied` reports whether it was.
    pub fn compare_and_set(
        &self,
        key: impl Into<Bytes>,
        expected: Expected,
        value: impl Into<Bytes>,
    ) -> Write {
        let key = key.into();
        let write = self.transaction().put(key.clone(), value);
        match expected {
            Expected::Absent => write.if_absent(key),
            Expected::Value(value) => write.if_value(key, value),
            Expected::Pair(pair) => write.if_pair(key, pair),
        }
    }

    /// Reads an object, computes its new plain value with `next`, and writes the value unless the object has changed
    /// meanwhile. Retries until the client's `deadline` setting. Returns the applied write, or `None` if `next`
    /// returned `None`.
    ///
    /// Like every put, the write removes the object's time to live and its other components. [`Namespace::modify`] keeps
    /// them, and means the same in all libraries. Replacing a counter is refused.
    ///
    /// The loop takes no idempotency key, because each of its rounds is a different request.
    pub async fn update(
        &self,
        key: impl Into<Bytes>,
        mut next: impl FnMut(Option<&Bytes>) -> Option<Bytes>,
    ) -> Result<Option<Written>, Error> {
        let key = key.into();
        let next = |current: Option<&Object>| {
            let Some(value) = next(current.and_then(Object::value)) else {
                return Ok(None);
            };
            check_not_counter(current, b"")?;
            Ok(Some(self.put(key.clone(), value)))
        };
        self.read_modify_write(&key, next).await
    }

    /// Reads an object, and sends the write that `next` builds from it unless the object has changed meanwhile. Retries
    /// until the client's `deadline` setting. The calls of one client take turns, because all but one would fail.
    pub(super) async fn read_modify_write(
        &self,
        key: &Bytes,
        mut next: impl FnMut(Option<&Object>) -> Result<Option<Write>, Error>,
    ) -> Result<Option<Written>, Error> {
        let deadline = self.shared().deadline(None);
        let turn = self.cache().modifiers.enter(key, LogPosition::ZERO);
        if timeout_at(deadline, turn.wait()).await.is_err() {
            return Err(contended());
        }
        for round in 0.. {
            let current = self.get(key.clone()).send().await?;
            let Some(write) = next(current.as_ref())? else {
                return Ok(None);
            };
            let write = match current {
                Some(object) => write.if_pair(key.clone(), object.pair),
                None => write.if_absent(key.clone()),
            };
            let written = write.send().await?;
            if written.applied() {
                return Ok(Some(written));
            }
            if matches!(written.outcome, Outcome::Failed { why, .. } if why == FailedOp::TooLarge) {
                let why = "the object would exceed its limit on size or components";
                return Err(Error::Invalid(Failure::no(Reason::TooLarge, why)));
            }
            let pause = self.shared().settings.backoff.after(round, rand::random());
            if Instant::now() + pause >= deadline {
                break;
            }
            sleep(pause).await;
        }
        Err(contended())
    }
}

pub(super) fn contended() -> Error {
    let why = "other clients kept changing the object".to_string();
    Error::Unavailable(AttemptError::NotSent(why))
}

/// Fails if bytes would replace a counter, which additions and bounds would then refuse.
pub(super) fn check_not_counter(object: Option<&Object>, name: &[u8]) -> Result<(), Error> {
    let why = "the value is a counter; use `modify` with `Modification::SetCounter`, or `put` to replace it with bytes";
    match object.and_then(|it| it.counter(name)) {
        Some(_) => Err(Error::Invalid(Failure::field("value", why))),
        None => Ok(()),
    }
}
