//! A record as it is sent to a copy: whole, as the operation alone, or whole with the objects that it left.
//!
//! Whatever is sent, the log is the same on every copy, byte for byte. A copy that gets an operation forms the record itself, and
//! takes it only when its running checksum is the primary's (the short form below). Bytes that are not one of the forms are
//! [`Malformed`]; nothing here panics on them.
//!
//! # Forms
//!
//! The message to a copy says which form a record has.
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
//! | pair | the record's |
//! | checksum | u64: the running checksum up to and with the record |
//! | time | varint, as in the head |
//! | | then request id, fingerprint, operations and preconditions as in kind 1 |
//!
//! The copy runs the request, and takes the record that it forms only if the checksum is the same. The short form has at most `RECORD_BYTES_MAX` bytes.

use super::entry::{EncodedRecord, Format};
use crate::codec::{Malformed, Put, Reader};
use crate::object::Object;
use crate::request::{Request, decode_content, has_short_form};
use bytes::{BufMut, Bytes};
use understudy_proto::limits::RECORD_BYTES_MAX;
use understudy_proto::{LogPosition, Sequence};

/// One record on its way.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SentRecord {
    /// As it is logged.
    Record(EncodedRecord),
    /// What the copy cannot know of it.
    Operation(EncodedOperation),
    /// As it is logged, and under each key that it wrote what stood there afterwards; `None`: nothing.
    WithObjects(EncodedRecord, Objects),
}

/// What a record left, in the order of the keys.
pub type Objects = Vec<(Bytes, Option<Object>)>;

/// The short form of a request that was recorded for the first time, as it is sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EncodedOperation {
    pub pair: LogPosition,
    pub bytes: Bytes,
}

/// What such a form says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// Of the record.
    pub format: Format,
    pub pair: LogPosition,
    /// The running checksum up to and with the record that the primary formed.
    pub checksum: u64,
    pub time_ms: u64,
    pub request: Request,
}

impl Operation {
    /// Whether a copy runs it. The record of a larger request, which resolves a large conflict, is always sent whole.
    pub fn is_within_limits(&self) -> bool {
        has_short_form(&self.request.ops, &self.request.preconditions)
    }
}

/// One for each format of a record. A reader refuses what it does not know.
const FORM_OF_WHOLE: u8 = 1;
const FORM_OF_SHORT: u8 = 2;

impl SentRecord {
    pub fn pair(&self) -> LogPosition {
        match self {
            SentRecord::Record(record) | SentRecord::WithObjects(record, _) => record.pair,
            SentRecord::Operation(operation) => operation.pair,
        }
    }

    /// About as many bytes as it takes on its way.
    pub fn size(&self) -> usize {
        match self {
            SentRecord::Record(record) => record.bytes.len(),
            SentRecord::WithObjects(record, objects) => record.bytes.len() + size_of(objects),
            SentRecord::Operation(operation) => operation.bytes.len(),
        }
    }
}

/// About as many bytes as the objects take.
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
    /// The short form of a record. `None`: it has none, or one that would not be smaller.
    pub fn of(record: &EncodedRecord) -> Option<EncodedOperation> {
        let (time_ms, content) = record.content()?;
        let mut out = Vec::with_capacity(content.len() + 48);
        out.put_u8(match record.format()? {
            Format::Whole => FORM_OF_WHOLE,
            Format::Short => FORM_OF_SHORT,
        });
        out.put_log_position(record.pair);
        out.put_u64(record.checksum);
        out.put_varint(time_ms);
        out.put_slice(&content);
        (out.len() < record.bytes.len()).then(|| EncodedOperation {
            pair: record.pair,
            bytes: out.into(),
        })
    }

    /// Looks at form and size of received bytes, and at the log position. The rest is read by the replica that takes it.
    pub fn check(bytes: Bytes) -> Result<EncodedOperation, Malformed> {
        if bytes.len() > RECORD_BYTES_MAX {
            return Err(Malformed("an operation that is larger than any record"));
        }
        let (_, pair, _) = head(&bytes)?;
        Ok(EncodedOperation { pair, bytes })
    }

    pub fn decode(&self) -> Result<Operation, Malformed> {
        let (format, pair, mut reader) = head(&self.bytes)?;
        let checksum = reader.u64()?;
        let time_ms = reader.varint()?;
        let id = reader.request_id()?;
        let fingerprint = reader.u64()?;
        let (ops, preconditions) = decode_content(&mut reader)?;
        reader.finish()?;
        Ok(Operation {
            format,
            pair,
            checksum,
            time_ms,
            request: Request {
                id,
                ops,
                preconditions,
                // It is no part of a record.
                answered_upto: Sequence(0),
                fingerprint,
                call: None,
            },
        })
    }
}

fn head(bytes: &Bytes) -> Result<(Format, LogPosition, Reader), Malformed> {
    let mut reader = Reader::new(bytes.clone());
    let format = match reader.u8()? {
        FORM_OF_WHOLE => Format::Whole,
        FORM_OF_SHORT => Format::Short,
        _ => return Err(Malformed("an operation of an unknown form")),
    };
    Ok((format, reader.log_position()?, reader))
}
