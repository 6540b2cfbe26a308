//! Converts objects and the outcomes of requests into the responses to clients.

use crate::ids::{log_position, subscriber_id};
use bytes::Bytes;
use std::sync::Arc;
use understudy_proto::{NodeId, ShardId, v1};
use understudy_protocol::declined::{DeclineCause, Declined, Refusal};
use understudy_protocol::dedup::Fate;
use understudy_protocol::object::{Object, Value};
use understudy_protocol::outcome::{FailedOp, OpResult, Outcome};
use understudy_protocol::shard::ShardReadResponse;
use understudy_protocol::shard::effect::{DurabilityLevel, WriteResponse};

pub fn value(value: &Value) -> v1::Value {
    v1::Value {
        kind: Some(match value {
            Value::Data(data) => v1::value::Kind::Data(data.clone()),
            Value::Counter(counter) => v1::value::Kind::Counter(*counter),
        }),
    }
}

/// Converts an object. `ttl_ms` stays unset, because it needs the managers' time.
pub fn object(key: &Bytes, mut object: Object) -> v1::Object {
    let expires_at_ms = object.expires_at_ms();
    let visible = object.visible_components().len();
    object.components.truncate(visible);
    let component = |component: understudy_protocol::object::Component| v1::Component {
        value: Some(value(&component.value)),
        name: component.name,
        pair: Some(log_position(component.pair)),
    };
    v1::Object {
        key: key.clone(),
        pair: Some(log_position(object.last.pair)),
        components: object.components.into_iter().map(component).collect(),
        expires_at_ms,
        ttl_ms: None,
    }
}

pub fn object_or_absent(key: &Bytes, found: Option<Object>) -> v1::ObjectOrAbsent {
    v1::ObjectOrAbsent {
        object: found.map(|found| object(key, found)),
    }
}

/// Converts the result of a write that `node` ran. `keys` are as for [`outcome`].
pub fn execute_response(
    response: WriteResponse,
    keys: &[Bytes],
    shard: ShardId,
    node: NodeId,
) -> v1::ExecuteResponse {
    v1::ExecuteResponse {
        outcome: Some(current_outcome(response.outcome, response.fate, keys)),
        pair: Some(log_position(response.pair)),
        shard: shard.0,
        duplicate: response.duplicate,
        conflict: response.fate == Fate::InConflict,
        copies_durable: response.copies_durable,
        level: level(response.level) as i32,
        primary_node: node.0,
        primary_address: String::new(),
    }
}

pub(crate) fn level(level: DurabilityLevel) -> v1::Level {
    match level {
        DurabilityLevel::Primary => v1::Level::Primary,
        DurabilityLevel::Copies => v1::Level::Copies,
        DurabilityLevel::InSync => v1::Level::InSync,
    }
}

/// Converts the result of a read of `keys` that `node` served. `ttl_ms` stays unset, as in [`object`].
pub fn read_response(
    response: ShardReadResponse,
    keys: &[Bytes],
    shard: ShardId,
    node: NodeId,
) -> v1::ReadResponse {
    let age_ms = age_ms(&response);
    let objects = keys.iter().zip(response.objects);
    v1::ReadResponse {
        objects: objects
            .map(|(key, found)| object_or_absent(key, found))
            .collect(),
        token: Some(log_position(response.token)),
        shard: shard.0,
        node: node.0,
        age_ms,
    }
}

/// The age is rounded up, so that the data never appears fresher than it is.
pub(crate) fn age_ms(response: &ShardReadResponse) -> Option<u64> {
    response.age.map(|age| age.0.div_ceil(1_000))
}

/// Converts an outcome. `keys` has the key of each operation, for the objects that the request read.
pub fn outcome(outcome: Outcome, keys: &[Bytes]) -> v1::Outcome {
    use v1::outcome::{FailedOp as Why, Status};
    let mut out = v1::Outcome::default();
    match outcome {
        Outcome::Applied(results) => {
            out.set_status(Status::Applied);
            out.results = results
                .into_iter()
                .enumerate()
                .map(|(at, result)| op_result(result, keys.get(at)))
                .collect();
        }
        Outcome::ConditionFailed(index) => {
            out.set_status(Status::ConditionFailed);
            out.failed_index = index;
        }
        Outcome::NotACounter(index) => {
            out.set_status(Status::ConditionFailed);
            out.failed_index = index;
            out.set_failed(Why::WrongKind);
        }
        Outcome::Failed(index, why) => {
            out.set_status(Status::Failed);
            out.failed_index = index;
            out.set_failed(match why {
                FailedOp::WrongKind => Why::WrongKind,
                FailedOp::Overflow => Why::Overflow,
                FailedOp::TooLarge => Why::TooLarge,
            });
        }
        Outcome::Declined(why) => {
            out.set_status(Status::Declined);
            out.declined = Some(declined(*why));
        }
    }
    out
}

/// Like [`outcome`], but reports a discarded write as failed, so that no client takes it for applied.
pub fn current_outcome(stored: Outcome, fate: Fate, keys: &[Bytes]) -> v1::Outcome {
    match (stored, fate) {
        (Outcome::Applied(_), Fate::Discarded) => v1::Outcome {
            status: v1::outcome::Status::Failed as i32,
            discarded: true,
            ..v1::Outcome::default()
        },
        (stored, _) => outcome(stored, keys),
    }
}

fn declined(declined: Declined) -> v1::Declined {
    use v1::declined::Cause;
    let cause = match declined.cause {
        DeclineCause::Refused => Cause::Refused,
        DeclineCause::TimeOver => Cause::TimeOver,
        DeclineCause::Cancelled => Cause::Cancelled,
    };
    let refusal = |refusal: Refusal| v1::Refusal {
        subscriber_id: subscriber_id(refusal.subscriber),
        name: refusal.name,
        reason: refusal.reason,
    };
    v1::Declined {
        cause: cause.into(),
        subscribers: declined.subscribers.into_iter().map(refusal).collect(),
        more: declined.unlisted,
    }
}

fn op_result(result: OpResult, key: Option<&Bytes>) -> v1::OpResult {
    use v1::op_result::Kind;
    let kind = match result {
        OpResult::Existed(existed) => Kind::Existed(existed),
        OpResult::Counter(counter) => Kind::Counter(counter),
        OpResult::Length(length) => Kind::Length(length),
        OpResult::Object(found) => {
            let found = found.map(Arc::unwrap_or_clone);
            let mut found = object_or_absent(key.unwrap_or(&Bytes::new()), found);
            found.object.iter_mut().for_each(omit_unknown_positions);
            Kind::Object(found)
        }
    };
    v1::OpResult { kind: Some(kind) }
}

/// A participant of a transaction computes its results before its record has a position, and uses zero instead.
fn omit_unknown_positions(object: &mut v1::Object) {
    let of_components = object.components.iter_mut().map(|it| &mut it.pair);
    for position in of_components.chain([&mut object.pair]) {
        position.take_if(|it| *it == v1::Pair::default());
    }
}
