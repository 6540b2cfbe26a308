//! A model of one object, which shares no code with the product.

use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Act {
    Put,
    Delete,
    DeletePrefix,
    Set(&'static str),
    Remove(&'static str),
    Add,
    Append,
    Expire(u64),
    ExpireIfUnset(u64),
    Persist,
    Get,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Model {
    pub fields: BTreeMap<String, String>,
    pub expires: Option<u64>,
}

impl Model {
    /// Runs a request. Each request writes its own number.
    pub fn run(mut self, number: u64, acts: &[Act]) -> Model {
        for act in acts {
            let fields = &mut self.fields;
            match *act {
                Act::Put => self = Model::default().run(number, &[Act::Set("")]),
                Act::Delete | Act::DeletePrefix => fields.clear(),
                Act::Set(name) => drop(fields.insert(name.into(), number.to_string())),
                Act::Remove(name) => drop(fields.remove(name)),
                Act::Add => {
                    let old: u64 = fields.get("n").map_or(0, |it| it.parse().unwrap());
                    fields.insert("n".into(), (old + number).to_string());
                }
                Act::Append => fields
                    .entry("a".into())
                    .or_default()
                    .push_str(&number.to_string()),
                Act::Expire(at) => self.expires = Some(at),
                Act::ExpireIfUnset(at) => self.expires = self.expires.or(Some(at)),
                Act::Persist => self.expires = None,
                Act::Get => {}
            }
            self.expires = self.expires.filter(|_| !self.fields.is_empty());
        }
        self
    }
}
