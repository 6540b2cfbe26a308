//! Converts the results of reads, writes and watches to JSON.

use super::binary::to_json;
use super::documents::{ObjectFields, Results, encode_written, found_document, to_tree};
use super::expiry::Expiry;
use serde_json::{Map, Value, json};
use understudy_client::object::{pair, request_id, wire_pair};
use understudy_client::proto::failure::Failure;
use understudy_client::v1::get_outcome_response::{Part, found::Where, part::Fate};
use understudy_client::{
    Change, DeclineCause, Declined, DetailedWritten, Event, Explained, FailedOp, Found, Level,
    LogPosition, Object, Outcome, Refusal, RequestId, Trace, v1,
};

pub fn position_json(position: LogPosition) -> Value {
    json!({ "epoch": position.epoch.0, "version": position.version.0 })
}

/// Parses a log position: `3.14`, or `{"epoch": 3, "version": 14}`.
pub fn position_from_json(value: &Value) -> Result<v1::Pair, String> {
    let invalid =
        || format!("{value} has to be \"EPOCH.VERSION\" or {{\"epoch\": E, \"version\": V}}");
    match value {
        Value::String(text) => text.parse().map(wire_pair).map_err(|_| invalid()),
        Value::Object(map) if map.len() == 2 => {
            let number = |name: &str| map.get(name).and_then(Value::as_u64).ok_or_else(invalid);
            Ok(v1::Pair {
                epoch: number("epoch")?,
                version: number("version")?,
            })
        }
        _ => Err(invalid()),
    }
}

/// Converts an object. The result has `value` if the object is one plain value, and otherwise `components`.
pub fn object_json(object: &Object) -> Value {
    to_tree(ObjectFields::of(object, Expiry::default()))
}

pub fn level_text(level: Level) -> &'static str {
    match level {
        Level::Primary => "primary",
        Level::Copies => "copies",
        Level::InSync => "in_sync",
    }
}

pub fn failed_text(why: FailedOp) -> &'static str {
    match why {
        FailedOp::WrongKind => "wrong_kind",
        FailedOp::Overflow => "overflow",
        FailedOp::TooLarge => "too_large",
        FailedOp::Other => "other",
    }
}

/// Returns the name of an outcome. `declined` is set if subscribers declined the update, which `outcome` does not show.
pub fn outcome_text(outcome: &Outcome, declined: Option<&Declined>) -> &'static str {
    match outcome {
        _ if declined.is_some() => "declined",
        Outcome::Applied(_) => "applied",
        Outcome::ConditionFailed { .. } => "condition_failed",
        Outcome::Failed {
            why: FailedOp::Other,
            ..
        } => "discarded",
        Outcome::Failed { .. } => "failed",
    }
}

/// Returns the field `outcome`, and depending on it `results`, `failed_index` and `failed`, or `declined`.
pub fn outcome_fields(
    outcome: &Outcome,
    declined: Option<&Declined>,
    not_a_counter: bool,
) -> Map<String, Value> {
    let mut map = Map::new();
    let text = outcome_text(outcome, declined);
    map.insert("outcome".to_string(), json!(text));
    if let Some(declined) = declined {
        map.insert("declined".to_string(), declined_json(declined));
        return map;
    }
    match outcome {
        Outcome::Applied(results) => {
            let expiries = &[];
            map.insert(
                "results".to_string(),
                to_tree(Results { results, expiries }),
            );
        }
        Outcome::ConditionFailed { index } => {
            map.insert("failed_index".to_string(), json!(index));
            if not_a_counter {
                map.insert(
                    "failed".to_string(),
                    json!(failed_text(FailedOp::WrongKind)),
                );
            }
        }
        Outcome::Failed { index, why } => {
            map.insert("failed_index".to_string(), json!(index));
            map.insert("failed".to_string(), json!(failed_text(*why)));
        }
    }
    map
}

pub(super) fn declined_json(declined: &Declined) -> Value {
    json!({
        "cause": cause_text(declined.cause),
        "subscribers": declined.subscribers.iter().map(refusal_json).collect::<Vec<_>>(),
        "more": declined.more,
    })
}

fn cause_text(cause: DeclineCause) -> &'static str {
    match cause {
        DeclineCause::Refused => "refused",
        DeclineCause::TimeOver => "time_over",
        DeclineCause::Cancelled => "cancelled",
        _ => "other",
    }
}

/// `reason` is null if the subscriber did not respond.
fn refusal_json(refusal: &Refusal) -> Value {
    json!({
        "subscriber_id": refusal.subscriber.to_string(),
        "name": refusal.name,
        "reason": (!refusal.reason.is_empty()).then_some(&refusal.reason),
    })
}

/// Converts a request that waits for the consent of subscribers.
pub fn open_update_json(open: &v1::OpenUpdate) -> Value {
    let missing = open.missing.iter().cloned().map(Refusal::from);
    json!({
        "request_id": request_id_json(open.request_id.as_ref()),
        "opened": position_json(pair(open.opened)),
        "left_ms": open.left_ms,
        "willing": open.willing,
        "asked": open.asked,
        "accepted": open.accepted,
        "missing": missing.map(|refusal| refusal_json(&refusal)).collect::<Vec<_>>(),
    })
}

/// Adds the field `conflict`, and hides the outcome that a conflict has suspended.
fn mark_conflict(map: &mut Map<String, Value>, conflict: bool) {
    map.insert("conflict".to_string(), json!(conflict));
    if conflict {
        map.insert("outcome".to_string(), json!("conflict"));
    }
}

pub fn written_json(written: &DetailedWritten) -> Value {
    serde_json::from_slice(&encode_written(written, &[])).expect("the encoder writes JSON")
}

pub fn request_id_json(wire: Option<&v1::RequestId>) -> Value {
    json!(wire.and_then(request_id).map(|id| id.to_string()))
}

pub fn wire_value_json(value: Option<&v1::Value>) -> Value {
    match value.and_then(|value| value.kind.as_ref()) {
        Some(v1::value::Kind::Data(data)) => to_json(data),
        Some(v1::value::Kind::Counter(counter)) => json!({ "counter": counter }),
        None => Value::Null,
    }
}

/// Converts a record's change of one object, with old and new values.
pub fn change_json(change: &v1::ObjectChange) -> Value {
    let components = change.components.iter().map(|component| {
        let mut document = json!({
            "name": to_json(&component.name),
            "old": wire_value_json(component.old.as_ref()),
            "new": wire_value_json(component.new.as_ref()),
        });
        if let Some(added) = component.added {
            document["added"] = json!(added);
        }
        if let Some(length) = component.appended_at {
            document["appended_at"] = json!(length);
        }
        document
    });
    let mut document = json!({
        "key": to_json(&change.key),
        "before": change.before.map(|before| position_json(pair(Some(before)))),
        "components": components.collect::<Vec<_>>(),
    });
    if let Some(at_ms) = change.old_expires_at_ms {
        document["old_expires_at_ms"] = json!(at_ms);
    }
    if let Some(at_ms) = change.expires_at_ms {
        document["expires_at_ms"] = json!(at_ms);
    }
    document
}

/// Converts one object of a read, with the log position and maximum age of the replica that served it.
pub fn found_json(key: &[u8], object: Option<&Object>, response: &Found) -> Value {
    to_tree(found_document(key, object, Expiry::default(), response))
}

/// `across_shards` marks a change that is one shard's part of a transaction, which has `parts` parts.
pub fn event_json(event: &Event, across_shards: bool, parts: Option<u32>) -> Value {
    match event {
        Event::Change(change) => change_event_json(change, across_shards, parts),
        Event::Gap { shard, first } => {
            json!({ "event": "gap", "shard": shard, "first": first.map(position_json) })
        }
        Event::Progress(positions) => {
            let by_shard = positions
                .iter()
                .map(|(shard, position)| (shard.to_string(), position_json(*position)));
            json!({ "event": "progress", "positions": by_shard.collect::<Map<String, Value>>() })
        }
    }
}

fn change_event_json(change: &Change, across_shards: bool, parts: Option<u32>) -> Value {
    let mut document = json!({
        "event": "change",
        "shard": change.shard,
        "pair": position_json(change.pair),
        "request_id": change.request_id.map(|id| id.to_string()),
        "primary_time_ms": change.primary_time_ms,
        "changes": change.changes.iter().map(change_json).collect::<Vec<_>>(),
    });
    // Every change has a request, except the deletion of expired objects.
    if change.request_id.is_none() {
        document["expired"] = json!(true);
    }
    if let Some(parts) = parts {
        document["parts"] = json!(parts);
    }
    if across_shards {
        document["across_shards"] = json!(true);
    }
    document
}

/// Converts a failure, with the same information as a gRPC status and its ErrorInfo.
pub fn failure_json(failure: &Failure) -> Value {
    json!({
        "reason": failure.reason.as_str(),
        "message": failure.message,
        "applied": failure.applied.as_str(),
        "metadata": failure.metadata,
    })
}

/// Names the location in which a request was found.
pub fn location_text(trace: &Trace) -> &'static str {
    match trace.place {
        Where::Unspecified => "unspecified",
        Where::Log => "log",
        Where::Orphan => "orphan",
        Where::Expired => "expired",
    }
}

/// Converts the result of an outcome lookup.
pub fn explained_json(id: RequestId, explained: &Explained) -> Value {
    let traces = &explained.traces;
    let found = traces.found.iter().map(|trace| {
        let fields = |outcome| {
            outcome_fields(
                outcome,
                trace.declined.as_ref(),
                explained.is_not_a_counter(trace),
            )
        };
        let mut map = trace.outcome.as_ref().map(fields).unwrap_or_default();
        mark_conflict(&mut map, explained.is_in_conflict(trace));
        map.insert("where".to_string(), json!(location_text(trace)));
        map.insert("shard".to_string(), json!(trace.shard));
        map.insert("pair".to_string(), position_json(trace.pair));
        map.insert("node".to_string(), json!(trace.node));
        Value::Object(map)
    });
    json!({
        "request_id": id.to_string(),
        "found": found.collect::<Vec<_>>(),
        "unreachable_nodes": traces.unreachable_nodes,
        "unserved_shards": traces.unserved_shards,
        "parts": parts_json(&explained.parts),
        "reasons": explained.reasons,
        "open": explained.open.as_ref().map(open_update_json),
    })
}

/// Converts the fates of a request in the shards of its namespace.
pub fn parts_json(parts: &[Part]) -> Value {
    let part_json = |part: &Part| {
        let fate = match part.fate() {
            Fate::Applied => "applied",
            Fate::Conflict => "conflict",
            Fate::Discarded => "discarded",
            Fate::Failed => "failed",
            Fate::Unreachable => "unreachable",
            Fate::InProgress => "in_progress",
            _ => "unknown",
        };
        json!({ "shard": part.shard, "fate": fate })
    };
    parts.iter().map(part_json).collect()
}
