//! Handles the exports of other databases. These exports wrap keys in JSON that names a type, or encode them. Taken
//! literally, the objects would load under wrong keys.
//!
//! A form whose meaning is certain is decoded. For the others, the error says which flag or command to use.

use super::fields::{fields, key_names};
use bytes::Bytes;
use serde_json::Value;
use std::collections::BTreeMap;
use understudy_wire::json::{from_base64, from_json};

/// The fields of a JSON object, as [`fields`] returns them.
pub type Fields = BTreeMap<String, Option<Bytes>>;

/// The maximum number of field names that an error lists.
const NAMES_SHOWN_MAX: usize = 10;
/// The number of leading bytes needed to recognise a Redis file.
pub const REDIS_HEAD_BYTES: u64 = 9;

pub const MULTI_LINE_JSON: &str = "it is JSON that spreads an object over several lines. Put each object on one line, with `jq -c .` or, for a list in \
    a field, with `jq -c '.FIELD[]'`; then name the field that has the keys with --key";

/// Returns the error message if `head` is the start of a Redis snapshot (RDB) or command log (AOF).
pub fn redis_file(head: &[u8]) -> Option<&'static str> {
    let digits = |bytes: &[u8]| bytes.iter().take_while(|b| b.is_ascii_digit()).count();
    let is_redis = match head {
        [b'R', b'E', b'D', b'I', b'S', version @ ..] => digits(version) == 4,
        [b'*', rest @ ..] => digits(rest) > 0 && rest[digits(rest)..].starts_with(b"\r\n$"),
        _ => false,
    };
    is_redis.then_some(
        "it is a dump of Redis (RDB or AOF). Convert it to JSON with one object a line, and name the field that has the keys with --key",
    )
}

/// Decodes the key and value of an element of `kvs` in the output of `etcdctl get -w json`. Returns `None` for any
/// other object.
pub fn etcd_pair(fields: &Fields) -> Option<Result<(Bytes, Bytes), String>> {
    let names = ["key", "create_revision", "mod_revision"];
    let decoded = |name: &str| -> Result<Bytes, String> {
        // etcdctl leaves out an empty value.
        let text = fields.get(name).cloned().flatten().unwrap_or_default();
        let bytes = from_base64(&String::from_utf8_lossy(&text));
        let why = |why| format!("etcd writes the field '{name}' in base64, but this one {why}");
        bytes.map(Bytes::from).map_err(why)
    };
    let is_etcd = names.iter().all(|name| fields.contains_key(*name));
    if is_etcd && let Some(Some(lease)) = fields.get("lease") {
        super::expiry::note_if_foreign(b"lease", lease);
    }
    is_etcd.then(|| Ok((decoded("key")?, decoded("value")?)))
}

/// Returns `all`, the fields of the object in `text`, with the fields that `key` names unwrapped to plain values.
pub fn with_plain_key(text: &str, mut all: Fields, key: &str) -> Result<Fields, String> {
    // DynamoDB's export to S3 wraps each item.
    if let (1, Some(Some(item))) = (all.len(), all.get("Item").filter(|_| key != "Item")) {
        let item = String::from_utf8_lossy(item);
        let has_key = |inner: &Fields| {
            let exists = |name: &str| inner.contains_key(name);
            key_names(key, exists).into_iter().any(exists)
        };
        let inner = fields(&item).ok().filter(has_key);
        if let Some(inner) = inner.filter(|_| !is_text(text, "Item")) {
            return with_plain_key(&item, inner, key);
        }
    }
    for name in key_names(key, |name| all.contains_key(name)) {
        let Some(Some(value)) = all.get(name) else {
            return Err(missing_key(&all, name));
        };
        if !matches!(value.first(), Some(b'{' | b'[')) || is_text(text, name) {
            continue;
        }
        let value: Value = serde_json::from_slice(value).unwrap_or_default();
        if matches!(only_field(&value), Some(("S" | "N" | "B", _))) {
            let plain = |(name, value)| Ok((name, dynamodb_attribute(value)?));
            return all.into_iter().map(plain).collect();
        }
        let plain = mongodb_scalar(&value).or_else(|| from_json(&value).ok());
        let why = || {
            format!(
                "the field '{name}' is a JSON object or list, which cannot be a key: name a field with a text or a number with --key"
            )
        };
        all.insert(name.to_string(), Some(plain.ok_or_else(why)?));
    }
    Ok(all)
}

/// Returns advice for an object that is not in the format of `export`, or `None` if it is meant to be in that format.
pub fn advice(fields: &Fields) -> Option<String> {
    let has = |name: &str| fields.contains_key(name);
    if has("op") || has("if") || (has("key") && (has("pair") || has("components"))) {
        return None;
    }
    let likely = ["key", "_id", "id"].into_iter();
    let mut likely = likely.filter(|name| fields.contains_key(*name));
    Some(list_advice(fields).unwrap_or_else(|| {
        let name = likely.next().unwrap_or("FIELD");
        format!(
            "to load the JSON of another program, name the field that has the keys: --key {name}"
        )
    }))
}

/// Returns advice for a response that holds all objects in one field.
fn list_advice(fields: &Fields) -> Option<String> {
    if fields.contains_key("header") && fields.contains_key("kvs") {
        return Some(
            "this is the output of etcdctl: use `understudy etcd copy --from HOST:PORT`, or load the output of `jq -c '.kvs[]'`".to_string(),
        );
    }
    let is_list = |value: &Option<Bytes>| value.as_ref().is_some_and(|v| v.starts_with(b"[{"));
    let is_record = ["key", "_id", "id"].iter().any(|n| fields.contains_key(*n));
    let (name, _) = fields.iter().find(|(_, value)| is_list(value))?;
    let is_word = name.chars().all(|it| it.is_ascii_alphabetic());
    let field = match is_word {
        true => name.clone(),
        false => Value::from(name.as_str())
            .to_string()
            .replace('\'', "\\u0027"),
    };
    (!is_record).then(|| {
        format!(
            "if the objects are in the list '{name}', load the output of `jq -c '.{field}[]'`, and name the field that has the keys with --key"
        )
    })
}

fn missing_key(fields: &Fields, key: &str) -> String {
    let advice = list_advice(fields).unwrap_or_else(|| {
        let names = fields.keys().take(NAMES_SHOWN_MAX).map(String::as_str);
        let names = names.collect::<Vec<_>>().join(", ");
        format!("--key has to name a field with a value, and the object has: {names}")
    });
    format!("the field '{key}' is missing, and is the key; {advice}")
}

/// Returns whether the field is a JSON string, whatever its text looks like.
pub fn is_text(object: &str, name: &str) -> bool {
    super::fields::raw_field(object, name).is_some_and(|value| value.starts_with('"'))
}

/// Returns the name and the value of an object's only field.
fn only_field(value: &Value) -> Option<(&str, &Value)> {
    let object = value.as_object().filter(|object| object.len() == 1)?;
    let (name, inner) = object.iter().next()?;
    Some((name.as_str(), inner))
}

/// Unwraps a scalar of MongoDB's Extended JSON, canonical or relaxed.
pub fn mongodb_scalar(value: &Value) -> Option<Bytes> {
    match only_field(value)? {
        (
            "$oid" | "$uuid" | "$date" | "$numberInt" | "$numberLong" | "$numberDouble"
            | "$numberDecimal",
            Value::String(text),
        ) => Some(Bytes::from(text.clone())),
        ("$date", milliseconds) => mongodb_scalar(milliseconds),
        ("$binary", binary) => from_base64(binary["base64"].as_str()?)
            .ok()
            .map(Bytes::from),
        _ => None,
    }
}

/// Unwraps a typed DynamoDB scalar. Lists, sets and maps stay JSON.
fn dynamodb_attribute(attribute: Option<Bytes>) -> Result<Option<Bytes>, String> {
    let json = attribute.as_deref().unwrap_or_default();
    let value: Value = serde_json::from_slice(json).unwrap_or_default();
    Ok(match only_field(&value) {
        Some(("S" | "N", Value::String(text))) => Some(Bytes::from(text.clone())),
        Some(("B", Value::String(text))) => {
            let bytes = from_base64(text).map_err(|why| format!("a binary attribute {why}"))?;
            Some(Bytes::from(bytes))
        }
        Some(("BOOL", Value::Bool(flag))) => Some(Bytes::from(flag.to_string())),
        Some(("NULL", _)) => None,
        _ => attribute,
    })
}
