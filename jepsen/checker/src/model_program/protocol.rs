//! Encodes the requests to a model program, and decodes its responses.

use crate::history::{Value, json};
use crate::linearizable::Step;
use std::collections::BTreeMap;

/// The length of a line in an error message.
const EXCERPT_CHARACTERS: usize = 300;

pub(super) fn request(state: &Value, step: &Step) -> Result<String, String> {
    let optional = |value: &Option<Value>| encode(value.as_ref().unwrap_or(&Value::Nil));
    Ok(format!(
        r#"{{"state":{},"f":{},"key":{},"value":{},"result":{},"unknown":{}}}"#,
        encode(state)?,
        quoted(&step.f),
        optional(&step.key)?,
        encode(&step.value)?,
        optional(&step.result)?,
        step.result.is_none()
    ))
}

/// Returns the next states. An error continues the sentence "the model program ...".
pub(super) fn response(line: &[u8]) -> Result<Vec<Value>, String> {
    let invalid = |why: &str| {
        format!(
            "printed '{}': {why}",
            excerpt(String::from_utf8_lossy(line).trim_end())
        )
    };
    match json::parse(line).map_err(|error| invalid(&error.what))? {
        Value::List(states) => Ok(states),
        other => Err(match other.get("error") {
            Some(error) => format!(
                "refused the operation: {}",
                excerpt(&error.to_plain_string())
            ),
            None => invalid("expected a JSON array of next states"),
        }),
    }
}

/// Shortens text for a message, and replaces its control characters.
pub(super) fn excerpt(text: &str) -> String {
    let mut characters = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    let start: String = characters.by_ref().take(EXCERPT_CHARACTERS).collect();
    start + characters.next().map_or("", |_| "…")
}

/// Encodes a value as JSON, with all digits of its numbers.
fn encode(value: &Value) -> Result<String, String> {
    Ok(match value {
        Value::Nil => "null".to_string(),
        Value::Bool(_) | Value::Int(_) => value.to_string(),
        Value::Text(text) | Value::Keyword(text) => quoted(text),
        Value::Char(character) => quoted(&character.to_string()),
        Value::Float(_) | Value::Symbol(_) => {
            let text = value.to_string();
            let is_number = json::parse(text.as_bytes()).as_ref() == Ok(value);
            if is_number { text } else { quoted(&text) }
        }
        Value::List(elements) | Value::Set(elements) => {
            let elements: Result<Vec<_>, _> = elements.iter().map(encode).collect();
            format!("[{}]", elements?.join(","))
        }
        Value::Map(pairs) => {
            let mut fields = BTreeMap::new();
            for (key, value) in pairs {
                let name = quoted(&key.to_plain_string());
                let field = format!("{name}:{}", encode(value)?);
                if fields.insert(name, field).is_some() {
                    return Err(format!(
                        "the key {key} equals another key of its map in JSON"
                    ));
                }
            }
            format!("{{{}}}", Vec::from_iter(fields.into_values()).join(","))
        }
        Value::Tagged(tagged) => format!(
            "{{{}:{}}}",
            quoted(&format!("#{}", tagged.0)),
            encode(&tagged.1)?
        ),
    })
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::edn::Edn;

    #[test]
    fn values_reach_the_program_exactly_or_are_refused() {
        let encoded = |edn: &str| encode(&Edn::new(edn.as_bytes()).next_value().unwrap().unwrap());
        assert_eq!(
            encoded(r#"[nil null 1.0 18446744073709551617 "\n" {:a #{1}} #id 2]"#).unwrap(),
            r##"[null,"null",1.0,18446744073709551617,"\n",{"a":[1]},{"#id":2}]"##
        );
        assert!(encoded(r#"{1 2 "1" 3}"#).is_err());
    }
}
