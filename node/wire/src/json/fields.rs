//! The fields of one JSON object of a request, which its parser takes one by one.

use super::binary::from_json;
use super::tree::{Tree, repeated};
use bytes::Bytes;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, Visitor};
use serde_json::{Map, Value};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;

/// The names of frequent fields, which need no allocation.
const COMMON_NAMES: [&str; 9] = [
    "key",
    "op",
    "value",
    "if",
    "delta",
    "bound",
    "name",
    "ttl_ms",
    "no_result",
];

/// No valid object has as many fields. The limit bounds the search for repeated names.
const FIELDS_MAX: usize = 64;

/// The fields that have not been taken yet. Their names differ.
#[derive(Debug)]
pub struct Fields(Vec<(Cow<'static, str>, Value)>);

impl From<Map<String, Value>> for Fields {
    fn from(map: Map<String, Value>) -> Fields {
        let fields = map.into_iter().map(|(name, value)| (name.into(), value));
        Fields(fields.collect())
    }
}

impl Fields {
    pub fn insert(&mut self, name: &'static str, value: Value) {
        self.0.push((name.into(), value));
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|(other, _)| other == name)
    }

    /// Takes a field, if it exists.
    pub fn optional(&mut self, name: &str) -> Option<Value> {
        let at = self.0.iter().position(|(other, _)| other == name)?;
        Some(self.0.swap_remove(at).1)
    }

    pub(super) fn required(&mut self, name: &str) -> Result<Value, String> {
        self.optional(name).ok_or_else(|| match self.0.is_empty() {
            true => format!("the field '{name}' is missing"),
            false => {
                let remaining: BTreeSet<&str> = self.0.iter().map(|(name, _)| &**name).collect();
                let remaining = Vec::from_iter(remaining).join(", ");
                format!("the field '{name}' is missing (there are {remaining})")
            }
        })
    }

    pub(super) fn bytes(&mut self, name: &str) -> Result<Bytes, String> {
        into_bytes(self.required(name)?).map_err(|why| format!("{name}: {why}"))
    }

    /// Takes the component's name. Without one, the plain value is meant.
    pub(super) fn name(&mut self) -> Result<Bytes, String> {
        match self.optional("name") {
            Some(value) => into_bytes(value).map_err(|why| format!("name: {why}")),
            None => Ok(Bytes::new()),
        }
    }

    pub(super) fn number(&mut self, name: &str) -> Result<i64, String> {
        let value = self.required(name)?;
        let number = value.as_i64();
        number.ok_or_else(|| format!("{name} is {value}, has to be a whole number of 64 bits"))
    }

    /// Takes an optional time. Null counts as missing.
    pub(super) fn milliseconds(&mut self, name: &str) -> Result<Option<u64>, String> {
        let value = self.optional(name).filter(|value| !value.is_null());
        let parse = |value: Value| {
            let ms = value.as_u64();
            ms.ok_or_else(|| format!("{name} is {value}, has to be a whole number of milliseconds"))
        };
        value.map(parse).transpose()
    }

    pub(super) fn flag(&mut self, name: &str) -> Result<bool, String> {
        match self.optional(name) {
            None => Ok(false),
            Some(Value::Bool(flag)) => Ok(flag),
            Some(value) => Err(format!("{name} is {value}, has to be true or false")),
        }
    }

    pub(super) fn reject_unknown(&self, known: &[&str]) -> Result<(), String> {
        match self.0.iter().map(|(name, _)| name).min() {
            Some(field) => Err(unknown_error("the field", field, known)),
            None => Ok(()),
        }
    }
}

fn into_bytes(value: Value) -> Result<Bytes, String> {
    match value {
        Value::String(text) => Ok(text.into()),
        other => from_json(&other),
    }
}

pub(super) fn unknown_error(field: &str, given: &str, known: &[&str]) -> String {
    let nearest = known
        .iter()
        .min_by_key(|each| strsim::damerau_levenshtein(each, given));
    let nearest = nearest.copied().unwrap_or_default();
    format!(
        "{field} '{given}' does not exist; the nearest is '{nearest}' (there are {})",
        known.join(", ")
    )
}

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Fields, D::Error> {
        deserializer.deserialize_map(Fields(Vec::with_capacity(4)))
    }
}

impl<'de> Visitor<'de> for Fields {
    type Value = Fields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Fields, A::Error> {
        while let Some((Name(name), Tree(value))) = map.next_entry()? {
            if self.contains(&name) {
                return Err(repeated(&name));
            }
            if self.0.len() == FIELDS_MAX {
                let why = format_args!("an object has more than {FIELDS_MAX} fields");
                return Err(A::Error::custom(why));
            }
            self.0.push((name, value));
        }
        Ok(self)
    }
}

struct Name(Cow<'static, str>);

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Name, D::Error> {
        deserializer.deserialize_str(NameVisitor)
    }
}

struct NameVisitor;

impl Visitor<'_> for NameVisitor {
    type Value = Name;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E>(self, name: &str) -> Result<Name, E> {
        let common = COMMON_NAMES.into_iter().find(|common| *common == name);
        Ok(Name(
            common.map_or_else(|| name.to_string().into(), Cow::Borrowed),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::{parse, parse_fields};

    #[test]
    fn fields_give_the_same_line_or_error_as_a_tree() {
        for text in [
            r#"{"op": "add", "key": "a", "delta": 1}"#,
            r#"{"op": "put", "z": 1, "key": "a", "value": "1", "b": 2}"#,
            r#"{"op": "put", "z": 1, "b": 2}"#,
            r#"{"k\u0065y": {"hex": "ff"}, "value": "1", "ttl_ms": 5}"#,
        ] {
            let fields: Fields = serde_json::from_str(text).unwrap();
            assert_eq!(parse_fields(fields), parse(text), "{text}");
        }
    }

    #[test]
    fn a_repeated_field_is_refused_at_any_depth() {
        for text in [
            r#"{"op": "add", "key": "a", "delta": -1, "op": "add", "key": "b", "delta": 1}"#,
            r#"{"key": "a", "k\u0065y": "b", "value": "1"}"#,
            r#"{"key": {"hex": "00", "hex": "01"}, "value": "1"}"#,
            r#"{"key": "a", "components": [{"name": "m", "value": "1", "name": "n", "value": "2"}]}"#,
        ] {
            let of_body = serde_json::from_str::<Fields>(text).unwrap_err();
            for why in [of_body.to_string(), parse(text).unwrap_err()] {
                assert!(why.contains("is there twice"), "{text}: {why}");
            }
        }
    }
}
