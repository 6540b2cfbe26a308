//! An open update: a request that waits for the subscribers' consent, together with the resulting state of the objects
//! that it writes.
//!
//! These objects must not change until the update is decided, so the subscribers are offered exactly the state that
//! will be applied.

use super::plain_value;
use crate::codec::{Malformed, Put, Reader};
use crate::evaluate::Written;
use crate::object::{LastWrite, Object, Value};
use crate::outcome::Outcome;
use crate::record::RequestBody;
use crate::record::change::{Change, ComponentChange, ObjectChange};
use crate::record::operation_values::OperationValues;
use crate::request::{Op, Precondition, Request, decode_content, encode_content};
use crate::time::Duration;
use crate::ttl::is_index_key;
use bytes::{BufMut, Bytes};
use understudy_proto::{ClientId, RequestId, Sequence};

/// The key prefix of open updates. The request id follows it.
pub const OPEN_PREFIX: &[u8] = &[0xff, 0xff, b'o'];

/// The consent that a caller requires from the subscribers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Consent {
    /// The time that subscribers have to respond. It restarts when the primary changes.
    pub time: Duration,
    /// If true, one accepting subscriber is enough.
    pub willing: bool,
}

/// An object's components after the update, or `None` if the update deletes the object.
pub type NewState = Option<Vec<(Bytes, Value)>>;

/// An update as it is stored until it is decided.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenUpdate {
    /// The content hash of the caller's request.
    pub fingerprint: u64,
    pub ops: Vec<Op>,
    pub preconditions: Vec<Precondition>,
    pub consent: Consent,
    /// The new state of each written object, in key order.
    pub objects: Vec<(Bytes, NewState)>,
}

const FORMAT: u8 = 1;

pub fn open_key(id: RequestId) -> Bytes {
    let mut key = Vec::with_capacity(OPEN_PREFIX.len() + 24);
    key.put_slice(OPEN_PREFIX);
    key.put_slice(&id.client.to_bytes());
    key.put_u64(id.sequence.0);
    key.into()
}

pub fn is_open_key(key: &[u8]) -> bool {
    key.starts_with(OPEN_PREFIX)
}

/// Extracts the request id from an open update's key.
pub fn parse_open_key(key: &[u8]) -> Option<RequestId> {
    let rest = key.strip_prefix(OPEN_PREFIX)?;
    let (client, sequence) = rest.split_first_chunk::<16>()?;
    Some(RequestId {
        client: ClientId::from_slice(client)?,
        sequence: Sequence(u64::from_be_bytes(sequence.try_into().ok()?)),
    })
}

impl OpenUpdate {
    /// Creates an open update. `written` holds the changes that the request would make if it ran now.
    pub fn new(request: &Request, consent: Consent, written: &Written) -> OpenUpdate {
        let state = |object: &Object| {
            let components = object.visible_components().iter();
            components
                .map(|c| (c.name.clone(), c.value.clone()))
                .collect()
        };
        let objects = written.after.iter().filter(|(key, _)| !is_index_key(key));
        OpenUpdate {
            fingerprint: request.fingerprint,
            ops: request.ops.clone(),
            preconditions: request.preconditions.clone(),
            consent,
            objects: objects
                .map(|(key, object)| (key.clone(), object.as_ref().map(state)))
                .collect(),
        }
    }

    /// Returns all keys that the update reads, tests or writes.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let tested = self.preconditions.iter().map(Precondition::key);
        self.ops.iter().map(Op::key).chain(tested)
    }

    /// Builds the request that applies the update and deletes the open update. It is run, deduplicated, logged and
    /// undone like any other request. The deletion has no result, so the results are those of the caller's operations.
    pub fn request(&self, id: RequestId) -> Request {
        let mut ops = self.ops.clone();
        ops.push(Op::Delete { key: open_key(id) });
        Request {
            id,
            ops,
            preconditions: self.preconditions.clone(),
            answered_upto: Sequence(0),
            fingerprint: self.fingerprint,
            call: None,
        }
    }

    /// Builds the record body that declines the update. `object` is the stored open update, which the record deletes.
    pub fn decline(
        self,
        id: RequestId,
        object: Object,
        outcome: Outcome,
    ) -> (RequestBody, Written) {
        let key = open_key(id);
        let removal = |component: &crate::object::Component| ComponentChange {
            name: component.name.clone(),
            change: Change::Set {
                old: Some((component.value.clone(), component.pair)),
                new: None,
            },
        };
        let change = ObjectChange {
            key: key.clone(),
            before: Some(object.last),
            components: object.components.iter().map(removal).collect(),
        };
        let mut written = Written::default();
        written.push(key, Some(object), None);
        let body = RequestBody {
            id,
            fingerprint: self.fingerprint,
            ops: self.ops,
            preconditions: self.preconditions,
            outcome,
            changes: vec![change],
            earlier: Vec::new(),
            merged: None,
        };
        (body, written)
    }

    /// Encodes the update as the object that stores it.
    pub fn to_object(&self, last: LastWrite) -> Object {
        Object::plain(self.encode(), last)
    }

    /// Decodes an open update and its request id from a stored object.
    pub fn of_object(key: &[u8], object: &Object) -> Result<(RequestId, OpenUpdate), Malformed> {
        let id = parse_open_key(key).ok_or(Malformed("key of an open update"))?;
        Ok((id, OpenUpdate::decode(plain_value(object)?)?))
    }

    pub fn encode(&self) -> Bytes {
        let ops = self.ops.iter().map(|op| op.size() + 24);
        let mut out = Vec::with_capacity(64 + ops.sum::<usize>());
        out.put_u8(FORMAT);
        out.put_u64(self.fingerprint);
        out.put_varint(self.consent.time.as_millis());
        out.put_u8(u8::from(self.consent.willing));
        encode_content(&self.ops, &self.preconditions, &mut out);
        let op_values = OperationValues::new(&self.ops);
        out.put_varint(self.objects.len() as u64);
        for (key, state) in &self.objects {
            out.put_bytes_field(key);
            // An object has at least one component.
            let components = state.as_deref().unwrap_or_default();
            out.put_varint(components.len() as u64);
            for (name, value) in components {
                out.put_bytes_field(name);
                let index = match value {
                    Value::Data(data) => op_values.find(key, name, data),
                    Value::Counter(_) => None,
                };
                match index {
                    Some(index) => {
                        out.put_u8(1);
                        out.put_varint(index as u64);
                    }
                    None => {
                        out.put_u8(0);
                        value.encode(&mut out);
                    }
                }
            }
        }
        out.into()
    }

    pub fn decode(bytes: &Bytes) -> Result<OpenUpdate, Malformed> {
        let mut reader = Reader::new(bytes.clone());
        if reader.u8()? != FORMAT {
            return Err(Malformed("open update of an unknown format"));
        }
        let fingerprint = reader.u64()?;
        let consent = Consent {
            time: Duration::from_millis(reader.u32_varint()?.into()),
            willing: reader.bool()?,
        };
        let (ops, preconditions) = decode_content(&mut reader)?;
        let op_values = OperationValues::new(&ops);
        let value = |reader: &mut Reader| match reader.bool()? {
            false => Value::decode(reader),
            true => {
                let index = usize::try_from(reader.varint()?).ok();
                let value = index.and_then(|index| op_values.value(index));
                let value = value.ok_or(Malformed("invalid reference to an operation's value"))?;
                Ok(Value::Data(value.clone()))
            }
        };
        let objects = reader.list(|reader| {
            let key = reader.bytes_field()?;
            let components = reader.list(|reader| Ok((reader.bytes_field()?, value(reader)?)))?;
            Ok((key, (!components.is_empty()).then_some(components)))
        })?;
        reader.finish()?;
        Ok(OpenUpdate {
            fingerprint,
            ops,
            preconditions,
            consent,
            objects,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{LogPosition, NamespaceId};

    fn id() -> RequestId {
        RequestId {
            client: ClientId(0x0102_0304),
            sequence: Sequence(77),
        }
    }

    fn update() -> OpenUpdate {
        let bytes = Bytes::from_static;
        let ops = vec![
            Op::Put {
                key: bytes(b"a"),
                value: bytes(b"new"),
            },
            Op::Delete { key: bytes(b"b") },
        ];
        let request = Request::new(id(), NamespaceId(1), ops, Vec::new(), Sequence(0));
        let consent = Consent {
            time: Duration::from_millis(5_000),
            willing: false,
        };
        let last = LastWrite {
            pair: LogPosition::new(1, 2),
            request: id(),
        };
        let mut written = Written::default();
        let counter = Object {
            last,
            components: vec![crate::object::Component {
                name: bytes(b"n"),
                value: Value::Counter(-3),
                pair: last.pair,
            }],
        };
        written.push(bytes(b"a"), None, Some(Object::plain(bytes(b"new"), last)));
        written.push(bytes(b"b"), None, None);
        written.push(bytes(b"c"), None, Some(counter));
        OpenUpdate::new(&request, consent, &written)
    }

    #[test]
    fn open_update_round_trips_and_stores_each_value_once() {
        let last = LastWrite {
            pair: LogPosition::new(2, 9),
            request: id(),
        };
        let object = update().to_object(last);
        let key = open_key(id());
        assert_eq!(OpenUpdate::of_object(&key, &object), Ok((id(), update())));
        let encoded = update().encode();
        let times = encoded.windows(3).filter(|part| part == b"new").count();
        assert_eq!(times, 1);
        for length in 0..encoded.len() {
            assert!(OpenUpdate::decode(&encoded.slice(..length)).is_err());
        }
        assert!(OpenUpdate::of_object(&key[..26], &object).is_err());
    }
}
