//! Keeps the evaluation of a request in small memory, although the request may name a thousand objects of 1 MiB.
//!
//! An object's conditions are tested when the object is read. Its values are then *blanked*: replaced by shared zeros of
//! the same length.
//!
//! # Why the result does not change
//!
//! Only conditions depend on the bytes of a value, so the outcome stays the same. Bytes reach the record and the store only
//! if the request is applied, and an operation uses the object. Such an object is blanked only after the used objects have
//! exceeded the size of a record. Each of them counts in full towards that size, so the request is not applied.

use super::size::size_of;
use super::working_object::{WorkingObject, holds};
use crate::object::Value;
use crate::request::{Op, Request};
use crate::ttl;
use bytes::Bytes;
use understudy_proto::limits::{RECORD_BYTES_MAX, VALUE_BYTES_MAX};

pub(super) struct Blanking {
    zeros: Bytes,
    /// The size of the objects so far that an operation uses.
    used_bytes: usize,
}

pub(super) struct Blanked {
    /// The index of the object's first condition that does not hold.
    pub first_unmet: Option<usize>,
    pub zeros: Bytes,
}

impl Blanking {
    pub fn new() -> Blanking {
        Blanking {
            zeros: vec![0; VALUE_BYTES_MAX].into(),
            used_bytes: 0,
        }
    }

    pub fn apply(&mut self, request: &Request, key: &Bytes, object: &mut WorkingObject) {
        if request
            .ops
            .iter()
            .any(|op| op.key() == key && uses(op, object))
        {
            self.used_bytes += size_of(object.components());
            if self.used_bytes <= RECORD_BYTES_MAX {
                return;
            }
        }
        let first_unmet = request
            .preconditions
            .iter()
            .position(|it| it.key() == key && !holds(it, object));
        for component in object.before.iter_mut().flat_map(|it| &mut it.components) {
            // A name shares its buffer with the values.
            component.name = Bytes::copy_from_slice(&component.name);
            if let Value::Data(data) = &mut component.value {
                if data.len() > self.zeros.len() {
                    self.zeros = vec![0; data.len().next_power_of_two()].into();
                }
                *data = match ttl::is_expiry_name(&component.name) {
                    true => Bytes::copy_from_slice(data),
                    false => self.zeros.slice(..data.len()),
                };
            }
        }
        object.blanked = Some(Box::new(Blanked {
            first_unmet,
            zeros: self.zeros.clone(),
        }));
    }
}

/// Whether the operation returns or changes the object, if no earlier one has changed the object.
fn uses(op: &Op, object: &WorkingObject) -> bool {
    match op {
        Op::RemoveComponent { name, .. } => object.find(name).is_ok(),
        Op::Expire {
            only_if_unset: true,
            ..
        } => ttl::split(object.components()).1.is_none(),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::evaluate::evaluate;
    use crate::object::{LastWrite, Object};
    use crate::outcome::{FailedOp, Outcome};
    use crate::request::Precondition;
    use understudy_proto::{ClientId, LogPosition, RequestId, Sequence};

    fn key(number: u8) -> Bytes {
        vec![number].into()
    }

    /// Evaluates a request on objects of 1 MiB, and checks that few of them are in memory together.
    fn outcome(ops: Vec<Op>, conditions: Vec<Precondition>) -> Outcome {
        let id = RequestId {
            client: ClientId(1),
            sequence: Sequence(1),
        };
        let last = LastWrite {
            pair: LogPosition::new(1, 1),
            request: id,
        };
        let mut values: Vec<Bytes> = Vec::new();
        let lookup = |_: &Bytes| {
            values.retain(|it| !it.is_unique());
            assert!(values.len() <= 24);
            values.push(vec![7; VALUE_BYTES_MAX].into());
            Ok::<_, ()>(values.last().map(|it| Object::plain(it.clone(), last)))
        };
        let evaluated = evaluate(
            &Request::new(
                id,
                understudy_proto::NamespaceId(1),
                ops,
                conditions,
                Sequence(0),
            ),
            LogPosition::new(1, 2),
            lookup,
        )
        .unwrap();
        assert!(
            evaluated
                .written
                .before
                .iter()
                .flatten()
                .all(|it| it.components[0].value == Value::Data(values[0].clone()))
        );
        evaluated.outcome
    }

    #[test]
    fn many_large_objects_are_evaluated_in_small_memory() {
        let conditions = |byte: u8| {
            let exist = (0..100).map(|n| Precondition::Absent {
                key: key(n),
                absent: false,
            });
            let value = Value::Data(vec![byte; VALUE_BYTES_MAX].into());
            exist
                .chain([Precondition::ComponentValue {
                    key: key(98),
                    name: Bytes::new(),
                    value,
                }])
                .collect()
        };
        let deletes = |first: u8| (first..100).map(|n| Op::Delete { key: key(n) }).collect();
        assert!(matches!(
            outcome(deletes(99), conditions(7)),
            Outcome::Applied(_)
        ));
        assert_eq!(
            outcome(deletes(99), conditions(0)),
            Outcome::ConditionFailed(100)
        );
        assert_eq!(
            outcome(deletes(0), conditions(7)),
            Outcome::Failed(99, FailedOp::TooLarge)
        );
    }
}
