//! A record is one EDN map, JSON object or log line, before its fields have a meaning.

use super::event::InputError;
use super::source::Source;
use super::value::Value;

/// The maximum number of fields in a record. It bounds the quadratic search for duplicates.
const FIELDS_MAX: usize = 1_000;

/// A parser of one syntax.
pub(super) trait Records {
    /// Returns the next record, or `None` at the end of the input. Skipped input is reported to `source`.
    fn next_record(&mut self, source: &mut Source) -> Result<Option<Record>, InputError>;
}

pub(super) struct Record {
    pub line: u64,
    /// The fields that have not been taken yet. Their names differ in more than case.
    pub fields: Vec<(Box<str>, Value)>,
    /// The [`name_bit`] of every field that was added. Most lookups are for absent names, and need no search.
    name_bits: u128,
}

impl Record {
    pub fn new(line: u64, pairs: Vec<(Value, Value)>) -> Result<Record, InputError> {
        let fields = Vec::with_capacity(pairs.len());
        let mut record = Record {
            line,
            fields,
            name_bits: 0,
        };
        for (name, value) in pairs {
            let name = match name {
                Value::Keyword(name) | Value::Text(name) | Value::Symbol(name) => name,
                other => other.to_string().into(),
            };
            record.add(name, value)?;
        }
        Ok(record)
    }

    /// Builds a record from fields whose names are known to differ.
    pub fn of_distinct(line: u64, fields: Vec<(Box<str>, Value)>) -> Record {
        let name_bits = fields
            .iter()
            .fold(0, |bits, (name, _)| bits | name_bit(name));
        Record {
            line,
            fields,
            name_bits,
        }
    }

    pub fn add(&mut self, name: Box<str>, value: Value) -> Result<(), InputError> {
        let bit = name_bit(&name);
        if self.name_bits & bit != 0 && self.has(&[&name]) {
            return self.refuse(format!("the field {name:?} occurs twice"));
        }
        if self.fields.len() == FIELDS_MAX {
            return self.refuse(format!("the record has more than {FIELDS_MAX} fields"));
        }
        self.name_bits |= bit;
        self.fields.push((name, value));
        Ok(())
    }

    pub fn has(&self, names: &[&str]) -> bool {
        self.position(names).is_some()
    }

    /// Removes and returns the first of `names` that the record has.
    pub fn take(&mut self, names: &[&str]) -> Option<Value> {
        Some(self.fields.remove(self.position(names)?).1)
    }

    /// Like [`Record::take`], but treats nil as absent.
    pub fn take_non_nil(&mut self, names: &[&str]) -> Option<Value> {
        self.take(names).filter(|value| !value.is_nil())
    }

    pub fn refuse<T>(&self, what: impl Into<String>) -> Result<T, InputError> {
        Err(InputError::at(self.line, what))
    }

    fn position(&self, names: &[&str]) -> Option<usize> {
        for &wanted in names {
            let bit = name_bit(wanted);
            if self.name_bits & bit == 0 {
                continue;
            }
            let found = self.fields.iter().position(|(name, _)| {
                name_bit(name) == bit && (**name == *wanted || name.eq_ignore_ascii_case(wanted))
            });
            if found.is_some() {
                return found;
            }
        }
        None
    }
}

/// Hashes a name's first letter and length to one bit. The low five bits of a letter do not depend on its case.
fn name_bit(name: &str) -> u128 {
    match name.as_bytes() {
        [] => 1,
        bytes @ [first, ..] => 1 << ((*first as usize % 32) * 4 + bytes.len() % 4),
    }
}
