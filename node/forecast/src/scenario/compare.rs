//! The table `[compare]`: each of its lists replaces one value of the file, and every combination is a scenario of its own.
//!
//! A combination is parsed as if its values were written in the file. So every key can be compared, and an invalid
//! value is reported at its position in the list.

use super::error::ScenarioError;
use super::read::read;
use super::section::ErrorLog;
use super::{COMBINATIONS_MAX, Choice, Scenario};
use std::borrow::Cow;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// The table that an unqualified key in `[compare]` refers to.
const DEFAULT_TABLE: &str = "replication";

/// One compared key with its list of values.
struct ComparedKey<'t> {
    /// The key's path, starting at the outermost table.
    path: Vec<String>,
    /// The key as it is written in the file.
    name: String,
    values: Vec<Spanned<DeValue<'t>>>,
}

/// Reads all combinations of a file.
pub fn combinations(text: &str) -> Result<Vec<Scenario>, Vec<ScenarioError>> {
    let errors = ErrorLog::new(text);
    let (mut root, syntax_errors) = DeTable::parse_recoverable(text);
    for error in syntax_errors {
        let at = error.span().map_or(0, |span| span.start);
        errors.add(at, "", error.message().to_string(), None);
    }
    if !errors.is_empty() {
        return Err(errors.into_errors());
    }
    let mut varied = Vec::new();
    if let Some(compare) = root.get_mut().remove("compare") {
        collect(&errors, &compare, &mut Vec::new(), &mut varied);
        let count = varied
            .iter()
            .try_fold(1_usize, |count, each| count.checked_mul(each.values.len()));
        if count.is_none_or(|count| count > COMBINATIONS_MAX) {
            let problem = format!("expected at most {COMBINATIONS_MAX} combinations");
            errors.add(compare.span().start, "compare", problem, None);
            return Err(errors.into_errors());
        }
    }
    let mut scenarios = Vec::new();
    let mut next = Some(vec![0; varied.len()]);
    while let Some(chosen) = next {
        let mut root = root.clone();
        let mut choices = Vec::new();
        for (each, index) in varied.iter().zip(&chosen) {
            let value = &each.values[*index];
            choices.push(Choice {
                key: each.name.clone(),
                value: format_value(value.get_ref()),
            });
            if !put(root.get_mut(), &each.path, value) {
                let problem = "this is not a table".to_string();
                errors.add(value.span().start, &each.name, problem, None);
            }
        }
        scenarios.extend(read(&errors, &root, choices));
        next = next_combination(chosen, &varied).filter(|_| !errors.is_full());
    }
    match errors.is_empty() {
        true => Ok(scenarios),
        false => Err(errors.into_errors()),
    }
}

/// Returns the next combination. The last list varies fastest.
fn next_combination(mut chosen: Vec<usize>, varied: &[ComparedKey<'_>]) -> Option<Vec<usize>> {
    for (index, each) in chosen.iter_mut().zip(varied).rev() {
        *index += 1;
        if *index < each.values.len() {
            return Some(chosen);
        }
        *index = 0;
    }
    None
}

/// Finds the lists in `[compare]`, in the order of the file.
fn collect<'t>(
    errors: &ErrorLog,
    value: &Spanned<DeValue<'t>>,
    path: &mut Vec<String>,
    keys: &mut Vec<ComparedKey<'t>>,
) {
    let name = path.join(".");
    match value.get_ref() {
        DeValue::Table(table) => {
            let mut entries: Vec<_> = table.iter().collect();
            entries.sort_by_key(|(key, _)| key.span().start);
            for (key, value) in entries {
                path.push(key.get_ref().to_string());
                collect(errors, value, path, keys);
                path.pop();
            }
        }
        DeValue::Array(list) if !list.is_empty() && !path.is_empty() => {
            let short = (path.len() == 1).then(|| DEFAULT_TABLE.to_string());
            keys.push(ComparedKey {
                path: short.into_iter().chain(path.iter().cloned()).collect(),
                name,
                values: list.to_vec(),
            });
        }
        _ => {
            let problem = "expected a list of values, one for each run".to_string();
            let name = match name.is_empty() {
                true => "compare".to_string(),
                false => format!("compare.{name}"),
            };
            errors.add(value.span().start, &name, problem, None);
        }
    }
}

/// Sets the value at `path`. Returns false if an element of the path is not a table.
fn put<'t>(table: &mut DeTable<'t>, path: &[String], value: &Spanned<DeValue<'t>>) -> bool {
    let (key, rest) = path.split_first().expect("a path has a key");
    let name = Spanned::new(value.span(), Cow::Owned(key.clone()));
    if rest.is_empty() {
        table.remove(key.as_str());
        table.insert(name, value.clone());
        return true;
    }
    if !table.contains_key(key.as_str()) {
        let inner = DeValue::Table(DeTable::new());
        table.insert(name, Spanned::new(value.span(), inner));
    }
    match table.get_mut(key.as_str()).map(Spanned::get_mut) {
        Some(DeValue::Table(inner)) => put(inner, rest, value),
        _ => false,
    }
}

/// Formats a value for the result table.
fn format_value(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(flag) => flag.to_string(),
        DeValue::Datetime(date) => date.to_string(),
        DeValue::Array(list) => {
            let items: Vec<String> = list
                .iter()
                .map(|each| format_value(each.get_ref()))
                .collect();
            format!("[{}]", items.join(", "))
        }
        DeValue::Table(_) => "a table".to_string(),
    }
}
