//! Encodes keys and values, which are arbitrary bytes, as JSON. UTF-8 becomes a string, and anything else `{"base64":
//! "..."}`. Input may also be `{"hex": "..."}`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};

pub fn to_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "base64": STANDARD.encode(bytes) }),
    }
}

/// Formats bytes as one readable line, or as `base64:...` if they are not UTF-8.
pub fn to_text(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_string(),
        Ok(text) => text.escape_debug().to_string(),
        Err(_) => format!("base64:{}", STANDARD.encode(bytes)),
    }
}

/// Parses a string, `{"text": ..}`, `{"base64": ..}` or `{"hex": ..}`.
pub fn from_json(value: &Value) -> Result<Bytes, String> {
    let invalid =
        || format!("{value} has to be a text, {{\"base64\": \"...\"}} or {{\"hex\": \"...\"}}");
    match value {
        Value::String(text) => Ok(Bytes::copy_from_slice(text.as_bytes())),
        Value::Object(map) if map.len() == 1 => {
            let (kind, text) = map.iter().next().ok_or_else(invalid)?;
            let text = text.as_str().ok_or_else(invalid)?;
            let decoded = match kind.as_str() {
                "text" => Ok(text.as_bytes().to_vec()),
                "base64" => from_base64(text),
                "hex" => from_hex(text),
                _ => return Err(invalid()),
            };
            decoded
                .map(Bytes::from)
                .map_err(|why| format!("'{text}' {why}"))
        }
        _ => Err(invalid()),
    }
}

pub fn from_base64(text: &str) -> Result<Vec<u8>, String> {
    STANDARD
        .decode(text.trim())
        .map_err(|error| format!("is not valid base64: {error}"))
}

pub fn from_hex(text: &str) -> Result<Vec<u8>, String> {
    let digits = text.trim().as_bytes();
    let digit = |byte: u8| char::from(byte).to_digit(16);
    if !digits.len().is_multiple_of(2) {
        return Err("is not valid hex: it has an odd number of digits".to_string());
    }
    let pairs = digits
        .as_chunks()
        .0
        .iter()
        .map(|&[high, low]| match (digit(high), digit(low)) {
            (Some(high), Some(low)) => Ok((high * 16 + low) as u8),
            _ => Err("is not valid hex".to_string()),
        });
    pairs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_displayed_on_one_line() {
        assert_eq!(to_text(b"plain"), "plain");
        assert_eq!(to_text(b"two\nlines"), "two\\nlines");
        assert_eq!(to_text(b"\xff"), "base64:/w==");
    }

    #[test]
    fn any_bytes_survive_json() {
        for bytes in [
            &b""[..],
            b"a",
            b"line\n\0",
            b"\xff\xfe\x00",
            "gr\u{fc}n".as_bytes(),
        ] {
            assert_eq!(from_json(&to_json(bytes)).unwrap(), bytes);
        }
        assert_eq!(to_json(b"\xff"), json!({"base64": "/w=="}));
        assert_eq!(
            from_json(&json!({"hex": "00fF"})).unwrap(),
            &b"\x00\xff"[..]
        );
        assert_eq!(from_json(&json!({"text": "x"})).unwrap(), &b"x"[..]);
        for wrong in [
            json!(5),
            json!({"hex": "0"}),
            json!({"hex": "zz"}),
            json!({"base64": "?"}),
            json!({"a": "b"}),
        ] {
            assert!(from_json(&wrong).is_err(), "{wrong}");
        }
    }
}
