//! Running a request on the newest state: preconditions, operations, outcome, and what changed.
//!
//! Pure: the state comes through a closure, the changes go out. Nothing changes when a precondition does not hold or an
//! operation cannot run; what was looked at is noted all the same, because a retry and a reconciliation need it.

use crate::computed::outcome_of;
use crate::object::{Component, LastWrite, Object, Value};
use crate::outcome::{FailedOp, OpResult, Outcome, Results};
use crate::record::change::{Change, ComponentChange, ObjectChange};
use crate::record::conflict::{is_conflict_key, is_reserved};
use crate::record::{RequestBody, sent};
use crate::request::{Op, Precondition, Request};
use bytes::{BufMut, Bytes};
use understudy_proto::limits::{
    COMPONENTS_PER_OBJECT_MAX, COMPUTED_ANSWER_BYTES_MAX, COMPUTED_CONTENT_BYTES_MAX,
    COMPUTED_OBJECTS_MAX, OPS_PER_REQUEST_MAX, PUBLIC_MESSAGE_BYTES_MAX, RECORD_BYTES_MAX,
    RESOLUTION_OPS_MAX, RESOLUTION_READ_BYTES_MAX, VALUE_BYTES_MAX,
};
use understudy_proto::{LogPosition, RequestId};

/// What a request came to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Evaluated {
    pub outcome: Outcome,
    /// One for each object that was looked at or written, in the order of their keys.
    pub changes: Vec<ObjectChange>,
    pub written: Written,
}

/// The objects that a request names, in the order of their keys. Most name one, for which a tree would be large.
struct RequestedObjects(Vec<(Bytes, Working)>);

/// An object while the request runs.
struct Working {
    before: Option<Object>,
    /// What the operations made of its components; `None`: they are as before.
    now: Option<Vec<Component>>,
    /// By component, in the order of their names: how it was changed so far, in the narrowest form that has an exact inverse.
    touched: Vec<(Bytes, Touch)>,
}

#[derive(Clone)]
enum Touch {
    Set,
    Add(i64),
    Append(Vec<Bytes>),
}

/// Old and new values and results may fill half of a record; the other half is left to the operations and conditions, and to the
/// heads of the fields.
const RECORD_BYTES_HALF: usize = RECORD_BYTES_MAX / 2;
/// The operations and conditions of a client's request arrive in one message.
const _: () =
    assert!(PUBLIC_MESSAGE_BYTES_MAX + OPS_PER_REQUEST_MAX * OBJECT_HEAD <= RECORD_BYTES_HALF);
/// A function gives more operations, the conditions that `compute.rs` adds, and an answer that counts for itself.
const _: () = assert!(
    COMPUTED_CONTENT_BYTES_MAX
        + (COMPUTED_OBJECTS_MAX + OPS_PER_REQUEST_MAX) * OBJECT_HEAD
        + COMPUTED_ANSWER_BYTES_MAX
        <= RECORD_BYTES_HALF
);
/// The record of a request that fails has each key twice, and no old values.
const _: () = assert!(
    COMPUTED_CONTENT_BYTES_MAX <= PUBLIC_MESSAGE_BYTES_MAX
        && 2 * (PUBLIC_MESSAGE_BYTES_MAX + RESOLUTION_OPS_MAX * OBJECT_HEAD) <= RECORD_BYTES_MAX
);
/// What a component costs beside its name and value: two lengths, two tags, a log position of at most 20 bytes.
const COMPONENT_HEAD: usize = 32;
/// What an object costs beside its key and components: lengths, tags, a log position and a request id.
const OBJECT_HEAD: usize = 80;

/// What a request wrote, in the order of the keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Written {
    /// The new state of each object.
    pub after: sent::Objects,
    /// What stood there before.
    pub before: Vec<Option<Object>>,
}

impl Written {
    pub fn push(&mut self, key: Bytes, before: Option<Object>, after: Option<Object>) {
        self.before.push(before);
        self.after.push((key, after));
    }
}

/// Runs the request as the record `pair`: what the record says of it, and what it wrote. The primary that records it and a copy
/// that gets the operation alone both form the record with this; an outcome that would make it too large is one that says so,
/// and changes nothing.
pub fn perform<E>(
    request: Request,
    pair: LogPosition,
    lookup: impl FnMut(&Bytes) -> Result<Option<Object>, E>,
) -> Result<(RequestBody, Written), E> {
    let evaluated = evaluate(&request, pair, lookup)?;
    Ok(recorded(request, evaluated))
}

/// The same for operations that a function gave: in place of their results stands its answer.
pub fn perform_computed<E>(
    request: Request,
    answer: Bytes,
    pair: LogPosition,
    lookup: impl FnMut(&Bytes) -> Result<Option<Object>, E>,
) -> Result<(RequestBody, Written), E> {
    let mut evaluated = evaluate(&request, pair, lookup)?;
    if matches!(evaluated.outcome, Outcome::Applied(_)) {
        let request = request.id;
        evaluated.outcome = outcome_of(Object::plain(answer, LastWrite { pair, request }));
    }
    Ok(recorded(request, evaluated))
}

/// As the record says it.
fn recorded(request: Request, evaluated: Evaluated) -> (RequestBody, Written) {
    let Evaluated {
        mut outcome,
        mut changes,
        mut written,
    } = evaluated;
    if outcome.size() > RECORD_BYTES_MAX / 4 {
        outcome = record_too_large(&request);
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
    };
    (body, written)
}

/// Runs the request as the record `pair`. `lookup` gives the newest state of a key.
pub fn evaluate<E>(
    request: &Request,
    pair: LogPosition,
    mut lookup: impl FnMut(&Bytes) -> Result<Option<Object>, E>,
) -> Result<Evaluated, E> {
    let tested = request.preconditions.iter().map(|p| p.key());
    let mut keys: Vec<&Bytes> = tested
        .chain(request.ops.iter().map(|op| op.key()))
        .collect();
    keys.sort_unstable();
    keys.dedup();
    let mut state = RequestedObjects(Vec::with_capacity(keys.len()));
    let (is_resolution, mut read_bytes) = (is_resolution(request), 0);
    for key in keys {
        let before = lookup(key)?;
        if is_resolution {
            // A resolution names many objects, which may have grown to gigabytes since the conflict arose.
            read_bytes += before.as_ref().map_or(0, Object::size);
            if read_bytes > RESOLUTION_READ_BYTES_MAX {
                return Ok(conclude(request.id, pair, record_too_large(request), state));
            }
        }
        let working = Working {
            before,
            now: None,
            touched: Vec::new(),
        };
        state.0.push((key.clone(), working));
    }
    let outcome = run(request, pair, &mut state);
    Ok(conclude(request.id, pair, outcome, state))
}

impl RequestedObjects {
    fn at(&mut self, key: &Bytes) -> &mut Working {
        let at = self.0.binary_search_by(|(other, _)| other.cmp(key));
        &mut self.0[at.expect("every key was looked up")].1
    }
}

fn run(request: &Request, pair: LogPosition, state: &mut RequestedObjects) -> Outcome {
    for (index, precondition) in request.preconditions.iter().enumerate() {
        if !holds(precondition, state.at(precondition.key())) {
            return Outcome::ConditionFailed(index as u32);
        }
    }
    let last = LastWrite {
        pair,
        request: request.id,
    };
    let mut results = Results::default();
    let mut results_size = 0;
    for (index, op) in request.ops.iter().enumerate() {
        let object = state.at(op.key());
        match run_op(op, object, last) {
            // What the protocol does for itself is none of the caller's results. Who decides a conflict asked for its removal.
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
    let sizes = state.0.iter().map(|(key, o)| o.record_size(key));
    let size: usize = sizes.sum();
    if size + results_size > bytes_max(request) {
        return record_too_large(request);
    }
    Outcome::Applied(results)
}

/// The outcome of a request that is too large as a whole names the last operation.
fn record_too_large(request: &Request) -> Outcome {
    let last = request.ops.len().saturating_sub(1);
    Outcome::Failed(last as u32, FailedOp::TooLarge)
}

fn is_resolution(request: &Request) -> bool {
    let last = request.ops.last();
    last.is_some_and(|op| is_conflict_key(op.key()))
}

/// How much old and new values and results may fill. The resolution of a conflict has to bear the conflict, which may be larger
/// than half of a record by itself: it gets what its own content leaves.
fn bytes_max(request: &Request) -> usize {
    if !request.ops.iter().any(|op| is_reserved(op.key())) {
        return RECORD_BYTES_HALF;
    }
    if is_resolution(request) && request.ops.len() == 1 && request.preconditions.len() == 1 {
        // Removing the conflict alone always works. Its record is within the limit (`record/abridge.rs`), unless an earlier
        // version logged a conflict that is beyond the limit itself.
        return usize::MAX;
    }
    let ops = request.ops.iter().map(Op::size);
    let conditions = request.preconditions.iter().map(Precondition::size);
    let content: usize = ops.chain(conditions).map(|size| size + OBJECT_HEAD).sum();
    (RECORD_BYTES_MAX - 4 * OBJECT_HEAD).saturating_sub(content)
}

fn holds(precondition: &Precondition, object: &Working) -> bool {
    match precondition {
        Precondition::WrittenAt { pair, .. } => {
            object.before.as_ref().is_some_and(|o| o.last.pair == *pair)
        }
        Precondition::ComponentValue { name, value, .. } => object
            .before
            .as_ref()
            .and_then(|o| o.component(name))
            .is_some_and(|c| c.value == *value),
        Precondition::Absent { absent, .. } => object.before.is_none() == *absent,
    }
}

fn run_op(op: &Op, object: &mut Working, last: LastWrite) -> Result<OpResult, FailedOp> {
    match op {
        Op::Put { value, .. } => {
            let existed = !object.components().is_empty();
            object.clear();
            object.set(
                &Bytes::new(),
                Value::Data(value.clone()),
                last.pair,
                Touch::Set,
            )?;
            Ok(OpResult::Existed(existed))
        }
        Op::Delete { .. } => {
            let existed = !object.components().is_empty();
            object.clear();
            Ok(OpResult::Existed(existed))
        }
        Op::SetComponent { name, value, .. } => {
            let existed = object.find(name).is_ok();
            object.set(name, Value::Data(value.clone()), last.pair, Touch::Set)?;
            Ok(OpResult::Existed(existed))
        }
        Op::RemoveComponent { name, .. } => {
            let at = object.find(name);
            if let Ok(at) = at {
                object.changing().remove(at);
                touch(&mut object.touched, name, |_| Touch::Set);
            }
            Ok(OpResult::Existed(at.is_ok()))
        }
        Op::Add { name, delta, .. } => {
            let before = match object.value(name) {
                None => 0,
                Some(Value::Counter(counter)) => *counter,
                Some(Value::Data(_)) => return Err(FailedOp::WrongKind),
            };
            let after = before.checked_add(*delta).ok_or(FailedOp::Overflow)?;
            object.set(name, Value::Counter(after), last.pair, Touch::Add(*delta))?;
            Ok(OpResult::Counter(after))
        }
        Op::Append { name, data, .. } => {
            let before = match object.value(name) {
                None => Bytes::new(),
                Some(Value::Data(bytes)) => bytes.clone(),
                Some(Value::Counter(_)) => return Err(FailedOp::WrongKind),
            };
            let length = before.len() + data.len();
            if length > VALUE_BYTES_MAX {
                return Err(FailedOp::TooLarge);
            }
            let mut joined = Vec::with_capacity(length);
            joined.put_slice(&before);
            joined.put_slice(data);
            object.set(
                name,
                Value::Data(joined.into()),
                last.pair,
                Touch::Append(vec![data.clone()]),
            )?;
            Ok(OpResult::Length(length as u64))
        }
        Op::Get { .. } => Ok(OpResult::Object(object.view(last).map(Box::new))),
    }
}

/// Notes how a component is changed, by how it was changed before.
fn touch(
    touched: &mut Vec<(Bytes, Touch)>,
    name: &Bytes,
    how: impl FnOnce(Option<Touch>) -> Touch,
) {
    match touched.binary_search_by(|(other, _)| other.cmp(name)) {
        Ok(at) => {
            let touch = &mut touched[at].1;
            *touch = how(Some(std::mem::replace(touch, Touch::Set)));
        }
        Err(at) => touched.insert(at, (name.clone(), how(None))),
    }
}

impl Working {
    fn components(&self) -> &[Component] {
        match (&self.now, &self.before) {
            (Some(now), _) => now,
            (None, Some(before)) => &before.components,
            (None, None) => &[],
        }
    }

    /// The components, to be changed.
    fn changing(&mut self) -> &mut Vec<Component> {
        let before = self.before.as_ref();
        let as_before = || before.map_or_else(Vec::new, |object| object.components.clone());
        self.now.get_or_insert_with(as_before)
    }

    fn find(&self, name: &[u8]) -> Result<usize, usize> {
        self.components()
            .binary_search_by(|component| component.name[..].cmp(name))
    }

    fn value(&self, name: &[u8]) -> Option<&Value> {
        self.find(name).ok().map(|at| &self.components()[at].value)
    }

    fn clear(&mut self) {
        let mut touched = std::mem::take(&mut self.touched);
        for component in self.components() {
            touch(&mut touched, &component.name, |_| Touch::Set);
        }
        self.touched = touched;
        self.now = Some(Vec::new());
    }

    fn set(
        &mut self,
        name: &Bytes,
        value: Value,
        pair: LogPosition,
        how: Touch,
    ) -> Result<(), FailedOp> {
        match self.find(name) {
            Ok(at) => {
                let component = &mut self.changing()[at];
                (component.value, component.pair) = (value, pair);
            }
            Err(_) if self.components().len() >= COMPONENTS_PER_OBJECT_MAX => {
                return Err(FailedOp::TooLarge);
            }
            Err(at) => self.changing().insert(
                at,
                Component {
                    name: name.clone(),
                    value,
                    pair,
                },
            ),
        }
        touch(&mut self.touched, name, |before| match (before, how) {
            (None, how) => how,
            (Some(Touch::Add(sum)), Touch::Add(delta)) => {
                sum.checked_add(delta).map_or(Touch::Set, Touch::Add)
            }
            (Some(Touch::Append(mut parts)), Touch::Append(more)) => {
                parts.extend(more);
                Touch::Append(parts)
            }
            _ => Touch::Set,
        });
        Ok(())
    }

    /// The object as a `Get` inside the request sees it.
    fn view(&self, last: LastWrite) -> Option<Object> {
        if self.touched.is_empty() {
            return self.before.clone();
        }
        let components = self.components().to_vec();
        (!components.is_empty()).then_some(Object { last, components })
    }

    /// The whole object counts on both sides, also where a part of it changes: what can be written can be deleted.
    fn record_size(&self, key: &Bytes) -> usize {
        let values = if self.touched.is_empty() {
            0
        } else {
            let before = self.before.as_ref().map_or(0, |o| size_of(&o.components));
            before + size_of(self.components())
        };
        OBJECT_HEAD + key.len() + values
    }
}

fn size_of(components: &[Component]) -> usize {
    components
        .iter()
        .map(|c| COMPONENT_HEAD + c.name.len() + c.value.size())
        .sum()
}

fn result_size(result: &OpResult) -> usize {
    match result {
        OpResult::Object(Some(object)) => OBJECT_HEAD + size_of(&object.components),
        _ => 0,
    }
}

fn conclude(
    request: RequestId,
    pair: LogPosition,
    outcome: Outcome,
    state: RequestedObjects,
) -> Evaluated {
    let applied = matches!(outcome, Outcome::Applied(_));
    let mut changes = Vec::with_capacity(state.0.len());
    let mut written = Written::default();
    for (key, working) in state.0 {
        let last = working.before.as_ref().map(|object| object.last);
        let components = if applied {
            component_changes(&working)
        } else {
            Vec::new()
        };
        if !components.is_empty() {
            let now = working.now.unwrap_or_default();
            let object = (!now.is_empty()).then(|| Object {
                last: LastWrite { pair, request },
                components: now,
            });
            written.push(key.clone(), working.before, object);
        }
        changes.push(ObjectChange {
            key,
            before: last,
            components,
        });
    }
    Evaluated {
        outcome,
        changes,
        written,
    }
}

fn component_changes(working: &Working) -> Vec<ComponentChange> {
    let before = |name: &[u8]| {
        working
            .before
            .as_ref()
            .and_then(|object| object.component(name))
    };
    let mut changes = Vec::with_capacity(working.touched.len());
    for (name, touch) in &working.touched {
        let old = before(name);
        let change = match touch {
            Touch::Add(delta) => Change::Add {
                old_pair: old.map(|c| c.pair),
                delta: *delta,
            },
            Touch::Append(parts) => Change::Append {
                old_pair: old.map(|c| c.pair),
                old_length: old.map_or(0, |c| c.value.size() as u64),
                data: join(parts),
            },
            Touch::Set => {
                let new = working.value(name).cloned();
                if old.is_none() && new.is_none() {
                    continue;
                }
                Change::Set {
                    old: old.map(|c| (c.value.clone(), c.pair)),
                    new,
                }
            }
        };
        changes.push(ComponentChange {
            name: name.clone(),
            change,
        });
    }
    changes
}

fn join(parts: &[Bytes]) -> Bytes {
    match parts {
        [one] => one.clone(),
        many => many.concat().into(),
    }
}
