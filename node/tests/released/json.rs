//! Lists the fields of a JSON document as facts.

use super::facts::Facts;
use serde_json::Value;

/// Adds the path and type of every field. A null value has no type. A field whose path ends with an entry of `varying`
/// has contents that depend on timing or the machine, so only its name is a fact.
pub fn fields(path: &str, value: &Value, varying: &[String], facts: &mut Facts) {
    if varying.iter().any(|end| path.ends_with(end)) {
        return;
    }
    let kind = match value {
        Value::Null => return,
        Value::Bool(_) => "true or false",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(items) => {
            for item in items {
                fields(&format!("{path}[]"), item, varying, facts);
            }
            "list"
        }
        Value::Object(members) => {
            for (name, member) in members {
                facts.insert(format!("{path}.{name}"));
                fields(&format!("{path}.{name}"), member, varying, facts);
            }
            return;
        }
    };
    facts.insert(format!("{path} {kind}"));
}

/// Returns the valid names that serde lists in its error about an unknown field.
pub fn expected_fields(error: &str) -> impl Iterator<Item = &str> {
    let (_, names) = error.split_once(", expected ").unwrap_or_default();
    names.split('`').skip(1).step_by(2)
}
