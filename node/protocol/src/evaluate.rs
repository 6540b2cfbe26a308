//! Evaluates a request on the newest state: checks its preconditions, runs its operations, and returns the outcome and
//! the changes.
//!
//! Evaluation is pure: it reads state through a closure, and returns the changes. If a precondition or an operation
//! fails, nothing changes. The objects that were read are still recorded, because retries and reconciliation after a
//! failover need them.
//!
//! A *computed* request calls a function, which returns the operations. A *resolution* is a request that resolves a
//! conflict. *Reserved* keys hold internal objects, such as conflicts.

mod blanking;
mod size;
mod working_object;

pub(crate) use size::is_far_below_limit;

use crate::computed::outcome_of;
use crate::object::{LastWrite, Object};
use crate::outcome::{FailedOp, Outcome, Results};
use crate::record::change::ObjectChange;
use crate::record::conflict::{is_conflict_key, is_reserved};
use crate::record::{RequestBody, replication_format};
use crate::request::Request;
use crate::transaction::is_transaction_key;
use crate::ttl;
use blanking::Blanking;
use bytes::Bytes;
use size::{RECORD_BYTES_HALF, bytes_max, record_too_large, result_size};
use understudy_proto::limits::{RECORD_BYTES_MAX, RESOLUTION_READ_BYTES_MAX};
use understudy_proto::{LogPosition, RequestId};
use working_object::{WorkingObject, component_changes, holds, run_op};

/// The result of evaluating a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Evaluated {
    pub outcome: Outcome,
    /// One entry for each object that was read or written, in key order.
    pub changes: Vec<ObjectChange>,
    pub written: Written,
}

/// The objects that a request names, in key order. Most requests name only one, so a vector is cheaper than a tree.
struct RequestedObjects(Vec<(Bytes, WorkingObject)>);

/// The objects that a request wrote, in key order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Written {
    /// The new state of each object.
    pub after: replication_format::Objects,
    /// The previous state of each object.
    pub before: Vec<Option<Object>>,
}

impl Written {
    pub fn push(&mut self, key: Bytes, before: Option<Object>, after: Option<Object>) {
        self.before.push(before);
        self.after.push((key, after));
    }
}

/// Runs the request as the record at `position`, and returns the record's body and the written objects. The primary
/// uses this, and so does a replica that receives only the operations. If the record would be too large, the request
/// fails without effect.
pub fn perform<E>(
    request: Request,
    position: LogPosition,
    lookup: impl FnMut(&Bytes) -> Result<Option<Object>, E>,
) -> Result<(RequestBody, Written), E> {
    let evaluated = evaluate(&request, position, lookup)?;
    Ok(to_record_body(request, evaluated))
}

/// Like `perform`, for operations that a function returned. The function's response replaces their results.
pub fn perform_computed<E>(
    request: Request,
    response: Bytes,
    position: LogPosition,
    lookup: impl FnMut(&Bytes) -> Result<Option<Object>, E>,
) -> Result<(RequestBody, Written), E> {
    let mut evaluated = evaluate(&request, position, lookup)?;
    if matches!(evaluated.outcome, Outcome::Applied(_)) {
        let request = request.id;
        evaluated.outcome = outcome_of(Object::plain(
            response,
            LastWrite {
                pair: position,
                request,
            },
        ));
    }
    Ok(to_record_body(request, evaluated))
}

/// Builds the record body from an evaluation.
fn to_record_body(request: Request, evaluated: Evaluated) -> (RequestBody, Written) {
    let Evaluated {
        mut outcome,
        mut changes,
        mut written,
    } = evaluated;
    if outcome.size() > RECORD_BYTES_MAX / 4 {
        outcome = record_too_large(&request);
        changes.retain(|change| !ttl::is_index_key(&change.key));
        changes
            .iter_mut()
            .for_each(|change| change.components.clear());
        written = Written::default();
    }
    let body = RequestBody {
        id: request.id,
        fingerprint: request.fingerprint,
        ops: request.ops,
        preconditions: request.preconditions,
        outcome,
        changes,
        earlier: Vec::new(),
        merged: None,
    };
    (body, written)
}

/// Evaluates the request as the record at `position`. `lookup` returns the newest state of a key.
pub fn evaluate<E>(
    request: &Request,
    position: LogPosition,
    mut lookup: impl FnMut(&Bytes) -> Result<Option<Object>, E>,
) -> Result<Evaluated, E> {
    let mut keys: Vec<&Bytes> = request.keys().collect();
    keys.sort_unstable();
    keys.dedup();
    let mut state = RequestedObjects(Vec::with_capacity(keys.len()));
    let (is_resolution, mut read_bytes) = (is_resolution(request), 0);
    let mut blanking = None;
    for key in keys {
        let before = lookup(key)?;
        // An intent counts towards no limit, so a part has the same outcome with and without it.
        let is_counted = !is_transaction_key(key);
        read_bytes += before
            .as_ref()
            .filter(|_| is_counted)
            .map_or(0, Object::size);
        if is_resolution {
            // A resolution names many objects, which may have grown to gigabytes since the conflict arose.

            if read_bytes > RESOLUTION_READ_BYTES_MAX {
                return Ok(to_evaluated(
                    request.id,
                    position,
                    record_too_large(request),
                    state,
                ));
            }
        }
        let mut working = WorkingObject {
            before,
            current: None,
            touched: Vec::with_capacity(2),
            blanked: None,
        };
        if read_bytes > RECORD_BYTES_HALF && !is_resolution && is_counted {
            blanking
                .get_or_insert_with(Blanking::new)
                .apply(request, key, &mut working);
        }
        state.0.push((key.clone(), working));
    }
    let outcome = run(request, position, &mut state);
    let mut evaluated = to_evaluated(request.id, position, outcome, state);
    let last = LastWrite {
        pair: position,
        request: request.id,
    };
    for update in ttl::index_updates(&evaluated.changes, last, lookup)? {
        let key = update.change.key.clone();
        evaluated.written.push(key, update.before, update.after);
        evaluated.changes.push(update.change);
    }
    Ok(evaluated)
}

impl RequestedObjects {
    fn object_mut(&mut self, key: &Bytes) -> &mut WorkingObject {
        let at = self.0.binary_search_by(|(other, _)| other.cmp(key));
        &mut self.0[at.expect("every key was looked up")].1
    }
}

fn run(request: &Request, position: LogPosition, state: &mut RequestedObjects) -> Outcome {
    for (index, precondition) in request.preconditions.iter().enumerate() {
        let object = state.object_mut(precondition.key());
        let is_met = match &object.blanked {
            Some(blanked) => blanked.first_unmet != Some(index),
            None => holds(precondition, object),
        };
        if !is_met {
            return Outcome::ConditionFailed(index as u32);
        }
    }
    let last = LastWrite {
        pair: position,
        request: request.id,
    };
    let mut results = Results::default();
    let mut results_size = 0;
    for (index, op) in request.ops.iter().enumerate() {
        let object = state.object_mut(op.key());
        let result = run_op(op, object, last);
        object.settle_expiry(position);
        match result {
            // Operations on reserved keys are internal, and have no result. The exception is a conflict's removal,
            // which the caller requested.
            Ok(_) if is_reserved(op.key()) && !is_conflict_key(op.key()) => {}
            Ok(result) => {
                results_size += result_size(&result);
                results.push(result);
            }
            Err(why) => return Outcome::Failed(index as u32, why),
        }
        if results_size > RECORD_BYTES_HALF {
            return Outcome::Failed(index as u32, FailedOp::TooLarge);
        }
    }
    let counted = state.0.iter().filter(|(key, _)| !is_transaction_key(key));
    let size: usize = counted.map(|(key, o)| o.record_size(key)).sum();
    if size + results_size > bytes_max(request) {
        return record_too_large(request);
    }
    Outcome::Applied(results)
}

fn is_resolution(request: &Request) -> bool {
    let last = request.ops.last();
    last.is_some_and(|op| is_conflict_key(op.key()))
}

/// Builds the result from the working state. Only an applied request has changes to components.
fn to_evaluated(
    request: RequestId,
    position: LogPosition,
    outcome: Outcome,
    state: RequestedObjects,
) -> Evaluated {
    let applied = matches!(outcome, Outcome::Applied(_));
    // The spare elements are for the index entries of an expiring object.
    let capacity = state.0.len() + 2;
    let mut changes = Vec::with_capacity(capacity);
    let mut written = Written {
        after: Vec::with_capacity(capacity),
        before: Vec::with_capacity(capacity),
    };
    for (key, working) in state.0 {
        let last = working.before.as_ref().map(|object| object.last);
        let components = if applied {
            component_changes(&working)
        } else {
            Vec::new()
        };
        let change = ObjectChange {
            key,
            before: last,
            components,
        };
        if change.is_write() {
            let current = working.current.unwrap_or_default();
            let object = (!current.is_empty()).then(|| Object {
                last: LastWrite {
                    pair: position,
                    request,
                },
                components: current,
            });
            written.push(
                change.key.clone(),
                change.share_appended(working.before, &object),
                object,
            );
        }
        changes.push(change);
    }
    Evaluated {
        outcome,
        changes,
        written,
    }
}
