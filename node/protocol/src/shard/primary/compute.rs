//! Requests that name a function: the primary calls it with the newest state, and gets what the record will hold.
//!
//! What the function looked at by its key and does not write becomes a condition, which holds. So the record says what the request
//! depends on, and one that a failover cut off is applied again only where that is the same.

use super::log::Log;
use crate::computed::{Call, Computed, State};
use crate::object::Object;
use crate::record::conflict::is_reserved;
use crate::request::{Op, Precondition, Request};
use crate::shard::effect::Context;
use crate::shard::local::{Allowance, LocalCopy, storage_failure};
use crate::store::StoreError;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{
    COMPUTED_ANSWER_BYTES_MAX, COMPUTED_BYTES_MAX, COMPUTED_CONTENT_BYTES_MAX,
    COMPUTED_OBJECTS_MAX, KEY_BYTES_MAX, OPS_PER_REQUEST_MAX, REQUEST_BYTES_MAX, VALUE_BYTES_MAX,
};

/// What came of a call: the answer, and the objects as they were looked at, so that nobody reads them twice.
pub struct Worked {
    pub answer: Bytes,
    pub seen: BTreeMap<Bytes, Option<Object>>,
}

/// The state as a function sees it.
struct Newest<'a> {
    local: &'a LocalCopy,
    context: &'a Context<'a>,
    next: LogPosition,
    allowance: Allowance,
    /// Asked for by its key: the record will name these.
    asked: Vec<Bytes>,
    seen: BTreeMap<Bytes, Option<Object>>,
    /// A read failed: whatever the function makes of that, the copy cannot go on.
    broken: Option<StoreError>,
}

/// Has the function work out the request, which then has its operations like any other.
pub fn compute(
    local: &LocalCopy,
    context: &Context<'_>,
    log: &Log,
    call: &Call,
    request: &mut Request,
) -> Result<Result<Worked, Failure>, StoreError> {
    let mut state = Newest {
        local,
        context,
        next: log.next_pair(local),
        allowance: Allowance {
            objects: COMPUTED_OBJECTS_MAX,
            bytes: COMPUTED_BYTES_MAX,
        },
        asked: Vec::new(),
        seen: BTreeMap::new(),
        broken: None,
    };
    let functions = context.functions;
    // The state is given up with the failure, so nobody sees it half changed.
    let computed = catch_unwind(AssertUnwindSafe(|| {
        functions.call(&call.function, &call.input, &mut state)
    }));
    if let Some(error) = state.broken {
        return Err(error);
    }
    let computed = computed.unwrap_or_else(|_| Err(failed(&call.function)));
    let checked = computed.and_then(|computed| check(&computed).map(|()| computed));
    let Computed { ops, answer } = match checked {
        Ok(computed) => computed,
        Err(failure) => return Ok(Err(failure)),
    };
    let preconditions = conditions(state.asked, &state.seen, &ops);
    if let Err(failure) = check_content(&ops, &preconditions) {
        return Ok(Err(failure));
    }
    request.preconditions = preconditions;
    request.ops = ops;
    let seen = state.seen;
    Ok(Ok(Worked { answer, seen }))
}

/// It would end the next primary as well if it ended this one.
fn failed(function: &str) -> Failure {
    let why = format!(
        "the function {function} failed on this input, and nothing changed; the node's log says where"
    );
    Failure::no(Reason::Internal, why)
}

/// As narrow as for what clients ask, but for the number of operations.
fn check(Computed { ops, answer }: &Computed) -> Result<(), Failure> {
    let bytes = ops.iter().map(Op::size).sum();
    for (what, size, limit) in [
        ("the result's operations", ops.len(), COMPUTED_OBJECTS_MAX),
        ("the result's content", bytes, REQUEST_BYTES_MAX),
        ("the answer", answer.len(), COMPUTED_ANSWER_BYTES_MAX),
    ] {
        if size > limit {
            return Err(Failure::too_large(what, size, limit));
        }
    }
    for op in ops {
        let (key, rest) = (op.key(), op.size() - op.key().len());
        if key.is_empty() || is_reserved(key) || matches!(op, Op::Get { .. }) {
            return Err(Failure::no(
                Reason::Internal,
                "a function wrote what none may",
            ));
        }
        if key.len() > KEY_BYTES_MAX {
            return Err(Failure::too_large("key", key.len(), KEY_BYTES_MAX));
        }
        if rest > VALUE_BYTES_MAX {
            return Err(Failure::too_large("value", rest, VALUE_BYTES_MAX));
        }
    }
    Ok(())
}

/// The record holds the conditions, too. Leaving some out would hide conflicts after a failover, so the request is refused.
fn check_content(ops: &[Op], conditions: &[Precondition]) -> Result<(), Failure> {
    let conditions = conditions.iter().map(Precondition::size);
    let bytes = ops.iter().map(Op::size).chain(conditions).sum();
    if bytes > COMPUTED_CONTENT_BYTES_MAX {
        let what = "the content that the request writes and tests";
        return Err(Failure::too_large(what, bytes, COMPUTED_CONTENT_BYTES_MAX));
    }
    Ok(())
}

/// What was asked for by key and is not written, as it was found: as many as a request may have.
fn conditions(
    mut asked: Vec<Bytes>,
    seen: &BTreeMap<Bytes, Option<Object>>,
    ops: &[Op],
) -> Vec<Precondition> {
    if ops.is_empty() {
        return Vec::new();
    }
    let mut written: Vec<&Bytes> = ops.iter().map(Op::key).collect();
    written.sort_unstable();
    asked.sort_unstable();
    asked.dedup();
    asked.retain(|key| written.binary_search(&key).is_err());
    asked.truncate(OPS_PER_REQUEST_MAX);
    let found = |key: Bytes| match &seen[&key] {
        Some(object) => Precondition::WrittenAt {
            key,
            pair: object.last.pair,
        },
        None => Precondition::Absent { key, absent: true },
    };
    asked.into_iter().map(found).collect()
}

impl Newest<'_> {
    fn read<T>(&mut self, read: Result<T, StoreError>) -> Result<T, Failure> {
        read.map_err(|error| {
            let failure = storage_failure(&error);
            self.broken = Some(error);
            failure
        })
    }
}

fn too_much() -> Failure {
    let why = format!(
        "the request would look at more than {COMPUTED_OBJECTS_MAX} objects or {COMPUTED_BYTES_MAX} bytes in one shard"
    );
    Failure::no(Reason::TooLarge, why).with("limit", COMPUTED_OBJECTS_MAX.to_string())
}

impl State for Newest<'_> {
    fn next(&self) -> LogPosition {
        self.next
    }

    fn get(&mut self, key: &Bytes) -> Result<Option<Object>, Failure> {
        if let Some(seen) = self.seen.get(key) {
            self.asked.push(key.clone());
            return Ok(seen.clone());
        }
        let found = self.local.newest(self.context, key);
        let found = self.read(found)?;
        if !self.allowance.take(key, found.as_ref()) {
            return Err(too_much());
        }
        // Only a key that was read becomes a condition: a function may continue after a failed read.
        self.asked.push(key.clone());
        self.seen.insert(key.clone(), found.clone());
        Ok(found)
    }

    fn range(&mut self, from: &[u8], to: Option<&[u8]>) -> Result<Vec<(Bytes, Object)>, Failure> {
        match self.first(from, to, usize::MAX, usize::MAX)? {
            (found, true) => Ok(found),
            (_, false) => Err(too_much()),
        }
    }

    fn first(
        &mut self,
        from: &[u8],
        to: Option<&[u8]>,
        objects: usize,
        bytes: usize,
    ) -> Result<(Vec<(Bytes, Object)>, bool), Failure> {
        let may_take = Allowance {
            objects: objects.min(self.allowance.objects),
            bytes: bytes.min(self.allowance.bytes),
        };
        let mut left = may_take;
        let found = self.local.newest_range(self.context, from, to, &mut left);
        let found = self.read(found)?;
        self.allowance.objects -= may_take.objects - left.objects;
        self.allowance.bytes -= may_take.bytes - left.bytes;
        let seen = found.objects.iter();
        self.seen
            .extend(seen.map(|(key, object)| (key.clone(), Some(object.clone()))));
        Ok((found.objects, found.are_all))
    }
}
