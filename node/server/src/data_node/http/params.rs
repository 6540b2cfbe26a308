//! Converts the query parameters and bodies of HTTP calls to the messages that the gRPC services take.
//!
//! Only the HTTP syntax is checked here. The services check the rest.

use super::expiry::{self, ExpiryParams};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::Deserialize;
use std::collections::HashMap;
use std::fmt::Display;
use std::str::FromStr;
use understudy_proto::failure::Failure;
use understudy_proto::v1::{self, op, precondition};
use understudy_proto::{LogPosition, RequestId};
use understudy_wire as wire;
use understudy_wire::json::{
    Fields, Line, Tree, from_base64, from_hex, from_json, parse_fields, to_json,
};

/// The encoding of keys in the URL.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Encoding {
    #[default]
    Text,
    Hex,
    Base64,
}

impl Encoding {
    pub fn decode(self, field: &str, text: &str) -> Result<Bytes, Failure> {
        let decoded = match self {
            Encoding::Text => Ok(text.as_bytes().to_vec()),
            Encoding::Hex => from_hex(text),
            // In a query string, an unescaped plus sign is decoded as a space.
            Encoding::Base64 => from_base64(&text.replace(' ', "+")),
        };
        let decoded = decoded.map(Bytes::from);
        decoded.map_err(|why| Failure::field(field, format!("{field} {why}")))
    }

    /// Like `decode`, without a copy of plain text.
    pub fn decode_owned(self, field: &str, text: String) -> Result<Bytes, Failure> {
        match self {
            Encoding::Text => Ok(text.into()),
            _ => self.decode(field, &text),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    #[default]
    Primary,
    Any,
    Session,
    Bounded,
}

impl From<Level> for v1::ReadLevel {
    fn from(level: Level) -> v1::ReadLevel {
        match level {
            Level::Primary => v1::ReadLevel::Primary,
            Level::Any => v1::ReadLevel::Any,
            Level::Session => v1::ReadLevel::Session,
            Level::Bounded => v1::ReadLevel::Bounded,
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReadParams {
    pub encoding: Encoding,
    level: Level,
    token: Option<String>,
    staleness_ms: u32,
    deadline_ms: u32,
}

impl ReadParams {
    pub fn message(self, namespace: String, key: Bytes) -> Result<v1::ReadRequest, Failure> {
        if self.token.is_some() && self.level != Level::Session {
            return Err(Failure::field("token", "token goes with level=session"));
        }
        let token = self.token.map(|token| position("token", &token));
        Ok(v1::ReadRequest {
            namespace,
            keys: vec![key],
            level: v1::ReadLevel::from(self.level).into(),
            token: token.transpose()?,
            staleness_ms: self.staleness_ms,
            deadline_ms: self.deadline_ms,
            ..v1::ReadRequest::default()
        })
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ScanParams {
    encoding: Encoding,
    prefix: String,
    start: String,
    end: String,
    limit: u32,
    page_token: String,
    pub keys_only: bool,
    reverse: bool,
    shard: Option<u32>,
    level: Level,
    staleness_ms: u32,
    deadline_ms: u32,
}

impl ScanParams {
    pub fn message(self, namespace: String) -> Result<v1::ScanRequest, Failure> {
        Ok(v1::ScanRequest {
            namespace,
            prefix: self.encoding.decode("prefix", &self.prefix)?,
            start: self.encoding.decode("start", &self.start)?,
            end: self.encoding.decode("end", &self.end)?,
            limit: self.limit,
            page_token: page_token(&self.page_token)?,
            reverse: self.reverse,
            keys_only: self.keys_only,
            shard: self.shard,
            level: v1::ReadLevel::from(self.level).into(),
            staleness_ms: self.staleness_ms,
            deadline_ms: self.deadline_ms,
            ..v1::ScanRequest::default()
        })
    }
}

fn page_token(text: &str) -> Result<Bytes, Failure> {
    let why = "page_token is not a token that this call returned";
    let token = URL_SAFE_NO_PAD.decode(text).map(Bytes::from);
    token.map_err(|_| Failure::field("page_token", why))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CountParams {
    encoding: Encoding,
    prefix: String,
    start: String,
    end: String,
    page_token: String,
    shard: Option<u32>,
    level: Level,
    deadline_ms: u32,
}

impl CountParams {
    pub fn message(self, namespace: String) -> Result<v1::CountRequest, Failure> {
        Ok(v1::CountRequest {
            namespace,
            prefix: self.encoding.decode("prefix", &self.prefix)?,
            start: self.encoding.decode("start", &self.start)?,
            end: self.encoding.decode("end", &self.end)?,
            page_token: page_token(&self.page_token)?,
            level: v1::ReadLevel::from(self.level).into(),
            deadline_ms: self.deadline_ms,
            shard: self.shard,
            ..v1::CountRequest::default()
        })
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReadManyParams {
    level: Level,
    staleness_ms: u32,
    deadline_ms: u32,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadManyBody {
    keys: Vec<Tree>,
}

impl ReadManyParams {
    pub fn message(
        self,
        namespace: String,
        body: ReadManyBody,
    ) -> Result<v1::ReadManyRequest, Failure> {
        if self.level == Level::Session {
            let why = "this call takes no session token; use the level primary, bounded or any";
            return Err(Failure::field("level", why));
        }
        let keys = body.keys.iter().enumerate();
        let keys =
            keys.map(|(index, key)| from_json(&key.0).map_err(|why| invalid("keys", index, &why)));
        Ok(v1::ReadManyRequest {
            namespace,
            keys: keys.collect::<Result<_, _>>()?,
            level: v1::ReadLevel::from(self.level).into(),
            staleness_ms: self.staleness_ms,
            deadline_ms: self.deadline_ms,
            ..v1::ReadManyRequest::default()
        })
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WatchParams {
    encoding: Encoding,
    prefix: String,
    /// A comma-separated list of `SHARD=EPOCH.VERSION`.
    after: String,
    pub progress: bool,
}

impl WatchParams {
    pub fn message(self, namespace: String) -> Result<v1::WatchRequest, Failure> {
        Ok(v1::WatchRequest {
            namespace,
            prefix: self.encoding.decode("prefix", &self.prefix)?,
            after: positions("after", &self.after)?,
            shard_count: 0,
        })
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RequestParams {
    pub shard: Option<u32>,
    pub deadline_ms: u32,
}

/// The query parameters of a write of one object.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WriteParams {
    pub encoding: Encoding,
    request_id: Option<String>,
    copies: u32,
    site: String,
    deadline_ms: u32,
    if_absent: bool,
    if_present: bool,
    if_pair: Option<String>,
    ttl_ms: Option<u64>,
    at_ms: Option<u64>,
    only_if_unset: bool,
    consent_ms: u32,
    consent_willing: bool,
}

/// The caller's request id, if there is one, and the message without that id.
type Write = (Option<RequestId>, v1::ExecuteRequest);

impl WriteParams {
    pub fn expiry(&self) -> ExpiryParams {
        ExpiryParams {
            ttl_ms: self.ttl_ms,
            at_ms: self.at_ms,
            only_if_unset: self.only_if_unset,
        }
    }

    pub fn message(
        self,
        namespace: String,
        key: Bytes,
        ops: Vec<v1::Op>,
    ) -> Result<Write, Failure> {
        let expected = self.if_pair.map(|expected| position("if_pair", &expected));
        let kinds = [
            self.if_absent.then_some(precondition::Kind::Absent(true)),
            self.if_present.then_some(precondition::Kind::Absent(false)),
            expected.transpose()?.map(precondition::Kind::Pair),
        ];
        let condition = |kind| v1::Precondition {
            key: key.clone(),
            kind: Some(kind),
        };
        let req = v1::ExecuteRequest {
            namespace,
            ops,
            preconditions: kinds.into_iter().flatten().map(condition).collect(),
            copies: self.copies,
            site: self.site,
            deadline_ms: self.deadline_ms,
            consent_ms: self.consent_ms,
            consent_willing: self.consent_willing,
            ..v1::ExecuteRequest::default()
        };
        Ok((optional_id(self.request_id)?, req))
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TransactionParams {
    ttl_ms: Option<u64>,
    request_id: Option<String>,
    copies: u32,
    site: String,
    deadline_ms: u32,
    consent_ms: u32,
    consent_willing: bool,
}

/// The body of a transaction. Each element has the format of an input line of `understudy txn`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransactionBody {
    ops: Vec<Fields>,
    #[serde(default)]
    conditions: Vec<Fields>,
}

impl TransactionParams {
    pub fn message(self, namespace: String, body: TransactionBody) -> Result<Write, Failure> {
        let mut req = v1::ExecuteRequest {
            namespace,
            copies: self.copies,
            site: self.site,
            deadline_ms: self.deadline_ms,
            consent_ms: self.consent_ms,
            consent_willing: self.consent_willing,
            ops: Vec::with_capacity(body.ops.len()),
            preconditions: Vec::with_capacity(body.conditions.len()),
            ..v1::ExecuteRequest::default()
        };
        for (index, line) in body.ops.into_iter().enumerate() {
            match parse_fields(line) {
                Ok(Line::Op(op)) => req.ops.push(op),
                Ok(Line::Object(ops)) => req.ops.extend(ops),
                Ok(Line::Condition(_)) => return Err(invalid("ops", index, "it is a condition")),
                Err(why) => return Err(invalid("ops", index, &why)),
            }
        }
        if let Some(ttl_ms) = self.ttl_ms {
            let expiries = expiry::for_written(&req.ops, ttl_ms)?;
            req.ops.extend(expiries);
        }
        for (index, line) in body.conditions.into_iter().enumerate() {
            match parse_fields(line) {
                Ok(Line::Condition(condition)) => req.preconditions.push(condition),
                Ok(_) => return Err(invalid("conditions", index, "it is not a condition")),
                Err(why) => return Err(invalid("conditions", index, &why)),
            }
        }
        Ok((optional_id(self.request_id)?, req))
    }
}

fn invalid(field: &str, index: usize, why: &str) -> Failure {
    Failure::field(field, format!("{field}[{index}]: {why}"))
}

/// Builds the operations that replace the object. The body has the format of a read's response, and the key is
/// optional.
pub fn put(key: &Bytes, mut object: Fields) -> Result<Vec<v1::Op>, Failure> {
    let invalid = |why: &str| Failure::field("body", why);
    // Drop the metadata of the read that returned the object.
    object.optional("read");
    let body_key = object.optional("key");
    object.insert("key", to_json(key));
    if body_key.is_some_and(|body_key| from_json(&body_key).ok().as_ref() != Some(key)) {
        return Err(invalid("the body has another key than the path"));
    }
    match parse_fields(object) {
        Ok(Line::Object(ops)) => Ok(ops),
        Ok(_) => Err(invalid("an operation or a condition goes to /transactions")),
        Err(why) => Err(invalid(&why)),
    }
}

pub fn delete(key: &Bytes) -> Vec<v1::Op> {
    let key = key.clone();
    let kind = Some(op::Kind::Delete(op::Delete { key }));
    vec![v1::Op { kind }]
}

pub fn request_id(text: &str) -> Result<RequestId, Failure> {
    parse_field("request_id", text)
}

fn optional_id(text: Option<String>) -> Result<Option<RequestId>, Failure> {
    text.map(|text| request_id(&text)).transpose()
}

/// Parses a comma-separated list of `SHARD=EPOCH.VERSION`.
pub fn positions(field: &str, list: &str) -> Result<HashMap<u32, v1::Pair>, Failure> {
    let invalid = || Failure::field(field, format!("{field} is SHARD=EPOCH.VERSION,..."));
    let entries = list.split(',').filter(|entry| !entry.is_empty());
    let entries = entries.map(|entry| {
        let (shard, after) = entry.split_once('=').ok_or_else(invalid)?;
        let shard = shard.parse().map_err(|_| invalid())?;
        Ok((shard, position(field, after)?))
    });
    entries.collect()
}

fn position(field: &str, text: &str) -> Result<v1::Pair, Failure> {
    parse_field::<LogPosition>(field, text).map(wire::log_position)
}

fn parse_field<T: FromStr<Err: Display>>(field: &str, text: &str) -> Result<T, Failure> {
    let parsed = text.parse();
    parsed.map_err(|why| Failure::field(field, format!("{field}: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;
    use serde_json::json;

    fn body(value: Value) -> Fields {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn read_response_can_be_put_back_only_under_its_own_key() {
        let key = Bytes::from_static(b"\xffk");
        let read = json!({
            "key": {"base64": "/2s="}, "pair": {"epoch": 1, "version": 2}, "value": "v", "read": {}
        });
        let put_op = op::Put {
            key: key.clone(),
            value: "v".into(),
        };
        let expected = v1::Op {
            kind: Some(op::Kind::Put(put_op)),
        };
        assert_eq!(put(&key, body(read.clone())), Ok(vec![expected]));
        for (key, object) in [
            ("other", read),
            ("k", json!({"op": "delete"})),
            ("k", json!({"vale": "1"})),
        ] {
            let refused = put(&key.into(), body(object)).unwrap_err();
            assert_eq!(refused.metadata["field"], "body");
        }
    }

    #[test]
    fn transaction_error_names_the_invalid_line() {
        let message = |lines: Value| {
            let body = serde_json::from_value(lines).unwrap();
            TransactionParams::default().message("n".to_string(), body)
        };
        let right = json!({
            "ops": [{"op": "add", "key": "{7}a", "delta": 2}, {"key": "{7}b", "value": "1"}],
            "conditions": [{"if": "absent", "key": "{7}a"}],
        });
        let (id, req) = message(right).unwrap();
        assert_eq!(id, None);
        assert_eq!((req.ops.len(), req.preconditions.len()), (2, 1));
        let wrong = json!({"ops": [{"op": "get", "key": "a"}, {"op": "gett", "key": "a"}]});
        let why = message(wrong).unwrap_err().message;
        assert!(why.starts_with("ops[1]: op 'gett' does not exist"), "{why}");
    }

    #[test]
    fn watch_starts_after_the_given_positions() {
        let params = |after: &str| WatchParams {
            after: after.to_string(),
            ..WatchParams::default()
        };
        let req = params("8=1.2,9=3.4").message("n".to_string()).unwrap();
        let of = |shard: u32| {
            req.after
                .get(&shard)
                .map(|cursor| (cursor.epoch, cursor.version))
        };
        assert_eq!((of(8), of(9), of(1)), (Some((1, 2)), Some((3, 4)), None));
        assert!(params("8").message("n".to_string()).is_err());
    }
}
