//! The trace of a run, line by line, for reading or for comparing two runs.
//!
//! The hash of a run covers all its lines, and the same seed must give the same hash.

use crate::say;
use std::collections::VecDeque;
use std::fmt::{Arguments, Write};

/// How the trace is recorded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TraceMode {
    /// No line is even formatted, because most seeds are clean and their traces are never read.
    Nothing,
    Hash,
    /// Keeps this number of the newest lines, to show what led to a failure.
    Last(usize),
    /// Prints every line immediately.
    Print,
}

#[derive(Debug)]
pub struct Trace {
    mode: TraceMode,
    hash: u64,
    buffer: String,
    last: VecDeque<String>,
}

// The hash is 64-bit FNV-1a, which suffices to distinguish two traces and is the same on every machine.
const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const PRIME: u64 = 0x0000_0100_0000_01b3;

impl Trace {
    pub fn new(mode: TraceMode) -> Trace {
        Trace {
            mode,
            hash: OFFSET,
            buffer: String::new(),
            last: VecDeque::new(),
        }
    }

    /// Adds a line with its time in microseconds.
    pub fn line(&mut self, now_us: u64, line: Arguments<'_>) {
        if self.mode == TraceMode::Nothing {
            return;
        }
        self.buffer.clear();
        let (ms, us) = (now_us / 1_000, now_us % 1_000);
        let _ = write!(self.buffer, "{ms:>6}.{us:03} {line}");
        for byte in self.buffer.bytes() {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(PRIME);
        }
        match self.mode {
            TraceMode::Nothing | TraceMode::Hash => {}
            TraceMode::Print => say!("{}", self.buffer),
            TraceMode::Last(count) => {
                if self.last.len() >= count {
                    self.last.pop_front();
                }
                self.last.push_back(self.buffer.clone());
            }
        }
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    pub fn last(&self) -> impl Iterator<Item = &str> {
        self.last.iter().map(String::as_str)
    }
}
