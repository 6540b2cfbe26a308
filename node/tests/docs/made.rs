//! Compares the generated tables of a page with the program. With `UNDERSTUDY_REWRITE` set, rewrites them.

use crate::calls::root;
use std::fs;

const MARKER: &str = "<!-- A test makes the rest from the program: UNDERSTUDY_REWRITE=1 cargo nextest run --cargo-profile ci --workspace --run-ignored all -E 'binary(docs)' -->\n";
/// Ends the generated part of a page. Without this marker, that part reaches to the end of the page.
const END_MARKER: &str = "\n<!-- End of the generated tables. -->\n";

/// Asserts that the generated part of the page equals `generated`, or rewrites it.
pub fn assert_up_to_date(page: &str, generated: &str) {
    let path = root().join(page);
    let text = fs::read_to_string(&path).unwrap();
    let (head, rest) = text
        .split_once(MARKER)
        .unwrap_or_else(|| panic!("{page} has no line {MARKER}"));
    let (before, tail) = rest.split_at(rest.find(END_MARKER).unwrap_or(rest.len()));
    if before.trim() == generated.trim() {
        return;
    }
    if std::env::var_os("UNDERSTUDY_REWRITE").is_some() {
        fs::write(
            &path,
            format!("{head}{MARKER}\n{}\n{tail}", generated.trim()),
        )
        .unwrap();
        return;
    }
    let differ = |one: &str, other: &str| {
        let lines = one
            .lines()
            .filter(|line| !other.lines().any(|there| there == *line));
        lines.map(|line| format!("  {line}\n")).collect::<String>()
    };
    panic!(
        "{page} differs from the program. The program has\n{}and the page\n{}The first line of the page's tables says how they are made.",
        differ(generated, before),
        differ(before, generated)
    );
}

/// Formats a row of a Markdown table.
pub fn row<const N: usize>(cells: [&str; N]) -> String {
    let cells = cells.map(|cell| cell.replace('|', "\\|"));
    // An empty cell contains a single space.
    format!("| {} |\n", cells.join(" | ")).replace("  ", " ")
}
