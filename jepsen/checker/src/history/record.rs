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
}

impl Record {
    pub fn new(line: u64, pairs: Vec<(Value, Value)>) -> Result<Record, InputError> {
        let fields = Vec::with_capacity(pairs.len());
        let mut record = Record { line, fields };
        for (name, value) in pairs {
            let name = match name {
                Value::Keyword(name) | Value::Text(name) | Value::Symbol(name) => name,
                other => other.to_string().into(),
            };
            record.add(name, value)?;
        }
        Ok(record)
    }

    pub fn add(&mut self, name: Box<str>, value: Value) -> Result<(), InputError> {
        if self.has(&[&name]) {
            return self.refuse(format!("the field {name:?} occurs twice"));
        }
        if self.fields.len() == FIELDS_MAX {
            return self.refuse(format!("the record has more than {FIELDS_MAX} fields"));
        }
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
        names.iter().find_map(|wanted| {
            let mut fields = self.fields.iter();
            fields.position(|(name, _)| name.eq_ignore_ascii_case(wanted))
        })
    }
}
