//! Gives `ttl_ms` and `expires_at_ms` the same meaning in every format, and reports the expiry fields of other programs.

use super::foreign::mongodb_scalar;
use crate::commands::output::note;
use bytes::Bytes;
use serde_json::{Value, json};
use std::sync::Once;
use understudy_client::v1::{self, op};
use understudy_wire::json::{Line, parse};

const FIELDS: [&str; 2] = ["ttl_ms", "expires_at_ms"];

pub fn is_expiry_field(name: &[u8]) -> bool {
    FIELDS
        .iter()
        .any(|field| name.eq_ignore_ascii_case(field.as_bytes()))
}

/// Removes the expiry fields from an object's values, and returns the operation that they stand for.
pub fn take(key: &Bytes, values: &mut Vec<(Bytes, Bytes)>) -> Result<Option<v1::Op>, String> {
    let mut fields = values
        .extract_if(.., |(name, _)| is_expiry_field(name))
        .collect::<Vec<_>>();
    fields.retain(|(_, value)| !value.is_empty());
    if fields.is_empty() {
        values
            .iter()
            .for_each(|(name, value)| note_if_foreign(name, value));
        return Ok(None);
    }
    // The parser of exported lines has the rules for these fields.
    let mut line = json!({ "key": "k", "value": "" });
    for (name, value) in fields {
        let name = String::from_utf8_lossy(&name).to_lowercase();
        line[&name] = milliseconds(&value)
            .ok_or_else(|| format!("'{name}' has to be a whole number of milliseconds"))?
            .into();
    }
    let Line::Object(mut ops) = parse(&line.to_string())? else {
        return Ok(None);
    };
    if let Some(op::Kind::Expire(expire)) = ops.last_mut().and_then(|op| op.kind.as_mut()) {
        expire.key = key.clone();
    }
    Ok(ops.pop())
}

fn milliseconds(text: &[u8]) -> Option<u64> {
    let value: Value = serde_json::from_slice(text).ok()?;
    value
        .as_u64()
        .or_else(|| milliseconds(&mongodb_scalar(&value)?))
}

/// Prints one note for the first field that looks like an expiry. Its unit is unknown, so the field stays data.
pub fn note_if_foreign(name: &[u8], value: &[u8]) {
    static NOTED: Once = Once::new();
    if !NOTED.is_completed() && !matches!(value, b"" | b"0" | b"-1") && looks_like_expiry(name) {
        let name = String::from_utf8_lossy(name);
        NOTED.call_once(|| note!("note: the field {name:?} does not make objects expire; give milliseconds in `ttl_ms` or `expires_at_ms` for that"));
    }
}

fn looks_like_expiry(name: &[u8]) -> bool {
    let letters = name.iter().filter(|it| it.is_ascii_alphabetic());
    let plain: String = letters
        .map(|it| char::from(it.to_ascii_lowercase()))
        .collect();
    // Consul ties a key to a `Session`.
    name == b"Session"
        || plain.contains("expir")
        || plain.starts_with("ttl")
        || plain.ends_with("ttl")
        || matches!(
            plain.as_str(),
            "exp" | "lease" | "timetolive" | "maxage" | "validuntil"
        )
}

/// Whether the operations set an expiry time that is over.
pub fn is_over(ops: &[v1::Op], now_ms: u64) -> bool {
    ops.iter().any(|op| matches!(&op.kind, Some(op::Kind::Expire(expire)) if (1..=now_ms).contains(&expire.at_ms)))
}

#[cfg(test)]
mod tests {
    use super::super::entries::parse_ops;
    use super::*;

    #[test]
    fn expiry_fields_mean_the_same_with_a_key_field() {
        for field in FIELDS {
            let exported = format!(r#"{{"key":"a","value":"v","{field}":5}}"#);
            let expected = parse_ops(&exported, None).unwrap();
            for line in [
                exported,
                format!(r#"{{"key":"a","value":"v","{field}":{{"$numberLong":"5"}}}}"#),
                format!(
                    r#"{{"Item":{{"key":{{"S":"a"}},"value":{{"S":"v"}},"{field}":{{"N":"5"}}}}}}"#
                ),
            ] {
                assert_eq!(parse_ops(&line, Some("key")).unwrap(), expected, "{line}");
            }
            assert_eq!(is_over(&expected, 5), field == "expires_at_ms");
            assert!(
                parse_ops(
                    &format!(r#"{{"key":"a","value":"v","{field}":"1h"}}"#),
                    Some("key")
                )
                .is_err()
            );
        }
        assert!(
            ["TTL", "pttl", "expireAt", "lease"]
                .iter()
                .all(|it| looks_like_expiry(it.as_bytes()))
        );
        assert!(
            !["bottle", "release", "export"]
                .iter()
                .any(|it| looks_like_expiry(it.as_bytes()))
        );
    }
}
