//! What a file holds for `import`, entry by entry: JSON lines, the elements of one JSON array, or the rows of a table.
//!
//! Nothing here holds more than one entry, however large the file is, and those that are not yet answered have a bound. An
//! entry that is wrong costs only itself, as long as it is certain where the next one begins.

use super::array::Array;
use super::cells::Quotes;
use super::fields::fields;
use super::foreign;
use super::table::{self, Format, VALUE, object};
use crate::commands::unfinished::is_unfinished;
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeMap;
use std::io::{self, BufRead, Read};
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use understudy_client::v1;
use understudy_ports::json::{Line, parse};

/// A longer entry fits no request, and is not even held.
pub const ENTRY_BYTES_MAX: usize = 8 * understudy_proto::limits::REQUEST_BYTES_MAX;

#[derive(Debug)]
pub struct Entry {
    /// From 1, and always the same for the same file: the request ids follow it.
    pub number: u64,
    /// Where it begins.
    pub line: u64,
    /// Or what is wrong with it.
    pub ops: Result<Vec<v1::Op>, String>,
}

/// What a person says about the file.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// The column, or the field, that has the keys of what is no object of ours.
    pub key: Option<String>,
    /// `None`: the table shows it.
    pub quotes: Option<Quotes>,
}

/// An entry, and the bytes of the budget that it takes until it is answered.
pub type BudgetedEntry = (Entry, OwnedSemaphorePermit);

/// For the bytes of entries that are read and not yet answered. One that is larger than all of it goes alone.
#[derive(Clone, Debug)]
pub struct ByteBudget {
    free: Arc<Semaphore>,
    bytes: u32,
    runtime: Handle,
}

impl ByteBudget {
    /// Inside the runtime whose tasks answer.
    pub fn new(bytes: u32) -> ByteBudget {
        ByteBudget {
            free: Arc::new(Semaphore::new(bytes as usize)),
            bytes,
            runtime: Handle::current(),
        }
    }

    /// Waits for it.
    fn take(&self, entry: &Entry) -> OwnedSemaphorePermit {
        let bytes: usize = entry.ops.iter().flatten().map(Message::encoded_len).sum();
        let bytes = u32::try_from(bytes).map_or(self.bytes, |bytes| bytes.min(self.bytes));
        let taking = self.free.clone().acquire_many_owned(bytes);
        self.runtime.block_on(taking).expect("nobody closes it")
    }
}

/// Reads until the end, or until nobody wants entries any more.
pub fn read(
    input: impl BufRead,
    reading: &Reading,
    budget: &ByteBudget,
    entries: &mpsc::Sender<BudgetedEntry>,
) {
    read_each(input, reading, &mut |entry| {
        let bytes = budget.take(&entry);
        entries.blocking_send((entry, bytes)).is_ok()
    });
}

/// `give` says whether there is to be another one.
fn read_each(mut input: impl BufRead, reading: &Reading, give: &mut dyn FnMut(Entry) -> bool) {
    let key = reading.key.as_deref();
    let ended = match first_letter(&mut input) {
        Ok(None) => Ok(()),
        Ok(Some((b'{', line, _))) => read_lines(Lines::new(input), key, line, Vec::new(), give),
        Ok(Some((b'!', line, _))) if input.fill_buf().is_ok_and(is_unfinished) => {
            let why = "it is an export that did not come to its end: make it again";
            Err((line, io::Error::other(why)))
        }
        Ok(Some((b'[', line, _))) => Array::new(input, line).read(key, give),
        Ok(Some((letter, first, tabs))) => head(&mut input, letter)
            .map_err(|error| (first, error))
            .and_then(|head| {
                // Each is the end of a cell without a title.
                let tabs = vec![b'\t'; tabs.min(ENTRY_BYTES_MAX)];
                let input = tabs.as_slice().chain(head.as_slice()).chain(input);
                read_table(Lines::new(input), reading, first, give)
            }),
        Err(error) => Err((1, error)),
    };
    // The rest of the file is not known, so this is the last entry.
    if let Err((line, error)) = ended {
        give(Entry {
            number: line,
            line,
            ops: Err(format!("cannot be read: {error}")),
        });
    }
}

/// Refuses a file of Redis. Returns the bytes that were consumed to find out.
fn head(input: &mut impl BufRead, first_letter: u8) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    if matches!(first_letter, b'R' | b'*') {
        input
            .take(foreign::REDIS_HEAD_BYTES)
            .read_to_end(&mut head)?;
    }
    match foreign::redis_file(&head) {
        Some(why) => Err(io::Error::other(why)),
        None => Ok(head),
    }
}

/// Unless it turns out to be JSON lines of which the first ones are wrong.
fn read_table(
    mut lines: Lines<impl BufRead>,
    reading: &Reading,
    first: u64,
    give: &mut dyn FnMut(Entry) -> bool,
) -> Result<(), ReadError> {
    let mut line = first - 1;
    match table::look(&mut lines, reading, &mut line)? {
        Format::Table(header) => header.read(lines, line, give),
        Format::JsonLines(seen) => read_lines(lines, reading.key.as_deref(), first, seen, give),
    }
}

/// What cannot be gone on with, and in which line.
pub type ReadError = (u64, io::Error);

/// The first byte that is no blank, left where it is, its line, and how many tabs stand before it there.
fn first_letter(input: &mut impl BufRead) -> io::Result<Option<(u8, u64, usize)>> {
    let (mut line, mut tabs) = (1, 0);
    loop {
        let bytes = input.fill_buf()?;
        if bytes.is_empty() {
            return Ok(None);
        }
        let found = bytes.iter().position(|byte| !byte.is_ascii_whitespace());
        let blanks = found.unwrap_or(bytes.len());
        for blank in &bytes[..blanks] {
            line += u64::from(*blank == b'\n');
            tabs = match blank {
                b'\n' | b'\r' => 0,
                b'\t' => tabs + 1,
                _ => tabs,
            };
        }
        let first = found.map(|at| bytes[at]);
        input.consume(blanks);
        if let Some(first) = first {
            return Ok(Some((first, line, tabs)));
        }
    }
}

/// `seen`: lines that were read already, the first of them with that number.
fn read_lines(
    mut lines: Lines<impl BufRead>,
    key: Option<&str>,
    first: u64,
    seen: Vec<Result<String, String>>,
    give: &mut dyn FnMut(Entry) -> bool,
) -> Result<(), ReadError> {
    let mut seen = seen.into_iter();
    for number in first.. {
        let next = match seen.next() {
            Some(seen) => Some(seen),
            None => lines.line().map_err(|error| (number, error))?,
        };
        let Some(text) = next else { break };
        if text.as_ref().is_ok_and(|text| text.trim().is_empty()) {
            continue;
        }
        if number == first && text.as_ref().is_ok_and(|text| text.trim() == "{") {
            return Err((number, io::Error::other(foreign::MULTI_LINE_JSON)));
        }
        let entry = Entry {
            number,
            line: number,
            ops: text.and_then(|text| ops(&text, key)),
        };
        if !give(entry) {
            break;
        }
    }
    Ok(())
}

/// What a JSON object says: an object or an operation of ours, or with `key` whatever somebody has.
pub fn ops(text: &str, key: Option<&str>) -> Result<Vec<v1::Op>, String> {
    let all = fields(text);
    let etcd = all.as_ref().ok().and_then(foreign::etcd_pair);
    if let Some(pair) = etcd.filter(|_| matches!(key, None | Some("key"))) {
        let (key, value) = pair?;
        return Ok(object(&key, vec![(Bytes::from(VALUE), value)], true));
    }
    if let Some(key) = key {
        return of_fields(foreign::with_plain_key(text, all?, key)?, key);
    }
    let line = parse(text).map_err(|why| match all.as_ref().ok().and_then(foreign::advice) {
        Some(advice) => format!("{why}; {advice}"),
        None => why,
    })?;
    // Of two fields with one name only the last would be loaded.
    all?;
    match line {
        Line::Op(op) => Ok(vec![op]),
        Line::Object(ops) => Ok(ops),
        Line::Condition(_) => Err("a condition belongs into a `txn`".to_string()),
    }
}

/// Each field becomes a component, as a column does.
fn of_fields(
    mut fields: BTreeMap<String, Option<Bytes>>,
    key: &str,
) -> Result<Vec<v1::Op>, String> {
    let value = fields.remove(key).flatten();
    let value = value.filter(|value| !value.is_empty());
    let key = value.ok_or_else(|| format!("the field '{key}' is missing, and is the key"))?;
    let plain = fields.len() == 1 && fields.contains_key(VALUE);
    let named = |(name, value)| Some((Bytes::from(name), value?));
    let values: Vec<(Bytes, Bytes)> = fields.into_iter().filter_map(named).collect();
    match values.is_empty() {
        true => Err("there is nothing beside the key".to_string()),
        false => Ok(object(&key, values, plain)),
    }
}

/// Text, or why it is none.
pub fn text(bytes: Vec<u8>) -> Result<String, String> {
    String::from_utf8(bytes).map_err(|_| no_text())
}

fn no_text() -> String {
    "is no UTF-8: save the file as UTF-8, and write binary as {\"base64\": \"...\"}".to_string()
}

pub fn too_long() -> String {
    format!("is longer than {ENTRY_BYTES_MAX} bytes")
}

/// Lines that end as on any system: with LF, CR LF or CR.
pub struct Lines<R> {
    input: R,
    /// The last line that was no text, as far as it can be read.
    unclear: String,
    /// An LF that comes next belongs to the end of the last line.
    after_cr: bool,
    /// What ended the last line, and the one before it.
    ended: &'static str,
    ended_before: &'static str,
}

impl<R: BufRead> Lines<R> {
    pub fn new(input: R) -> Lines<R> {
        Lines {
            input,
            unclear: String::new(),
            after_cr: false,
            ended: "",
            ended_before: "",
        }
    }

    /// What stands between the last line and the one before it.
    pub fn break_before(&self) -> &'static str {
        self.ended_before
    }

    /// Of the line that was just refused; nothing of one that was too long.
    pub fn take_unclear(&mut self) -> String {
        std::mem::take(&mut self.unclear)
    }

    /// `None` at the end; the inner error tells a line that is too long or no text. Never waits for more than the line's end.
    pub fn line(&mut self) -> io::Result<Option<Result<String, String>>> {
        let mut line = Vec::new();
        let mut long = false;
        let mut any = false;
        self.ended_before = std::mem::take(&mut self.ended);
        loop {
            let mut bytes = self.input.fill_buf()?;
            if bytes.is_empty() {
                break;
            }
            let mut used = 0;
            if std::mem::take(&mut self.after_cr) && bytes[0] == b'\n' {
                used = 1;
                bytes = &bytes[1..];
                self.ended_before = "\r\n";
            }
            any |= !bytes.is_empty();
            let end = bytes.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
            let part = &bytes[..end.unwrap_or(bytes.len())];
            long |= line.len() + part.len() > ENTRY_BYTES_MAX;
            if !long {
                line.extend_from_slice(part);
            }
            used += part.len() + usize::from(end.is_some());
            self.after_cr = end.is_some_and(|end| bytes[end] == b'\r');
            self.ended = match (end.is_some(), self.after_cr) {
                (false, _) => "",
                (true, true) => "\r",
                (true, false) => "\n",
            };
            self.input.consume(used);
            if end.is_some() {
                break;
            }
        }
        Ok(match (any, long) {
            (false, _) => None,
            (true, true) => Some(Err(too_long())),
            (true, false) => Some(String::from_utf8(line).map_err(|error| {
                self.unclear = String::from_utf8_lossy(error.as_bytes()).into_owned();
                no_text()
            })),
        })
    }
}

#[cfg(test)]
mod tests;
