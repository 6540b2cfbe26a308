//! A record's change to one object, with enough detail to apply it, to undo it exactly, and to check whether the object
//! is still as the record found it.
//!
//! # Stored form
//!
//! An **object change** is the key, the optional last writer before, and a list of component changes in the order of the names, empty if the object was only read
//! or tested. A component change is the name and one of these, each with an exact inverse:
//!
//! | tag | change | fields |
//! |---|---|---|
//! | 1 | set: absent before, absent after | - |
//! | 2 | set: present before, absent after | old stored value, its position |
//! | 3 | set: absent before, present after | new stored value |
//! | 4 | set: present before and after | old stored value, its position, new stored value |
//! | 5 | add | position of the old counter ((0, 0): absent, counts from 0), signed delta |
//! | 6 | append | position of the old bytes ((0, 0): absent), varint old length, data |
//! | 7 | format 2, in place of 3: the last operation that set the component left the new value | varint: its index in the list of operations, from 0 |
//! | 8 | format 2, in place of 4 | old stored value, its position, varint as in 7 |

use super::operation_values::OperationValues;
use crate::codec::{Malformed, Put, Reader};
use crate::object::{Component, LastWrite, Object, Value};
use crate::ttl;
use bytes::Bytes;
use understudy_proto::{LogPosition, RequestId};

/// A record's access to one object: a read, a test or a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObjectChange {
    pub key: Bytes,
    /// The object's previous last writer, or `None` if it was absent.
    pub before: Option<LastWrite>,
    /// Sorted by name. Empty if the object was only read or tested.
    pub components: Vec<ComponentChange>,
}

/// A record's change to one component.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ComponentChange {
    pub name: Bytes,
    pub change: Change,
}

/// A change of a component's value. Each variant can be undone exactly.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Replaces the value. `None` means absent.
    Set {
        old: Option<(Value, LogPosition)>,
        new: Option<Value>,
    },
    /// Adds to a counter. An absent counter starts at 0.
    Add {
        old_position: Option<LogPosition>,
        delta: i64,
    },
    /// Appends to a byte string. An absent one is empty.
    Append {
        old_position: Option<LogPosition>,
        old_length: u64,
        data: Bytes,
    },
}

/// The object is not in the state that applying or undoing the change requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mismatch;

impl ObjectChange {
    pub fn is_write(&self) -> bool {
        !self.components.is_empty()
    }

    pub fn component(&self, name: &[u8]) -> Option<&Change> {
        let at = self.components.binary_search_by(|it| it.name[..].cmp(name));
        at.ok().map(|at| &self.components[at].change)
    }

    /// Returns the changes to the components that clients see.
    pub fn visible_components(&self) -> &[ComponentChange] {
        match self.components.split_last() {
            Some((last, others)) if ttl::is_expiry_name(&last.name) => others,
            _ => &self.components,
        }
    }

    /// Returns the object's expiry time before and after a write. Every write of an expiring object lists that time, even
    /// if it stays the same.
    pub fn expiry(&self) -> (Option<u64>, Option<u64>) {
        let hidden = self.components.get(self.visible_components().len());
        match hidden.map(|component| &component.change) {
            Some(Change::Set { old, new }) => (
                old.as_ref().and_then(|(value, _)| ttl::time_of(value)),
                new.as_ref().and_then(ttl::time_of),
            ),
            _ => (None, None),
        }
    }

    /// Reconstructs the old object. Only valid if the record replaced or deleted all of it, so that every old component
    /// is among the changes.
    pub(crate) fn replaced(&self, last: LastWrite) -> Object {
        let old = |component: &ComponentChange| match &component.change {
            Change::Set {
                old: Some((value, position)),
                ..
            } => Some(Component {
                name: component.name.clone(),
                value: value.clone(),
                pair: *position,
            }),
            _ => None,
        };
        let mut components = Vec::with_capacity(self.components.len());
        components.extend(self.components.iter().filter_map(old));
        Object { last, components }
    }

    /// Applies the change. The object must be as the record found it.
    pub fn apply(
        &self,
        object: Option<Object>,
        position: LogPosition,
        request: RequestId,
    ) -> Result<Option<Object>, Mismatch> {
        if object.as_ref().map(|o| o.last) != self.before {
            return Err(Mismatch);
        }
        if !self.is_write() {
            // Reading an object does not make the record its last writer.
            return Ok(object);
        }
        let mut components = object.map_or_else(
            || Vec::with_capacity(self.components.len()),
            |o| o.components,
        );
        for change in &self.components {
            let at = find(&components, &change.name);
            let old = at.ok().map(|at| &components[at]);
            let value = change.change.apply(old)?;
            let value = value.map(|value| (value, position));
            replace(&mut components, at, &change.name, value);
        }
        Ok(object_of(
            components,
            Some(LastWrite {
                pair: position,
                request,
            }),
        ))
    }

    /// Undoes the change. The object must be as the record left it.
    pub fn undo(
        &self,
        object: Option<Object>,
        position: LogPosition,
    ) -> Result<Option<Object>, Mismatch> {
        if !self.is_write() {
            let untouched = object.as_ref().map(|o| o.last) == self.before;
            return untouched.then_some(object).ok_or(Mismatch);
        }
        if object.as_ref().is_some_and(|o| o.last.pair != position) {
            return Err(Mismatch);
        }
        let mut components = object.map(|o| o.components).unwrap_or_default();
        for change in &self.components {
            let at = find(&components, &change.name);
            let new = at.ok().map(|at| &components[at]);
            let value = change.change.undo(new)?;
            replace(&mut components, at, &change.name, value);
        }
        if components.is_empty() != self.before.is_none() {
            return Err(Mismatch);
        }
        Ok(object_of(components, self.before))
    }

    /// Returns the state `before` this change. Values that the change appended to become slices of the new ones, so that
    /// keeping both states does not double the memory.
    pub fn share_appended(&self, before: Option<Object>, after: &Option<Object>) -> Option<Object> {
        let appends = |it: &ComponentChange| matches!(it.change, Change::Append { .. });
        match after {
            Some(object) if self.components.iter().any(appends) => {
                self.undo(after.clone(), object.last.pair).unwrap_or(before)
            }
            _ => before,
        }
    }

    pub(crate) fn encode(&self, op_values: &OperationValues<'_>, out: &mut Vec<u8>) {
        out.put_bytes_field(&self.key);
        match self.before {
            None => out.push(0),
            Some(last) => {
                out.push(1);
                out.put_log_position(last.pair);
                out.put_request_id(last.request);
            }
        }
        out.put_varint(self.components.len() as u64);
        for component in &self.components {
            ttl::put_component_name(out, &component.name);
            let op_index = match &component.change {
                Change::Set {
                    new: Some(Value::Data(new)),
                    ..
                } => op_values.find(&self.key, &component.name, new),
                _ => None,
            };
            component.change.encode(op_index, out);
        }
    }

    pub(crate) fn decode(
        op_values: &OperationValues<'_>,
        reader: &mut Reader,
    ) -> Result<ObjectChange, Malformed> {
        let key = reader.bytes_field()?;
        let before = match reader.bool()? {
            false => None,
            true => Some(LastWrite {
                pair: reader.log_position()?,
                request: reader.request_id()?,
            }),
        };
        let components = reader.list(|reader| {
            Ok(ComponentChange {
                name: ttl::read_component_name(reader)?,
                change: Change::decode(op_values, reader)?,
            })
        })?;
        Ok(ObjectChange {
            key,
            before,
            components,
        })
    }
}

fn find(components: &[Component], name: &[u8]) -> Result<usize, usize> {
    components.binary_search_by(|component| component.name[..].cmp(name))
}

/// Sets a component, or removes it if `value` is `None`. `at` is the result of `find`.
fn replace(
    components: &mut Vec<Component>,
    at: Result<usize, usize>,
    name: &Bytes,
    value: Option<(Value, LogPosition)>,
) {
    match (at, value) {
        (Ok(at), Some(new)) => (components[at].value, components[at].pair) = new,
        (Err(at), Some((value, pair))) => components.insert(
            at,
            Component {
                name: name.clone(),
                value,
                pair,
            },
        ),
        (Ok(at), None) => drop(components.remove(at)),
        (Err(_), None) => {}
    }
}

fn object_of(components: Vec<Component>, last: Option<LastWrite>) -> Option<Object> {
    match last {
        Some(last) if !components.is_empty() => Some(Object { last, components }),
        _ => None,
    }
}

impl Change {
    pub fn is_removal(&self) -> bool {
        matches!(self, Change::Set { new: None, .. })
    }

    /// Returns the position of the value that the change found, or `None` if the component was absent.
    pub fn old_position(&self) -> Option<LogPosition> {
        match self {
            Change::Set { old, .. } => old.as_ref().map(|(_, position)| *position),
            Change::Add { old_position, .. } | Change::Append { old_position, .. } => *old_position,
        }
    }

    /// Whether both write the same value, delta or data.
    pub fn is_same_as(&self, other: &Change) -> bool {
        match (self, other) {
            (Change::Set { new: a, .. }, Change::Set { new: b, .. }) => a == b,
            (Change::Add { delta: a, .. }, Change::Add { delta: b, .. }) => a == b,
            (Change::Append { data: a, .. }, Change::Append { data: b, .. }) => a == b,
            _ => false,
        }
    }

    fn apply(&self, old: Option<&Component>) -> Result<Option<Value>, Mismatch> {
        match self {
            Change::Set { new, .. } => Ok(new.clone()),
            Change::Add { delta, .. } => match old.map(|c| &c.value) {
                None => Ok(Some(Value::Counter(*delta))),
                Some(Value::Counter(counter)) => counter
                    .checked_add(*delta)
                    .map(|sum| Some(Value::Counter(sum)))
                    .ok_or(Mismatch),
                Some(Value::Data(_)) => Err(Mismatch),
            },
            Change::Append {
                old_length, data, ..
            } => match old.map(|c| &c.value) {
                None if *old_length == 0 => Ok(Some(Value::Data(data.clone()))),
                Some(Value::Data(bytes)) if bytes.len() as u64 == *old_length => {
                    let mut joined = Vec::with_capacity(bytes.len() + data.len());
                    joined.extend_from_slice(bytes);
                    joined.extend_from_slice(data);
                    Ok(Some(Value::Data(joined.into())))
                }
                _ => Err(Mismatch),
            },
        }
    }

    fn undo(&self, new: Option<&Component>) -> Result<Option<(Value, LogPosition)>, Mismatch> {
        match self {
            Change::Set { old, .. } => Ok(old.clone()),
            Change::Add {
                old_position,
                delta,
            } => match (new.map(|c| &c.value), old_position) {
                (Some(Value::Counter(_)), None) => Ok(None),
                (Some(Value::Counter(counter)), Some(position)) => counter
                    .checked_sub(*delta)
                    .map(|before| Some((Value::Counter(before), *position)))
                    .ok_or(Mismatch),
                _ => Err(Mismatch),
            },
            Change::Append {
                old_position,
                old_length,
                data,
            } => match (new.map(|c| &c.value), old_position) {
                (Some(Value::Data(bytes)), _)
                    if bytes.len() as u64 != old_length + data.len() as u64 =>
                {
                    Err(Mismatch)
                }
                (Some(Value::Data(_)), None) => Ok(None),
                (Some(Value::Data(bytes)), Some(position)) => Ok(Some((
                    Value::Data(bytes.slice(..*old_length as usize)),
                    *position,
                ))),
                _ => Err(Mismatch),
            },
        }
    }

    /// Encodes the change. If `op_index` is set, that operation's index is written instead of the new value.
    fn encode(&self, op_index: Option<usize>, out: &mut Vec<u8>) {
        match self {
            Change::Set { old, new } => {
                out.push(match op_index {
                    None => 1 + u8::from(old.is_some()) + 2 * u8::from(new.is_some()),
                    Some(_) => 7 + u8::from(old.is_some()),
                });
                if let Some((value, position)) = old {
                    value.encode(out);
                    out.put_log_position(*position);
                }
                match (op_index, new) {
                    (Some(op), _) => out.put_varint(op as u64),
                    (None, Some(value)) => value.encode(out),
                    (None, None) => {}
                }
            }
            Change::Add {
                old_position,
                delta,
            } => {
                out.push(5);
                out.put_log_position(old_position.unwrap_or(LogPosition::ZERO));
                out.put_signed(*delta);
            }
            Change::Append {
                old_position,
                old_length,
                data,
            } => {
                out.push(6);
                out.put_log_position(old_position.unwrap_or(LogPosition::ZERO));
                out.put_varint(*old_length);
                out.put_bytes_field(data);
            }
        }
    }

    fn decode(op_values: &OperationValues<'_>, reader: &mut Reader) -> Result<Change, Malformed> {
        let non_zero = |position: LogPosition| (position != LogPosition::ZERO).then_some(position);
        Ok(match reader.u8()? {
            tag @ 1..=4 => {
                let old = match (tag - 1) & 1 {
                    0 => None,
                    _ => Some((Value::decode(reader)?, reader.log_position()?)),
                };
                let new = match (tag - 1) & 2 {
                    0 => None,
                    _ => Some(Value::decode(reader)?),
                };
                Change::Set { old, new }
            }
            5 => Change::Add {
                old_position: non_zero(reader.log_position()?),
                delta: reader.signed()?,
            },
            6 => Change::Append {
                old_position: non_zero(reader.log_position()?),
                old_length: reader.varint()?,
                data: reader.bytes_field()?,
            },
            tag @ 7..=8 => {
                let old = match tag {
                    7 => None,
                    _ => Some((Value::decode(reader)?, reader.log_position()?)),
                };
                let op = usize::try_from(reader.varint()?).ok();
                let new = op.and_then(|op| op_values.value(op));
                let new = new.ok_or(Malformed("invalid reference to an operation's value"))?;
                Change::Set {
                    old,
                    new: Some(Value::Data(new.clone())),
                }
            }
            _ => return Err(Malformed("unknown kind of change")),
        })
    }
}
