//! Formats records of the request log as JSON, and objects, outcomes, records and changes as short texts for tables.

pub use understudy_client::object::request_id;
pub use understudy_wire::json::{
    failed_text, object_json, outcome_text, position_from_json, position_json, request_id_json,
    written_json,
};

use super::bytes::to_text;
use super::output::Rows;
use crate::expiry_change::expiry_change_text;
use serde_json::{Value, json};
use understudy_client::object::{is_not_a_counter, pair};
use understudy_client::proto::large_file::is_part;
use understudy_client::{
    Declined, Expiry, LogPosition, Object, OpResult, Outcome, Value as ObjectValue, Written, v1,
};
use understudy_runtime::clock::utc;
use understudy_wire::json::{change_json, level_text, outcome_fields, to_json, wire_value_json};

pub fn value_text(value: &ObjectValue) -> String {
    match value {
        ObjectValue::Data(data) => to_text(data),
        ObjectValue::Counter(counter) => counter.to_string(),
    }
}

/// Formats all components of an object in one line.
pub fn object_text(object: &Object) -> String {
    if let Some(file) = object.large_file() {
        let (bytes, parts, hash) = (file.bytes, file.parts(), file.hash);
        return format!("a file of {bytes} bytes, in {parts} parts, SHA-256 {hash}");
    }
    match object.components.as_slice() {
        [part] if is_part(&object.key) => match &part.value {
            ObjectValue::Data(data) => format!("{} bytes of a file", data.len()),
            other => value_text(other),
        },
        [plain] if plain.name.is_empty() => value_text(&plain.value),
        components => {
            let formatted = components.iter().map(|component| {
                format!(
                    "{}={}",
                    to_text(&component.name),
                    value_text(&component.value)
                )
            });
            formatted.collect::<Vec<_>>().join(" ")
        }
    }
}

/// Formats the remaining time, or the expiry time if the node did not know the remaining time.
pub fn expiry_text(expiry: Expiry) -> String {
    match expiry.ttl {
        Some(ttl) => format!("expires in {} ms", ttl.as_millis()),
        None => format!("expires at {}", utc(expiry.at_ms)),
    }
}

/// Formats the last cell of an object's row. The expiry has no column, because most tables have no expiring object.
pub fn position_and_expiry_text(position: LogPosition, expiry: Option<Expiry>) -> String {
    match expiry {
        Some(expiry) => format!("{position} ({})", expiry_text(expiry)),
        None => position.to_string(),
    }
}

/// Adds `expires_at_ms` and `ttl_ms` to the document of an object that expires.
pub fn add_expiry_fields(document: &mut Value, expiry: Option<Expiry>) {
    let Some(expiry) = expiry else { return };
    document["expires_at_ms"] = json!(expiry.at_ms);
    if let Some(ttl) = expiry.ttl {
        document["ttl_ms"] = json!(ttl.as_millis() as u64);
    }
}

/// Formats the result of `op`. Only the operation distinguishes an absent object from an addition without a result.
pub fn result_text(result: &OpResult, op: Option<&v1::Op>) -> String {
    let is_get = op.is_some_and(|op| matches!(op.kind, Some(v1::op::Kind::Get(_))));
    match result {
        OpResult::Existed(true) => "existed".to_string(),
        OpResult::Existed(false) => "new".to_string(),
        OpResult::Counter(counter) => counter.to_string(),
        OpResult::Length(length) => format!("{length} bytes"),
        OpResult::Object(Some(object)) => object_text(object),
        OpResult::Object(None) if is_get => "absent".to_string(),
        OpResult::Object(None) => "-".to_string(),
    }
}

pub fn written_rows(written: &Written) -> Rows {
    let mut rows = Rows::new([
        "OUTCOME",
        "PAIR",
        "LEVEL",
        "COPIES",
        "DUPLICATE",
        "REQUEST ID",
    ]);
    rows.row([
        match written.conflict {
            true => "conflict".to_string(),
            false => outcome_text(&written.outcome, written.declined.as_ref()).to_string(),
        },
        written.pair.to_string(),
        level_text(written.level).to_string(),
        written.copies_durable.to_string(),
        yes_no(written.duplicate),
        written.request_id.to_string(),
    ]);
    rows
}

pub fn yes_no(it: bool) -> String {
    if it { "yes" } else { "no" }.to_string()
}

/// Returns the text, or a dash if it is empty.
pub fn or_dash(text: impl Into<String>) -> String {
    let text = text.into();
    if text.is_empty() {
        "-".to_string()
    } else {
        text
    }
}

fn wire_value_text(value: Option<&v1::Value>) -> String {
    match value.and_then(|value| value.kind.as_ref()) {
        Some(v1::value::Kind::Data(data)) => to_text(data),
        Some(v1::value::Kind::Counter(counter)) => counter.to_string(),
        None => "absent".to_string(),
    }
}

/// Formats each changed component as `key.name: old -> new`, `key.name: +5` or `key.name: + appended`, followed by a new
/// expiry time. The text is empty if the record only read the object.
pub fn change_text(change: &v1::ObjectChange) -> String {
    let formatted = change.components.iter().map(|component| {
        let name = match component.name.is_empty() {
            true => to_text(&change.key),
            false => format!("{}.{}", to_text(&change.key), to_text(&component.name)),
        };
        let (old, new) = (component.old.as_ref(), component.new.as_ref());
        match (component.added, component.appended_at) {
            (Some(added), _) => format!("{name}: {added:+}"),
            (None, Some(_)) => format!("{name}: + {}", wire_value_text(new)),
            (None, None) => format!(
                "{name}: {} -> {}",
                wire_value_text(old),
                wire_value_text(new)
            ),
        }
    });
    let expiry = expiry_change_text(change);
    let expiry = expiry.map(|text| format!("{}: {text}", to_text(&change.key)));
    formatted.chain(expiry).collect::<Vec<_>>().join(", ")
}

/// Formats the changes of a record in one line, skipping empty ones.
pub fn changes_text(changes: &[v1::ObjectChange]) -> String {
    let texts = changes.iter().map(change_text);
    let texts: Vec<String> = texts.filter(|text| !text.is_empty()).collect();
    texts.join(", ")
}

pub fn op_json(op: &v1::Op) -> Value {
    use v1::op::Kind;
    match &op.kind {
        Some(Kind::Put(op)) => {
            json!({ "op": "put", "key": to_json(&op.key), "value": to_json(&op.value) })
        }
        Some(Kind::Delete(op)) => json!({ "op": "delete", "key": to_json(&op.key) }),
        Some(Kind::SetComponent(op)) => json!({
            "op": "set", "key": to_json(&op.key), "name": to_json(&op.name), "value": to_json(&op.value)
        }),
        Some(Kind::RemoveComponent(op)) => json!({
            "op": "remove", "key": to_json(&op.key), "name": to_json(&op.name)
        }),
        Some(Kind::Add(op)) if op.no_result => json!({
            "op": "add", "key": to_json(&op.key), "name": to_json(&op.name), "delta": op.delta, "no_result": true
        }),
        Some(Kind::Add(op)) => json!({
            "op": "add", "key": to_json(&op.key), "name": to_json(&op.name), "delta": op.delta
        }),
        Some(Kind::Append(op)) => json!({
            "op": "append", "key": to_json(&op.key), "name": to_json(&op.name), "value": to_json(&op.data)
        }),
        Some(Kind::Get(op)) => json!({ "op": "get", "key": to_json(&op.key) }),
        Some(Kind::Expire(op)) => expire_json(op),
        None => Value::Null,
    }
}

/// Formats the operation as `txn` reads it.
fn expire_json(op: &v1::op::Expire) -> Value {
    let mut document = json!({ "op": "expire", "key": to_json(&op.key) });
    match op.at_ms {
        0 => document["after_ms"] = json!(op.after_ms),
        at_ms => document["at_ms"] = json!(at_ms),
    }
    if op.only_if_unset {
        document["only_if_unset"] = json!(true);
    }
    document
}

fn condition_json(condition: &v1::Precondition) -> Value {
    use v1::precondition::Kind;
    let key = to_json(&condition.key);
    match &condition.kind {
        Some(Kind::Absent(true)) => json!({ "if": "absent", "key": key }),
        Some(Kind::Absent(false)) => json!({ "if": "present", "key": key }),
        Some(Kind::Pair(wire)) => {
            json!({ "if": "pair", "key": key, "pair": position_json(pair(Some(*wire))) })
        }
        Some(Kind::Component(held)) => json!({
            "if": "value", "key": key, "name": to_json(&held.name), "value": wire_value_json(held.value.as_ref())
        }),
        Some(Kind::AtLeast(counter)) => json!({
            "if": "at_least", "key": key, "name": to_json(&counter.name), "bound": counter.bound
        }),
        Some(Kind::AtMost(counter)) => json!({
            "if": "at_most", "key": key, "name": to_json(&counter.name), "bound": counter.bound
        }),
        None => Value::Null,
    }
}

pub fn kind_text(kind: v1::log_record::Kind) -> &'static str {
    use v1::log_record::Kind;
    match kind {
        Kind::Unspecified => "unspecified",
        Kind::Request => "request",
        Kind::EpochStart => "epoch_start",
        Kind::Expiry => "expiry",
        Kind::Conflict => "conflict",
        Kind::RecordedAgain => "recorded_again",
        Kind::Discarded => "discarded",
        Kind::Subscribers => "subscribers",
        Kind::Opened => "opened",
        Kind::Expired => "expired",
        Kind::Merged => "merged",
    }
}

/// Returns the record's outcome, with the subscribers that declined it, if any.
fn outcome_of(record: &v1::LogRecord) -> Option<(Outcome, Option<Declined>)> {
    let wire = record.outcome.clone()?;
    let declined = Declined::of(&wire);
    Some((Outcome::try_from(wire).ok()?, declined))
}

/// Returns the outcome that a merged request has on this branch.
fn merged_outcome_of(record: &v1::LogRecord) -> Option<Outcome> {
    Outcome::try_from(record.merged_outcome.clone()?).ok()
}

/// Formats both results of a merged request.
fn merged_text(record: &v1::LogRecord) -> Option<String> {
    let merged = merged_outcome_of(record)?;
    let (original, _) = outcome_of(record)?;
    let results = |outcome: &Outcome| match outcome {
        Outcome::Applied(results) => {
            let text = |(index, result)| result_text(result, record.ops.get(index));
            let texts: Vec<String> = results.iter().enumerate().map(text).collect();
            texts.join(", ")
        }
        other => outcome_text(other, None).to_string(),
    };
    let (original, merged) = (results(&original), results(&merged));
    Some(format!("(returned: {original}; after the merge: {merged})"))
}

pub fn record_json(record: &v1::LogRecord) -> Value {
    let outcome = outcome_of(record);
    let not_a_counter = record.outcome.as_ref().is_some_and(is_not_a_counter);
    let outcome = outcome.map(|(outcome, by)| outcome_fields(&outcome, by.as_ref(), not_a_counter));
    let mut document = json!({
        "shard_id": record.shard,
        "pair": position_json(pair(record.pair)),
        "previous_epoch_start": record.previous_epoch_start.map(|start| position_json(pair(Some(start)))),
        "kind": kind_text(record.kind()),
        "request_id": request_id_json(record.request_id.as_ref()),
        "primary_time_ms": record.primary_time_ms,
        "ops": record.ops.iter().map(op_json).collect::<Vec<_>>(),
        "conditions": record.preconditions.iter().map(condition_json).collect::<Vec<_>>(),
        "outcome": outcome.map(Value::Object),
        "changes": record.changes.iter().map(change_json).collect::<Vec<_>>(),
        "checksum": format!("{:016x}", record.checksum),
        "resolves": record.resolves.as_ref().and_then(conflict_json),
    });
    if record.across_shards {
        document["across_shards"] = json!(true);
    }
    if let Some(parts) = record.parts {
        document["parts"] = json!(parts);
    }
    if let Some(merged) = merged_outcome_of(record) {
        document["merged_outcome"] = Value::Object(outcome_fields(&merged, None, false));
    }
    document
}

/// Formats the conflict that a request resolves. The shard is omitted, because it is the record's shard.
fn conflict_json(wire: &v1::ConflictId) -> Option<Value> {
    let id = wire.request_id.as_ref().and_then(request_id)?;
    Some(json!({ "request_id": id.to_string(), "cut_off": position_json(pair(wire.cut_off)) }))
}

/// Formats the number of a transaction's parts, to follow the mark of a part.
pub fn parts_suffix(parts: Option<u32>) -> String {
    parts.map_or_else(String::new, |parts| format!(" parts={parts}"))
}

/// Formats a record in one line: log position, kind, request id, outcome and changes.
pub fn record_text(record: &v1::LogRecord) -> String {
    let id = record.request_id.as_ref().and_then(request_id);
    let outcome = outcome_of(record);
    let outcome = outcome.map_or("", |(outcome, by)| outcome_text(&outcome, by.as_ref()));
    let across_shards = if record.across_shards {
        format!("across_shards{}", parts_suffix(record.parts))
    } else {
        String::new()
    };
    let parts = [
        pair(record.pair).to_string(),
        kind_text(record.kind()).to_string(),
        id.map(|id| id.to_string()).unwrap_or_default(),
        across_shards,
        outcome.to_string(),
        changes_text(&record.changes),
        merged_text(record).unwrap_or_default(),
    ];
    parts
        .into_iter()
        .filter(|part| !part.is_empty())
        .collect::<Vec<_>>()
        .join("  ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_client::v1::{ComponentChange, value::Kind};

    #[test]
    fn only_a_change_to_the_expiry_time_is_shown() {
        let text = |old_expires_at_ms, expires_at_ms, components: &[ComponentChange]| {
            change_text(&v1::ObjectChange {
                key: "k".into(),
                components: components.to_vec(),
                old_expires_at_ms,
                expires_at_ms,
                ..v1::ObjectChange::default()
            })
        };
        let added = [ComponentChange {
            added: Some(1),
            ..ComponentChange::default()
        }];
        let removed = [ComponentChange {
            old: Some(v1::Value {
                kind: Some(Kind::Counter(4)),
            }),
            ..ComponentChange::default()
        }];
        let expires = format!("k: expires at {}", utc(9_000));
        assert_eq!(text(None, None, &[]), "");
        assert_eq!(text(Some(1_000), Some(9_000), &[]), expires);
        assert_eq!(text(None, Some(9_000), &added), format!("k: +1, {expires}"));
        assert_eq!(text(Some(9_000), Some(9_000), &added), "k: +1");
        assert_eq!(text(Some(9_000), None, &[]), "k: no longer expires");
        assert_eq!(text(Some(9_000), None, &removed), "k: 4 -> absent");
    }

    #[test]
    fn an_expire_operation_is_printed_as_txn_reads_it() {
        use understudy_wire::json::{Line, parse};
        let times = [(0, 0, false), (5, 0, true), (0, 7, false)];
        for (after_ms, at_ms, only_if_unset) in times {
            let kind = Some(v1::op::Kind::Expire(v1::op::Expire {
                key: "k".into(),
                after_ms,
                only_if_unset,
                at_ms,
            }));
            let op = v1::Op { kind };
            assert_eq!(parse(&op_json(&op).to_string()), Ok(Line::Op(op)));
        }
    }

    #[test]
    fn a_merged_record_shows_both_results() {
        let counter = |counter| v1::Outcome {
            status: v1::outcome::Status::Applied.into(),
            results: vec![v1::OpResult {
                kind: Some(v1::op_result::Kind::Counter(counter)),
            }],
            ..v1::Outcome::default()
        };
        let record = v1::LogRecord {
            kind: v1::log_record::Kind::Merged.into(),
            outcome: Some(counter(5)),
            merged_outcome: Some(counter(12)),
            ..v1::LogRecord::default()
        };
        let text = record_text(&record);
        let expected = "merged  applied  (returned: 5; after the merge: 12)";
        assert!(text.ends_with(expected), "{text}");
        let document = record_json(&record);
        assert_eq!(document["outcome"]["results"][0]["counter"], 5);
        assert_eq!(document["merged_outcome"]["results"][0]["counter"], 12);
        let plain = record_json(&v1::LogRecord::default());
        assert_eq!(plain.get("merged_outcome"), None);
    }

    #[test]
    fn additions_and_appends_are_formatted() {
        let held = |text: &'static [u8]| v1::Value {
            kind: Some(Kind::Data(text.into())),
        };
        let component = |name: &'static [u8]| ComponentChange {
            name: name.into(),
            ..ComponentChange::default()
        };
        let change = v1::ObjectChange {
            key: "k".into(),
            components: vec![
                ComponentChange {
                    added: Some(-3),
                    ..component(b"n")
                },
                ComponentChange {
                    appended_at: Some(4),
                    new: Some(held(b"more")),
                    ..component(b"log")
                },
                ComponentChange {
                    new: Some(held(b"v")),
                    ..component(b"")
                },
            ],
            ..v1::ObjectChange::default()
        };
        assert_eq!(
            change_text(&change),
            "k.n: -3, k.log: + more, k: absent -> v"
        );
        let formatted = change_json(&change);
        assert_eq!(formatted["components"][0]["added"], -3);
        assert_eq!(formatted["components"][1]["appended_at"], 4);
        assert_eq!(formatted["components"][2].get("added"), None);
    }
}
