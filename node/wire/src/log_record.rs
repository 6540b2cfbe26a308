//! Converts stored records for followers of the request log: the request, and its changes with old and new values.

use super::ids::{conflict_id, log_position, request_id};
use super::objects::{outcome, value};
use bytes::Bytes;
use understudy_proto::v1;
use understudy_protocol::consent::ConsentEvent;
use understudy_protocol::object::Value;
use understudy_protocol::outcome::Outcome;
use understudy_protocol::record::change::{Change, ComponentChange, ObjectChange};
use understudy_protocol::record::conflict::{is_reserved, parse_conflict_key};
use understudy_protocol::record::expiry::ClientExpiry;
use understudy_protocol::record::{Body, EncodedRecord, Record, RequestBody};
use understudy_protocol::request::{Op, Precondition};
use understudy_protocol::store::StoreError;
use understudy_protocol::transaction::is_transaction_key;

/// Reads a stored record for a follower.
pub fn log_record(encoded: &EncodedRecord) -> Result<v1::LogRecord, StoreError> {
    let (record, _) = Record::decode(&encoded.bytes).map_err(|malformed| {
        StoreError::Corrupt(format!("record {}: {malformed}", encoded.position))
    })?;
    let mut out = v1::LogRecord {
        shard: record.shard.0,
        pair: Some(log_position(record.position)),
        previous_epoch_start: Some(log_position(record.previous_epoch_start)),
        primary_time_ms: record.time_ms,
        checksum: encoded.checksum,
        ..v1::LogRecord::default()
    };
    if record.is_expiry_of_objects() {
        out.set_kind(v1::log_record::Kind::Expired);
        out.changes = visible_changes(record.changes());
        return Ok(out);
    }
    if record.is_internal()
        && let Body::Request(body) = &record.body
    {
        // An intent may never commit, so readers see nothing of it. The kind is one that all releases know.
        if body.ops.iter().any(|op| is_transaction_key(op.key())) {
            out.set_kind(v1::log_record::Kind::Expiry);
            return Ok(out);
        }
        return internal_record(&record, out);
    }
    match record.body {
        Body::Expiry(body) => {
            out.set_kind(v1::log_record::Kind::Expiry);
            out.removed = body
                .clients
                .iter()
                .flat_map(ClientExpiry::ids)
                .map(request_id)
                .collect();
        }
        Body::EpochStart => out.set_kind(v1::log_record::Kind::EpochStart),
        Body::Request(body) => {
            out.set_kind(match body.earlier.is_empty() {
                _ if body.merged.is_some() => v1::log_record::Kind::Merged,
                true => v1::log_record::Kind::Request,
                false => v1::log_record::Kind::RecordedAgain,
            });
            fill_request(*body, &mut out);
        }
        // Like an expiry, a decision only changes the stored outcomes.
        Body::Conflict(body) if body.is_decision() => out.set_kind(v1::log_record::Kind::Expiry),
        Body::Conflict(body) => {
            out.set_kind(match body.change {
                Some(_) => v1::log_record::Kind::Conflict,
                None => v1::log_record::Kind::Discarded,
            });
            out.conflict_reason = body.conflict.reason.as_str().to_string();
            let cut_off = body.conflict.orphan;
            fill_request(cut_off.body, &mut out);
            out.earlier.push(log_position(cut_off.position));
        }
    }
    Ok(out)
}

/// Converts a record that a distribution's primary wrote on its own behalf.
fn internal_record(record: &Record, mut out: v1::LogRecord) -> Result<v1::LogRecord, StoreError> {
    let event = ConsentEvent::of(record).map_err(|malformed| {
        StoreError::Corrupt(format!("record {}: {malformed}", record.position))
    });
    match event? {
        Some(ConsentEvent::Opened(id, update)) => {
            out.set_kind(v1::log_record::Kind::Opened);
            out.request_id = Some(request_id(id));
            out.ops = update.ops.into_iter().map(op).collect();
            let conditions = update.preconditions.into_iter();
            out.preconditions = conditions.map(precondition).collect();
        }
        _ => out.set_kind(v1::log_record::Kind::Subscribers),
    }
    Ok(out)
}

fn fill_request(mut body: RequestBody, out: &mut v1::LogRecord) {
    out.across_shards = body.is_part();
    out.parts = body.parts();
    // A coordinator's record has the results of all shards, which cannot be matched with its own operations. A conflict
    // keeps these results, but not the mark of a part. The call of a function has one result, even without operations.
    if let Outcome::Applied(results) = &mut body.outcome
        && (out.across_shards || results.len() > body.ops.len().max(1))
    {
        *results = Default::default();
    }
    let keys: Vec<Bytes> = body.ops.iter().map(|op| op.key().clone()).collect();
    out.resolves = keys
        .iter()
        .find_map(|key| parse_conflict_key(key))
        .map(conflict_id);
    out.request_id = Some(request_id(body.id));
    out.changes = visible_changes(&body.changes);
    out.outcome = Some(outcome(body.outcome, &keys));
    out.merged_outcome = body.merged.map(|merged| outcome(merged, &keys));
    let (mut ops, mut conditions) = (body.ops, body.preconditions);
    ops.retain(|op| !is_reserved(op.key()));
    conditions.retain(|condition| !is_reserved(condition.key()));
    out.ops = ops.into_iter().map(op).collect();
    out.preconditions = conditions.into_iter().map(precondition).collect();
    out.earlier = body.earlier.into_iter().map(log_position).collect();
}

/// Converts the changes of a record. Reserved keys hold the protocol's own state, and are hidden from clients.
fn visible_changes(changes: &[ObjectChange]) -> Vec<v1::ObjectChange> {
    let visible = changes.iter().filter(|change| !is_reserved(&change.key));
    visible.map(object_change).collect()
}

pub fn object_change(change: &ObjectChange) -> v1::ObjectChange {
    let (old_expires_at_ms, expires_at_ms) = change.expiry();
    v1::ObjectChange {
        key: change.key.clone(),
        before: change.before.map(|last| log_position(last.pair)),
        before_request_id: change.before.map(|last| request_id(last.request)),
        components: change
            .visible_components()
            .iter()
            .map(component_change)
            .collect(),
        old_expires_at_ms,
        expires_at_ms,
        touched: change.is_write()
            && change.visible_components().is_empty()
            && old_expires_at_ms.or(expires_at_ms).is_none(),
    }
}

/// An add or append is described by its delta, because the record has neither the old nor the new value.
fn component_change(change: &ComponentChange) -> v1::ComponentChange {
    let mut out = v1::ComponentChange {
        name: change.name.clone(),
        ..v1::ComponentChange::default()
    };
    match &change.change {
        Change::Set { old, new } => {
            out.old = old.as_ref().map(|(old, _)| value(old));
            out.old_pair = old.as_ref().map(|(_, at)| log_position(*at));
            out.new = new.as_ref().map(value);
        }
        Change::Add {
            old_position: old_pair,
            delta,
        } => {
            out.old_pair = old_pair.map(log_position);
            out.added = Some(*delta);
        }
        Change::Append {
            old_position: old_pair,
            old_length,
            data,
        } => {
            out.old_pair = old_pair.map(log_position);
            out.appended_at = Some(*old_length);
            out.new = Some(value(&Value::Data(data.clone())));
        }
    }
    out
}

pub(crate) fn op(op: Op) -> v1::Op {
    use v1::op::{self, Kind};
    let kind = match op {
        Op::Put { key, value } => Kind::Put(op::Put { key, value }),
        Op::Delete { key } => Kind::Delete(op::Delete { key }),
        Op::SetComponent { key, name, value } => {
            Kind::SetComponent(op::SetComponent { key, name, value })
        }
        Op::RemoveComponent { key, name } => {
            Kind::RemoveComponent(op::RemoveComponent { key, name })
        }
        Op::Add {
            key,
            name,
            delta,
            no_result,
        } => Kind::Add(op::Add {
            key,
            name,
            delta,
            no_result,
        }),
        Op::Append { key, name, data } => Kind::Append(op::Append { key, name, data }),
        Op::Get { key } => Kind::Get(op::Get { key }),
        // The operation is shown as the client sent it. The computed time is in the object's change.
        Op::Expire {
            key,
            after_ms,
            at_ms,
            only_if_unset,
        } => Kind::Expire(op::Expire {
            key,
            after_ms,
            only_if_unset,
            at_ms: if after_ms == 0 { at_ms } else { 0 },
        }),
    };
    v1::Op { kind: Some(kind) }
}

pub(crate) fn precondition(precondition: Precondition) -> v1::Precondition {
    use v1::precondition::{ComponentValue, CounterBound, Kind};
    let (key, kind) = match precondition {
        Precondition::WrittenAt { key, position: at } => (key, Kind::Pair(log_position(at))),
        Precondition::Absent { key, absent } => (key, Kind::Absent(absent)),
        Precondition::AtLeast { key, name, bound } => {
            (key, Kind::AtLeast(CounterBound { name, bound }))
        }
        Precondition::AtMost { key, name, bound } => {
            (key, Kind::AtMost(CounterBound { name, bound }))
        }
        Precondition::ComponentValue {
            key,
            name,
            value: expected,
        } => (
            key,
            Kind::Component(ComponentValue {
                name,
                value: Some(value(&expected)),
            }),
        ),
    };
    v1::Precondition {
        key,
        kind: Some(kind),
    }
}
