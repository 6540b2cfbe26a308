//! *Plain puts*, the most common records. They are written, replicated and stored without being decoded.
//!
//! A plain put is a record of kind 1 in format 2. It has one `Put` of an ordinary key and no precondition, and the
//! object before it was absent or a single plain value without an expiry time. Its bytes are those that
//! [`RequestBody`](super::RequestBody) writes, so this module adds no format.
//!
//! The object before the put, the object after it and the dedup entry all follow from the record alone. Applying a
//! plain put therefore reads nothing, and applying it again gives the same result.

use super::Record;
use super::conflict::is_reserved;
use super::entry::{CRC_LEN, EncodedRecord, Format, KIND_REQUEST, LogEntry};
use crate::codec::{Put, SliceReader};
use crate::dedup::{DedupEntry, Fate};
use crate::object::{Component, LastWrite, Object, Value};
use crate::outcome::{OpResult, Outcome};
use crate::request::{INTERNAL, Op, Request};
use bytes::{BufMut, Bytes};
use std::ops::Range;
use understudy_proto::{LogPosition, RequestId};

/// One operation, which is a put.
const ONE_PUT: [u8; 2] = [1, 1];
/// No precondition, the outcome *applied* with the result *did not exist*, and one object change.
const CREATED: [u8; 5] = [0, 1, 1, 1, 1];
/// The same with the result *existed*.
const REPLACED: [u8; 5] = [0, 1, 1, 2, 1];
/// No last writer, and one component with the empty name that gets its first value.
const SET_NEW: [u8; 4] = [0, 1, 0, 7];
/// One component with the empty name that is replaced, and whose old value is a byte string.
const SET_AGAIN: [u8; 4] = [1, 0, 8, 0];
/// An upper bound for the bytes of a plain put besides its two keys and two values.
const OVERHEAD_MAX: usize = 224;

/// The fields of a plain put, borrowed from its bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PutView<'a> {
    pub position: LogPosition,
    pub previous: LogPosition,
    pub previous_checksum: u64,
    pub id: RequestId,
    pub fingerprint: u64,
    pub key: &'a [u8],
    pub value: &'a [u8],
    replaced: Option<Replaced<'a>>,
}

/// The object that a plain put replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Replaced<'a> {
    last: LastWrite,
    value: &'a [u8],
    value_position: LogPosition,
}

impl<'a> PutView<'a> {
    /// Returns `None` unless the bytes are a well-formed plain put. Does not verify the CRC.
    #[inline]
    pub fn parse(record: &'a [u8]) -> Option<PutView<'a>> {
        let mut reader = SliceReader::new(record.get(4..record.len().checked_sub(CRC_LEN)?)?);
        reader.expect([Format::Short as u8, KIND_REQUEST])?;
        let _shard = reader.u64()?;
        let position = LogPosition::new(reader.u64()?, reader.u64()?);
        let previous = reader.log_position()?;
        let _previous_epoch_start = reader.log_position()?;
        let previous_checksum = reader.u64()?;
        let _time_ms = reader.varint()?;
        let (id, fingerprint) = (reader.request_id()?, reader.u64()?);
        reader.expect(ONE_PUT)?;
        let (key, value) = (reader.bytes_field()?, reader.bytes_field()?);
        let (outcome, changed_key) = (reader.array()?, reader.bytes_field()?);
        let replaced = match outcome {
            CREATED => reader.expect(SET_NEW).map(|()| None)?,
            REPLACED => Some(Replaced::parse(&mut reader)?),
            _ => return None,
        };
        // The index of the operation that holds the new value.
        reader.expect([0])?;
        let is_plain = reader.is_empty() && changed_key == key && is_ordinary(id, key);
        is_plain.then_some(PutView {
            position,
            previous,
            previous_checksum,
            id,
            fingerprint,
            key,
            value,
            replaced,
        })
    }

    /// Returns the request's dedup entry.
    pub fn entry(&self) -> DedupEntry {
        entry(self.position, self.fingerprint, self.replaced.is_some())
    }

    /// Appends the stored form of the object after the put.
    pub fn encode_object(&self, out: &mut Vec<u8>) {
        Object::encode_plain(last_write(self.position, self.id), self.value, out);
    }
}

impl<'a> Replaced<'a> {
    #[inline]
    fn parse(reader: &mut SliceReader<'a>) -> Option<Replaced<'a>> {
        reader.expect([1])?;
        let last = last_write(reader.log_position()?, reader.request_id()?);
        reader.expect(SET_AGAIN)?;
        Some(Replaced {
            last,
            value: reader.bytes_field()?,
            value_position: reader.log_position()?,
        })
    }

    /// Returns `None` if the object is not a single plain value.
    fn of(object: &'a Object) -> Option<Replaced<'a>> {
        match &object.components[..] {
            [
                Component {
                    name,
                    value: Value::Data(value),
                    pair,
                },
            ] if name.is_empty() => Some(Replaced {
                last: object.last,
                value,
                value_position: *pair,
            }),
            _ => None,
        }
    }
}

/// An encoded record that is known to be a plain put.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlainPut {
    record: EncodedRecord,
    id: RequestId,
    fingerprint: u64,
    /// Offsets into the record, which has at most 16 MiB.
    key: Range<u32>,
    value: Range<u32>,
    existed: bool,
}

impl PlainPut {
    /// Returns the record itself if it is not a plain put, or does not follow the record that has this position and
    /// running checksum.
    #[inline]
    pub fn following(
        previous: (LogPosition, u64),
        record: EncodedRecord,
    ) -> Result<PlainPut, EncodedRecord> {
        let view = PutView::parse(&record.bytes);
        let Some(view) = view.filter(|view| (view.previous, view.previous_checksum) == previous)
        else {
            return Err(record);
        };
        let offsets = |part: &[u8]| {
            let from = (part.as_ptr().addr() - record.bytes.as_ptr().addr()) as u32;
            from..from + part.len() as u32
        };
        Ok(PlainPut {
            id: view.id,
            fingerprint: view.fingerprint,
            key: offsets(view.key),
            value: offsets(view.value),
            existed: view.replaced.is_some(),
            record,
        })
    }

    /// Returns the key and value of a request that becomes a plain put if the object's state allows it.
    pub fn operands(request: &Request) -> Option<(&Bytes, &Bytes)> {
        match (&request.ops[..], &request.preconditions[..], &request.call) {
            ([Op::Put { key, value }], [], None) if is_ordinary(request.id, key) => {
                Some((key, value))
            }
            _ => None,
        }
    }

    /// Runs the request on the object `before`, and encodes the record with this header. Returns `None` if the record
    /// would not be a plain put.
    pub fn run(
        header: &LogEntry<()>,
        request: &Request,
        before: Option<&Object>,
    ) -> Option<PlainPut> {
        let (key, value) = PlainPut::operands(request)?;
        let replaced = match before {
            Some(object) => Some(Replaced::of(object)?),
            None => None,
        };
        let bytes = 2 * key.len() + value.len() + replaced.map_or(0, |old| old.value.len());
        if header.format != Format::Short || !crate::evaluate::is_far_below_limit(bytes) {
            return None;
        }
        let mut out = header.begin_encoding(KIND_REQUEST, OVERHEAD_MAX + bytes);
        let put_field = |out: &mut Vec<u8>, field: &[u8]| {
            out.put_bytes_field(field);
            (out.len() - field.len()) as u32..out.len() as u32
        };
        out.put_request_id(request.id);
        out.put_u64(request.fingerprint);
        out.extend_from_slice(&ONE_PUT);
        let (key_at, value_at) = (put_field(&mut out, key), put_field(&mut out, value));
        out.extend_from_slice(replaced.map_or(&CREATED, |_| &REPLACED));
        out.put_bytes_field(key);
        match replaced {
            None => out.extend_from_slice(&SET_NEW),
            Some(old) => {
                out.push(1);
                out.put_log_position(old.last.pair);
                out.put_request_id(old.last.request);
                out.extend_from_slice(&SET_AGAIN);
                out.put_bytes_field(old.value);
                out.put_log_position(old.value_position);
            }
        }
        out.push(0);
        Some(PlainPut {
            record: header.finish_encoding(out),
            id: request.id,
            fingerprint: request.fingerprint,
            key: key_at,
            value: value_at,
            existed: replaced.is_some(),
        })
    }

    #[inline]
    pub fn record(&self) -> &EncodedRecord {
        &self.record
    }

    #[inline]
    pub fn position(&self) -> LogPosition {
        self.record.position
    }

    #[inline]
    pub fn id(&self) -> RequestId {
        self.id
    }

    #[inline]
    pub fn key(&self) -> &[u8] {
        &self.record.bytes[self.key_range()]
    }

    /// Returns the key as a slice that shares the record's buffer.
    pub fn shared_key(&self) -> Bytes {
        self.record.bytes.slice(self.key_range())
    }

    /// Returns the place of the key in the record's bytes.
    #[inline]
    pub fn key_range(&self) -> Range<usize> {
        self.key.start as usize..self.key.end as usize
    }

    #[inline]
    pub fn outcome(&self) -> Outcome {
        outcome(self.existed)
    }

    /// Returns the request's dedup entry.
    #[inline]
    pub fn entry(&self) -> DedupEntry {
        entry(self.position(), self.fingerprint, self.existed)
    }

    /// Returns the object after the put.
    pub fn object(&self) -> Object {
        let value = self.value.start as usize..self.value.end as usize;
        let last = last_write(self.position(), self.id);
        Object::plain(self.record.bytes.slice(value), last)
    }

    pub fn decode(&self) -> Record {
        Record::decode_verified(&self.record).expect("a plain put is a well-formed record")
    }

    /// Returns the object before the put.
    pub fn old_object(&self) -> Option<Object> {
        let view = PutView::parse(&self.record.bytes).expect("the record is a plain put");
        view.replaced.map(|old| Object {
            last: old.last,
            components: vec![Component {
                name: Bytes::new(),
                value: Value::Data(self.record.bytes.slice_ref(old.value)),
                pair: old.value_position,
            }],
        })
    }
}

/// Whether a request on this key has a dedup entry and a result.
#[inline]
fn is_ordinary(id: RequestId, key: &[u8]) -> bool {
    id.client != INTERNAL && !is_reserved(key)
}

#[inline]
fn last_write(pair: LogPosition, request: RequestId) -> LastWrite {
    LastWrite { pair, request }
}

#[inline]
fn outcome(existed: bool) -> Outcome {
    Outcome::Applied(OpResult::Existed(existed).into())
}

#[inline]
fn entry(position: LogPosition, fingerprint: u64, existed: bool) -> DedupEntry {
    DedupEntry {
        position,
        fingerprint,
        outcome: outcome(existed),
        conflicts: Vec::new(),
        fate: Fate::InEffect,
    }
}

#[cfg(test)]
mod tests;
