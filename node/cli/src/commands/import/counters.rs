//! `--counter`: stores the named columns or fields of each object as counters instead of text.

use super::foreign::mongodb_scalar;
use super::table::VALUE;
use crate::commands::bytes::to_text;
use crate::commands::output::note;
use bytes::Bytes;
use understudy_client::v1::{self, op};

pub struct Counters {
    /// Each name in lower case, and whether some object had it.
    names: Vec<(String, bool)>,
}

impl Counters {
    pub fn new(names: &[String]) -> Counters {
        let names = names.iter().map(|name| (name.trim().to_lowercase(), false));
        Counters {
            names: names.collect(),
        }
    }

    /// Converts the operations that replace one object. They delete it before they set a component.
    pub fn convert(&mut self, ops: Vec<v1::Op>) -> Result<Vec<v1::Op>, String> {
        let mut converted = Vec::with_capacity(ops.len());
        for op in ops {
            let kind = match op.kind {
                Some(op::Kind::Put(put)) if self.select(b"") => {
                    let key = put.key.clone();
                    let kind = Some(op::Kind::Delete(op::Delete { key }));
                    converted.push(v1::Op { kind });
                    Some(add(put.key, Bytes::new(), &put.value)?)
                }
                Some(op::Kind::SetComponent(set)) if self.select(&set.name) => {
                    Some(add(set.key, set.name, &set.value)?)
                }
                Some(op::Kind::Add(add)) if self.select(&add.name) => Some(op::Kind::Add(add)),
                kind => kind,
            };
            converted.push(v1::Op { kind });
        }
        Ok(converted)
    }

    /// Returns whether the component is to be a counter, and records that it was found.
    fn select(&mut self, component: &[u8]) -> bool {
        let mut is_selected = false;
        for (name, is_found) in &mut self.names {
            if *name == title(component).to_lowercase() {
                (*is_found, is_selected) = (true, true);
            }
        }
        is_selected
    }

    pub fn warn_of_missing(&self) {
        for (name, _) in self.names.iter().filter(|(_, is_found)| !is_found) {
            note!("warning: --counter names {name:?}, but no valid line has that column or field");
        }
    }
}

fn title(component: &[u8]) -> String {
    match component {
        b"" => VALUE.to_string(),
        name => to_text(name),
    }
}

fn add(key: Bytes, name: Bytes, value: &Bytes) -> Result<op::Kind, String> {
    let json = serde_json::from_slice(value).ok();
    let text = to_text(
        json.and_then(|it| mongodb_scalar(&it))
            .as_ref()
            .unwrap_or(value),
    );
    let delta = text.trim().parse().map_err(|_| {
        format!(
            "'{}' in '{}' cannot be a counter: write a whole number of 64 bits without separators, such as an amount in cents",
            text.chars().take(40).collect::<String>(),
            title(&name)
        )
    })?;
    Ok(op::Kind::Add(op::Add {
        key,
        name,
        delta,
        no_result: false,
    }))
}
