//! Objects as a replica stores them: named components with values, each with the log position of the record that wrote
//! it.
//!
//! An object without components is absent. There are no tombstones, because the log records deletions.

use crate::codec::{Malformed, Put, Reader, SliceReader};
use crate::ttl;
use bytes::Bytes;
use std::ops::Range;
use understudy_proto::{LogPosition, RequestId};

/// The value of one component.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Value {
    Data(Bytes),
    Counter(i64),
}

impl Value {
    /// Returns the size that counts towards limits and retention.
    pub fn size(&self) -> usize {
        match self {
            Value::Data(data) => data.len(),
            Value::Counter(_) => 8,
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Value::Data(data) => {
                out.push(0);
                out.put_bytes_field(data);
            }
            Value::Counter(counter) => {
                out.push(1);
                out.put_signed(*counter);
            }
        }
    }

    #[inline(always)]
    pub(crate) fn decode(reader: &mut Reader) -> Result<Value, Malformed> {
        match reader.u8()? {
            0 => Ok(Value::Data(reader.bytes_field()?)),
            1 => Ok(Value::Counter(reader.signed()?)),
            _ => Err(Malformed("unknown kind of value")),
        }
    }
}

/// One component and the record that wrote it last.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Component {
    pub name: Bytes,
    pub value: Value,
    /// The log position of the record that wrote the component last.
    pub pair: LogPosition,
}

/// The record and the request that last wrote an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LastWrite {
    /// The record's log position.
    pub pair: LogPosition,
    pub request: RequestId,
}

/// An object. It has at least one component, and its components are sorted by their unique names. The last one may be
/// the hidden component that holds the expiry time ([`crate::ttl`]).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Object {
    pub last: LastWrite,
    pub components: Vec<Component>,
}

/// The place of a component in an object's stored form.
#[derive(Clone, Debug)]
pub struct StoredComponent<'a> {
    pub name: &'a [u8],
    pub whole: Range<usize>,
    /// The bytes of the value. The range is empty for a counter.
    pub data: Range<usize>,
}

const FORMAT: u8 = 1;

impl LastWrite {
    /// Appends the part of an object's stored form that precedes the components.
    fn encode_header(self, out: &mut Vec<u8>) {
        out.push(FORMAT);
        out.put_log_position(self.pair);
        out.put_request_id(self.request);
    }
}

impl Object {
    /// Creates an object with a single plain value, which is the component with the empty name.
    pub fn plain(value: Bytes, last: LastWrite) -> Object {
        Object {
            last,
            components: vec![Component {
                name: Bytes::new(),
                value: Value::Data(value),
                pair: last.pair,
            }],
        }
    }

    /// Returns the total size of the component names and values.
    pub fn size(&self) -> usize {
        let components = self.visible_components().iter();
        components.map(|it| it.name.len() + it.value.size()).sum()
    }

    /// Returns the components that clients see.
    pub fn visible_components(&self) -> &[Component] {
        ttl::split(&self.components).0
    }

    /// Returns when the object expires, in milliseconds since 1970 on the managers' clock.
    pub fn expires_at_ms(&self) -> Option<u64> {
        ttl::split(&self.components).1
    }

    pub fn component(&self, name: &[u8]) -> Option<&Component> {
        self.find(name).ok().map(|at| &self.components[at])
    }

    /// Binary-searches for a component. The error is the index at which it would be inserted.
    pub fn find(&self, name: &[u8]) -> Result<usize, usize> {
        self.components
            .binary_search_by(|component| component.name[..].cmp(name))
    }

    /// Encodes the object for the store: format, last writer, components.
    pub fn encode(&self) -> Bytes {
        self.to_vec().into()
    }

    /// Like `encode`, for bytes that are not shared.
    pub(crate) fn to_vec(&self) -> Vec<u8> {
        let size: usize = self
            .components
            .iter()
            .map(|c| c.name.len() + c.value.size() + 24)
            .sum();
        let mut out = Vec::with_capacity(size + 48);
        self.encode_to(&mut out);
        out
    }

    /// Appends the stored form.
    pub fn encode_to(&self, out: &mut Vec<u8>) {
        self.last.encode_header(out);
        out.put_varint(self.components.len() as u64);
        for component in &self.components {
            ttl::put_component_name(out, &component.name);
            out.put_log_position(component.pair);
            component.value.encode(out);
        }
    }

    /// Appends the stored form of [`Object::plain`].
    pub fn encode_plain(last: LastWrite, value: &[u8], out: &mut Vec<u8>) {
        last.encode_header(out);
        // One component, with the empty name.
        out.extend_from_slice(&[1, 0]);
        out.put_log_position(last.pair);
        out.push(0);
        out.put_bytes_field(value);
    }

    /// Lists the components of a stored form without decoding them, up to the first malformed byte.
    pub fn stored_components(stored: &[u8]) -> impl Iterator<Item = StoredComponent<'_>> {
        let mut reader = SliceReader::new(stored);
        let header = reader.expect([FORMAT]).and_then(|()| reader.log_position());
        let count = header.and_then(|_| reader.request_id().and_then(|_| reader.varint()));
        (0..count.unwrap_or(0)).map_while(move |_| {
            let start = stored.len() - reader.remaining();
            let name = ttl::component_name_in(&mut reader)?;
            reader.log_position()?;
            let data_bytes = match reader.array()? {
                [0] => reader.bytes_field()?.len(),
                _ => reader.varint().map(|_| 0)?,
            };
            let end = stored.len() - reader.remaining();
            let (whole, data) = (start..end, end - data_bytes..end);
            Some(StoredComponent { name, whole, data })
        })
    }

    pub fn decode(bytes: Bytes) -> Result<Object, Malformed> {
        let mut reader = Reader::new(bytes);
        if reader.u8()? != FORMAT {
            return Err(Malformed("object of an unknown format"));
        }
        let last = LastWrite {
            pair: reader.log_position()?,
            request: reader.request_id()?,
        };
        let count = reader.count()?;
        let mut components: Vec<Component> = Vec::with_capacity(count.min(64));
        for _ in 0..count {
            let name = ttl::read_component_name(&mut reader)?;
            let position = reader.log_position()?;
            let value = Value::decode(&mut reader)?;
            if components.last().is_some_and(|before| before.name >= name) {
                return Err(Malformed("components out of order"));
            }
            components.push(Component {
                name,
                value,
                pair: position,
            });
        }
        if components.is_empty() {
            return Err(Malformed("object without components"));
        }
        reader.finish()?;
        Ok(Object { last, components })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, Sequence};

    fn object() -> Object {
        let last = LastWrite {
            pair: LogPosition::new(2, 70_000),
            request: RequestId {
                client: ClientId(7),
                sequence: Sequence(300),
            },
        };
        let component = |name: &'static [u8], value| Component {
            name: Bytes::from_static(name),
            value,
            pair: last.pair,
        };
        Object {
            last,
            components: vec![
                component(b"", Value::Data(Bytes::from_static(b"plain"))),
                component(b"n", Value::Counter(-5)),
            ],
        }
    }

    #[test]
    fn object_round_trips() {
        assert_eq!(Object::decode(object().encode()), Ok(object()));
    }

    #[test]
    fn a_damaged_object_is_refused() {
        let bytes = object().encode();
        for length in 0..bytes.len() {
            assert!(
                Object::decode(bytes.slice(..length)).is_err(),
                "cut at {length}"
            );
        }
        let mut long = bytes.to_vec();
        long.push(0);
        assert!(Object::decode(long.into()).is_err());
    }
}
