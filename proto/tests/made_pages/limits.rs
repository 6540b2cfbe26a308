//! Generates each table of `docs/limits.md` from the constants in the section of `limits.rs` that has the same title.

use crate::{comment, compare};
use std::collections::BTreeMap;

const CODE: &str = include_str!("../../src/limits.rs");
const HEAD: &str = "\n| limit | value | of |\n|---|---|---|\n";

/// The rows of each section.
fn tables() -> BTreeMap<&'static str, String> {
    let mut tables = BTreeMap::new();
    let mut values = BTreeMap::new();
    for section in CODE.split("\n// ---- ").skip(1) {
        let (title, lines) = section.split_once('\n').expect("constants follow");
        let mut rows = String::new();
        let mut doc_lines = Vec::new();
        for line in lines.lines() {
            if let Some(more) = comment(line) {
                doc_lines.push(more);
            } else if let Some(constant) = line.strip_prefix("pub const ") {
                let (name, rest) = constant.split_once(": ").expect("a type");
                let (_, value) = rest.split_once(" = ").expect("a value on the same line");
                let value = format_value(value.trim_end_matches(';'), &values);
                rows += &format!(
                    "| `{name}` | {value} | {} |\n",
                    to_cell(&doc_lines.join(" "))
                );
                values.insert(name, value);
                doc_lines.clear();
            } else {
                doc_lines.clear();
            }
        }
        tables.insert(title, rows);
    }
    tables
}

/// Formats a value, and expands other limits in a product such as `2 * OTHER_LIMIT`.
fn format_value(value: &str, known: &BTreeMap<&str, String>) -> String {
    let factors = value.split(" * ").map(|factor| match known.get(factor) {
        Some(value) => value.clone(),
        None => factor.replace('_', ""),
    });
    factors.collect::<Vec<_>>().join(" * ")
}

/// Converts a comment to a table cell, which has no initial capital and no final period.
fn to_cell(comment_text: &str) -> String {
    let comment_text = comment_text.trim_end_matches('.');
    let (first, rest) = comment_text
        .split_at_checked(1)
        .expect("a limit has a comment");
    match rest.starts_with(|next: char| next.is_lowercase() || next == ' ') {
        true => first.to_lowercase() + rest,
        false => comment_text.to_string(),
    }
}

#[test]
fn the_page_has_all_limits() {
    let tables = tables();
    let rows: usize = tables.values().map(|rows| rows.lines().count()).sum();
    assert_eq!(rows, CODE.matches("\npub const ").count());
    compare("limits.md", |heading, below| match tables.get(heading) {
        Some(rows) => format!("{HEAD}{rows}"),
        None => below.to_string(),
    });
}

#[test]
fn each_section_of_the_code_is_on_the_page() {
    let page = include_str!("../../../docs/limits.md");
    for title in tables().keys() {
        assert!(page.contains(&format!("\n### {title}\n{HEAD}")), "{title}");
    }
}
