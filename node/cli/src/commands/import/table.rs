//! Reads a table (CSV, TSV or semicolon-separated) as spreadsheets and users save it. Each row becomes an object.
//!
//! The header is the first row with the key's column; any lines above it are skipped. The header also determines the
//! separator. A quoted cell is used verbatim. Other cells are trimmed, and a decimal comma becomes a point.
//!
//! Ambiguous input is rejected. An example is a quote in a TSV file, which encloses a cell for some programs and is
//! plain text for others.

use super::cells::{Cell, Quotes, Row};
use super::entries::{
    ENTRY_BYTES_MAX, Entry, Kind, Lines, ReadError, ReadOptions, Text, Unreadable, too_long,
};
use super::expiry;
use super::fields::{KEY_SEPARATOR, key_names};
use super::numbers::Numbers;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io::{self, BufRead};
use understudy_client::v1::{self, op};

/// The maximum number of lines above the header, so that a file without a header is not read to its end.
const LINES_ABOVE_MAX: usize = 100;
const SEPARATORS: [char; 4] = [',', ';', '\t', '|'];
const MISQUOTED: &str =
    "has text after a cell's closing quote: a quote inside of quotes is written twice";
/// The default title of the key's column. `VALUE` is the title of the column with an object's plain value.
const KEY: &str = "key";
pub(super) const VALUE: &str = "value";

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Header {
    separator: char,
    /// `None` if the meaning of quotes is unknown. Then no cell may start with a quote.
    quotes: Option<Quotes>,
    /// The column titles. The cells of a column with an empty title must be empty.
    titles: Vec<String>,
    /// The columns whose cells form the key.
    keys: Vec<usize>,
    /// The only other column, if the objects have a plain value.
    value: Option<usize>,
}

/// The format that the first lines reveal.
pub(super) enum Format {
    Table(Header),
    /// The lines read so far, of which the last is JSON.
    JsonLines(Vec<Text>),
}

/// Reads lines until the format is known. `line` is updated to the number of the last line read.
pub(super) fn detect(
    lines: &mut Lines<impl BufRead>,
    options: &ReadOptions,
    line: &mut u64,
) -> Result<Format, ReadError> {
    let key_title = options.key.as_deref().unwrap_or(KEY);
    let mut buffered = Vec::new();
    let mut widest = Vec::new();
    let mut declared = None;
    // Rows that continue on the next line, for each candidate separator.
    let mut partial: BTreeMap<char, Row> = BTreeMap::new();
    while buffered.len() < LINES_ABOVE_MAX {
        let Some(text) = lines.line().map_err(|error| (*line + 1, error))? else {
            break;
        };
        *line += 1;
        let text = match text {
            Ok(text) => text,
            Err(why) => {
                buffered.push(Err(why));
                continue;
            }
        };
        if text.trim_start().starts_with('{') {
            buffered.push(Ok(text));
            return Ok(Format::JsonLines(buffered));
        }
        if begins_array(&text) {
            let why = "a JSON array begins here, below other text: remove that text";
            return Err((*line, io::Error::other(why)));
        }
        // Excel declares the separator with a `sep=` line.
        let hint = text
            .strip_prefix("sep=")
            .and_then(|hint| hint.chars().next());
        declared = hint.or(declared);
        let separators = declared.map_or(SEPARATORS.to_vec(), |declared| vec![declared]);
        let mut rows = Vec::new();
        for separator in separators {
            let row = partial.remove(&separator);
            let quotes = options.quotes.unwrap_or(Quotes::Around);
            let mut row = row.unwrap_or_else(|| Row::new(separator, quotes));
            match row.feed(&text, lines.break_before()) {
                false => drop(partial.insert(separator, row)),
                true if row.cells.len() > 1 && !row.misquoted => {
                    let quotes = quotes_of(options, separator, &row);
                    rows.push((separator, quotes, titles(row)));
                }
                true => {}
            }
        }
        let with_key = rows
            .iter()
            .filter(|(.., titles)| key_columns(titles, key_title).is_some());
        if let Some((separator, quotes, titles)) = with_key.max_by_key(|(.., titles)| titles.len())
        {
            let header = Header::new(*separator, *quotes, titles.clone(), key_title);
            return header
                .map(Format::Table)
                .map_err(|why| (*line, io::Error::other(why)));
        }
        for (.., titles) in rows {
            if titles.len() > widest.len() {
                widest = titles;
            }
        }
        buffered.push(Ok(text));
    }
    // An unreadable line may have been the header.
    let above = *line + 1 - buffered.len() as u64;
    for (at, text) in (above..).zip(&buffered) {
        if let Err(why) = text {
            return Err((at, io::Error::other(why.to_string())));
        }
    }
    let columns = match widest.is_empty() {
        true => String::new(),
        false => format!(" (there are {})", widest.join(", ")),
    };
    let why = format!(
        "it is neither JSON nor a table with a column '{key_title}'{columns}: name the column of the keys with --key"
    );
    Err((1, io::Error::other(why)))
}

/// Returns whether the line starts a JSON array of objects.
fn begins_array(line: &str) -> bool {
    let rest = line.trim_start().strip_prefix('[').map(str::trim_start);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('{'))
}

/// Determines the meaning of quotes. TSV is written both with and without quoting, so only a quoted title proves that
/// quotes enclose cells.
fn quotes_of(options: &ReadOptions, separator: char, header: &Row) -> Option<Quotes> {
    let is_known = separator != '\t' || header.cells.iter().any(|cell| cell.exact);
    options.quotes.or(is_known.then_some(Quotes::Around))
}

/// Returns the titles, each joined into one line.
fn titles(row: Row) -> Vec<String> {
    let title = |cell: Cell| {
        let lines = cell.text.trim().replace("\r\n", " ");
        lines.replace(['\n', '\r'], " ")
    };
    row.cells.into_iter().map(title).collect()
}

/// Finds all columns that the value of `--key` names.
fn key_columns(titles: &[String], key: &str) -> Option<Vec<usize>> {
    let find = |name: &str| find_column(titles, name);
    let names = key_names(key, |name| find(name).is_some());
    names.into_iter().map(find).collect()
}

/// Finds a column by its exact title, or else ignoring case.
fn find_column(titles: &[String], key_title: &str) -> Option<usize> {
    let key_title = key_title.trim();
    let exact = titles.iter().position(|title| title == key_title);
    let caseless = || {
        let key_title = key_title.to_lowercase();
        titles
            .iter()
            .position(|title| title.to_lowercase() == key_title)
    };
    exact.or_else(caseless)
}

impl Header {
    fn new(
        separator: char,
        quotes: Option<Quotes>,
        titles: Vec<String>,
        key_title: &str,
    ) -> Result<Header, String> {
        let keys = key_columns(&titles, key_title).ok_or("the key's column is missing")?;
        let others = (0..titles.len()).filter(|at| !keys.contains(at) && !titles[*at].is_empty());
        let others: Vec<usize> = others.collect();
        for (at, title) in titles.iter().enumerate() {
            if !title.is_empty() && titles[..at].contains(title) {
                return Err(format!("the column '{title}' is there twice"));
            }
        }
        let others: Vec<usize> = others
            .into_iter()
            .filter(|at| !expiry::is_expiry_field(titles[*at].as_bytes()))
            .collect();
        let value = match others.as_slice() {
            [] => return Err("there is no column beside that of the keys".to_string()),
            [only] => (titles[*only].to_lowercase() == VALUE).then_some(*only),
            _ => None,
        };
        Ok(Header {
            separator,
            quotes,
            titles,
            keys,
            value,
        })
    }

    /// Reads the rows after the header, which ends on line `line`.
    pub fn read(
        &self,
        mut lines: Lines<impl BufRead>,
        mut line: u64,
        emit: &mut dyn FnMut(Entry) -> bool,
    ) -> Result<(), ReadError> {
        let mut number = 0;
        let mut numbers = Numbers::new(self.titles.len(), self.separator == ';');
        // The line of an earlier misquoted row. Later lines may be the rest of that row.
        let mut misquoted = None;
        loop {
            let start = line + 1;
            let Some((row, error)) = self.row(&mut lines, &mut line)? else {
                numbers.finish();
                emit_reports(&mut numbers, number, emit);
                return Ok(());
            };
            if error.is_none() && row.is_empty() {
                continue;
            }
            if self.quotes.is_none() && row.cells.iter().any(begins_with_quote) {
                let why = "a cell between tabs begins with a quote, which may be text or enclose the cell: say which with --quotes text or --quotes around";
                return Err((start, io::Error::other(why)));
            }
            number += 1;
            let has_quote = |cell: &Cell| !cell.exact && cell.text.contains('"');
            let is_closed = row.is_closed() && row.cells.len() == self.titles.len();
            let ops = match (error, misquoted) {
                (Some(why), _) => Err(why),
                _ if row.misquoted => {
                    misquoted = Some(start);
                    Err(MISQUOTED.to_string())
                }
                (None, Some(above)) if row.cells.iter().any(has_quote) => Err(format!(
                    "has quotes, and may belong to line {above}, in which they are wrong"
                )),
                (None, _) => self.ops(row.cells, start, &mut numbers),
            };
            emit_reports(&mut numbers, number, emit);
            let entry = Entry {
                number,
                line: start,
                kind: Kind::Object,
                ops,
            };
            if !emit(entry) {
                return Ok(());
            }
            if row.misquoted && !is_closed {
                let why = format!(
                    "it is not certain whether the row of line {start} ends there: fix its quotes, and import the file again"
                );
                return Err((line + 1, io::Error::other(why)));
            }
        }
    }

    /// Returns the next row, with an error message if it is not valid text. Returns `None` at the end.
    fn row(
        &self,
        lines: &mut Lines<impl BufRead>,
        line: &mut u64,
    ) -> Result<Option<(Row, Option<String>)>, ReadError> {
        let start = *line + 1;
        let mut row = Row::new(self.separator, self.quotes.unwrap_or(Quotes::Text));
        let mut error = None;
        let mut bytes = 0;
        loop {
            let text = lines.line().map_err(|error| (*line + 1, error))?;
            let Some(text) = text else {
                if *line < start {
                    return Ok(None);
                }
                let why = "a quote is not closed: the row continues to the end of the file";
                return Err((start, io::Error::other(why)));
            };
            *line += 1;
            let text = text.unwrap_or_else(|why| {
                error.get_or_insert(why.to_string());
                match why {
                    // The line's quotes still determine where the row ends.
                    Unreadable::NotUtf8(lossy) => lossy,
                    Unreadable::TooLong(_) => String::new(),
                }
            });
            bytes += text.len() + 2;
            if bytes > ENTRY_BYTES_MAX {
                let why = format!("{}: a quote may not be closed", too_long());
                return Err((start, io::Error::other(why)));
            }
            if row.feed(&text, lines.break_before()) {
                for cell in &mut row.cells {
                    cell.exact |= self.quotes == Some(Quotes::Text);
                }
                return Ok(Some((row, error)));
            }
        }
    }

    fn ops(
        &self,
        cells: Vec<Cell>,
        line: u64,
        numbers: &mut Numbers,
    ) -> Result<Vec<v1::Op>, String> {
        let (count, expected) = (cells.len(), self.titles.len());
        let has_extra = cells.iter().skip(expected).any(|cell| !cell.is_empty());
        if count < expected || has_extra {
            return Err(match count < expected {
                true => format!("has {count} of the header's {expected} cells"),
                false => format!(
                    "has {count} cells, the header {expected}; one with a {:?} in it belongs in quotes",
                    self.separator
                ),
            });
        }
        let may_be_number = |at: usize, cell: &Cell| {
            !cell.exact && self.separator != ',' && !self.keys.contains(&at)
        };
        for (at, cell) in cells.iter().enumerate().take(expected) {
            if may_be_number(at, cell) {
                numbers.observe(at, cell.text.trim());
            }
        }
        let mut texts = Vec::new();
        for (at, (cell, title)) in cells.into_iter().zip(&self.titles).enumerate() {
            if title.is_empty() && !cell.is_empty() {
                return Err(format!(
                    "cell {} ('{}') has no title in the header",
                    at + 1,
                    cell.text
                ));
            }
            texts.push(match may_be_number(at, &cell) {
                true => numbers.convert((line, at, title), cell.into_text())?,
                false => cell.into_text(),
            });
        }
        if let Some(at) = self.keys.iter().find(|at| texts[**at].is_empty()) {
            let title = &self.titles[*at];
            return Err(format!("the cell of '{title}' is empty, and is the key"));
        }
        let parts: Vec<&str> = self.keys.iter().map(|at| texts[*at].as_str()).collect();
        let key = Bytes::from(parts.join(KEY_SEPARATOR));
        let mut values = Vec::new();
        for (at, (text, title)) in texts.into_iter().zip(&self.titles).enumerate() {
            if self.value == Some(at) {
                values.push((Bytes::new(), Bytes::from(text)));
            } else if !text.is_empty() && !self.keys.contains(&at) {
                values.push((Bytes::from(title.clone()), Bytes::from(text)));
            }
        }
        object_ops(&key, values, self.value.is_some())
    }
}

fn begins_with_quote(cell: &Cell) -> bool {
    cell.text.trim_start().starts_with('"')
}

/// Returns the operations that replace the object with these values. With `plain`, the only value is the object's plain
/// value.
pub(super) fn object_ops(
    key: &Bytes,
    mut values: Vec<(Bytes, Bytes)>,
    plain: bool,
) -> Result<Vec<v1::Op>, String> {
    let expire = expiry::take(key, &mut values)?;
    if values.is_empty() {
        return Err("there is nothing beside the key".to_string());
    }
    let key = key.clone();
    let to_op = |kind| v1::Op { kind: Some(kind) };
    if plain {
        let puts = values.into_iter().map(|(_, value)| op::Put {
            key: key.clone(),
            value,
        });
        return Ok(puts
            .map(|put| to_op(op::Kind::Put(put)))
            .chain(expire)
            .collect());
    }
    let delete = op::Kind::Delete(op::Delete { key: key.clone() });
    let sets = values.into_iter().map(|(name, value)| {
        op::Kind::SetComponent(op::SetComponent {
            key: key.clone(),
            name,
            value,
        })
    });
    Ok(std::iter::once(delete)
        .chain(sets)
        .map(to_op)
        .chain(expire)
        .collect())
}

/// Emits the ambiguous numbers of earlier rows. `number` is that of the current entry.
fn emit_reports(numbers: &mut Numbers, number: u64, emit: &mut dyn FnMut(Entry) -> bool) {
    for report in numbers.reports.drain(..) {
        emit(Entry {
            number,
            line: report.line,
            kind: Kind::Ambiguous {
                count: report.count,
            },
            ops: Err(report.message()),
        });
    }
}
