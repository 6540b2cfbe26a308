//! Resolves a conflict of any size, by a *decision*: keep the current objects, take the orphaned operations, or run
//! others.
//!
//! The operations of a decision and the removal of the conflict are always one record. Otherwise a failover could keep
//! one part and orphan the other, and a part that is applied again later could overwrite the result of another
//! decision.
//!
//! The record also holds one condition for each object of the conflict, which tests that the object is unchanged. If
//! these conditions make the record too large, a second request is sent that tests only the objects that it writes. A
//! decision that writes nothing then always fits, so every conflict can be removed.

use super::conflicts::Conflict;
use super::write::Write;
use crate::check::op_key;
use crate::error::Error;
use crate::idempotency;
use crate::namespace::Namespace;
use crate::object::{DetailedWritten, FailedOp, Outcome, Written};
use bytes::Bytes;
use std::collections::BTreeSet;
use understudy_proto::failure::Reason;
use understudy_proto::{RequestId, v1};

/// The decision of a conflict.
#[derive(Debug)]
#[must_use = "nothing is decided until it is sent"]
pub struct Decision<'a> {
    namespace: Namespace,
    conflict: &'a Conflict,
    ops: Vec<v1::Op>,
    conditions: Vec<v1::Precondition>,
    copies: u32,
    request_id: Option<RequestId>,
    idempotency_key: Option<Bytes>,
    traceparent: Option<String>,
    used_second_request: bool,
}

impl Namespace {
    /// Removes the conflict, and leaves its objects as they are.
    pub fn keep<'a>(&self, conflict: &'a Conflict) -> Decision<'a> {
        self.overrule(conflict, Vec::new(), Vec::new())
    }

    /// Runs the orphaned operations, and removes the conflict. Returns `None` if there is [nothing to
    /// take](Conflict::cut_off_ops).
    pub fn take<'a>(&self, conflict: &'a Conflict) -> Option<Decision<'a>> {
        Some(self.overrule(conflict, conflict.cut_off_ops()?, Vec::new()))
    }

    /// Runs other operations instead, all or none, and removes the conflict.
    pub fn overrule<'a>(
        &self,
        conflict: &'a Conflict,
        ops: Vec<v1::Op>,
        conditions: Vec<v1::Precondition>,
    ) -> Decision<'a> {
        Decision {
            namespace: self.clone(),
            conflict,
            ops,
            conditions,
            copies: 0,
            request_id: None,
            idempotency_key: None,
            traceparent: None,
            used_second_request: false,
        }
    }
}

impl Decision<'_> {
    /// As [`Write::copies`], for each request.
    pub fn copies(mut self, copies: u32) -> Self {
        self.copies = copies;
        self
    }

    /// As [`Write::request_id`], for the first request. If that request uses up the id, the second gets an id of the session.
    pub fn request_id(mut self, id: RequestId) -> Self {
        self.request_id = Some(id);
        self
    }

    /// As [`Write::idempotency_key`], for the first request. If that request uses up the key, the second gets an id of
    /// the session. It still runs at most once, because it removes the conflict.
    pub fn idempotency_key(mut self, key: impl Into<Bytes>) -> Self {
        self.idempotency_key = Some(key.into());
        self
    }

    /// As [`Write::traceparent`], for each request.
    pub fn traceparent(&mut self, context: impl Into<String>) {
        self.traceparent = Some(context.into());
    }

    /// Whether [`Decision::send`] needed its second request. After an unknown outcome, read the conflict and decide again.
    pub fn used_second_request(&self) -> bool {
        self.used_second_request
    }

    /// Returns the result of the last request. Either all operations have run and the conflict is removed, or nothing has changed.
    pub async fn send(&mut self) -> Result<Written, Error> {
        Ok(self.send_detailed().await?.written)
    }

    /// Like [`Decision::send`], with the details of [`Write::send_detailed`].
    pub async fn send_detailed(&mut self) -> Result<DetailedWritten, Error> {
        let id = idempotency::chosen_id(self.request_id, self.idempotency_key.as_deref())
            .map_err(Error::Invalid)?;
        let write = self.namespace.decide(self.conflict);
        let write = write.wire(self.ops.clone(), self.conditions.clone());
        let result = self.prepare(write, id).send_detailed().await;
        // The conflict's removal follows the caller's operations, so an oversized record fails at the removal's index.
        if !is_too_large(&result, self.ops.len()) {
            return result;
        }
        self.used_second_request = true;
        // A request that was refused has not used its id.
        let unused_id = id.filter(|_| result.is_err());
        self.prepare(self.reduced_write(), unused_id)
            .send_detailed()
            .await
    }

    /// Builds the second request, which has conditions only for the objects that the decision writes.
    fn reduced_write(&self) -> Write {
        let write = self.namespace.transaction();
        let write = write.wire(self.ops.clone(), self.conditions.clone());
        let write = write.resolve(self.conflict.id, self.conflict.pair);
        let keys: BTreeSet<&Bytes> = self.ops.iter().filter_map(op_key).collect();
        let written = self.conflict.here.iter();
        let written = written.filter(|current| keys.contains(&current.key));
        written.fold(write, |write, current| match &current.object {
            Some(object) => write.if_pair(current.key.clone(), object.pair),
            None => write.if_absent(current.key.clone()),
        })
    }

    fn prepare(&self, mut write: Write, id: Option<RequestId>) -> Write {
        if let Some(id) = id {
            write = write.request_id(id);
        }
        if let Some(context) = &self.traceparent {
            write = write.traceparent(context.clone());
        }
        write.copies(self.copies)
    }
}

/// Whether the request was refused for its size, or failed for its size at an operation from `first_index` on.
fn is_too_large(result: &Result<DetailedWritten, Error>, first_index: usize) -> bool {
    match result {
        Ok(DetailedWritten { written, .. }) => matches!(
            written.outcome,
            Outcome::Failed { index, why: FailedOp::TooLarge } if index as usize >= first_index
        ),
        Err(Error::Invalid(failure)) => failure.reason == Reason::TooLarge,
        Err(_) => false,
    }
}
