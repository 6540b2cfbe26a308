//! Format 3 of a request (kind 1), for the records of [transactions across shards](crate::transaction) from feature level 18 on.
//! In format 2, a write
//! of an intent or a decision takes an operation, a change and a condition, and repeats the record's own request. This form only
//! names the slot, and refers to the request. Both forms decode to the same body, so nothing but the bytes depends on the format.
//!
//! # Stored form
//!
//! | field | form |
//! |---|---|
//! | flags | u8, the sum of 1: the request is internal, 2: the condition that marks a decision follows the listed ones, 4: the condition on the last slot's position follows that |
//! | request | request id and fingerprint. For an internal request only the varint sequence |
//! | operations, preconditions, outcome, changes | as in format 2, without the writes of slots and the flagged conditions |
//! | writes of slots | list, in the order of their operations, which follow the listed ones |
//!
//! | write of a slot | form |
//! |---|---|
//! | slot | varint |
//! | kind | u8: 0 a put into a free slot, 1 the deletion of a value that an internal request wrote, 2 of one that a client wrote |
//! | writer | for a deletion, the position of the value. For kind 2 also the request id |
//! | value | bytes, varint length of a *shared part*, bytes |
//!
//! The shared part repeats the record from the start of the last request id. Only the first value after an id has one.

use super::change::{Change, ComponentChange, ObjectChange};
use super::operation_values::OperationValues;
use super::request_record::RequestBody;
use crate::codec::{Malformed, Put, Reader};
use crate::object::{LastWrite, Value};
use crate::outcome::Outcome;
use crate::request::{INTERNAL, Op, Precondition, decode_content, encode_content};
use crate::transaction::{Slot, TRANSACTION_PREFIX};
use bytes::{BufMut, Bytes};
use understudy_proto::{LogPosition, RequestId, Sequence};

const IS_INTERNAL: u8 = 1;
const MARKS_DECISION: u8 = 2;
const MARKS_POSITION: u8 = 4;

/// An intent or a decision has its request id within this many bytes.
const ID_END_MAX: usize = 64;
const CLIENT_ID_BYTES: usize = 16;

struct SlotWrite<'a> {
    slot: Slot,
    value: &'a [u8],
    /// The value's writer if the record deletes the value, or `None` if it puts it.
    deleted: Option<LastWrite>,
}

fn internal_id(sequence: u64) -> RequestId {
    let (client, sequence) = (INTERNAL, Sequence(sequence));
    RequestId { client, sequence }
}

fn slot_write<'a>(body: &'a RequestBody, op: &Op) -> Option<SlotWrite<'a>> {
    let (slot, change) = (Slot::of_key(op.key()).ok()?, body.change(op.key())?);
    let (old, new) = match &change.components[..] {
        [
            ComponentChange {
                name,
                change: Change::Set { old, new },
            },
        ] if name.is_empty() => (old, new),
        _ => return None,
    };
    let value = match (op, change.before, old, new) {
        (Op::Put { value, .. }, None, None, Some(Value::Data(new))) if new == value => new,
        (Op::Delete { .. }, Some(last), Some((Value::Data(old), at)), None) if last.pair == *at => {
            old
        }
        _ => return None,
    };
    let deleted = change.before;
    Some(SlotWrite {
        slot,
        value,
        deleted,
    })
}

pub(super) fn encode(body: &RequestBody, out: &mut Vec<u8>) {
    let is_slot = |change: &&ObjectChange| Slot::of_key(&change.key).is_ok();
    let mut writes = Vec::from_iter(body.ops.iter().rev().map_while(|op| slot_write(body, op)));
    if writes.len() != body.changes.iter().filter(is_slot).count() {
        writes.clear();
    }
    let (ops, mut conditions) = (
        &body.ops[..body.ops.len() - writes.len()],
        &body.preconditions[..],
    );
    let is_internal = body.id.client == INTERNAL && body.fingerprint == 0;
    let mut flags = u8::from(is_internal) * IS_INTERNAL;
    if let [others @ .., Precondition::WrittenAt { key, position }] = conditions
        && let Some(last) = writes.first()
        && (Slot::of_key(key), Some(*position)) == (Ok(last.slot), last.deleted.map(|it| it.pair))
    {
        (flags, conditions) = (flags | MARKS_POSITION, others);
    }
    if let [others @ .., Precondition::Absent { key, absent: true }] = conditions
        && key == TRANSACTION_PREFIX
    {
        (flags, conditions) = (flags | MARKS_DECISION, others);
    }
    out.push(flags);
    let mut last_id = (!is_internal).then_some(out.len());
    if is_internal {
        out.put_varint(body.id.sequence.0);
    } else {
        out.put_request_id(body.id);
        out.put_u64(body.fingerprint);
    }
    encode_content(ops, conditions, out);
    body.outcome.encode(out);
    out.put_varint((body.changes.len() - writes.len()) as u64);
    let values = OperationValues::new(ops);
    for change in body
        .changes
        .iter()
        .filter(|it| writes.is_empty() || !is_slot(it))
    {
        change.encode(&values, out);
    }
    out.put_varint(writes.len() as u64);
    for write in writes.iter().rev() {
        out.put_varint(write.slot.0.into());
        let client = write
            .deleted
            .filter(|it| it.request != internal_id(it.pair.version.0));
        out.push(u8::from(write.deleted.is_some()) + u8::from(client.is_some()));
        if let Some(last) = write.deleted {
            out.put_log_position(last.pair);
        }
        if let Some(last) = client {
            last_id = Some(out.len());
            out.put_request_id(last.request);
        }
        let shared = last_id
            .take()
            .and_then(|at| find_shared(write.value, &out[at..]));
        let (start, length) = shared.unwrap_or((write.value.len(), 0));
        out.put_bytes_field(&write.value[..start]);
        out.put_varint(length as u64);
        out.put_bytes_field(&write.value[start + length..]);
    }
}

/// Returns the start and the length of the part of `value` with which `record` begins.
fn find_shared(value: &[u8], record: &[u8]) -> Option<(usize, usize)> {
    let mut candidates = value[..value.len().min(ID_END_MAX)].windows(CLIENT_ID_BYTES);
    let start = candidates.position(|it| record.starts_with(it))?;
    let common = value[start..].iter().zip(record);
    Some((start, common.take_while(|(a, b)| a == b).count()))
}

pub(super) fn decode(reader: &mut Reader) -> Result<RequestBody, Malformed> {
    let flags = reader.u8()?;
    if flags > IS_INTERNAL | MARKS_DECISION | MARKS_POSITION {
        return Err(Malformed("unknown flags of a record"));
    }
    let mut last_id = (flags & IS_INTERNAL == 0).then(|| reader.clone());
    let (id, fingerprint) = match last_id {
        Some(_) => (reader.request_id()?, reader.u64()?),
        None => (internal_id(reader.varint()?), 0),
    };
    let (mut ops, mut preconditions) = decode_content(reader)?;
    let outcome = Outcome::decode(reader)?;
    let values = OperationValues::new(&ops);
    let mut changes = reader.list(|reader| ObjectChange::decode(&values, reader))?;
    let mut last_deleted = None;
    let writes = reader.count()?;
    for _ in 0..writes {
        let (op, change) = decode_write(reader, &mut last_id)?;
        last_deleted = change.before.map(|last| (change.key.clone(), last.pair));
        ops.push(op);
        changes.push(change);
    }
    if writes > 0 {
        changes.sort_by(|a, b| a.key.cmp(&b.key));
    }
    if flags & MARKS_DECISION != 0 {
        let key = Bytes::from_static(TRANSACTION_PREFIX);
        preconditions.push(Precondition::Absent { key, absent: true });
    }
    if flags & MARKS_POSITION != 0 {
        let (key, position) = last_deleted.ok_or(Malformed("a finish record without an intent"))?;
        preconditions.push(Precondition::WrittenAt { key, position });
    }
    Ok(RequestBody {
        id,
        fingerprint,
        ops,
        preconditions,
        outcome,
        changes,
        earlier: Vec::new(),
        merged: None,
    })
}

/// `last_id` is a reader at the last request id, unless a value has followed that id.
fn decode_write(
    reader: &mut Reader,
    last_id: &mut Option<Reader>,
) -> Result<(Op, ObjectChange), Malformed> {
    let (key, kind) = (Slot(reader.u32_varint()?).key(), reader.u8()?);
    let pair: Option<LogPosition> = (kind != 0).then(|| reader.log_position()).transpose()?;
    let request = match kind {
        0 | 1 => pair.map(|it| internal_id(it.version.0)),
        2 => {
            *last_id = Some(reader.clone());
            Some(reader.request_id()?)
        }
        _ => return Err(Malformed("unknown write of a slot")),
    };
    let (head, length, tail) = (
        reader.bytes_field()?,
        reader.varint()?,
        reader.bytes_field()?,
    );
    let value: Bytes = match (last_id.take(), length) {
        (_, 0) if tail.is_empty() => head,
        (Some(mut shared), _) if length <= (shared.remaining() - reader.remaining()) as u64 => {
            [head, shared.take(length as usize)?, tail].concat().into()
        }
        _ => return Err(Malformed("invalid shared part of a value")),
    };
    let (op, old, new) = match (key.clone(), pair) {
        (key, Some(pair)) => (Op::Delete { key }, Some((Value::Data(value), pair)), None),
        (key, None) => {
            let new = Some(Value::Data(value.clone()));
            (Op::Put { key, value }, None, new)
        }
    };
    let change = ObjectChange {
        key,
        before: pair
            .zip(request)
            .map(|(pair, request)| LastWrite { pair, request }),
        components: vec![ComponentChange {
            name: Bytes::new(),
            change: Change::Set { old, new },
        }],
    };
    Ok((op, change))
}
