//! The fields of a JSON object with their values exactly as they are written.
//!
//! `serde_json` reads a number as one of 64 bits, whole or not: `123456789012345678901` and `1.10` would come out as others.

use bytes::Bytes;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;

/// Text is itself; all else stays JSON, without the blanks between its parts; null is nothing.
pub fn fields(text: &str) -> Result<BTreeMap<String, Option<Bytes>>, String> {
    // From here on it is certain where each part ends.
    let valid = serde_json::from_str::<IgnoredAny>(text);
    valid.map_err(|error| format!("no JSON object: {error}"))?;
    let inside = text.trim().strip_prefix('{');
    let inside = inside.and_then(|text| text.strip_suffix('}'));
    let mut rest = inside.ok_or("no JSON object")?;
    let mut fields = BTreeMap::new();
    while !rest.trim().is_empty() {
        let (name, behind) = part(rest, b':');
        let (value, behind) = part(behind, b',');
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
        rest = behind;
    }
    Ok(fields)
}

/// The JSON of one field of an object that [`fields`] has accepted.
pub fn written<'a>(object: &'a str, wanted: &str) -> Option<&'a str> {
    let mut rest = object.trim().strip_prefix('{')?.strip_suffix('}')?;
    loop {
        let (name, behind) = part(rest, b':');
        let (value, behind) = part(behind, b',');
        if string(name.trim()).ok()? == wanted {
            return Some(value.trim());
        }
        rest = behind;
    }
}

fn string(text: &str) -> Result<String, String> {
    serde_json::from_str(text).map_err(|error| format!("no text: {error}"))
}

/// What stands before the next such letter that is neither in quotes nor in brackets, and what stands behind it.
fn part(text: &str, end: u8) -> (&str, &str) {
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
    let stays = |letter: &char| {
        let first = *letter as u32;
        // Outside of quotes there are letters of one byte only.
        quotes.next(u8::try_from(first).unwrap_or(b'x')) || !letter.is_ascii_whitespace()
    };
    text.chars().filter(stays).collect()
}

/// Whether a reader of JSON is inside of a text.
#[derive(Default)]
struct InQuotes {
    inside: bool,
    after_backslash: bool,
}

impl InQuotes {
    /// Of this letter. Both quotes are outside.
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
        let shown = fields.iter().map(|(name, value)| {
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
        assert_eq!(shown.collect::<Vec<_>>(), expected);
        assert!(super::fields("{ }").unwrap().is_empty());
    }

    #[test]
    fn what_is_no_object_or_says_two_things_is_refused() {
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
