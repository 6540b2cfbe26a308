//! The record of a client's request: what it asked, what it came to, and what it changed.
//!
//! # Stored form
//!
//! The body of kind 1. [`crate::request`], [`crate::outcome`] and [`super::change`] have the forms of its parts.
//!
//! | field | form |
//! |---|---|
//! | request id | request id |
//! | fingerprint | u64: XXH3-64 of the namespace id (u64), operations and preconditions in their stored forms |
//! | operations | list |
//! | preconditions | list |
//! | outcome | outcome |
//! | changes | list of object changes, in the order of the keys, one for each object that was read, tested or written |
//!
//! Kind 5 is a request that a failover cut off, recorded again under a new pair: either applied, or its failed outcome alone.
//!
//! | field | form |
//! |---|---|
//! | earlier | list, at least one, of the pairs under which the same effect was recorded on branches that were cut off, the oldest first |
//! | | then the fields of kind 1 |
//!
//! Operations, preconditions, fingerprint and outcome are those of the first record, last writers and old values those of this branch. A failed outcome has the
//! changes of the first record, all without components.

use super::change::{Change, ObjectChange};
use super::entry::{Format, KIND_RECORDED_AGAIN, KIND_REQUEST, LogEntry, StoredBody};
use super::operation_values::OperationValues;
use crate::codec::{Malformed, Put, Reader};
use crate::outcome::Outcome;
use crate::request::{Op, Precondition, decode_content, encode_content};
use bytes::BufMut;
use understudy_proto::{LogPosition, RequestId};

/// The record of a request, where no other may stand.
pub type RequestRecord = LogEntry<RequestBody>;

/// A client's request as it ran.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequestBody {
    pub id: RequestId,
    pub fingerprint: u64,
    pub ops: Vec<Op>,
    pub preconditions: Vec<Precondition>,
    pub outcome: Outcome,
    /// One for each object that was read, tested or written, in the order of their keys.
    pub changes: Vec<ObjectChange>,
    /// Where the same effect was recorded before, on branches that were cut off, the oldest first. Empty: it ran here.
    pub earlier: Vec<LogPosition>,
}

impl RequestBody {
    /// Where it ran, if `pair` is the log position of its record.
    pub fn ran_at(&self, pair: LogPosition) -> LogPosition {
        self.earlier.first().copied().unwrap_or(pair)
    }

    /// About as many bytes as its record takes.
    pub fn size(&self) -> usize {
        const HEADS: usize = 256;
        let components = self.changes.iter().flat_map(|change| &change.components);
        let old = components.map(|component| match &component.change {
            Change::Set {
                old: Some((value, _)),
                ..
            } => component.name.len() + value.size(),
            _ => component.name.len(),
        });
        let ops = self.ops.iter().map(Op::size);
        HEADS + old.chain(ops).sum::<usize>() + self.outcome.size()
    }
}

impl StoredBody for RequestBody {
    fn kind(&self) -> u8 {
        match self.earlier.is_empty() {
            true => KIND_REQUEST,
            false => KIND_RECORDED_AGAIN,
        }
    }

    fn capacity(&self) -> usize {
        self.size()
    }

    fn encode(&self, format: Format, out: &mut Vec<u8>) {
        if !self.earlier.is_empty() {
            out.put_varint(self.earlier.len() as u64);
            for pair in &self.earlier {
                out.put_log_position(*pair);
            }
        }
        out.put_request_id(self.id);
        out.put_u64(self.fingerprint);
        encode_content(&self.ops, &self.preconditions, out);
        self.outcome.encode(out);
        out.put_varint(self.changes.len() as u64);
        let values = values_of(&self.ops, format);
        for change in &self.changes {
            change.encode(&values, out);
        }
    }

    fn decode(kind: u8, format: Format, reader: &mut Reader) -> Result<RequestBody, Malformed> {
        let earlier = match kind {
            KIND_REQUEST => Vec::new(),
            KIND_RECORDED_AGAIN => decode_earlier(reader)?,
            _ => return Err(Malformed("record of an unknown kind")),
        };
        let id = reader.request_id()?;
        let fingerprint = reader.u64()?;
        let (ops, preconditions) = decode_content(reader)?;
        let outcome = Outcome::decode(reader)?;
        let values = values_of(&ops, format);
        let changes = reader.list(|reader| ObjectChange::decode(&values, reader))?;
        Ok(RequestBody {
            id,
            fingerprint,
            ops,
            preconditions,
            outcome,
            changes,
            earlier,
        })
    }
}

/// The values to which the changes of a request refer.
fn values_of(ops: &[Op], format: Format) -> OperationValues<'_> {
    OperationValues::new(match format {
        Format::Whole => &[],
        Format::Short => ops,
    })
}

fn decode_earlier(reader: &mut Reader) -> Result<Vec<LogPosition>, Malformed> {
    let earlier = reader.list(Reader::log_position)?;
    match earlier.is_empty() {
        true => Err(Malformed("recorded again, and nowhere before")),
        false => Ok(earlier),
    }
}
