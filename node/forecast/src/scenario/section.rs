//! Reads the TOML tables of a scenario key by key, and collects all errors instead of stopping at the first.
//!
//! The caller passes each key's range and default when it reads the key, so all three are defined in one place. A key
//! that no caller has read is reported as unknown.

use super::error::{ScenarioError, nearest};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Beyond this many errors, no spelling suggestions are computed and no further combinations are read, to save time.
const ERRORS_MAX: usize = 500;

/// The distinct errors found so far, with the offsets needed to compute their line numbers.
#[derive(Debug)]
pub struct ErrorLog {
    /// The offset of each line's end, and the length of the text without trailing whitespace.
    line_ends: Vec<usize>,
    text_end: usize,
    errors: RefCell<BTreeSet<ScenarioError>>,
}

/// One table of the file, which may be absent.
#[derive(Debug)]
pub struct Section<'n, 't> {
    errors: &'n ErrorLog,
    path: String,
    /// The table's byte offset in the text.
    at: usize,
    table: Option<&'n DeTable<'t>>,
    /// The keys that callers have read so far. `finish` reports all others as unknown.
    known: RefCell<Vec<&'static str>>,
}

/// The valid strings for a key, each with its parsed value.
pub type Choices<T> = [(&'static str, T)];

impl ErrorLog {
    pub fn new(text: &str) -> ErrorLog {
        ErrorLog {
            line_ends: text.match_indices('\n').map(|(at, _)| at).collect(),
            text_end: text.trim_end().len(),
            errors: RefCell::default(),
        }
    }

    pub fn add(&self, at: usize, key: &str, problem: String, nearest: Option<String>) {
        // An error at the end of the text is reported on the last non-empty line.
        let at = at.min(self.text_end);
        let line = 1 + self.line_ends.partition_point(|end| *end < at);
        let key = key.to_string();
        self.errors.borrow_mut().insert(ScenarioError {
            line,
            key,
            problem,
            nearest,
        });
    }

    /// Returns a spelling suggestion, unless there are too many errors already.
    fn nearest<'w>(&self, written: &str, known: impl Iterator<Item = &'w str>) -> Option<String> {
        match self.is_full() {
            true => None,
            false => nearest(written, known),
        }
    }

    /// Returns the errors ordered by line.
    pub fn into_errors(self) -> Vec<ScenarioError> {
        self.errors.into_inner().into_iter().collect()
    }

    pub fn is_empty(&self) -> bool {
        self.errors.borrow().is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.errors.borrow().len() >= ERRORS_MAX
    }
}

impl<'n, 't> Section<'n, 't> {
    /// Returns the file's top-level table.
    pub fn root(errors: &'n ErrorLog, table: &'n Spanned<DeTable<'t>>) -> Section<'n, 't> {
        Section {
            errors,
            path: String::new(),
            at: 0,
            table: Some(table.get_ref()),
            known: RefCell::default(),
        }
    }

    pub fn is_present(&self) -> bool {
        self.table.is_some()
    }

    /// Returns whether the key is present, even if its value is invalid.
    pub fn has(&self, key: &str) -> bool {
        self.value(key).is_some()
    }

    /// Returns the full path of a key in this table.
    pub fn path(&self, key: &str) -> String {
        match self.path.is_empty() {
            true => key.to_string(),
            false => format!("{}.{key}", self.path),
        }
    }

    fn value(&self, key: &str) -> Option<&'n Spanned<DeValue<'t>>> {
        let mut entries = self.table?.iter();
        let found = entries.find(|(name, _)| name.get_ref().as_ref() == key);
        found.map(|(_, value)| value)
    }

    /// Registers `key` as known and returns its value, if present.
    fn take(&self, key: &'static str) -> Option<&'n Spanned<DeValue<'t>>> {
        self.known.borrow_mut().push(key);
        self.value(key)
    }

    /// Records an error at a key, or at the table if the key is missing.
    pub fn error(&self, key: &str, problem: impl Into<String>) {
        let at = self.value(key).map_or(self.at, |value| value.span().start);
        self.errors.add(at, &self.path(key), problem.into(), None);
    }

    /// Records an error about the table itself.
    pub fn table_error(&self, problem: impl Into<String>) {
        self.errors.add(self.at, &self.path, problem.into(), None);
    }

    fn unexpected(&self, key: &str, value: &Spanned<DeValue<'_>>, expected: &str) {
        let problem = format!("expected {expected}, found {}", describe(value.get_ref()));
        let at = value.span().start;
        self.errors.add(at, &self.path(key), problem, None);
    }

    // ---- values

    pub fn number(&self, key: &'static str, within: RangeInclusive<f64>, default: f64) -> f64 {
        self.optional_number(key, within).unwrap_or(default)
    }

    pub fn optional_number(&self, key: &'static str, within: RangeInclusive<f64>) -> Option<f64> {
        let value = self.take(key)?;
        let number = match value.get_ref() {
            DeValue::Integer(number) => parse_integer(number).map(|number| number as f64),
            DeValue::Float(number) => number.as_str().parse().ok(),
            _ => None,
        };
        let number = number.filter(|number| within.contains(number));
        if number.is_none() {
            let expected = format!("a number from {} to {}", within.start(), within.end());
            self.unexpected(key, value, &expected);
        }
        number
    }

    pub fn count(&self, key: &'static str, within: RangeInclusive<u64>, default: u64) -> u64 {
        self.optional_count(key, within).unwrap_or(default)
    }

    pub fn optional_count(&self, key: &'static str, within: RangeInclusive<u64>) -> Option<u64> {
        let value = self.take(key)?;
        self.count_of(key, value, within)
    }

    fn count_of(
        &self,
        key: &str,
        value: &Spanned<DeValue<'_>>,
        within: RangeInclusive<u64>,
    ) -> Option<u64> {
        let number = match value.get_ref() {
            DeValue::Integer(number) => parse_integer(number),
            _ => None,
        };
        let number = number.and_then(|number| u64::try_from(number).ok());
        let number = number.filter(|number| within.contains(number));
        if number.is_none() {
            let expected = format!("a whole number from {} to {}", within.start(), within.end());
            self.unexpected(key, value, &expected);
        }
        number
    }

    /// Reads `of` counts, given either as one number for all or as a list.
    pub fn counts(
        &self,
        key: &'static str,
        of: usize,
        within: RangeInclusive<u64>,
        default: u64,
    ) -> Vec<u64> {
        let Some(value) = self.take(key) else {
            return vec![default; of];
        };
        let DeValue::Array(list) = value.get_ref() else {
            let each = self.count_of(key, value, within);
            return vec![each.unwrap_or(default); of];
        };
        if list.len() != of {
            let expected = format!("one number, or a list of {of}, one for each server");
            self.unexpected(key, value, &expected);
            return vec![default; of];
        }
        let counts = list.iter();
        let counts = counts.map(|each| self.count_of(key, each, within.clone()));
        counts.map(|count| count.unwrap_or(default)).collect()
    }

    pub fn flag(&self, key: &'static str, default: bool) -> bool {
        let Some(value) = self.take(key) else {
            return default;
        };
        if let DeValue::Boolean(flag) = value.get_ref() {
            return *flag;
        }
        self.unexpected(key, value, "true or false");
        default
    }

    /// Reads a string.
    pub fn text(&self, key: &'static str) -> Option<String> {
        let value = self.take(key)?;
        if let DeValue::String(text) = value.get_ref() {
            return Some(text.to_string());
        }
        self.unexpected(key, value, "a text in quotes");
        None
    }

    /// Reads a list of strings. Returns `None` if the key is missing or invalid.
    pub fn texts(&self, key: &'static str) -> Option<Vec<String>> {
        let value = self.take(key)?;
        let text = |each: &Spanned<DeValue<'_>>| match each.get_ref() {
            DeValue::String(text) => Some(text.to_string()),
            _ => None,
        };
        let texts = match value.get_ref() {
            DeValue::Array(list) => list.iter().map(text).collect(),
            _ => None,
        };
        if texts.is_none() {
            self.unexpected(key, value, "a list of texts in quotes");
        }
        texts
    }

    /// Reads a string that must be one of `choices`.
    pub fn choice<T: Copy>(&self, key: &'static str, choices: &[(&str, T)], default: T) -> T {
        let Some(text) = self.text(key) else {
            return default;
        };
        match choices.iter().find(|(name, _)| *name == text) {
            Some((_, chosen)) => *chosen,
            None => {
                self.invalid_choice(key, &text, choices.iter().map(|(name, _)| *name));
                default
            }
        }
    }

    /// Records that the key's value is not one of the valid strings.
    pub fn invalid_choice<'w>(
        &self,
        key: &str,
        text: &str,
        choices: impl Iterator<Item = &'w str> + Clone,
    ) {
        let listed: Vec<&str> = choices.clone().take(12).collect();
        let problem = format!("expected {}, found {text:?}", listed.join(", "));
        let at = self.value(key).map_or(self.at, |value| value.span().start);
        let nearest = self.errors.nearest(text, choices);
        self.errors.add(at, &self.path(key), problem, nearest);
    }

    /// Records that a nested table has an unknown name.
    pub fn unknown_table<'w>(&self, name: &str, known: impl Iterator<Item = &'w str> + Clone) {
        let listed: Vec<&str> = known.clone().take(12).collect();
        let problem = format!("there is no such thing; expected {}", listed.join(", "));
        let at = self.value(name).map_or(self.at, |value| value.span().start);
        let nearest = self.errors.nearest(name, known);
        self.errors.add(at, &self.path(name), problem, nearest);
    }

    // ---- nested tables

    pub fn section(&self, key: &'static str) -> Section<'n, 't> {
        let value = self.take(key);
        self.inner(key, value)
    }

    fn inner(&self, key: &str, value: Option<&'n Spanned<DeValue<'t>>>) -> Section<'n, 't> {
        let table = value.and_then(|value| match value.get_ref() {
            DeValue::Table(table) => Some(table),
            _ => {
                self.unexpected(key, value, "a table");
                None
            }
        });
        Section {
            errors: self.errors,
            path: self.path(key),
            at: value.map_or(self.at, |value| value.span().start),
            table,
            known: RefCell::default(),
        }
    }

    /// Returns all nested tables with their names, in file order.
    pub fn sections(&self) -> Vec<(String, Section<'n, 't>)> {
        let entries = self.table.into_iter().flat_map(|table| table.iter());
        let mut entries: Vec<_> = entries.collect();
        entries.sort_by_key(|(name, _)| name.span().start);
        let inner = entries.into_iter().map(|(name, value)| {
            let name = name.get_ref().to_string();
            let section = self.inner(&name, Some(value));
            (name, section)
        });
        inner.collect()
    }

    /// Returns the elements of an array of tables.
    pub fn list(&self, key: &'static str) -> Vec<Section<'n, 't>> {
        let Some(value) = self.take(key) else {
            return Vec::new();
        };
        let DeValue::Array(list) = value.get_ref() else {
            self.unexpected(key, value, &format!("tables, each headed [[{key}]]"));
            return Vec::new();
        };
        list.iter()
            .map(|each| self.inner(key, Some(each)))
            .collect()
    }

    /// Records an error for every key that was not read.
    pub fn finish(self) {
        let known = self.known.borrow();
        let entries = self.table.into_iter().flat_map(|table| table.iter());
        for (name, _) in entries {
            let written: &str = name.get_ref();
            if known.contains(&written) {
                continue;
            }
            let nearest = self.errors.nearest(written, known.iter().copied());
            let problem = match nearest {
                Some(_) => "there is no such key".to_string(),
                None => format!("there is no such key; expected {}", known.join(", ")),
            };
            let at = name.span().start;
            self.errors.add(at, &self.path(written), problem, nearest);
        }
    }
}

fn parse_integer(number: &toml::de::DeInteger<'_>) -> Option<i64> {
    i64::from_str_radix(number.as_str(), number.radix()).ok()
}

/// Formats a value for an error message, truncated if long.
fn describe(value: &DeValue<'_>) -> String {
    let text = match value {
        DeValue::String(text) => format!("{text:?}"),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(flag) => flag.to_string(),
        DeValue::Datetime(_) => "a date".to_string(),
        DeValue::Array(list) => format!("a list of {}", list.len()),
        DeValue::Table(_) => "a table".to_string(),
    };
    match text.chars().count() > 60 {
        true => text.chars().take(60).chain("...".chars()).collect(),
        false => text,
    }
}
