//! Runs a request that names a function instead of operations. The primary calls the function on the newest state, and
//! logs the operations that it returns.
//!
//! Each key that the function reads but does not write becomes a precondition of the record. The record thus states its
//! dependencies, so that after a failover it is reapplied only if these objects are unchanged.

use super::later_writes::prefix_marker;
use super::log::Log;
use crate::computed::{Call, Computed, State};
use crate::object::Object;
use crate::record::conflict::is_reserved;
use crate::request::{Op, Precondition, Request};
use crate::shard::local::{ReadBudget, storage_failure};
use crate::shard::step::Step;
use crate::store::StoreError;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{
    COMPUTED_ANSWER_BYTES_MAX, COMPUTED_BYTES_MAX, COMPUTED_CONTENT_BYTES_MAX,
    COMPUTED_OBJECTS_MAX, KEY_BYTES_MAX, OPS_PER_REQUEST_MAX, REQUEST_BYTES_MAX,
};

/// The result of a function call: its return value, and the objects that it read, so that they need not be read again.
pub struct CallResult {
    pub response: Bytes,
    pub is_cleanup: bool,
    pub read_objects: BTreeMap<Bytes, Option<Object>>,
}

/// The newest state of the shard, as presented to a function.
struct NewestState<'a> {
    step: &'a Step<'a>,
    next: LogPosition,
    budget: ReadBudget,
    /// The keys that the function read individually. They become preconditions.
    read_keys: Vec<Bytes>,
    read_objects: BTreeMap<Bytes, Option<Object>>,
    /// The error of a failed store read. It fails the replica, even if the function ignores it.
    store_error: Option<StoreError>,
}

/// Calls the function, and fills in the request's operations and preconditions. The request can then run like any
/// other.
pub fn compute(
    step: &Step<'_>,
    log: &Log,
    call: &Call,
    request: &mut Request,
) -> Result<Result<CallResult, Failure>, StoreError> {
    let mut state = NewestState {
        step,
        next: log.next_position(step.local),
        budget: ReadBudget {
            objects: COMPUTED_OBJECTS_MAX,
            bytes: COMPUTED_BYTES_MAX,
        },
        read_keys: Vec::new(),
        read_objects: BTreeMap::new(),
        store_error: None,
    };
    let functions = step.functions;
    // After a panic the state is discarded, so a partial change is never observed.
    let computed = catch_unwind(AssertUnwindSafe(|| {
        functions.call(&call.function, &call.input, &mut state)
    }));
    if let Some(error) = state.store_error {
        return Err(error);
    }
    let computed = computed.unwrap_or_else(|_| Err(panicked(&call.function)));
    let checked = computed.and_then(|computed| check_result(&computed).map(|()| computed));
    let Computed {
        ops,
        response,
        is_cleanup,
        deleted_prefix,
    } = match checked {
        Ok(computed) => computed,
        Err(failure) => return Ok(Err(failure)),
    };
    let mut preconditions = conditions(state.read_keys, &state.read_objects, &ops);
    if let Err(failure) = check_content(&ops, &preconditions) {
        return Ok(Err(failure));
    }
    if let Some(prefix) = deleted_prefix
        && prefix.len() <= KEY_BYTES_MAX
        && log.later_writes().is_kept()
    {
        // Orphans may have created further objects with this prefix.
        preconditions.push(prefix_marker(&prefix));
    }
    request.preconditions = preconditions;
    request.ops = ops;
    let read_objects = state.read_objects;
    Ok(Ok(CallResult {
        response,
        is_cleanup,
        read_objects,
    }))
}

/// Returns the error for a function that panicked. The panic must not crash the primary, because a retry would crash
/// the next primary too.
fn panicked(function: &str) -> Failure {
    let why = format!(
        "the function {function} failed on this input, and nothing changed; see the node's log for details"
    );
    Failure::no(Reason::Internal, why)
}

/// Applies the size limits of client requests to the function's result, with a separate limit on the number of
/// operations. One value may fill the whole result: records, messages and pages are bounded by the sizes of requests and
/// objects, and no reader of stored data limits a single value.
fn check_result(Computed { ops, response, .. }: &Computed) -> Result<(), Failure> {
    let bytes = ops.iter().map(Op::size).sum();
    for (what, size, limit) in [
        ("the result's operations", ops.len(), COMPUTED_OBJECTS_MAX),
        ("the result's content", bytes, REQUEST_BYTES_MAX),
        ("the answer", response.len(), COMPUTED_ANSWER_BYTES_MAX),
    ] {
        if size > limit {
            return Err(Failure::too_large(what, size, limit));
        }
    }
    for op in ops {
        let key = op.key();
        if key.is_empty() || is_reserved(key) || matches!(op, Op::Get { .. } | Op::Expire { .. }) {
            return Err(Failure::no(
                Reason::Internal,
                "a function returned a forbidden operation",
            ));
        }
        if key.len() > KEY_BYTES_MAX {
            return Err(Failure::too_large("key", key.len(), KEY_BYTES_MAX));
        }
    }
    Ok(())
}

/// Checks the combined size of operations and preconditions, since the record holds both. Omitting preconditions would
/// hide conflicts after a failover, so an oversized request is rejected.
fn check_content(ops: &[Op], conditions: &[Precondition]) -> Result<(), Failure> {
    let (count, count_max) = (
        ops.len() + conditions.len(),
        COMPUTED_OBJECTS_MAX + OPS_PER_REQUEST_MAX,
    );
    if count > count_max {
        return Err(Failure::too_large(
            "the objects that the request writes and tests",
            count,
            count_max,
        ));
    }
    let conditions = conditions.iter().map(Precondition::size);
    let bytes = ops.iter().map(Op::size).chain(conditions).sum();
    if bytes > COMPUTED_CONTENT_BYTES_MAX {
        let what = "the content that the request writes and tests";
        return Err(Failure::too_large(what, bytes, COMPUTED_CONTENT_BYTES_MAX));
    }
    Ok(())
}

/// Returns a precondition for each key that was read but is not written.
fn conditions(
    mut read_keys: Vec<Bytes>,
    read_objects: &BTreeMap<Bytes, Option<Object>>,
    ops: &[Op],
) -> Vec<Precondition> {
    if ops.is_empty() {
        return Vec::new();
    }
    let mut written: Vec<&Bytes> = ops.iter().map(Op::key).collect();
    written.sort_unstable();
    read_keys.sort_unstable();
    read_keys.dedup();
    read_keys.retain(|key| written.binary_search(&key).is_err());

    let to_condition = |key: Bytes| match &read_objects[&key] {
        Some(object) => Precondition::WrittenAt {
            key,
            position: object.last.pair,
        },
        None => Precondition::Absent { key, absent: true },
    };
    read_keys.into_iter().map(to_condition).collect()
}

impl NewestState<'_> {
    fn record_error<T>(&mut self, read: Result<T, StoreError>) -> Result<T, Failure> {
        read.map_err(|error| {
            let failure = storage_failure(&error);
            self.store_error = Some(error);
            failure
        })
    }
}

fn budget_exceeded() -> Failure {
    let why = format!(
        "the request would read more than {COMPUTED_OBJECTS_MAX} objects or {COMPUTED_BYTES_MAX} bytes in one shard"
    );
    Failure::no(Reason::TooLarge, why).with("limit", COMPUTED_OBJECTS_MAX.to_string())
}

impl State for NewestState<'_> {
    fn next(&self) -> LogPosition {
        self.next
    }

    fn get(&mut self, key: &Bytes) -> Result<Option<Object>, Failure> {
        if let Some(seen) = self.read_objects.get(key) {
            self.read_keys.push(key.clone());
            return Ok(seen.clone());
        }
        let object = self.step.newest(key);
        let object = self.record_error(object)?;
        if !self.budget.charge(key, object.as_ref()) {
            return Err(budget_exceeded());
        }
        // Only a key that was read becomes a condition: a function may continue after a failed read.
        self.read_keys.push(key.clone());
        self.read_objects.insert(key.clone(), object.clone());
        Ok(object)
    }

    fn range(&mut self, from: &[u8], to: Option<&[u8]>) -> Result<Vec<(Bytes, Object)>, Failure> {
        match self.first(from, to, usize::MAX, usize::MAX)? {
            (range, true) => Ok(range),
            (_, false) => Err(budget_exceeded()),
        }
    }

    fn first(
        &mut self,
        from: &[u8],
        to: Option<&[u8]>,
        objects: usize,
        bytes: usize,
    ) -> Result<(Vec<(Bytes, Object)>, bool), Failure> {
        let granted = ReadBudget {
            objects: objects.min(self.budget.objects),
            bytes: bytes.min(self.budget.bytes),
        };
        let mut left = granted;
        let range = self
            .step
            .local
            .newest_range(self.step.context, from, to, &mut left);
        let range = self.record_error(range)?;
        self.budget.objects -= granted.objects - left.objects;
        self.budget.bytes -= granted.bytes - left.bytes;
        let seen = range.objects.iter();
        self.read_objects
            .extend(seen.map(|(key, object)| (key.clone(), Some(object.clone()))));
        Ok((range.objects, range.is_complete))
    }
}
