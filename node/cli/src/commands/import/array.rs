//! Streams the elements of one JSON array, without holding the array in memory.
//!
//! Elements are split by brackets and quotes alone, so an invalid element does not affect the others.

use super::entries::{ENTRY_BYTES_MAX, Entry, Kind, ReadError, decode};
use std::io::{self, BufRead};

pub struct Array<R> {
    input: R,
    line: u64,
}

enum Next {
    Element {
        line: u64,
        text: Vec<u8>,
        too_large: bool,
    },
    /// An empty element before a comma.
    Empty {
        line: u64,
    },
    End,
}

/// The scanner's state within an element.
#[derive(Default)]
struct ArrayScanner {
    depth: u32,
    in_string: bool,
    after_backslash: bool,
}

impl<R: BufRead> Array<R> {
    /// `input` must be at the opening bracket, which is on line `line`.
    pub fn new(input: R, line: u64) -> Array<R> {
        Array { input, line }
    }

    pub fn read(
        mut self,
        key: Option<&str>,
        emit: &mut dyn FnMut(Entry) -> bool,
    ) -> Result<(), ReadError> {
        let start_line = self.line;
        self.input.consume(1);
        for number in 1.. {
            let next = self.element().map_err(|error| (self.line, error))?;
            let entry = match next {
                None => {
                    let why = format!(
                        "the array that begins in line {start_line} has no end: the file is truncated"
                    );
                    return Err((self.line, io::Error::other(why)));
                }
                Some(Next::End) => break,
                Some(Next::Empty { line }) => Entry {
                    number,
                    line,
                    kind: Kind::Object,
                    ops: Err("an element is missing before a comma".to_string()),
                },
                Some(Next::Element {
                    line,
                    text,
                    too_large,
                }) => Entry::parse(number, line, decode(text, too_large), key),
            };
            if !emit(entry) {
                return Ok(());
            }
        }
        self.expect_end()
    }

    /// Reads the next element. Returns `None` at the end of the file.
    fn element(&mut self) -> io::Result<Option<Next>> {
        let mut scanner = ArrayScanner::default();
        let (mut text, mut too_large, mut start) = (Vec::new(), false, None);
        loop {
            let bytes = self.input.fill_buf()?;
            if bytes.is_empty() {
                return Ok(None);
            }
            for (at, byte) in bytes.iter().enumerate() {
                let end = scanner.step(*byte);
                if end {
                    let last = *byte == b']';
                    self.input
                        .consume(at + usize::from(!last || start.is_none()));
                    return Ok(Some(match start {
                        // A closing bracket is not consumed here, so the next call sees it and returns `End`.
                        Some(line) => Next::Element {
                            line,
                            text,
                            too_large,
                        },
                        None if last => Next::End,
                        None => Next::Empty { line: self.line },
                    }));
                }
                self.line += u64::from(*byte == b'\n');
                if start.is_none() && byte.is_ascii_whitespace() {
                    continue;
                }
                start.get_or_insert(self.line);
                too_large |= text.len() >= ENTRY_BYTES_MAX;
                if !too_large {
                    text.push(*byte);
                }
            }
            let used = bytes.len();
            self.input.consume(used);
        }
    }

    fn expect_end(&mut self) -> Result<(), ReadError> {
        loop {
            let bytes = self.input.fill_buf().map_err(|error| (self.line, error))?;
            if bytes.is_empty() {
                return Ok(());
            }
            for byte in bytes {
                if !byte.is_ascii_whitespace() {
                    let why = "there is more after the end of the array";
                    return Err((self.line, io::Error::other(why)));
                }
                self.line += u64::from(*byte == b'\n');
            }
            let used = bytes.len();
            self.input.consume(used);
        }
    }
}

impl ArrayScanner {
    /// Consumes a byte, and returns whether the element ends before it.
    fn step(&mut self, byte: u8) -> bool {
        if self.in_string {
            match byte {
                _ if self.after_backslash => self.after_backslash = false,
                b'\\' => self.after_backslash = true,
                b'"' => self.in_string = false,
                _ => {}
            }
            return false;
        }
        match byte {
            b'"' => self.in_string = true,
            b'{' | b'[' => self.depth += 1,
            b',' | b']' if self.depth == 0 => return true,
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        false
    }
}
