//! Checks the operations, parameters, statuses and bodies in `openapi.json`. `http.rs` checks what a node serves.

use crate::facts::{self, ASKS_FOR, Facts};
use serde_json::Value;
use std::sync::LazyLock;

static DOCUMENT: LazyLock<Value> = LazyLock::new(|| {
    serde_json::from_str(include_str!("../../server/src/data_node/http/openapi.json")).unwrap()
});

/// Returns the method, path and description of each operation.
pub fn operations() -> impl Iterator<Item = (String, &'static String, &'static Value)> {
    members(&DOCUMENT["paths"]).flat_map(|(path, item)| {
        let methods = members(item).filter(|(_, operation)| operation.get("responses").is_some());
        methods.map(move |(method, operation)| (method.to_uppercase(), path, operation))
    })
}

#[test]
fn operations_are_those_that_were_released() {
    let mut facts = Facts::new();
    for (method, path, operation) in operations() {
        let name = format!("{method} {path}");
        facts.insert(format!("{name} is named {}", operation["operationId"]));
        let shared = items(&DOCUMENT["paths"][path]["parameters"]);
        for parameter in shared.chain(items(&operation["parameters"])).map(resolve) {
            let input = format!("{} {}", text(&parameter["in"]), text(&parameter["name"]));
            if parameter["required"] == true {
                facts.insert(format!("{name}{ASKS_FOR}{input}"));
            }
            schema_facts(
                &format!("{name} {input}"),
                &parameter["schema"],
                true,
                &mut facts,
            );
        }
        let request = resolve(&operation["requestBody"]);
        if request["required"] == true {
            facts.insert(format!("{name}{ASKS_FOR}a body"));
        }
        for (media, body) in members(&request["content"]) {
            schema_facts(
                &format!("{name} takes {media}"),
                &body["schema"],
                true,
                &mut facts,
            );
        }
        for (status, response) in members(&operation["responses"]) {
            let (name, response) = (format!("{name} responds {status}"), resolve(response));
            for (key, part) in members(&response["headers"]).chain(members(&response["content"])) {
                schema_facts(&format!("{name} {key}"), &part["schema"], false, &mut facts);
            }
            facts.insert(name);
        }
        facts.insert(name);
    }
    facts::assert_recorded("openapi.txt", &facts);
}

/// A request may stop requiring a field, but a response must keep the fields that it always had.
fn schema_facts(name: &str, schema: &Value, is_input: bool, facts: &mut Facts) {
    facts.insert(name.to_string());
    if let Some(reference) = schema["$ref"].as_str() {
        let target = reference.rsplit('/').next().unwrap();
        facts.insert(format!("{name} is {target}"));
        let target = format!("{} {target}", if is_input { "input" } else { "output" });
        if !facts.contains(&target) {
            schema_facts(&target, resolve(schema), is_input, facts);
        }
    }
    for kind in items(&schema["type"])
        .map(text)
        .chain(schema["type"].as_str())
    {
        facts.insert(format!("{name} is {kind}"));
    }
    facts.extend(items(&schema["enum"]).map(|value| format!("{name} can be {value}")));
    let verb = if is_input { ASKS_FOR } else { " always has " };
    facts.extend(items(&schema["required"]).map(|field| format!("{name}{verb}{}", text(field))));
    for (field, schema) in members(&schema["properties"]) {
        schema_facts(&format!("{name}.{field}"), schema, is_input, facts);
    }
    if let Some(item) = schema.get("items").or(schema.get("additionalProperties")) {
        schema_facts(&format!("{name}[]"), item, is_input, facts);
    }
    for part in items(&schema["allOf"]) {
        schema_facts(name, part, is_input, facts);
    }
    for (index, choice) in items(&schema["oneOf"]).enumerate() {
        schema_facts(&format!("{name}|{index}"), choice, is_input, facts);
    }
}

fn resolve(value: &Value) -> &Value {
    match value["$ref"].as_str() {
        Some(reference) => DOCUMENT.pointer(&reference[1..]).expect(reference),
        None => value,
    }
}

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}
