//! The parts of a history that checkers do not need: names, remarks, nemesis events, and notices about unused input.
//!
//! Checkers know processes and lines only as numbers. Named processes and the lines of merged files therefore get
//! numbers from reserved ranges, which [`Source::resolve`] replaces in finished messages.

use super::operation::Operation;
use super::value::Value;
use rustc_hash::FxHashMap;

/// The starts of the reserved ranges. They are arbitrary 19-digit numbers, far from Unix times and powers of two, so
/// that a value in a message is not mistaken for one. Such a mistake would not affect a verdict.
const FIRST_NAMED_PROCESS: i64 = 8_642_975_310_000_000_000;
const FIRST_MERGED_LINE: u64 = 7_531_864_290_000_000_000;
const LINES_PER_FILE: u64 = 10_000_000_000;

/// The maximum number of different notices. Further ones are counted together.
const NOTICES_MAX: usize = 32;

#[derive(Default, Debug)]
pub struct Source {
    pub nemesis: Vec<NemesisEvent>,
    pub notices: Vec<Notice>,
    /// The line of the first operation without a process.
    pub first_without_process: Option<u64>,
    /// The remarks by [`Operation::invoked`].
    pub(super) remarks: FxHashMap<u32, Remark>,
    /// The names of the processes in the reserved range. Each operation without a process has its own nil.
    processes: Vec<Value>,
    process_numbers: FxHashMap<Value, i64>,
    /// The names of the merged files, or none if the history is one file.
    files: Vec<String>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct NemesisEvent {
    pub f: String,
    pub value: Value,
    pub time_ns: Option<i64>,
    pub line: u64,
}

/// One kind of input that was skipped or is doubtful.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Notice {
    pub what: String,
    pub count: u64,
    pub first_line: u64,
}

/// A client's comments on an operation, which do not affect the verdict.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Remark {
    pub node: Option<String>,
    pub error: Option<String>,
}

impl Source {
    pub fn remark(&self, operation: &Operation) -> Option<&Remark> {
        self.remarks.get(&operation.invoked)
    }

    /// Returns the process as the file has it, or nil if the file has none.
    pub fn process(&self, number: i64) -> Value {
        self.named_process(number)
            .cloned()
            .unwrap_or(Value::Int(number))
    }

    /// Returns the file, if several were merged, and the line in it.
    pub fn locate(&self, line: u64) -> (Option<&str>, u64) {
        let located = line.checked_sub(FIRST_MERGED_LINE).and_then(|offset| {
            let file = self.files.get((offset / LINES_PER_FILE) as usize)?;
            Some((Some(file.as_str()), offset % LINES_PER_FILE))
        });
        located.unwrap_or((None, line))
    }

    /// Replaces the reserved numbers in a message with process names, and with lines such as `3 of a.jsonl`.
    pub fn resolve(&self, message: &str) -> String {
        let mut resolved = String::with_capacity(message.len());
        for piece in message.split_inclusive(|c: char| !c.is_ascii_digit()) {
            let digits = piece.trim_end_matches(|c: char| !c.is_ascii_digit());
            let name = digits.parse().ok().and_then(|number| self.name_of(number));
            resolved.push_str(name.as_deref().unwrap_or(digits));
            resolved.push_str(&piece[digits.len()..]);
        }
        resolved
    }

    fn name_of(&self, number: i64) -> Option<String> {
        if let (Some(file), line) = self.locate(number as u64) {
            return Some(format!("{line} of {file}"));
        }
        Some(match self.named_process(number)? {
            Value::Nil => "(unnamed)".to_string(),
            name => name.to_plain_string().escape_debug().to_string(),
        })
    }

    fn named_process(&self, number: i64) -> Option<&Value> {
        let index = usize::try_from(number.checked_sub(FIRST_NAMED_PROCESS)?);
        self.processes.get(index.ok()?)
    }

    /// Returns the number of a process. Nil gets a new number each time, so it implies no order between operations.
    pub(super) fn process_number(&mut self, name: Value) -> i64 {
        let next = FIRST_NAMED_PROCESS + self.processes.len() as i64;
        let number = match name {
            Value::Int(number) if number < FIRST_NAMED_PROCESS => return number,
            Value::Nil => next,
            _ => *self.process_numbers.entry(name.clone()).or_insert(next),
        };
        if number == next {
            self.processes.push(name);
        }
        number
    }

    pub(super) fn notice(&mut self, what: &str, line: u64) {
        self.notice_many(what, 1, line);
    }

    pub(super) fn notice_many(&mut self, what: &str, count: u64, first_line: u64) {
        let has_space = self.notices.len() < NOTICES_MAX;
        let is_listed = has_space || self.notices.iter().any(|notice| notice.what == what);
        let what = if is_listed { what } else { "other notices" };
        match self.notices.iter_mut().find(|notice| notice.what == what) {
            Some(notice) => notice.count += count,
            None => self.notices.push(Notice {
                what: what.to_string(),
                count,
                first_line,
            }),
        }
    }

    /// Adds the notices and nemesis events of a merged file. Returns the offset of the file's lines.
    pub(super) fn add_file(&mut self, name: String, file: &Source) -> u64 {
        let offset = FIRST_MERGED_LINE + self.files.len() as u64 * LINES_PER_FILE;
        self.files.push(name);
        for notice in &file.notices {
            self.notice_many(&notice.what, notice.count, notice.first_line + offset);
        }
        for event in &file.nemesis {
            let line = event.line + offset;
            self.nemesis.push(NemesisEvent {
                line,
                ..event.clone()
            });
        }
        let without_process = file.first_without_process.map(|line| line + offset);
        self.first_without_process = self.first_without_process.or(without_process);
        offset
    }
}

pub(super) fn is_nemesis(process: &Value) -> bool {
    process.name() == Some("nemesis")
}
