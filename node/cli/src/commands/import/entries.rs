//! Reads the input of `import` entry by entry: JSON lines, the elements of one JSON array, or the rows of a table. The
//! module `foreign` recognises the export formats of other databases.
//!
//! The reader holds one entry at a time, whatever the file's size, and a byte budget limits the unacknowledged entries.
//! An invalid entry does not affect the others, as long as the start of the next entry is certain.

use super::array::Array;
use super::cells::Quotes;
use super::counters::Counters;
use super::expiry::is_expiry_field;
use super::fields::{KEY_SEPARATOR, fields, key_names};
use super::foreign::{self, Fields, is_text};
use super::table::{self, Format, VALUE, object_ops};
use crate::commands::unfinished::reject_unfinished;
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufRead, Read};
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use understudy_client::v1;
use understudy_wire::json::{Line, parse};

/// A longer entry cannot fit into a request, so it is not buffered.
pub const ENTRY_BYTES_MAX: usize = 8 * understudy_proto::limits::REQUEST_BYTES_MAX;

const OWN_FORMAT: &str = "is in the format of `export` or `txn`, which --key would misread; unless an earlier import has run this line, \
    import it without --key";

#[derive(Debug)]
pub struct Entry {
    /// The entry's number, from 1. It is deterministic for a given file, because request ids are derived from it.
    pub number: u64,
    /// The line on which the entry starts.
    pub line: u64,
    pub kind: Kind,
    /// The entry's operations, or the reason why it is invalid.
    pub ops: Result<Vec<v1::Op>, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A complete object, which replaces the one with its key. Most invalid entries have this kind, too.
    Object,
    /// One operation in the format of `txn`.
    Operation,
    /// A condition in the format of `txn`, valid or not. It has no operations.
    Condition,
    /// Not an entry of the input, but the report of numbers in earlier rows. It has no operations.
    Ambiguous { count: u64 },
}

/// A line or an element of an array.
pub type Text = Result<String, Unreadable>;

/// The reason why bytes are not the text of an entry, with their lossy decoding.
#[derive(Debug)]
pub enum Unreadable {
    NotUtf8(String),
    /// Has only the beginning.
    TooLong(String),
}

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unreadable::NotUtf8(_) => f.write_str(
                "is not UTF-8: save the file as UTF-8, and write binary as {\"base64\": \"...\"}",
            ),
            Unreadable::TooLong(_) => f.write_str(&too_long()),
        }
    }
}

/// Decodes UTF-8. If `is_too_long`, `bytes` is only the beginning.
pub fn decode(bytes: Vec<u8>, is_too_long: bool) -> Text {
    let lossy = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match is_too_long {
        true => Err(Unreadable::TooLong(lossy(&bytes[..bytes.len().min(4_096)]))),
        false => String::from_utf8(bytes).map_err(|it| Unreadable::NotUtf8(lossy(it.as_bytes()))),
    }
}

pub fn too_long() -> String {
    format!("is longer than {ENTRY_BYTES_MAX} bytes")
}

impl Entry {
    /// Parses the text of a JSON object, or passes on the reason why there is no text.
    pub fn parse(number: u64, line: u64, text: Text, key: Option<&str>) -> Entry {
        let (parsed, text) = match &text {
            Ok(text) => (parse_json(text, key), text),
            Err(why @ (Unreadable::NotUtf8(lossy) | Unreadable::TooLong(lossy))) => {
                (Err(why.to_string()), lossy)
            }
        };
        let (kind, ops) = match parsed {
            Ok((kind, ops)) => (kind, Ok(ops)),
            Err(why) if matches!(key, None | Some("key")) && has_condition_field(text) => {
                (Kind::Condition, Err(why))
            }
            Err(why) => (Kind::Object, Err(why)),
        };
        Entry {
            number,
            line,
            kind,
            ops,
        }
    }
}

/// Looks for the field `if` or `bound`, in any case. Text that is not a JSON object may be any fragment of a condition, so there
/// the name counts wherever it stands in quotes, or before a colon or an equals sign.
fn has_condition_field(text: &str) -> bool {
    let is_name =
        |name: &str| name.eq_ignore_ascii_case("if") || name.eq_ignore_ascii_case("bound");
    if let Ok(fields) = fields(text) {
        return fields.keys().any(|name| is_name(name.trim()));
    }
    let is_quote = |c: char| "\"'`\\\u{2018}\u{2019}\u{201c}\u{201d}".contains(c);
    text.match_indices(['i', 'I', 'b', 'B']).any(|(at, _)| {
        let (before, rest) = text.split_at(at);
        let name = [2, 5]
            .into_iter()
            .find_map(|length| rest.get(..length).filter(|it| is_name(it)));
        name.is_some_and(|name| {
            let after = rest[name.len()..].trim_start();
            let is_closed = after.is_empty() || after.starts_with(is_quote);
            let is_quoted = before.trim_end().ends_with(is_quote) && is_closed;
            let is_assigned = after.trim_start_matches(is_quote).starts_with([':', '=']);
            is_quoted || (is_assigned && !before.ends_with(char::is_alphanumeric))
        })
    })
}

/// The command-line options that say how to read the file.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// The columns or fields with the keys, for input that is not in the format of `export`.
    pub key: Option<String>,
    /// `None` detects the meaning of quotes from the table.
    pub quotes: Option<Quotes>,
    /// The columns or fields that become counters.
    pub counters: Vec<String>,
}

/// An entry, with its share of the byte budget, which is held until the response arrives.
pub type BudgetedEntry = (Entry, OwnedSemaphorePermit);

/// Limits the total size of the entries that are read but not yet acknowledged. An entry takes at most two thirds of the
/// budget, so that it fits beside the entries that are held back.
#[derive(Clone, Debug)]
pub struct ByteBudget {
    free: Arc<Semaphore>,
    bytes: u32,
    runtime: Handle,
}

impl ByteBudget {
    /// Must be called inside the runtime whose tasks release the budget.
    pub fn new(bytes: u32) -> ByteBudget {
        ByteBudget {
            free: Arc::new(Semaphore::new(bytes as usize)),
            bytes,
            runtime: Handle::current(),
        }
    }

    /// Blocks until the entry's size is available.
    fn take(&self, entry: &Entry) -> OwnedSemaphorePermit {
        let bytes: usize = entry.ops.iter().flatten().map(Message::encoded_len).sum();
        let most = self.bytes - self.bytes / 3;
        let bytes = u32::try_from(bytes).map_or(most, |bytes| bytes.min(most));
        let taking = self.free.clone().acquire_many_owned(bytes);
        self.runtime
            .block_on(taking)
            .expect("the semaphore is never closed")
    }
}

/// Reads entries until the input ends or the receiver is dropped.
pub fn read(
    input: impl BufRead,
    options: &ReadOptions,
    budget: &ByteBudget,
    entries: &mpsc::Sender<BudgetedEntry>,
) {
    let mut counters = Counters::new(&options.counters);
    let mut has_valid_entry = false;
    read_each(input, options, &mut |mut entry| {
        if entry.kind == Kind::Object {
            entry.ops = entry.ops.and_then(|ops| counters.convert(ops));
        }
        has_valid_entry |= entry.ops.is_ok();
        let bytes = budget.take(&entry);
        entries.blocking_send((entry, bytes)).is_ok()
    });
    // The columns and fields of an invalid entry are unknown.
    if has_valid_entry && !entries.is_closed() {
        counters.warn_of_missing();
    }
}

/// Detects the format and calls `emit` for each entry, until `emit` returns false.
fn read_each(mut input: impl BufRead, options: &ReadOptions, emit: &mut dyn FnMut(Entry) -> bool) {
    let key = options.key.as_deref();
    let result = match skip_whitespace(&mut input) {
        Ok(None) => Ok(()),
        Ok(Some((b'{', line, _))) => read_lines(Lines::new(input), key, line, Vec::new(), emit),
        Ok(Some((b'[', line, _))) => Array::new(input, line).read(key, emit),
        Ok(Some((byte, line, tabs))) => match byte {
            b'!' => reject_unfinished(&mut input),
            _ => reject_redis_dump(&mut input, byte),
        }
        .map_err(|error| (line, error))
        .and_then(|head| {
            // Restore the leading tabs: each one ends a header cell without a title.
            let tabs = vec![b'\t'; tabs.min(ENTRY_BYTES_MAX)];
            let input = tabs.as_slice().chain(head.as_slice()).chain(input);
            read_table(Lines::new(input), options, line, emit)
        }),
        Err(error) => Err((1, error)),
    };
    // The rest of the file cannot be parsed, so this error is the last entry.
    if let Err((line, error)) = result {
        emit(Entry {
            number: line,
            line,
            kind: Kind::Object,
            ops: Err(format!("cannot be read: {error}")),
        });
    }
}

/// Fails if the input is a Redis dump. Otherwise returns the bytes that the check consumed, which the caller must parse
/// too.
fn reject_redis_dump(input: &mut impl BufRead, first_byte: u8) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    if matches!(first_byte, b'R' | b'*') {
        input
            .take(foreign::REDIS_HEAD_BYTES)
            .read_to_end(&mut head)?;
    }
    match foreign::redis_file(&head) {
        Some(why) => Err(io::Error::other(why)),
        None => Ok(head),
    }
}

/// Reads a table, unless the input turns out to be JSON lines that start with invalid lines.
fn read_table(
    mut lines: Lines<impl BufRead>,
    options: &ReadOptions,
    first_line: u64,
    emit: &mut dyn FnMut(Entry) -> bool,
) -> Result<(), ReadError> {
    let mut line = first_line - 1;
    match table::detect(&mut lines, options, &mut line)? {
        Format::Table(header) => header.read(lines, line, emit),
        Format::JsonLines(buffered) => {
            read_lines(lines, options.key.as_deref(), first_line, buffered, emit)
        }
    }
}

/// A fatal read error, with its line number.
pub type ReadError = (u64, io::Error);

/// Skips whitespace. Returns the next byte (not consumed), its line number, and the number of tabs before it on that
/// line.
fn skip_whitespace(input: &mut impl BufRead) -> io::Result<Option<(u8, u64, usize)>> {
    let (mut line, mut tabs) = (1, 0);
    loop {
        let bytes = input.fill_buf()?;
        if bytes.is_empty() {
            return Ok(None);
        }
        let offset = bytes.iter().position(|byte| !byte.is_ascii_whitespace());
        let blanks = offset.unwrap_or(bytes.len());
        for blank in &bytes[..blanks] {
            line += u64::from(*blank == b'\n');
            tabs = match blank {
                b'\n' | b'\r' => 0,
                b'\t' => tabs + 1,
                _ => tabs,
            };
        }
        let byte = offset.map(|at| bytes[at]);
        input.consume(blanks);
        if let Some(byte) = byte {
            return Ok(Some((byte, line, tabs)));
        }
    }
}

/// Reads JSON lines. `buffered` has the lines that were already read, starting at line `first_line`.
fn read_lines(
    mut lines: Lines<impl BufRead>,
    key: Option<&str>,
    first_line: u64,
    buffered: Vec<Text>,
    emit: &mut dyn FnMut(Entry) -> bool,
) -> Result<(), ReadError> {
    let mut buffered = buffered.into_iter();
    for number in first_line.. {
        let next = match buffered.next() {
            Some(buffered) => Some(buffered),
            None => lines.line().map_err(|error| (number, error))?,
        };
        let Some(text) = next else { break };
        if text.as_ref().is_ok_and(|text| text.trim().is_empty()) {
            continue;
        }
        if number == first_line && text.as_ref().is_ok_and(|text| text.trim() == "{") {
            return Err((number, io::Error::other(foreign::MULTI_LINE_JSON)));
        }
        if !emit(Entry::parse(number, number, text, key)) {
            break;
        }
    }
    Ok(())
}

/// Converts a JSON object into operations. Without `key`, it must be in the format of `export` or `txn`. With `key`, it
/// can be any object that has that field.
fn parse_json(text: &str, key: Option<&str>) -> Result<(Kind, Vec<v1::Op>), String> {
    let parsed = fields(text);
    let etcd = parsed.as_ref().ok().and_then(foreign::etcd_pair);
    if let Some(pair) = etcd.filter(|_| matches!(key, None | Some("key"))) {
        let (key, value) = pair?;
        // `true` stores the value as the object's plain value, not as a named component.
        let times = parsed?
            .into_iter()
            .filter(|(name, _)| is_expiry_field(name.as_bytes()));
        let values = times.filter_map(|(name, time)| Some((Bytes::from(name), time?)));
        let values = values.chain([(Bytes::from(VALUE), value)]).collect();
        return Ok((Kind::Object, object_ops(&key, values, true)?));
    }
    if key == Some("key")
        && let Ok(line) = parse(text)
    {
        let is_plain = |fields: &Fields| is_text(text, VALUE) && !fields.contains_key("pair");
        match line {
            Line::Condition(_) => return Ok((Kind::Condition, Vec::new())),
            Line::Object(_) if parsed.as_ref().is_ok_and(is_plain) => {}
            Line::Object(_) | Line::Op(_) => return Err(OWN_FORMAT.to_string()),
        }
    }
    if let Some(key) = key {
        let ops = fields_to_ops(foreign::with_plain_key(text, parsed?, key)?, key)?;
        return Ok((Kind::Object, ops));
    }
    let line = parse(text).map_err(|why| match parsed.as_ref().ok().and_then(foreign::advice) {
        Some(advice) => format!("{why}; {advice}"),
        None => why,
    })?;
    // Reject duplicate field names, because only the last value would be loaded.
    parsed?;
    match line {
        Line::Op(op) => Ok((Kind::Operation, vec![op])),
        Line::Object(ops) => Ok((Kind::Object, ops)),
        Line::Condition(_) => Ok((Kind::Condition, Vec::new())),
    }
}

/// Converts each field into a component (a named value) of the object, like a table column. A lone field `value`
/// becomes the object's plain value.
fn fields_to_ops(
    mut fields: BTreeMap<String, Option<Bytes>>,
    key: &str,
) -> Result<Vec<v1::Op>, String> {
    let mut parts = Vec::new();
    for name in key_names(key, |name| fields.contains_key(name)) {
        let part = fields.remove(name).flatten().filter(|it| !it.is_empty());
        parts.push(part.ok_or_else(|| format!("the field '{name}' is missing, and is the key"))?);
    }
    let key = Bytes::from(parts.join(KEY_SEPARATOR.as_bytes()));
    let is_plain = fields
        .keys()
        .all(|name| name == VALUE || is_expiry_field(name.as_bytes()));
    let named = |(name, value)| Some((Bytes::from(name), value?));
    let values: Vec<(Bytes, Bytes)> = fields.into_iter().filter_map(named).collect();
    object_ops(&key, values, is_plain)
}

/// A line reader that accepts LF, CR LF and CR.
pub struct Lines<R> {
    input: R,
    /// The last line ended with CR, so a following LF is part of that line break.
    after_cr: bool,
    /// The line breaks that ended the last line and the line before it.
    last_break: &'static str,
    prior_break: &'static str,
}

impl<R: BufRead> Lines<R> {
    pub fn new(input: R) -> Lines<R> {
        Lines {
            input,
            after_cr: false,
            last_break: "",
            prior_break: "",
        }
    }

    /// Returns the line break that preceded the last line.
    pub fn break_before(&self) -> &'static str {
        self.prior_break
    }

    /// Returns the next line, or `None` at the end. The inner error is for a line that is too long or not UTF-8. Never
    /// blocks for input beyond the line break.
    pub fn line(&mut self) -> io::Result<Option<Text>> {
        let mut line = Vec::new();
        let mut is_long = false;
        let mut has_data = false;
        self.prior_break = std::mem::take(&mut self.last_break);
        loop {
            let mut bytes = self.input.fill_buf()?;
            if bytes.is_empty() {
                break;
            }
            let mut used = 0;
            if std::mem::take(&mut self.after_cr) && bytes[0] == b'\n' {
                used = 1;
                bytes = &bytes[1..];
                self.prior_break = "\r\n";
            }
            has_data |= !bytes.is_empty();
            let end = bytes.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
            let part = &bytes[..end.unwrap_or(bytes.len())];
            let room = ENTRY_BYTES_MAX - line.len();
            is_long |= part.len() > room;
            line.extend_from_slice(&part[..part.len().min(room)]);
            used += part.len() + usize::from(end.is_some());
            self.after_cr = end.is_some_and(|end| bytes[end] == b'\r');
            self.last_break = match (end.is_some(), self.after_cr) {
                (false, _) => "",
                (true, true) => "\r",
                (true, false) => "\n",
            };
            self.input.consume(used);
            if end.is_some() {
                break;
            }
        }
        Ok(has_data.then(|| decode(line, is_long)))
    }
}

#[cfg(test)]
pub fn parse_ops(text: &str, key: Option<&str>) -> Result<Vec<v1::Op>, String> {
    parse_json(text, key).map(|(_, ops)| ops)
}

#[cfg(test)]
mod tests;
