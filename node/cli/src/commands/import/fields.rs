//! Splits a JSON object into its fields, and keeps the values exactly as written.
//!
//! `serde_json` parses numbers into 64-bit integers or floats, which would change `123456789012345678901` and `1.10`.

use bytes::Bytes;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;

/// Joins the values of several fields into one key.
pub const KEY_SEPARATOR: &str = "/";

/// Returns the names in the value of `--key`. A comma separates names, unless a field or column has the whole name.
pub fn key_names(key: &str, exists: impl Fn(&str) -> bool) -> Vec<&str> {
    match !key.contains(',') || exists(key) {
        true => vec![key],
        false => key.split(',').map(str::trim).collect(),
    }
}

/// Returns the object's fields. Strings are decoded, null becomes `None`, and all other values stay JSON without
/// whitespace.
pub fn fields(text: &str) -> Result<BTreeMap<String, Option<Bytes>>, String> {
    // Validate first, so that the simple splitting below is correct.
    let valid = serde_json::from_str::<IgnoredAny>(text);
    valid.map_err(|error| format!("no JSON object: {error}").replace(" at line 1 ", " at "))?;
    let inside = text.trim().strip_prefix('{');
    let inside = inside.and_then(|text| text.strip_suffix('}'));
    let mut rest = inside.ok_or("no JSON object")?;
    let mut fields = BTreeMap::new();
    while !rest.trim().is_empty() {
        let (name, after) = split_at(rest, b':');
        let (value, after) = split_at(after, b',');
        let name = string(name.trim())?;
        let value = match value.trim() {
            "null" => None,
            quoted if quoted.starts_with('"') => Some(Bytes::from(string(quoted)?)),
            other => Some(Bytes::from(without_blanks(other))),
        };
        if fields.contains_key(&name) {
            return Err(format!("the field '{name}' is there twice"));
        }
        fields.insert(name, value);
        rest = after;
    }
    Ok(fields)
}

/// Returns the raw JSON of one field of an object that [`fields`] has accepted.
pub fn raw_field<'a>(object: &'a str, field: &str) -> Option<&'a str> {
    let mut rest = object.trim().strip_prefix('{')?.strip_suffix('}')?;
    loop {
        let (name, after) = split_at(rest, b':');
        let (value, after) = split_at(after, b',');
        if string(name.trim()).ok()? == field {
            return Some(value.trim());
        }
        rest = after;
    }
}

fn string(text: &str) -> Result<String, String> {
    serde_json::from_str(text).map_err(|error| format!("no text: {error}"))
}

/// Splits `text` at the first `end` that is outside quotes and brackets.
fn split_at(text: &str, end: u8) -> (&str, &str) {
    let (mut depth, mut quotes) = (0_u32, InQuotes::default());
    for (at, byte) in text.bytes().enumerate() {
        if quotes.next(byte) {
            continue;
        }
        match byte {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            _ if byte == end && depth == 0 => return (&text[..at], &text[at + 1..]),
            _ => {}
        }
    }
    (text, "")
}

fn without_blanks(text: &str) -> String {
    let mut quotes = InQuotes::default();
    let keep = |letter: &char| {
        let first = *letter as u32;
        // Outside strings, valid JSON has only one-byte characters.
        quotes.next(u8::try_from(first).unwrap_or(b'x')) || !letter.is_ascii_whitespace()
    };
    text.chars().filter(keep).collect()
}

/// Tracks whether a JSON scanner is inside a string.
#[derive(Default)]
struct InQuotes {
    inside: bool,
    after_backslash: bool,
}

impl InQuotes {
    /// Consumes a byte, and returns whether it is inside a string. The quotes themselves count as outside.
    fn next(&mut self, byte: u8) -> bool {
        let was_inside = self.inside;
        match byte {
            _ if std::mem::take(&mut self.after_backslash) => {}
            b'\\' if self.inside => self.after_backslash = true,
            b'"' => self.inside = !self.inside,
            _ => {}
        }
        was_inside && self.inside
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_stay_as_they_are_written() {
        let text = r#" { "id" : 123456789012345678901, "price": 1.10, "huge": 1e999, "note": "a, \"b\": \u00fc",
            "tags": [ "a b", {"x": [ 1.0 ]} ], "gone": null, "q\"": "" } "#;
        let fields = fields(text).unwrap();
        let printed = fields.iter().map(|(name, value)| {
            let value = value.as_ref().map(|value| String::from_utf8_lossy(value));
            format!("{name}={}", value.as_deref().unwrap_or("nothing"))
        });
        let expected = [
            "gone=nothing",
            "huge=1e999",
            "id=123456789012345678901",
            "note=a, \"b\": ü",
            "price=1.10",
            "q\"=",
            "tags=[\"a b\",{\"x\":[1.0]}]",
        ];
        assert_eq!(printed.collect::<Vec<_>>(), expected);
        assert!(super::fields("{ }").unwrap().is_empty());
    }

    #[test]
    fn non_objects_and_duplicate_fields_are_refused() {
        for wrong in ["", "{", "[1]", "7", r#"{"a": 1,}"#, r#"{"a": 1} x"#] {
            assert!(
                fields(wrong).unwrap_err().contains("no JSON object"),
                "{wrong}"
            );
        }
        let twice = fields(r#"{"a": 1, "\u0061": 2}"#).unwrap_err();
        assert_eq!(twice, "the field 'a' is there twice");
    }
}
