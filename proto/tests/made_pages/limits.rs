//! Generates each table of `docs/reference/limits.md` from the constants in the section of `limits.rs` that has the
//! same title, and the table of common limits in `docs/guide/data-model.md`. The text before and after a table is not
//! generated.

use crate::made_pages::units::readable;
use crate::made_pages::{comment, compare};
use std::collections::BTreeMap;

const CODE: &str = include_str!("../../src/limits.rs");
const REFERENCE: &str = include_str!("../../../docs/reference/limits.md");
const GUIDE: &str = include_str!("../../../docs/guide/data-model.md");
/// The section of `limits.rs` that the manual leaves out.
const INTERNAL: &str = "Internal tuning";
/// The guide's table, which repeats the limits that users meet first.
const COMMON_TITLE: &str = "The ten most common limits";
const COMMON: [&str; 10] = [
    "KEY_BYTES_MAX",
    "VALUE_BYTES_MAX",
    "REQUEST_BYTES_MAX",
    "OPS_PER_REQUEST_MAX",
    "KEYS_PER_READ_MAX",
    "COMPONENTS_PER_OBJECT_MAX",
    "COMPUTED_OBJECTS_MAX",
    "DEDUP_AGE_MS",
    "DEADLINE_MS_DEFAULT",
    "SHARDS_PER_NAMESPACE_MAX",
];

struct Limit {
    section: &'static str,
    name: &'static str,
    expression: &'static str,
    comment: String,
}

impl Limit {
    /// Evaluates the expression, which is a product of numbers and other limits.
    fn value(&self, all: &[Limit]) -> u64 {
        let factor = |text: &str| {
            let number = text.replace('_', "").parse::<u64>();
            number.unwrap_or_else(|_| find(all, text).value(all))
        };
        self.expression.split(" * ").map(factor).product()
    }

    /// Returns the table cells with the description, the value and the effect of exceeding the limit.
    fn cells(&self, all: &[Limit]) -> String {
        let parts = self.comment.split_once(". If exceeded: ");
        let (what, effect) =
            parts.unwrap_or_else(|| panic!("the comment of {} lacks 'If exceeded:'", self.name));
        let value = readable(self.name, self.value(all));
        format!("| {what} | {value} | {} |", effect.trim_end_matches('.'))
    }
}

fn find<'a>(all: &'a [Limit], name: &str) -> &'a Limit {
    let limit = all.iter().find(|limit| limit.name == name);
    limit.unwrap_or_else(|| panic!("{name} is not a limit"))
}

fn limits() -> Vec<Limit> {
    let mut limits = Vec::new();
    let (mut section, mut doc_lines) = (None, Vec::new());
    for line in CODE.lines() {
        if let Some(text) = comment(line) {
            doc_lines.push(text);
            continue;
        }
        section = line.strip_prefix("// ---- ").or(section);
        if let Some(constant) = line.strip_prefix("pub const ") {
            let (name, rest) = constant.split_once(": ").expect("a type");
            let (_, value) = rest.split_once(" = ").expect("a value on the same line");
            limits.push(Limit {
                section: section.expect("each limit is in a section"),
                name,
                expression: value.trim_end_matches(';'),
                comment: doc_lines.join(" "),
            });
        }
        doc_lines.clear();
    }
    limits
}

/// Returns the tables by their titles.
fn tables() -> BTreeMap<&'static str, String> {
    let all = limits();
    let rows = COMMON.map(|name| find(&all, name).cells(&all)).join("\n");
    let common = format!("| limit | value | if exceeded |\n|---|---|---|\n{rows}\n");
    let mut tables = BTreeMap::from([(COMMON_TITLE, common)]);
    let head = || "| limit | value | if exceeded | name |\n|---|---|---|---|\n".to_string();
    for limit in all.iter().filter(|limit| limit.section != INTERNAL) {
        let table = tables.entry(limit.section).or_insert_with(head);
        *table += &format!("{} `{}` |\n", limit.cells(&all), limit.name);
    }
    tables
}

fn replace_table(section: &str, table: &str) -> String {
    let (before, rest) = section.split_once("\n|").expect("the section has a table");
    let after = rest.find("\n\n").map_or("", |end| &rest[end + 1..]);
    format!("{before}\n{table}{after}")
}

#[test]
fn the_tables_match_the_constants() {
    let tables = tables();
    for page in ["reference/limits.md", "guide/data-model.md"] {
        compare(page, |heading, below| match tables.get(heading) {
            Some(table) => replace_table(below, table),
            None => below.to_string(),
        });
    }
}

#[test]
fn each_table_is_on_its_page() {
    for title in tables().into_keys() {
        let (name, page) = match title {
            COMMON_TITLE => ("the guide", GUIDE),
            _ => ("the reference", REFERENCE),
        };
        let heading = format!("\n### {title}\n");
        assert!(page.contains(&heading), "{name} lacks ### {title}");
    }
}
