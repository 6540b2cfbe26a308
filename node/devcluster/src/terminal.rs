//! The output of commands on standard output and standard error, each of which may be a terminal, a pipe or a file.
//!
//! A closed pipe (`| head`) is not an error. `println!` and `eprintln!` would panic on a closed pipe or a full disk, so
//! commands never use them.

use clap::ValueEnum;
use comfy_table::{Table, presets};
use serde_json::Value;
use std::fmt::Arguments;
use std::io::{self, Write};

/// Writes a line to standard error, ignoring errors.
#[macro_export]
macro_rules! note {
    ($($text:tt)*) => {
        $crate::terminal::write_note(format_args!($($text)*))
    };
}
pub use note;

/// Writes a line of a report to standard output.
#[macro_export]
macro_rules! report {
    ($($text:tt)*) => {
        $crate::terminal::write_report(format_args!($($text)*))
    };
}
pub use report;

pub fn write_note(text: Arguments<'_>) {
    // Write the line in one call, so that lines of several threads do not mix. An error cannot be reported anywhere.
    let _ = io::stderr().write_all(format!("{text}\n").as_bytes());
}

pub fn write_report(text: Arguments<'_>) -> io::Result<()> {
    let mut out = io::stdout().lock();
    ignore_broken_pipe(writeln!(out, "{text}").and_then(|()| out.flush()))
}

/// Turns a broken-pipe error into success.
pub fn ignore_broken_pipe(written: io::Result<()>) -> io::Result<()> {
    match written {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        other => other,
    }
}

/// The output format that `-o` selects: a table, or JSON for programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Output {
    Table,
    Json,
}

impl Output {
    pub fn is_json(self) -> bool {
        self == Output::Json
    }

    /// Prints the JSON document, or the equivalent table.
    pub fn print(self, document: &Value, table: impl FnOnce() -> Rows) -> io::Result<()> {
        let text = match self {
            Output::Json => format!("{document:#}\n"),
            Output::Table => table().into_text(),
        };
        let mut out = io::stdout().lock();
        ignore_broken_pipe(out.write_all(text.as_bytes()).and_then(|()| out.flush()))
    }

    /// Like `print`, after a change. An output error is only a warning, because the change has been made.
    pub fn print_done(self, document: &Value, table: impl FnOnce() -> Rows) {
        if let Err(error) = self.print(document, table) {
            note!("warning: it was done, but the output cannot be written: {error}");
        }
    }

    /// Calls `print_done` if the command changed something, and `print` otherwise.
    pub fn print_after(
        self,
        changed: bool,
        document: &Value,
        table: impl FnOnce() -> Rows,
    ) -> io::Result<()> {
        match changed {
            true => self.print_done(document, table),
            false => self.print(document, table)?,
        }
        Ok(())
    }

    /// Prints one line of a stream. A closed pipe is returned as an error here, so that the stream ends; the command
    /// still succeeds.
    pub fn line(self, document: &Value, text: impl FnOnce() -> String) -> io::Result<()> {
        let mut out = io::stdout().lock();
        match self {
            Output::Json => writeln!(out, "{document}")?,
            Output::Table => writeln!(out, "{}", text())?,
        }
        out.flush()
    }
}

/// A table under construction.
#[derive(Debug)]
pub struct Rows {
    heading: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Rows {
    pub fn new(heading: impl IntoIterator<Item = &'static str>) -> Rows {
        Rows {
            heading: heading.into_iter().map(String::from).collect(),
            rows: Vec::new(),
        }
    }

    /// Creates a table whose columns are known only at run time.
    pub fn of(heading: Vec<String>, rows: Vec<Vec<String>>) -> Rows {
        Rows { heading, rows }
    }

    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Creates a table without a heading, with one name and value per line.
    pub fn facts(facts: impl IntoIterator<Item = (&'static str, String)>) -> Rows {
        let mut rows = Rows::new([]);
        for (name, value) in facts {
            rows.row([name.to_string(), value]);
        }
        rows
    }

    /// Renders the table with two spaces between columns, and no trailing spaces.
    pub fn into_text(self) -> String {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        if !self.heading.is_empty() {
            table.set_header(self.heading.clone());
        }
        for row in self.rows {
            table.add_row(row);
        }
        for column in table.column_iter_mut() {
            column.set_padding((0, 2));
        }
        let mut text = String::new();
        for line in table.lines() {
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}
