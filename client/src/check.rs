//! Checks a request against the limits before it is sent.
//!
//! The servers make the same checks and are authoritative. Checking here saves a round trip, and keeps one oversized
//! request from breaking the stream that it shares with other requests. Errors use the field names of the `.proto`
//! files.

use bytes::Bytes;
use std::time::Duration;
use understudy_proto::failure::Failure;
use understudy_proto::limits;
use understudy_proto::v1::{self, op::Kind as OpKind, precondition::Kind as ConditionKind};

/// Returns the key of an operation, or `None` if its kind is unset.
pub fn op_key(op: &v1::Op) -> Option<&Bytes> {
    Some(match op.kind.as_ref()? {
        OpKind::Put(op) => &op.key,
        OpKind::Delete(op) => &op.key,
        OpKind::SetComponent(op) => &op.key,
        OpKind::RemoveComponent(op) => &op.key,
        OpKind::Add(op) => &op.key,
        OpKind::Append(op) => &op.key,
        OpKind::Get(op) => &op.key,
        OpKind::Expire(op) => &op.key,
    })
}

/// Checks a write, and returns the total size of its keys, names and values.
pub fn request(ops: &[v1::Op], preconditions: &[v1::Precondition]) -> Result<usize, Failure> {
    if ops.is_empty() {
        return Err(Failure::field(
            "ops",
            "a request has at least one operation",
        ));
    }
    check(ops, preconditions, limits::OPS_PER_REQUEST_MAX)
}

/// Checks a call of a built-in function, which cannot be combined with operations or preconditions.
pub fn call(
    call: &v1::Call,
    ops: &[v1::Op],
    preconditions: &[v1::Precondition],
) -> Result<usize, Failure> {
    if !ops.is_empty() || !preconditions.is_empty() {
        let why = "a prefix deletion cannot have other operations or conditions";
        return Err(Failure::field("call", why));
    }
    at_most("call.input", call.input.len(), limits::REQUEST_BYTES_MAX)?;
    Ok(call.input.len())
}

/// Checks the resolution of a conflict, which may have no operations.
pub fn resolution(ops: &[v1::Op], preconditions: &[v1::Precondition]) -> Result<usize, Failure> {
    check(ops, preconditions, limits::RESOLUTION_OPS_MAX)
}

fn check(
    ops: &[v1::Op],
    preconditions: &[v1::Precondition],
    count_max: usize,
) -> Result<usize, Failure> {
    let count = ops.len().max(preconditions.len());
    at_most("ops", count, count_max)?;
    let mut bytes = 0;
    for each in ops {
        bytes += op(each)?;
    }
    for each in preconditions {
        bytes += precondition(each)?;
    }
    at_most("ops", bytes, limits::REQUEST_BYTES_MAX)?;
    Ok(bytes)
}

/// Checks the time that subscribers have to accept a request. Returns it in milliseconds, or 0 if no consent is
/// required.
pub fn consent(time: Option<Duration>, willing: bool) -> Result<u32, Failure> {
    let Some(time) = time else {
        return match willing {
            false => Ok(0),
            true => Err(Failure::field(
                "consent_willing",
                "consent_willing requires a time for consent",
            )),
        };
    };
    match u64::try_from(time.as_millis()) {
        Ok(ms @ 1..=limits::CONSENT_MS_MAX) => Ok(ms as u32),
        _ => {
            let why = format!(
                "the time for consent must be 1 to {} ms",
                limits::CONSENT_MS_MAX
            );
            Err(Failure::field("consent_ms", why))
        }
    }
}

/// Checks the keys of a read, and returns their total size.
pub fn keys(keys: &[Bytes]) -> Result<usize, Failure> {
    at_most("keys", keys.len(), limits::KEYS_PER_READ_MAX)?;
    let mut bytes = 0;
    for each in keys {
        key("keys", each)?;
        bytes += each.len();
    }
    Ok(bytes)
}

/// Checks the name of a namespace, site, node or binding.
pub fn name(field: &str, text: &str) -> Result<(), Failure> {
    if text.is_empty() {
        return Err(Failure::field(field, format!("{field} is empty")));
    }
    if text.chars().any(char::is_control) {
        return Err(Failure::field(
            field,
            format!("{field} contains a control character"),
        ));
    }
    at_most(field, text.len(), limits::NAME_BYTES_MAX)
}

fn op(op: &v1::Op) -> Result<usize, Failure> {
    let Some(kind) = op.kind.as_ref() else {
        return Err(Failure::field("ops.kind", "an operation has no kind set"));
    };
    let none = Bytes::new();
    let (op_key, component, value) = match kind {
        OpKind::Put(op) => (&op.key, &none, &op.value),
        OpKind::Delete(op) => (&op.key, &none, &none),
        OpKind::SetComponent(op) => (&op.key, &op.name, &op.value),
        OpKind::RemoveComponent(op) => (&op.key, &op.name, &none),
        OpKind::Add(op) => (&op.key, &op.name, &none),
        OpKind::Append(op) => (&op.key, &op.name, &op.data),
        OpKind::Get(op) => (&op.key, &none, &none),
        OpKind::Expire(op) => {
            expire(op)?;
            (&op.key, &none, &none)
        }
    };
    key("ops.key", op_key)?;
    at_most(
        "ops.name",
        component.len(),
        limits::COMPONENT_NAME_BYTES_MAX,
    )?;
    at_most("ops.value", value.len(), limits::VALUE_BYTES_MAX)?;
    Ok(op_key.len() + component.len() + value.len())
}

fn expire(op: &v1::op::Expire) -> Result<(), Failure> {
    if op.after_ms > limits::TTL_MS_MAX {
        let why = format!(
            "a time to live is at most 100 years ({} ms)",
            limits::TTL_MS_MAX
        );
        return Err(Failure::field("ops.after_ms", why));
    }
    if op.at_ms > limits::EXPIRES_AT_MS_MAX {
        let why = "an expiry time must be before the year 10000";
        return Err(Failure::field("ops.at_ms", why));
    }
    if op.after_ms > 0 && op.at_ms > 0 {
        let why = "after_ms and at_ms cannot be combined";
        return Err(Failure::field("ops.at_ms", why));
    }
    if op.only_if_unset && op.after_ms == 0 && op.at_ms == 0 {
        let why = "only_if_unset requires after_ms or at_ms";
        return Err(Failure::field("ops.only_if_unset", why));
    }
    Ok(())
}

fn precondition(precondition: &v1::Precondition) -> Result<usize, Failure> {
    key("preconditions.key", &precondition.key)?;
    let extra = match &precondition.kind {
        None => {
            return Err(Failure::field(
                "preconditions.kind",
                "a precondition has no kind set",
            ));
        }
        Some(ConditionKind::Component(component)) => {
            let name = component.name.len();
            at_most("preconditions.name", name, limits::COMPONENT_NAME_BYTES_MAX)?;
            let data = match component
                .value
                .as_ref()
                .and_then(|value| value.kind.as_ref())
            {
                Some(v1::value::Kind::Data(data)) => data.len(),
                Some(v1::value::Kind::Counter(_)) | None => 0,
            };
            at_most("preconditions.value", data, limits::VALUE_BYTES_MAX)?;
            name + data
        }
        Some(ConditionKind::AtLeast(counter) | ConditionKind::AtMost(counter)) => {
            let name = counter.name.len();
            at_most("preconditions.name", name, limits::COMPONENT_NAME_BYTES_MAX)?;
            name
        }
        Some(ConditionKind::Pair(_) | ConditionKind::Absent(_)) => 0,
    };
    Ok(precondition.key.len() + extra)
}

fn key(field: &str, key: &Bytes) -> Result<(), Failure> {
    if key.is_empty() {
        return Err(Failure::field(field, "a key is empty"));
    }
    at_most(field, key.len(), limits::KEY_BYTES_MAX)
}

fn at_most(field: &str, size: usize, limit: usize) -> Result<(), Failure> {
    if size > limit {
        return Err(Failure::too_large(field, size, limit));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_valid(after_ms: u64, at_ms: u64, only_if_unset: bool) -> bool {
        let kind = Some(OpKind::Expire(v1::op::Expire {
            key: Bytes::from_static(b"k"),
            after_ms,
            only_if_unset,
            at_ms,
        }));
        request(&[v1::Op { kind }], &[]).is_ok()
    }

    #[test]
    fn an_expire_operation_has_at_most_one_time_within_its_limit() {
        assert!(is_valid(0, 0, false));
        assert!(is_valid(limits::TTL_MS_MAX, 0, true));
        assert!(is_valid(0, limits::EXPIRES_AT_MS_MAX, true));
        assert!(!is_valid(limits::TTL_MS_MAX + 1, 0, false));
        assert!(!is_valid(0, limits::EXPIRES_AT_MS_MAX + 1, false));
        assert!(!is_valid(1, 1, false));
        assert!(!is_valid(0, 0, true));
    }
}
