//! The JSON documents of the most frequent responses: an object, a read and a write. They are written without building a
//! tree of values first. The fields of each are in alphabetical order, like those of a tree.

use super::binary::to_json;
use super::expiry::Expiry;
use super::responses::{declined_json, failed_text, level_text, outcome_text};
use serde::{Serialize, Serializer};
use serde_json::Value;
use std::io::Write;
use understudy_client::{
    Component, DetailedWritten, FailedOp, Found, LogPosition, Object, OpResult, Outcome,
    Value as ObjectValue,
};

/// Converts a document to a tree, to which a caller can add fields.
pub(super) fn to_tree(document: impl Serialize) -> Value {
    serde_json::to_value(document).expect("all keys of the document are strings")
}

/// Returns an object, or the absence of `key`, with the log position and maximum age of the replica that served it.
pub fn found_document<'a>(
    key: &'a [u8],
    object: Option<&'a Object>,
    expiry: Expiry,
    response: &Found,
) -> impl Serialize + 'a {
    let fields = match object {
        Some(object) => ObjectFields::of(object, expiry),
        None => ObjectFields {
            absent: Some(true),
            key: Text(key),
            ..ObjectFields::default()
        },
    };
    let read = ReadFields {
        age_ms: response.age.map(|age| age.as_millis() as u64),
        node_id: response.node.0,
        token: response.token.into(),
    };
    ObjectFields {
        read: Some(read),
        ..fields
    }
}

/// Encodes the result of a write. `expiries` belong to the objects that the write read, by the index of their result.
///
/// serde would search each name for characters to escape, which takes longer than all the rest.
pub fn encode_written(detailed: &DetailedWritten, expiries: &[(usize, Expiry)]) -> Vec<u8> {
    let written = &detailed.written;
    let (mut out, declined) = (Writer(Vec::with_capacity(384)), written.declined.as_ref());
    let outcome = declined.is_none().then_some(&written.outcome);
    out.value(r#"{"conflict":"#, written.conflict);
    out.value(r#","copies_durable":"#, written.copies_durable);
    if let Some(declined) = declined {
        out.value(r#","declined":"#, declined_json(declined));
    }
    out.value(r#","duplicate":"#, written.duplicate);
    if let Some(Outcome::Failed { why, .. }) = outcome {
        out.word(r#","failed":"#, failed_text(*why));
    } else if detailed.not_a_counter {
        out.word(r#","failed":"#, failed_text(FailedOp::WrongKind));
    }
    if let Some(Outcome::Failed { index, .. } | Outcome::ConditionFailed { index }) = outcome {
        out.value(r#","failed_index":"#, index);
    }
    out.word(r#","level":"#, level_text(written.level));
    // A conflict suspends the outcome.
    let outcome_name = match written.conflict {
        true => "conflict",
        false => outcome_text(&written.outcome, declined),
    };
    out.word(r#","outcome":"#, outcome_name);
    out.value(r#","pair":{"epoch":"#, written.pair.epoch.0);
    out.value(r#","version":"#, written.pair.version.0);
    out.value(r#"},"primary":"#, written.primary.0);
    write!(out.0, r#","request_id":"{}""#, written.request_id).expect("a vector can grow");
    if let Some(Outcome::Applied(results)) = outcome {
        out.value(r#","results":"#, Results { results, expiries });
    }
    out.value(r#","shard_id":"#, written.shard.0);
    out.0.push(b'}');
    out.0
}

/// Appends values, each after a literal text that ends with its name.
struct Writer(Vec<u8>);

impl Writer {
    #[inline]
    fn value(&mut self, before: &'static str, value: impl Serialize) {
        self.0.extend_from_slice(before.as_bytes());
        serde_json::to_writer(&mut self.0, &value).expect("all keys of the value are strings");
    }

    /// Appends a string that needs no escapes.
    #[inline]
    fn word(&mut self, before: &'static str, word: &'static str) {
        for text in [before, "\"", word, "\""] {
            self.0.extend_from_slice(text.as_bytes());
        }
    }
}

pub(super) struct Results<'a> {
    pub results: &'a [OpResult],
    /// In the order of the results.
    pub expiries: &'a [(usize, Expiry)],
}

impl Serialize for Results<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        #[serde(rename_all = "lowercase")]
        enum Field<'a> {
            Existed(bool),
            Counter(i64),
            Length(u64),
            Object(Option<Box<ObjectFields<'a>>>),
        }
        let mut expiries = self.expiries.iter().peekable();
        let results = self.results.iter().enumerate();
        serializer.collect_seq(results.map(|(index, result)| match result {
            OpResult::Existed(existed) => Field::Existed(*existed),
            OpResult::Counter(counter) => Field::Counter(*counter),
            OpResult::Length(length) => Field::Length(*length),
            OpResult::Object(object) => {
                let expiry = expiries.next_if(|(of, _)| *of == index);
                let expiry = expiry.map_or_else(Expiry::default, |(_, expiry)| *expiry);
                Field::Object(
                    object
                        .as_ref()
                        .map(|it| Box::new(ObjectFields::of(it, expiry))),
                )
            }
        }))
    }
}

/// An object has `value` if it is one plain value, and otherwise `components`.
#[derive(Default, Serialize)]
pub(super) struct ObjectFields<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    absent: Option<bool>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    components: Vec<ComponentFields<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    key: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pair: Option<Position>,
    #[serde(skip_serializing_if = "Option::is_none")]
    read: Option<ReadFields>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<ValueField<'a>>,
}

impl ObjectFields<'_> {
    pub fn of(object: &Object, expiry: Expiry) -> ObjectFields<'_> {
        let (value, components) = match object.components.as_slice() {
            [plain] if plain.name.is_empty() => (Some(ValueField::of(&plain.value)), Vec::new()),
            components => (None, components.iter().map(ComponentFields::of).collect()),
        };
        ObjectFields {
            absent: None,
            components,
            expires_at_ms: expiry.expires_at_ms,
            key: Text(&object.key),
            pair: Position::if_known(object.pair),
            read: None,
            ttl_ms: expiry.ttl_ms,
            value,
        }
    }
}

#[derive(Serialize)]
struct ComponentFields<'a> {
    name: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pair: Option<Position>,
    value: ValueField<'a>,
}

impl ComponentFields<'_> {
    fn of(component: &Component) -> ComponentFields<'_> {
        ComponentFields {
            name: Text(&component.name),
            pair: Position::if_known(component.pair),
            value: ValueField::of(&component.value),
        }
    }
}

#[derive(Serialize)]
#[serde(untagged)]
enum ValueField<'a> {
    Data(Text<'a>),
    Counter { counter: i64 },
}

impl ValueField<'_> {
    fn of(value: &ObjectValue) -> ValueField<'_> {
        match value {
            ObjectValue::Data(data) => ValueField::Data(Text(data)),
            ObjectValue::Counter(counter) => ValueField::Counter { counter: *counter },
        }
    }
}

#[derive(Serialize)]
struct ReadFields {
    age_ms: Option<u64>,
    node_id: u64,
    token: Position,
}

#[derive(Serialize)]
struct Position {
    epoch: u64,
    version: u64,
}

impl Position {
    fn if_known(position: LogPosition) -> Option<Position> {
        (position != LogPosition::ZERO).then(|| position.into())
    }
}

impl From<LogPosition> for Position {
    fn from(position: LogPosition) -> Position {
        Position {
            epoch: position.epoch.0,
            version: position.version.0,
        }
    }
}

/// A key or a value, in the form of [`to_json`].
#[derive(Default)]
struct Text<'a>(&'a [u8]);

impl Serialize for Text<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => to_json(self.0).serialize(serializer),
        }
    }
}
