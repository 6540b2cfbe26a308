//! Parses the operations in Jepsen's logs. All layouts end in `process type f value [error]`:
//!
//! ```text
//! INFO  jepsen.util - 4 :invoke :write 3                               old versions
//! INFO [date] jepsen worker 4 - jepsen.print 4 :invoke :write 3        the console
//! date INFO [jepsen worker 4] jepsen.util: 4 :invoke :write 3          jepsen.log
//! 4 :invoke :write 3                                                   history.txt
//! ```
//!
//! Other lines are counted and skipped, unless they resemble an operation.

use super::edn;
use super::event::{InputError, Type};
use super::number::is_digits;
use super::record::{Record, Records};
use super::source::{Source, is_nemesis};
use super::text::Text;
use super::value::Value;
use std::io::Read;

pub use super::readers::JepsenLog;

/// The logger that prints operations in old versions of Jepsen.
pub const LOGGER: &str = "jepsen.util";
/// The loggers that print operations. The name depends on Jepsen's version.
const LOGGERS: [&str; 2] = [LOGGER, "jepsen.print"];

pub(super) struct LogRecords<R> {
    text: Text<R>,
    line: Vec<u8>,
    has_operation: bool,
    /// The line that announces another test after the first operation.
    second_run: Option<u64>,
}

impl<R: Read> LogRecords<R> {
    pub fn new(input: R) -> LogRecords<R> {
        LogRecords {
            text: Text::new(input),
            line: Vec::new(),
            has_operation: false,
            second_run: None,
        }
    }
}

impl<R: Read> Records for LogRecords<R> {
    fn next_record(&mut self, source: &mut Source) -> Result<Option<Record>, InputError> {
        while let Some(number) = self.text.next_line(&mut self.line)? {
            let refuse = |what: &str| InputError::at(number, what);
            let line = std::str::from_utf8(&self.line).map_err(|_| refuse("invalid UTF-8"))?;
            if line.trim_ascii().is_empty() {
                continue;
            }
            if self.text.line() == number {
                source.notice("last line without a newline, possibly truncated", number);
            }
            if let Some(message) = operation_in(line) {
                if let Some(line) = self.second_run {
                    let what =
                        "another test starts here; split the log, and check each test separately";
                    return Err(InputError::at(line, what));
                }
                self.has_operation = true;
                let fields = fields(message).map_err(|what| refuse(&what))?;
                return Ok(Some(Record::of_distinct(number, fields)));
            }
            if self.has_operation && line.contains("jepsen.core") && line.contains("Running test") {
                self.second_run.get_or_insert(number);
            }
            if resembles_operation(&without_colours(line)) {
                return Err(refuse(
                    "the line resembles an operation, but is not in a layout of Jepsen's logs",
                ));
            }
            source.notice("skipped log lines without an operation", number);
        }
        Ok(None)
    }
}

/// Returns the message of a line that one of [`LOGGERS`] printed.
fn logged_message(line: &str) -> Option<&str> {
    let mut rest = line;
    while !rest.is_empty() {
        let (word, after) = split_word(rest);
        if is_type(word) {
            break;
        }
        if LOGGERS.contains(&word.strip_suffix(':').unwrap_or(word)) {
            let message = after.trim_start();
            return Some(message.strip_prefix("- ").unwrap_or(message));
        }
        rest = after;
    }
    None
}

/// Returns the part of the line that has to be a valid operation.
fn operation_in(line: &str) -> Option<&str> {
    let logged = logged_message(line);
    let message = logged.unwrap_or(line);
    let (process, rest) = split_word(message);
    let (kind, _) = split_word(rest);
    // The analysis at the end of a log prints operations again, as indented maps.
    let in_map = process.ends_with(":type") || process.starts_with(['{', '[', '(']);
    let indented = logged.is_none() && line.starts_with(' ');
    let is_operation = match is_digits(process) {
        true if indented => is_type(kind),
        true if kind.is_empty() => logged.is_some(),
        true => kind.starts_with(':') || Type::parse(kind).is_some(),
        false => is_type(kind) && !in_map && !indented,
    };
    is_operation.then_some(message)
}

fn fields(message: &str) -> Result<Vec<(Box<str>, Value)>, String> {
    let (process, rest) = split_word(message);
    let (kind, rest) = split_word(rest);
    let (f, rest) = split_word(rest);
    let (Some(kind), Some(f)) = (kind.strip_prefix(':'), f.strip_prefix(':')) else {
        return Err("expected a type and a function, such as :invoke :read".into());
    };
    let process = match process.parse() {
        Ok(number) => Value::Int(number),
        Err(_) => Value::text(process.trim_start_matches(':')),
    };
    let (value, error) = match edn::split_value(rest) {
        Ok((None, _)) if kind == "ok" => return Err("the line ends before its value".into()),
        Ok((value, error)) => (value.unwrap_or_default(), error.trim_end()),
        // A nemesis may print objects that are not EDN.
        Err(_) if is_nemesis(&process) => (Value::Nil, rest),
        Err(error) => return Err(error.what),
    };
    if !error.is_empty() && resembles_operation(error) {
        return Err("the line has more than one operation".into());
    }
    if !error.is_empty() && matches!(kind, "invoke" | "ok") {
        // Jepsen prints an error after a tab. Anything else may be the rest of the value.
        if kind == "invoke" || !error.starts_with('\t') {
            return Err(format!("unexpected {:?} after the value", error.trim()));
        }
    }
    let mut fields = vec![
        ("process".into(), process),
        ("type".into(), Value::text(kind)),
        ("f".into(), Value::text(f)),
        ("value".into(), value),
    ];
    if !error.is_empty() {
        fields.push(("error".into(), Value::text(error.trim())));
    }
    Ok(fields)
}

/// Returns whether the text contains something like `4 :ok :read`, or starts with a record of another format.
fn resembles_operation(text: &str) -> bool {
    let words: Vec<&str> = text.split_whitespace().collect();
    let is_event = |words: &[&str]| {
        words[0].ends_with(|c: char| c.is_ascii_digit())
            && is_type(words[1])
            && words[2].starts_with(':')
    };
    let message = logged_message(text).unwrap_or(text);
    let is_record =
        message.starts_with('{') && message.contains("process") && message.contains("invoke");
    is_record || words.windows(3).any(is_event)
}

/// Removes the terminal's colour codes, such as `ESC[32m`.
fn without_colours(line: &str) -> String {
    let mut pieces = line.split('\x1b');
    let first = pieces.next();
    let rest = pieces.map(|piece| {
        piece
            .split_once(char::is_alphabetic)
            .map_or(piece, |(_, text)| text)
    });
    first.into_iter().chain(rest).collect()
}

fn is_type(word: &str) -> bool {
    matches!(word.as_bytes(), b":invoke" | b":ok" | b":fail" | b":info")
}

fn split_word(text: &str) -> (&str, &str) {
    let text = text.trim_ascii_start();
    let end = text.as_bytes().iter().position(u8::is_ascii_whitespace);
    text.split_at(end.unwrap_or(text.len()))
}
