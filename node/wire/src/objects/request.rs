//! Validates and converts clients' requests on objects.
//!
//! Requests are validated against the limits here, so that nothing malformed or oversized reaches a shard. Errors name
//! fields as the `.proto` files do.

use crate::ids::{to_conflict_id, to_log_position};
use crate::log_record;
use bytes::Bytes;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{
    COMPONENT_NAME_BYTES_MAX, EXPIRES_AT_MS_MAX, KEY_BYTES_MAX, NAME_BYTES_MAX,
    OPS_PER_REQUEST_MAX, REQUEST_BYTES_MAX, RESOLUTION_OPS_MAX, TTL_MS_MAX, VALUE_BYTES_MAX,
};
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::v1;
use understudy_protocol::computed::Call;
use understudy_protocol::object::Value;
use understudy_protocol::record::conflict::{ConflictRef, is_reserved};
use understudy_protocol::request::{Op, Precondition};
use understudy_protocol::transaction;

#[inline]
pub fn check_key(field: &str, key: &[u8]) -> Result<(), Failure> {
    if key.is_empty() {
        return Err(Failure::field(field, "a key has at least one byte"));
    }
    if is_reserved(key) {
        return Err(Failure::field(
            field,
            "keys that begin with two bytes ff are reserved",
        ));
    }
    check_size(field, key.len(), KEY_BYTES_MAX)
}

#[inline]
fn check_size(field: &str, size: usize, limit: usize) -> Result<(), Failure> {
    if size > limit {
        Err(Failure::too_large(field, size, limit))
    } else {
        Ok(())
    }
}

/// The validated operations and preconditions of a request, with the index of the shard that runs it.
pub struct Content {
    pub ops: Vec<Op>,
    pub preconditions: Vec<Precondition>,
    pub shard_index: u32,
}

/// Validates and converts the content of a request. `may_span` allows keys of several shards.
///
/// The lists are emptied, and keep their capacity. After `CROSS_SHARD` they are intact, so that the caller can try again
/// with newer tables.
pub fn to_content(
    wire_ops: &mut Vec<v1::Op>,
    wire_conditions: &mut Vec<v1::Precondition>,
    requested_shard: Option<u32>,
    shards: u32,
    may_span: bool,
) -> Result<Content, Failure> {
    if wire_ops.is_empty() {
        return Err(Failure::field(
            "ops",
            "a request has at least one operation",
        ));
    }
    let (ops, preconditions) = to_op_lists(wire_ops, wire_conditions, OPS_PER_REQUEST_MAX)?;
    // `to_resolution` lacks this check, because a resolution repeats the operations of a stored record.
    for op in &ops {
        if let Op::Expire { at_ms, .. } = op {
            crate::check_unix_ms("ops.at_ms", *at_ms)?;
        }
    }
    let keys = ops
        .iter()
        .map(Op::key)
        .chain(preconditions.iter().map(Precondition::key));
    let (shard_index, spans_shards) = match shard_of_keys(keys, requested_shard, shards, may_span) {
        Ok(found) => found,
        Err(failure) => {
            wire_ops.extend(ops.into_iter().map(log_record::op));
            wire_conditions.extend(preconditions.into_iter().map(log_record::precondition));
            return Err(failure);
        }
    };
    if spans_shards {
        transaction::check_size(&ops, &preconditions, shards)?;
    }
    Ok(Content {
        ops,
        preconditions,
        shard_index,
    })
}

/// Rejects a prefix that is longer than any key, because it could match nothing.
pub fn check_prefix(field: &str, prefix: &[u8]) -> Result<(), Failure> {
    check_size(field, prefix.len(), KEY_BYTES_MAX)
}

/// Validates and converts the resolution of a conflict. It may have no operations, and has to name its shard.
pub fn to_resolution(
    ops: &mut Vec<v1::Op>,
    preconditions: &mut Vec<v1::Precondition>,
    requested_shard: Option<u32>,
    shards: u32,
) -> Result<Content, Failure> {
    let no_shard = || {
        Failure::field(
            "shard",
            "a resolution has to name the shard of its conflict",
        )
    };
    let shard_index = requested_shard.filter(|index| *index < shards);
    let shard_index = shard_index.ok_or_else(no_shard)?;
    // The limit allows for all operations of the orphaned request, plus a condition for each of its objects.
    let (ops, preconditions) = to_op_lists(ops, preconditions, RESOLUTION_OPS_MAX)?;
    let keys = ops
        .iter()
        .map(Op::key)
        .chain(preconditions.iter().map(Precondition::key));
    let mut keys = keys.peekable();
    if keys.peek().is_some() {
        shard_of_keys(keys, requested_shard, shards, false)?;
    }
    Ok(Content {
        ops,
        preconditions,
        shard_index,
    })
}

/// Returns the function that the primary is to run, if the request has one, and the index of its shard.
pub fn to_call(request: &v1::ExecuteRequest, shards: u32) -> Result<Option<(Call, u32)>, Failure> {
    let Some(call) = &request.call else {
        return Ok(None);
    };
    let is_alone = request.ops.is_empty()
        && request.preconditions.is_empty()
        && request.resolves.is_none()
        && request.consent_ms == 0;
    if !is_alone {
        let why = "a function cannot be combined with operations, conditions, a conflict or a time for consent";
        return Err(Failure::field("call", why));
    }
    check_size("call.function", call.function.len(), NAME_BYTES_MAX)?;
    check_size("call.input", call.input.len(), REQUEST_BYTES_MAX)?;
    let shard = request.shard.filter(|index| *index < shards);
    let no_shard = || Failure::field("shard", "a request with a function has to name its shard");
    let call = Call {
        function: call.function.clone(),
        input: call.input.clone(),
        first_attempt: call.first_attempt,
    };
    Ok(Some((call, shard.ok_or_else(no_shard)?)))
}

/// Converts the reference to the conflict that a request resolves.
pub fn to_conflict_ref(resolution: v1::Resolution) -> Result<ConflictRef, Failure> {
    let conflict = resolution.conflict;
    let (request, cut_off) = to_conflict_id("resolves.conflict", conflict)?;
    Ok(ConflictRef {
        request,
        orphan: cut_off,
        position: to_log_position(resolution.shown),
    })
}

fn to_op_lists(
    ops: &mut Vec<v1::Op>,
    preconditions: &mut Vec<v1::Precondition>,
    count_max: usize,
) -> Result<(Vec<Op>, Vec<Precondition>), Failure> {
    let count = ops.len().max(preconditions.len());
    check_size("ops", count, count_max)?;
    let ops = convert_all(ops, to_op)?;
    let preconditions = convert_all(preconditions, to_precondition)?;
    check_size("ops", ops.iter().map(Op::size).sum(), REQUEST_BYTES_MAX)?;
    Ok((ops, preconditions))
}

/// Moves the converted elements into a list of exactly their number.
#[inline]
fn convert_all<T, U>(
    list: &mut Vec<T>,
    convert: impl Fn(T) -> Result<U, Failure>,
) -> Result<Vec<U>, Failure> {
    if list.is_empty() {
        return Ok(Vec::new());
    }
    let mut converted = Vec::with_capacity(list.len());
    for element in list.drain(..) {
        converted.push(convert(element)?);
    }
    Ok(converted)
}

/// Returns the index of the shard that runs a request with these keys, and whether they are in several shards. Those need
/// `may_span`, and go to the shard of the smallest key. Fails if another shard is requested.
pub fn shard_of_keys<'a>(
    mut keys: impl Iterator<Item = &'a Bytes>,
    requested: Option<u32>,
    shards: u32,
    may_span: bool,
) -> Result<(u32, bool), Failure> {
    let no_key = || Failure::field("keys", "at least one key is needed");
    let mut smallest = keys.next().ok_or_else(no_key)?;
    let (mut shard, mut spans_shards) = (shard_index(smallest, shards), false);
    let mut previous = smallest;
    for key in keys.filter(|key| std::mem::replace(&mut previous, *key) != *key) {
        let index = shard_index(key, shards);
        spans_shards |= index != shard;
        if may_span && key < smallest {
            (smallest, shard) = (key, index);
        }
    }
    if spans_shards && !may_span {
        let message = "the keys of one request have to be in one shard; give them a common {tag}";
        return Err(Failure::no(Reason::CrossShard, message));
    }
    match requested {
        Some(requested) if requested != shard => {
            let what = match spans_shards {
                true => "the smallest key is",
                false => "the keys are",
            };
            let message = format!("{what} in shard {shard}, not {requested}; leave it out");
            Err(Failure::field("shard", message))
        }
        _ => Ok((shard, spans_shards)),
    }
}

/// Returns the key of an operation that has not been validated yet.
pub fn key_of(op: &v1::Op) -> Option<&Bytes> {
    use v1::op::Kind;
    Some(match op.kind.as_ref()? {
        Kind::Put(op) => &op.key,
        Kind::Delete(op) => &op.key,
        Kind::SetComponent(op) => &op.key,
        Kind::RemoveComponent(op) => &op.key,
        Kind::Add(op) => &op.key,
        Kind::Append(op) => &op.key,
        Kind::Get(op) => &op.key,
        Kind::Expire(op) => &op.key,
    })
}

fn to_op(op: v1::Op) -> Result<Op, Failure> {
    use v1::op::Kind;
    let kind = op
        .kind
        .ok_or_else(|| Failure::field("ops.kind", "an operation needs a kind"))?;
    let op = match kind {
        Kind::Put(op) => Op::Put {
            key: op.key,
            value: op.value,
        },
        Kind::Delete(op) => Op::Delete { key: op.key },
        Kind::SetComponent(op) => Op::SetComponent {
            key: op.key,
            name: op.name,
            value: op.value,
        },
        Kind::RemoveComponent(op) => Op::RemoveComponent {
            key: op.key,
            name: op.name,
        },
        Kind::Add(op) => Op::Add {
            key: op.key,
            name: op.name,
            delta: op.delta,
            no_result: op.no_result,
        },
        Kind::Append(op) => Op::Append {
            key: op.key,
            name: op.name,
            data: op.data,
        },
        Kind::Get(op) => Op::Get { key: op.key },
        Kind::Expire(op) => to_expire(op)?,
    };
    check_key("ops.key", op.key())?;
    match &op {
        Op::Put { value, .. } => check_size("ops.value", value.len(), VALUE_BYTES_MAX)?,
        Op::SetComponent { name, value, .. } => {
            check_size("ops.name", name.len(), COMPONENT_NAME_BYTES_MAX)?;
            check_size("ops.value", value.len(), VALUE_BYTES_MAX)?;
        }
        Op::Append { name, data, .. } => {
            check_size("ops.name", name.len(), COMPONENT_NAME_BYTES_MAX)?;
            check_size("ops.data", data.len(), VALUE_BYTES_MAX)?;
        }
        Op::RemoveComponent { name, .. } | Op::Add { name, .. } => {
            check_size("ops.name", name.len(), COMPONENT_NAME_BYTES_MAX)?;
        }
        Op::Delete { .. } | Op::Get { .. } | Op::Expire { .. } => {}
    }
    Ok(op)
}

fn to_expire(op: v1::op::Expire) -> Result<Op, Failure> {
    if op.after_ms > TTL_MS_MAX {
        let why = format!("a time to live is at most {TTL_MS_MAX} ms (100 years)");
        return Err(Failure::field("ops.after_ms", why));
    }
    if op.at_ms > EXPIRES_AT_MS_MAX {
        let why =
            format!("an expiry time is at most {EXPIRES_AT_MS_MAX} ms since 1970 (the year 9999)");
        return Err(Failure::field("ops.at_ms", why));
    }
    if op.after_ms != 0 && op.at_ms != 0 {
        return Err(Failure::field(
            "ops.at_ms",
            "cannot be combined with after_ms",
        ));
    }
    if op.only_if_unset && op.after_ms == 0 && op.at_ms == 0 {
        return Err(Failure::field(
            "ops.only_if_unset",
            "needs after_ms or at_ms",
        ));
    }
    Ok(Op::Expire {
        key: op.key,
        after_ms: op.after_ms,
        at_ms: op.at_ms,
        only_if_unset: op.only_if_unset,
    })
}

fn to_precondition(precondition: v1::Precondition) -> Result<Precondition, Failure> {
    use v1::precondition::Kind;
    let key = precondition.key;
    check_key("preconditions.key", &key)?;
    let kind = precondition
        .kind
        .ok_or_else(|| Failure::field("preconditions.kind", "a precondition needs a kind"))?;
    Ok(match kind {
        Kind::Pair(position) => Precondition::WrittenAt {
            key,
            position: to_log_position(Some(position)),
        },
        Kind::Absent(absent) => Precondition::Absent { key, absent },
        Kind::Component(component) => {
            check_size(
                "preconditions.name",
                component.name.len(),
                COMPONENT_NAME_BYTES_MAX,
            )?;
            let value = component
                .value
                .and_then(to_value)
                .ok_or_else(|| Failure::field("preconditions.value", "a value needs a kind"))?;
            check_size("preconditions.value", value.size(), VALUE_BYTES_MAX)?;
            Precondition::ComponentValue {
                key,
                name: component.name,
                value,
            }
        }
        Kind::AtLeast(counter) => {
            let (name, bound) = to_counter_bound(counter)?;
            Precondition::AtLeast { key, name, bound }
        }
        Kind::AtMost(counter) => {
            let (name, bound) = to_counter_bound(counter)?;
            Precondition::AtMost { key, name, bound }
        }
    })
}

fn to_counter_bound(counter: v1::precondition::CounterBound) -> Result<(Bytes, i64), Failure> {
    let size = counter.name.len();
    check_size("preconditions.name", size, COMPONENT_NAME_BYTES_MAX)?;
    Ok((counter.name, counter.bound))
}

fn to_value(value: v1::Value) -> Option<Value> {
    Some(match value.kind? {
        v1::value::Kind::Data(data) => Value::Data(data),
        v1::value::Kind::Counter(counter) => Value::Counter(counter),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expiry_time_in_seconds_is_refused_only_in_a_new_request() {
        let ops = |at_ms| {
            let expire = v1::op::Expire {
                key: "k".into(),
                at_ms,
                ..v1::op::Expire::default()
            };
            vec![v1::Op {
                kind: Some(v1::op::Kind::Expire(expire)),
            }]
        };
        let refusal = |at_ms| to_content(&mut ops(at_ms), &mut Vec::new(), None, 1, false).err();
        for at_ms in [0, 1, 999_999_999, 100_000_000_001, 1_798_000_000_000] {
            assert_eq!(refusal(at_ms), None);
        }
        for at_ms in [1_000_000_000, 1_798_000_000, 100_000_000_000] {
            assert!(
                refusal(at_ms)
                    .unwrap()
                    .message
                    .contains("looks like seconds")
            );
            assert!(to_resolution(&mut ops(at_ms), &mut Vec::new(), Some(0), 1).is_ok());
        }
    }

    #[test]
    fn keys_of_several_shards_go_to_the_shard_of_the_smallest_key() {
        let keys = Vec::from_iter((0..20).rev().map(|it| Bytes::from(format!("k{it:02}"))));
        let delete = |key: &Bytes| v1::Op {
            kind: Some(v1::op::Kind::Delete(v1::op::Delete { key: key.clone() })),
        };
        let sent_ops = Vec::from_iter(keys[..19].iter().map(delete));
        let sent_conditions = vec![v1::Precondition {
            key: keys[19].clone(),
            kind: Some(v1::precondition::Kind::Absent(true)),
        }];
        let (mut ops, mut conditions) = (sent_ops.clone(), sent_conditions.clone());
        let mut convert = |requested, may_span| {
            let content = to_content(&mut ops, &mut conditions, requested, 1_000, may_span);
            assert!(content.is_ok() || (ops == sent_ops && conditions == sent_conditions));
            content.map(|it| it.shard_index).map_err(|it| it.reason)
        };
        let coordinator = shard_index(b"k00", 1_000);
        assert_eq!(convert(None, false), Err(Reason::CrossShard));
        assert_eq!(
            convert(Some(coordinator + 1), true),
            Err(Reason::FieldInvalid)
        );
        assert_eq!(convert(None, true), Ok(coordinator));
    }

    #[test]
    fn an_expire_has_one_time_within_the_limits() {
        let convert = |after_ms, at_ms, only_if_unset| {
            to_expire(v1::op::Expire {
                key: "k".into(),
                after_ms,
                only_if_unset,
                at_ms,
            })
        };
        assert!(convert(0, 0, false).is_ok());
        assert!(convert(TTL_MS_MAX, 0, true).is_ok());
        assert!(convert(0, EXPIRES_AT_MS_MAX, true).is_ok());
        for (after_ms, at_ms, only_if_unset, field) in [
            (TTL_MS_MAX + 1, 0, false, "ops.after_ms"),
            (0, EXPIRES_AT_MS_MAX + 1, false, "ops.at_ms"),
            (1, 1, false, "ops.at_ms"),
            (0, 0, true, "ops.only_if_unset"),
        ] {
            let refused = convert(after_ms, at_ms, only_if_unset).unwrap_err();
            assert_eq!(refused.metadata["field"], field);
        }
    }
}
