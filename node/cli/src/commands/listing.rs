//! Prints a list of any length in bounded memory, as a table or as one JSON document.
//!
//! Output is collected up to a bound, and then written. A list within the bound is printed at its end, exactly as `Output::print`
//! would print it, and not at all after an error.

use super::output::{Output, Rows};
use serde_json::Value;
use std::io::{self, Write};
use understudy_devcluster::terminal::ignore_broken_pipe;

/// Rows of a table that are aligned together.
const BLOCK_ROWS: usize = 2_000;
/// Bytes of output that are collected, with the padding of a table.
const BLOCK_BYTES: usize = 4 * 1024 * 1024;
/// A column keeps its width in later blocks up to this width, so that one long value does not pad all following rows.
const KEPT_WIDTH_MAX: usize = 200;
/// The table library wraps cells that are wider.
const COLUMN_WIDTH_MAX: usize = u16::MAX as usize;

/// A list in the format that `--output` chose.
pub enum Listing<W = io::Stdout> {
    Table(Table<W>),
    Json(Document<W>),
}

impl Listing {
    /// `field` names the list in the JSON document.
    pub fn new(output: Output, field: &'static str, heading: &[&str]) -> Listing {
        Listing::with_writer(io::stdout(), output, field, heading)
    }
}

impl<W: Write> Listing<W> {
    fn with_writer(out: W, output: Output, field: &'static str, heading: &[&str]) -> Listing<W> {
        match output {
            Output::Table => Listing::Table(Table::with_writer(out, heading)),
            Output::Json => Listing::Json(Document {
                out,
                field,
                text: String::new(),
                is_empty: true,
                is_open: false,
            }),
        }
    }

    /// Adds an item. A closed pipe is an error here, so that the command stops reading.
    pub fn push<R: IntoIterator<Item = String>>(
        &mut self,
        json: impl FnOnce() -> Value,
        row: impl FnOnce() -> R,
    ) -> io::Result<()> {
        match self {
            Listing::Table(table) => table.push(row()),
            Listing::Json(document) => document.push(&json()),
        }
    }

    /// Ends the list. `others` is a JSON object with the document's other fields.
    pub fn finish(self, others: &Value) -> io::Result<()> {
        match self {
            Listing::Table(table) => table.finish(),
            Listing::Json(document) => ignore_broken_pipe(document.finish(others)),
        }
    }
}

/// A table that is written in blocks of rows. Only the first block has the heading.
pub struct Table<W = io::Stdout> {
    out: W,
    /// Empty after the first block.
    heading: Vec<String>,
    rows: Vec<Vec<String>>,
    /// The widest cell of each column in this block, in characters, but at least the width kept from earlier blocks.
    widths: Vec<usize>,
    /// Lines of this block, with those of wrapped cells.
    lines: usize,
}

impl Table {
    pub fn new(heading: &[&str]) -> Table {
        Table::with_writer(io::stdout(), heading)
    }
}

impl<W: Write> Table<W> {
    fn with_writer(out: W, heading: &[&str]) -> Table<W> {
        Table {
            out,
            heading: heading.iter().map(ToString::to_string).collect(),
            rows: Vec::new(),
            widths: heading.iter().map(|name| name.len()).collect(),
            lines: 0,
        }
    }

    /// Adds a row, with one cell for each column.
    pub fn push(&mut self, cells: impl IntoIterator<Item = String>) -> io::Result<()> {
        let row: Vec<String> = cells.into_iter().collect();
        let widths: Vec<usize> = row.iter().map(|cell| cell.chars().count()).collect();
        let lines = 1 + widths.iter().max().unwrap_or(&0) / COLUMN_WIDTH_MAX;
        let columns = self.widths.iter().zip(&widths);
        let line_width: usize = columns.map(|(a, b)| *a.max(b).min(&COLUMN_WIDTH_MAX)).sum();
        // The check comes first, because a wide row pads all rows of its block.
        let is_full =
            self.rows.len() == BLOCK_ROWS || (self.lines + lines) * line_width > BLOCK_BYTES;
        if is_full && !self.rows.is_empty() {
            self.write_block()?;
        }
        for (column, width) in self.widths.iter_mut().zip(widths) {
            *column = width.max(*column);
        }
        self.lines += lines;
        self.rows.push(row);
        Ok(())
    }

    pub fn finish(mut self) -> io::Result<()> {
        ignore_broken_pipe(self.write_block())
    }

    fn write_block(&mut self) -> io::Result<()> {
        let (heading, rows) = (
            std::mem::take(&mut self.heading),
            std::mem::take(&mut self.rows),
        );
        self.lines = 0;
        for width in &mut self.widths {
            *width = KEPT_WIDTH_MAX.min(*width);
        }
        let is_first = !heading.is_empty();
        // A heading that is not printed gives the columns of a later block their widths.
        let spacer = || self.widths.iter().map(|width| "-".repeat(*width)).collect();
        let text = Rows::of(if is_first { heading } else { spacer() }, rows).into_text();
        let start = if is_first {
            0
        } else {
            text.find('\n').map_or(0, |end| end + 1)
        };
        self.out.write_all(&text.as_bytes()[start..])?;
        self.out.flush()
    }
}

/// A JSON object that has one long list among its fields. The fields are in alphabetical order. The exception is a list
/// so long that its output starts before the other fields are known: that list comes first.
pub struct Document<W> {
    out: W,
    field: &'static str,
    /// The items that are not written yet.
    text: String,
    is_empty: bool,
    /// The document is written up to the list's opening bracket, or further.
    is_open: bool,
}

impl<W: Write> Document<W> {
    fn push(&mut self, item: &Value) -> io::Result<()> {
        self.text += if self.is_empty { "\n    " } else { ",\n    " };
        self.text += &indented(item, "\n    ");
        self.is_empty = false;
        if self.text.len() > BLOCK_BYTES {
            self.write_items("")?;
        }
        Ok(())
    }

    /// Writes the collected items. `before` has the fields that precede the list, and is used only if the document is
    /// not open yet.
    fn write_items(&mut self, before: &str) -> io::Result<()> {
        if !std::mem::replace(&mut self.is_open, true) {
            write!(self.out, "{{\n{before}  \"{}\": [", self.field)?;
        }
        self.out
            .write_all(std::mem::take(&mut self.text).as_bytes())
    }

    fn finish(mut self, others: &Value) -> io::Result<()> {
        let (mut before, mut after) = (String::new(), String::new());
        for (name, value) in others.as_object().into_iter().flatten() {
            let field = format!("  \"{name}\": {}", indented(value, "\n  "));
            match !self.is_open && name.as_str() < self.field {
                true => before += &format!("{field},\n"),
                false => after += &format!(",\n{field}"),
            }
        }
        self.write_items(&before)?;
        let end = if self.is_empty { "]" } else { "\n  ]" };
        writeln!(self.out, "{end}{after}\n}}")?;
        self.out.flush()
    }
}

/// Line breaks inside JSON strings are escaped, so every line break of the text separates fields or items.
fn indented(value: &Value, line_break: &str) -> String {
    format!("{value:#}").replace('\n', line_break)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn item(number: usize, value: &str) -> Value {
        json!({ "key": number, "nested": { "values": [value] } })
    }

    fn list(output: Output, values: &[String], finishes: bool) -> String {
        let mut out = Vec::new();
        let mut listing =
            Listing::with_writer(&mut out, output, "orphans", &["KEY", "VALUE", "PAIR"]);
        for (number, value) in values.iter().enumerate() {
            let row = || [format!("k{}", number % 7), value.clone(), "1.2".to_string()];
            listing.push(|| item(number, value), row).unwrap();
        }
        if finishes {
            let others = json!({ "more": false, "unreachable_nodes": [3] });
            listing.finish(&others).unwrap();
        }
        String::from_utf8(out).unwrap()
    }

    fn full_document(values: &[String]) -> Value {
        let items = values.iter().enumerate();
        let items: Vec<Value> = items.map(|(number, value)| item(number, value)).collect();
        json!({ "orphans": items, "more": false, "unreachable_nodes": [3] })
    }

    fn full_table(values: &[String]) -> String {
        let mut rows = Rows::new(["KEY", "VALUE", "PAIR"]);
        for (number, value) in values.iter().enumerate() {
            rows.row([format!("k{}", number % 7), value.clone(), "1.2".to_string()]);
        }
        rows.into_text()
    }

    #[test]
    fn a_short_list_is_printed_like_any_other_output_and_only_at_its_end() {
        for count in [0, 1, 30] {
            let values: Vec<String> = (0..count).map(|length| "ä".repeat(length)).collect();
            let document = format!("{:#}\n", full_document(&values));
            assert_eq!(list(Output::Json, &values, true), document);
            assert_eq!(list(Output::Table, &values, true), full_table(&values));
            assert_eq!(list(Output::Json, &values, false), "");
            assert_eq!(list(Output::Table, &values, false), "");
        }
    }

    #[test]
    fn a_long_table_is_written_before_its_end_and_keeps_its_columns() {
        let mut values = vec!["v".to_string(); 2 * BLOCK_ROWS + 1];
        values[0] = "the widest value".to_string();
        let written = list(Output::Table, &values, false);
        assert_eq!(written.lines().count(), 1 + 2 * BLOCK_ROWS);
        assert!(list(Output::Table, &values, true) == full_table(&values));
    }

    #[test]
    fn one_wide_value_pads_only_a_bounded_number_of_rows() {
        let mut values = vec!["v".to_string(); BLOCK_ROWS];
        values[BLOCK_ROWS / 2] = "w".repeat(60_000);
        let written = list(Output::Table, &values, true);
        assert_eq!(written.lines().count(), 1 + BLOCK_ROWS);
        assert!(written.len() < 2 * BLOCK_BYTES, "{}", written.len());
    }

    #[test]
    fn a_long_document_is_written_before_its_end_and_is_valid() {
        let values = vec!["v".repeat(BLOCK_BYTES / 4); 5];
        assert!(list(Output::Json, &values, false).len() > BLOCK_BYTES);
        let parsed: Value = serde_json::from_str(&list(Output::Json, &values, true)).unwrap();
        assert!(parsed == full_document(&values));
    }
}
