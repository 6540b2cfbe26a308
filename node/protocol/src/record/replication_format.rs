//! The forms in which a record is sent to a replica: whole, as its operations only, or whole with the resulting
//! objects.
//!
//! In every form, all replicas end up with the same log, byte for byte. A replica that gets only the operations forms
//! the record itself, and accepts it only if its running checksum matches the primary's. Invalid bytes produce a
//! [`Malformed`] error, never a panic.
//!
//! # Forms
//!
//! The replication message says which form a record has.
//!
//! | form | what is sent |
//! |---|---|
//! | record | the bytes of the log |
//! | operation | the short form below, of records of kind 1 only |
//! | with objects | the bytes of the log, and for each written object, in the order of the keys, the key and the object's new stored form, empty if it is gone |
//!
//! | short form | |
//! |---|---|
//! | form | u8: the format of the record, 1 or 2 |
//! | position | the record's |
//! | checksum | u64: the running checksum up to and including the record |
//! | time | varint, as in the record's header |
//! | | then request id, fingerprint, operations and preconditions as in kind 1 |
//!
//! The short form has at most `RECORD_BYTES_MAX` bytes.

use super::entry::{EncodedRecord, Format};
use crate::codec::{Malformed, Put, Reader};
use crate::object::Object;
use crate::request::{Request, decode_content, has_short_form};
use bytes::{BufMut, Bytes};
use understudy_proto::limits::RECORD_BYTES_MAX;
use understudy_proto::{LogPosition, Sequence};

/// A record in the form in which it is replicated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SentRecord {
    /// The record as it is logged.
    Record(EncodedRecord),
    /// Only the parts that the replica cannot compute itself.
    Operation(EncodedOperation),
    /// The record as it is logged, and the new state of each object that it wrote.
    WithObjects(EncodedRecord, Objects),
}

/// The objects that a record wrote, in key order. `None` marks a deletion.
pub type Objects = Vec<(Bytes, Option<Object>)>;

/// The encoded short form of a request that is logged for the first time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EncodedOperation {
    pub position: LogPosition,
    pub bytes: Bytes,
}

/// A decoded short form.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The format of the record to form.
    pub format: Format,
    /// The record's log position.
    pub pair: LogPosition,
    /// The running checksum up to and including the primary's record.
    pub checksum: u64,
    pub time_ms: u64,
    pub request: Request,
}

impl Operation {
    /// Returns whether a replica may run this request. The record of a larger request, which resolves a large conflict,
    /// is always sent whole.
    pub fn is_within_limits(&self) -> bool {
        has_short_form(&self.request.ops, &self.request.preconditions)
    }
}

/// The short form's tags, one per record format. A reader rejects unknown tags.
const FORM_OF_WHOLE: u8 = 1;
const FORM_OF_SHORT: u8 = 2;

impl SentRecord {
    pub fn position(&self) -> LogPosition {
        match self {
            SentRecord::Record(record) | SentRecord::WithObjects(record, _) => record.position,
            SentRecord::Operation(operation) => operation.position,
        }
    }

    /// Returns the approximate size on the wire.
    pub fn size(&self) -> usize {
        match self {
            SentRecord::Record(record) => record.bytes.len(),
            SentRecord::WithObjects(record, objects) => record.bytes.len() + size_of(objects),
            SentRecord::Operation(operation) => operation.bytes.len(),
        }
    }
}

/// Returns the approximate encoded size of the objects.
pub fn size_of(objects: &Objects) -> usize {
    let size = |object: &Object| -> usize {
        let parts = object.components.iter();
        parts.map(|c| c.name.len() + c.value.size() + 24).sum()
    };
    let sizes = objects
        .iter()
        .map(|(key, object)| key.len() + 48 + object.as_ref().map_or(0, size));
    sizes.sum()
}

impl EncodedOperation {
    /// Returns the short form of a record, or `None` if it has none or it would not be smaller.
    pub fn of(record: &EncodedRecord) -> Option<EncodedOperation> {
        let (time_ms, content) = record.content()?;
        let mut out = Vec::with_capacity(content.len() + 48);
        out.put_u8(match record.format()? {
            Format::Whole => FORM_OF_WHOLE,
            Format::Short => FORM_OF_SHORT,
            Format::Slots => return None,
        });
        out.put_log_position(record.position);
        out.put_u64(record.checksum);
        out.put_varint(time_ms);
        out.put_slice(&content);
        (out.len() < record.bytes.len()).then(|| EncodedOperation {
            position: record.position,
            bytes: out.into(),
        })
    }

    /// Checks the tag and size of received bytes, and reads the log position. The receiving replica decodes the rest.
    pub fn check(bytes: Bytes) -> Result<EncodedOperation, Malformed> {
        if bytes.len() > RECORD_BYTES_MAX {
            return Err(Malformed("an operation that is larger than any record"));
        }
        let (_, position, _) = read_header(&bytes)?;
        Ok(EncodedOperation { position, bytes })
    }

    pub fn decode(&self) -> Result<Operation, Malformed> {
        let (format, position, mut reader) = read_header(&self.bytes)?;
        let checksum = reader.u64()?;
        let time_ms = reader.varint()?;
        let id = reader.request_id()?;
        let fingerprint = reader.u64()?;
        let (ops, preconditions) = decode_content(&mut reader)?;
        reader.finish()?;
        Ok(Operation {
            format,
            pair: position,
            checksum,
            time_ms,
            request: Request {
                id,
                ops,
                preconditions,
                // Records do not contain this field.
                answered_upto: Sequence(0),
                fingerprint,
                call: None,
            },
        })
    }
}

fn read_header(bytes: &Bytes) -> Result<(Format, LogPosition, Reader), Malformed> {
    let mut reader = Reader::new(bytes.clone());
    let format = match reader.u8()? {
        FORM_OF_WHOLE => Format::Whole,
        FORM_OF_SHORT => Format::Short,
        _ => return Err(Malformed("an operation of an unknown form")),
    };
    Ok((format, reader.log_position()?, reader))
}
