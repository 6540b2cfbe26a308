//! Decides a conflict of any size.
//!
//! A decision is one atomic request whenever that is possible. Its record holds the conflict, a condition for each object, and the old
//! and new values, which together can exceed the limits. Then the decision is split:
//!
//! 1. Ordinary requests write the objects whose operations give the same result when they run twice. Each request tests that its
//!    objects are as they were shown.
//! 2. The last request removes the conflict. It also writes the remaining objects, which get additions or appends.
//!
//! So the conflict stays until every operation has run, and no write vanishes if the decision is interrupted. Deciding again is safe,
//! because additions and appends run only together with the removal of the conflict.

use super::conflicts::Conflict;
use super::write::Write;
use crate::check::op_key;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::{FailedOp, Outcome, Written};
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::failure::Reason;
use understudy_proto::v1::op::Kind;
use understudy_proto::{LogPosition, RequestId, v1};

/// Objects of one request of a split decision. Their sizes are unknown, and the primary reads them all before it can refuse them.
const OBJECTS_PER_STEP: usize = 100;

/// The decision of a conflict.
#[derive(Debug)]
#[must_use = "nothing is decided until it is sent"]
pub struct Decision<'a> {
    namespace: Namespace,
    conflict: &'a Conflict,
    ops: Vec<v1::Op>,
    conditions: Vec<v1::Precondition>,
    /// False: the caller's operations run together or not at all.
    may_split_ops: bool,
    copies: u32,
    request_id: Option<RequestId>,
    traceparent: Option<String>,
    is_split: bool,
    written_ahead: usize,
}

/// The operations on one object, and the last writer that the object was shown with.
struct ObjectOps {
    key: Bytes,
    ops: Vec<v1::Op>,
    /// `None`: the object was not shown. `Some(None)`: it was absent.
    shown: Option<Option<LogPosition>>,
}

impl Namespace {
    /// Removes the conflict, and leaves its objects as they are.
    pub fn keep<'a>(&self, conflict: &'a Conflict) -> Decision<'a> {
        self.overrule(conflict, Vec::new(), Vec::new())
    }

    /// Runs the operations that were cut off, and removes the conflict. `None`: there is [nothing to take](Conflict::cut_off_ops).
    pub fn take<'a>(&self, conflict: &'a Conflict) -> Option<Decision<'a>> {
        Some(Decision {
            may_split_ops: true,
            ..self.overrule(conflict, conflict.cut_off_ops()?, Vec::new())
        })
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
            may_split_ops: false,
            copies: 0,
            request_id: None,
            traceparent: None,
            is_split: false,
            written_ahead: 0,
        }
    }
}

impl Decision<'_> {
    /// As [`Write::copies`], for each request.
    pub fn copies(mut self, copies: u32) -> Self {
        self.copies = copies;
        self
    }

    /// As [`Write::request_id`], for the attempt to decide with one request. The requests of a split decision get ids of the session.
    pub fn request_id(mut self, id: RequestId) -> Self {
        self.request_id = Some(id);
        self
    }

    /// As [`Write::traceparent`], for each request.
    pub fn traceparent(&mut self, context: impl Into<String>) {
        self.traceparent = Some(context.into());
    }

    /// Whether [`Decision::send`] needed more than one request. After an unknown outcome, read the conflict and decide again.
    pub fn is_split(&self) -> bool {
        self.is_split
    }

    /// The number of objects that were written before the last request. They stay written if the decision fails later.
    pub fn written_ahead(&self) -> usize {
        self.written_ahead
    }

    /// Returns the result of the request that removed the conflict, or of the first request that was not applied.
    pub async fn send(&mut self) -> Result<Written, Error> {
        let whole = self.namespace.decide(self.conflict);
        let whole = whole.wire(self.ops.clone(), self.conditions.clone());
        let result = self.prepare(whole, self.request_id).await;
        // The removal of the conflict follows the caller's operations, and is the one that is blamed for the size of the record.
        if !is_too_large(&result, self.ops.len()) {
            return result;
        }
        self.is_split = true;
        // A request that was refused has not used its id.
        let unused_id = self.request_id.filter(|_| result.is_err());
        let objects = self.objects().into_iter();
        let (ahead, last): (Vec<_>, Vec<_>) =
            objects.partition(|object| self.may_split_ops && object.is_idempotent());
        let mut steps: Vec<&[ObjectOps]> = ahead.chunks(OBJECTS_PER_STEP).rev().collect();
        let mut too_large_alone = Vec::new();
        while let Some(step) = steps.pop() {
            let write = self.namespace.transaction();
            let write = step
                .iter()
                .fold(write, |write, object| object.add_to(write));
            let result = self.prepare(write, None).await;
            match &result {
                Ok(written) if written.applied() => self.written_ahead += step.len(),
                _ if !is_too_large(&result, 0) => return result,
                // A resolution has higher limits than other requests.
                _ if step.len() == 1 => too_large_alone.push(&step[0]),
                _ => {
                    let (first, second) = step.split_at(step.len() / 2);
                    steps.extend([second, first]);
                }
            }
        }
        let last: Vec<&ObjectOps> = last.iter().chain(too_large_alone).collect();
        self.send_last(&last, unused_id).await
    }

    /// Removes the conflict and writes the remaining objects.
    async fn send_last(
        &self,
        objects: &[&ObjectOps],
        id: Option<RequestId>,
    ) -> Result<Written, Error> {
        let ops: Vec<v1::Op> = match self.may_split_ops {
            true => objects
                .iter()
                .flat_map(|object| object.ops.clone())
                .collect(),
            // The indexes of the results are those of the caller's operations.
            false => self.ops.clone(),
        };
        let count = ops.len();
        let write = self
            .namespace
            .transaction()
            .wire(ops, self.conditions.clone());
        let write = write.resolve(self.conflict.id, self.conflict.pair);
        let tested = objects
            .iter()
            .fold(write.clone(), |write, object| object.test(write));
        let result = self.prepare(tested, id).await;
        if !is_too_large(&result, count) || objects.is_empty() || !self.may_split_ops {
            return result;
        }
        // Long keys leave no room for the conditions. The removal of the conflict still makes the operations run only once.
        self.prepare(write, id.filter(|_| result.is_err())).await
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

    /// The operations, grouped by object. Operations on different objects do not depend on each other.
    fn objects(&self) -> Vec<ObjectOps> {
        let mut objects = BTreeMap::new();
        for op in &self.ops {
            let key = op_key(op).cloned().unwrap_or_default();
            let object = objects.entry(key.clone()).or_insert_with(|| ObjectOps {
                key,
                ops: Vec::new(),
                shown: None,
            });
            object.ops.push(op.clone());
        }
        for here in &self.conflict.here {
            if let Some(object) = objects.get_mut(&here.key) {
                object.shown = Some(here.object.as_ref().map(|object| object.pair));
            }
        }
        objects.into_values().collect()
    }
}

impl ObjectOps {
    /// Whether running the operations twice leaves the same object as running them once.
    fn is_idempotent(&self) -> bool {
        let mut kinds = self.ops.iter().filter_map(|op| op.kind.as_ref());
        let replaces = |kind: &Kind| matches!(kind, Kind::Put(_) | Kind::Delete(_));
        kinds.clone().any(replaces)
            || !kinds.any(|kind| matches!(kind, Kind::Add(_) | Kind::Append(_)))
    }

    fn add_to(&self, write: Write) -> Write {
        self.test(write).wire(self.ops.clone(), [])
    }

    fn test(&self, write: Write) -> Write {
        match self.shown {
            Some(Some(pair)) => write.if_pair(self.key.clone(), pair),
            Some(None) => write.if_absent(self.key.clone()),
            None => write,
        }
    }
}

/// Whether the request was refused for its size, or failed for its size at an operation from `first_index` on.
fn is_too_large(result: &Result<Written, Error>, first_index: usize) -> bool {
    match result {
        Ok(written) => matches!(
            written.outcome,
            Outcome::Failed { index, why: FailedOp::TooLarge } if index as usize >= first_index
        ),
        Err(Error::Invalid(failure)) => failure.reason == Reason::TooLarge,
        Err(_) => false,
    }
}
