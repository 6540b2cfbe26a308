//! One object during the evaluation of a request: tests preconditions on the object, runs operations on it, and derives
//! the changes of its components.
//!
//! Operations work on a copy of the components, so the caller can discard their effects if a later operation fails.

use super::blanking::Blanked;
use crate::object::{Component, LastWrite, Object, Value};
use crate::outcome::{FailedOp, OpResult};
use crate::record::change::{Change, ComponentChange};
use crate::request::{Op, Precondition};
use crate::ttl;
use bytes::Bytes;
use understudy_proto::LogPosition;
use understudy_proto::limits::{COMPONENTS_PER_OBJECT_MAX, VALUE_BYTES_MAX};

/// The working state of an object during evaluation.
pub(super) struct WorkingObject {
    pub(super) before: Option<Object>,
    /// The components after the operations so far, or `None` if they are unchanged.
    pub(super) current: Option<Vec<Component>>,
    /// The kind of change to each component so far, sorted by name. Each is the most specific kind that can be undone
    /// exactly.
    pub(super) touched: Vec<(Bytes, ChangeKind)>,
    /// Set if the values in `before` were replaced to save memory.
    pub(super) blanked: Option<Box<Blanked>>,
}

#[derive(Clone)]
pub(super) enum ChangeKind {
    Set,
    Add(i64),
    Append(Vec<Bytes>),
}

pub(super) fn holds(precondition: &Precondition, object: &WorkingObject) -> bool {
    match precondition {
        Precondition::WrittenAt { position, .. } => object
            .before
            .as_ref()
            .is_some_and(|o| o.last.pair == *position),
        Precondition::ComponentValue { name, value, .. } => object
            .before
            .as_ref()
            .and_then(|o| o.component(name))
            .is_some_and(|c| c.value == *value),
        Precondition::Absent { absent, .. } => object.before.is_none() == *absent,
        Precondition::AtLeast { name, bound, .. } => {
            object.counter(name).is_some_and(|n| n >= *bound)
        }
        Precondition::AtMost { name, bound, .. } => {
            object.counter(name).is_some_and(|n| n <= *bound)
        }
    }
}

pub(super) fn run_op(
    op: &Op,
    object: &mut WorkingObject,
    last: LastWrite,
) -> Result<OpResult, FailedOp> {
    match op {
        Op::Put { value, .. } => {
            let existed = !object.components().is_empty();
            object.clear();
            object.set(
                &Bytes::new(),
                Value::Data(value.clone()),
                last.pair,
                ChangeKind::Set,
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
            object.set(name, Value::Data(value.clone()), last.pair, ChangeKind::Set)?;
            Ok(OpResult::Existed(existed))
        }
        Op::RemoveComponent { name, .. } => {
            let at = object.find(name);
            if let Ok(at) = at {
                object.components_mut().remove(at);
                touch(&mut object.touched, name, |_| ChangeKind::Set);
            }
            Ok(OpResult::Existed(at.is_ok()))
        }
        Op::Add {
            name,
            delta,
            no_result,
            ..
        } => {
            let before = object.counter(name).ok_or(FailedOp::WrongKind)?;
            let after = before.checked_add(*delta).ok_or(FailedOp::Overflow)?;
            object.set(
                name,
                Value::Counter(after),
                last.pair,
                ChangeKind::Add(*delta),
            )?;
            Ok(match no_result {
                true => OpResult::Object(None),
                false => OpResult::Counter(after),
            })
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
            let joined = match &object.blanked {
                Some(blanked) => blanked.zeros.slice(..length),
                None => [&before[..], data].concat().into(),
            };
            object.set(
                name,
                Value::Data(joined),
                last.pair,
                ChangeKind::Append(vec![data.clone()]),
            )?;
            Ok(OpResult::Length(length as u64))
        }
        Op::Expire {
            at_ms,
            only_if_unset,
            ..
        } => {
            let exists = !object.components().is_empty();
            let is_set = ttl::split(object.components()).1.is_some();
            let new = (*at_ms != 0).then_some(*at_ms);
            if exists && !(is_set && *only_if_unset) {
                object.set_expiry(new, last.pair);
            }
            Ok(OpResult::Existed(exists))
        }
        Op::Get { .. } => Ok(OpResult::Object(object.view(last).map(Into::into))),
    }
}

/// Records a change to a component. `how` combines it with the component's earlier change.
fn touch(
    touched: &mut Vec<(Bytes, ChangeKind)>,
    name: &Bytes,
    combine: impl FnOnce(Option<ChangeKind>) -> ChangeKind,
) {
    match touched.binary_search_by(|(other, _)| other.cmp(name)) {
        Ok(at) => {
            let touch = &mut touched[at].1;
            *touch = combine(Some(std::mem::replace(touch, ChangeKind::Set)));
        }
        Err(at) => touched.insert(at, (name.clone(), combine(None))),
    }
}

impl WorkingObject {
    pub(super) fn components(&self) -> &[Component] {
        match (&self.current, &self.before) {
            (Some(current), _) => current,
            (None, Some(before)) => &before.components,
            (None, None) => &[],
        }
    }

    /// Returns the components for modification, copying them on first use.
    fn components_mut(&mut self) -> &mut Vec<Component> {
        let before = self.before.as_ref();
        let as_before = || before.map_or_else(Vec::new, |object| object.components.clone());
        self.current.get_or_insert_with(as_before)
    }

    pub(super) fn find(&self, name: &[u8]) -> Result<usize, usize> {
        self.components()
            .binary_search_by(|component| component.name[..].cmp(name))
    }

    fn value(&self, name: &[u8]) -> Option<&Value> {
        self.find(name).ok().map(|at| &self.components()[at].value)
    }

    /// Returns a counter's value, which is 0 if the component is absent. Returns `None` if the component has bytes.
    fn counter(&self, name: &[u8]) -> Option<i64> {
        match self.value(name) {
            None => Some(0),
            Some(Value::Counter(counter)) => Some(*counter),
            Some(Value::Data(_)) => None,
        }
    }

    fn clear(&mut self) {
        let mut touched = std::mem::take(&mut self.touched);
        for component in self.components() {
            touch(&mut touched, &component.name, |_| ChangeKind::Set);
        }
        self.touched = touched;
        self.current = Some(Vec::with_capacity(2));
    }

    fn set(
        &mut self,
        name: &Bytes,
        value: Value,
        position: LogPosition,
        kind: ChangeKind,
    ) -> Result<(), FailedOp> {
        match self.find(name) {
            Ok(at) => {
                let component = &mut self.components_mut()[at];
                (component.value, component.pair) = (value, position);
            }
            Err(_) if ttl::split(self.components()).0.len() >= COMPONENTS_PER_OBJECT_MAX => {
                return Err(FailedOp::TooLarge);
            }
            Err(at) => self.components_mut().insert(
                at,
                Component {
                    name: name.clone(),
                    value,
                    pair: position,
                },
            ),
        }
        touch(&mut self.touched, name, |before| match (before, kind) {
            (None, kind) => kind,
            (Some(ChangeKind::Add(sum)), ChangeKind::Add(delta)) => sum
                .checked_add(delta)
                .map_or(ChangeKind::Set, ChangeKind::Add),
            (Some(ChangeKind::Append(mut parts)), ChangeKind::Append(more)) => {
                parts.extend(more);
                ChangeKind::Append(parts)
            }
            _ => ChangeKind::Set,
        });
        Ok(())
    }

    fn set_expiry(&mut self, at_ms: Option<u64>, position: LogPosition) {
        let visible = ttl::split(self.components()).0.len();
        let components = self.components_mut();
        components.truncate(visible);
        components.extend(at_ms.map(|at_ms| ttl::component(at_ms, position)));
        touch(&mut self.touched, &ttl::EXPIRY_NAME, |_| ChangeKind::Set);
    }

    /// Makes the expiry time part of every write of the object, and removes it with the last visible component.
    pub(super) fn settle_expiry(&mut self, position: LogPosition) {
        if let (visible, Some(at_ms)) = ttl::split(self.components())
            && !self.touched.is_empty()
        {
            self.set_expiry((!visible.is_empty()).then_some(at_ms), position);
        }
    }

    /// Returns the object as a `Get` within the request sees it.
    fn view(&self, last: LastWrite) -> Option<Object> {
        if self.touched.is_empty() {
            return self.before.clone();
        }
        let components = self.components().to_vec();
        (!components.is_empty()).then_some(Object { last, components })
    }
}

pub(super) fn component_changes(working: &WorkingObject) -> Vec<ComponentChange> {
    let old_component = |name: &[u8]| {
        working
            .before
            .as_ref()
            .and_then(|object| object.component(name))
    };
    let mut changes = Vec::with_capacity(working.touched.len());
    for (name, touch) in &working.touched {
        let old = old_component(name);
        let change = match touch {
            ChangeKind::Add(delta) => Change::Add {
                old_position: old.map(|c| c.pair),
                delta: *delta,
            },
            ChangeKind::Append(parts) => Change::Append {
                old_position: old.map(|c| c.pair),
                old_length: old.map_or(0, |c| c.value.size() as u64),
                data: join(parts),
            },
            ChangeKind::Set => {
                let new = working.value(name).cloned();
                // Removing an expiry time is a write even if there was none. Otherwise an earlier time, which a failover cut
                // off, could be applied afterwards.
                let keeps_object = ttl::is_expiry_name(name) && !working.components().is_empty();
                if old.is_none() && new.is_none() && !keeps_object {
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
