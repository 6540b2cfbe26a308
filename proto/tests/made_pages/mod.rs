//! Checks that the manual's errors and limits match the comments in `failure.rs` and `limits.rs`. The comments are
//! copied unchanged, so their links are relative to `docs/reference/`. This command regenerates the pages:
//!
//! ```text
//! UNDERSTUDY_REWRITE=1 cargo test -p understudy-proto --test proto made_pages
//! ```

mod errors;
mod limits;
mod units;

use std::fs;
use std::path::Path;

/// The line width of the pages.
const WIDTH: usize = 160;

/// Compares a page below `docs/` with its generated form, or rewrites it if `UNDERSTUDY_REWRITE` is set. `generate` gets
/// the title of each `###` section and its current text, and returns the expected text.
fn compare(page: &str, generate: impl Fn(&str, &str) -> String) {
    let path = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs")).join(page);
    let text = fs::read_to_string(&path).expect("the page is there");
    let mut sections = text.split_inclusive("\n### ");
    let mut new = sections.next().unwrap_or_default().to_string();
    for section in sections {
        let (heading, rest) = section.split_once('\n').expect("a heading has a text");
        // A second-level heading also ends the section.
        let end = rest
            .find("\n## ")
            .or(rest.strip_suffix("\n### ").map(str::len));
        let (below, after) = rest.split_at(end.unwrap_or(rest.len()));
        new += &format!("{heading}\n{}{after}", generate(heading, below));
    }
    if new == text {
        return;
    }
    if std::env::var_os("UNDERSTUDY_REWRITE").is_some() {
        fs::write(&path, new).expect("the page can be written");
        return;
    }
    let differs = text.lines().zip(new.lines()).find(|(old, new)| old != new);
    panic!(
        "docs/{page} differs from the program. It has, and should have:\n{differs:#?}\nRegenerate it: \
         UNDERSTUDY_REWRITE=1 cargo test -p understudy-proto --test proto made_pages"
    );
}

/// Returns the text of a doc comment line, or `None` for any other line.
fn comment(line: &str) -> Option<&str> {
    let comment = line.trim_start().strip_prefix("///")?;
    Some(comment.strip_prefix(' ').unwrap_or(comment))
}

/// Wraps a paragraph to the pages' width, and indents all lines after the first.
fn wrapped(text: &str, indent: &str) -> String {
    let mut lines = String::new();
    let mut width = 0;
    for word in text.split_whitespace() {
        let length = word.chars().count();
        if width > 0 && width + 1 + length > WIDTH {
            lines += "\n";
            lines += indent;
            width = indent.len();
        } else if width > 0 {
            lines += " ";
            width += 1;
        }
        lines += word;
        width += length;
    }
    lines + "\n"
}
