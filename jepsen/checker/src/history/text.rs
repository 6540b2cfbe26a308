//! A buffered byte reader that counts lines. Input is streamed, so it can have any length.
//!
//! It also reads quoted strings, which EDN and JSON write alike.

use super::event::InputError;
use std::io::Read;

const CHUNK: usize = 1 << 16;
/// The maximum size of one line, string, number or name.
pub const TOKEN_BYTES_MAX: usize = 64 << 20;
/// The maximum nesting depth, so that hostile input cannot overflow the stack.
pub(super) const DEPTH_MAX: usize = 200;

pub struct Text<R> {
    input: R,
    buffer: Box<[u8]>,
    at: usize,
    end: usize,
    line: u64,
}

impl<'a> Text<&'a [u8]> {
    /// Returns a reader whose buffer is no larger than necessary.
    pub(super) fn of_slice(input: &'a [u8]) -> Self {
        Text::with_capacity(input, input.len().clamp(2, CHUNK))
    }

    /// Returns the number of bytes that have not been consumed.
    pub(super) fn remaining(&self) -> usize {
        self.input.len() + self.end - self.at
    }
}

impl<R: Read> Text<R> {
    pub fn new(input: R) -> Text<R> {
        Text::with_capacity(input, CHUNK)
    }

    fn with_capacity(input: R, capacity: usize) -> Text<R> {
        Text {
            input,
            buffer: vec![0; capacity].into_boxed_slice(),
            at: 0,
            end: 0,
            line: 1,
        }
    }

    /// Returns the line of the next byte, starting at 1.
    pub fn line(&self) -> u64 {
        self.line
    }

    /// Returns an error at the current line.
    pub fn wrong<T>(&self, what: impl Into<String>) -> Result<T, InputError> {
        Err(InputError::at(self.line, what))
    }

    /// Returns the next byte without consuming it, or `None` at the end of the input.
    #[inline]
    pub fn peek(&mut self) -> Result<Option<u8>, InputError> {
        if self.at == self.end {
            return self.refill();
        }
        Ok(Some(self.buffer[self.at]))
    }

    #[cold]
    fn refill(&mut self) -> Result<Option<u8>, InputError> {
        loop {
            match self.input.read(&mut self.buffer) {
                Ok(0) => return Ok(None),
                Ok(read) => {
                    (self.at, self.end) = (0, read);
                    return Ok(Some(self.buffer[0]));
                }
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => return self.wrong(format!("cannot be read: {error}")),
            }
        }
    }

    /// Consumes the byte that was peeked.
    #[inline]
    pub fn skip(&mut self) {
        if self.buffer[self.at] == b'\n' {
            self.line += 1;
        }
        self.at += 1;
    }

    /// Returns the byte after the one that was peeked.
    pub fn second(&mut self) -> Result<Option<u8>, InputError> {
        if self.at + 1 == self.end {
            let first = self.buffer[self.at];
            self.at = self.end;
            // The peeked byte moves to the front of the buffer, and new input is read after it.
            let read = match self.input.read(&mut self.buffer[1..]) {
                Ok(read) => read,
                Err(error) => return self.wrong(format!("cannot be read: {error}")),
            };
            self.buffer[0] = first;
            (self.at, self.end) = (0, read + 1);
        }
        Ok(self.buffer[self.at..self.end].get(1).copied())
    }

    #[inline]
    pub fn take(&mut self) -> Result<Option<u8>, InputError> {
        let byte = self.peek()?;
        if byte.is_some() {
            self.skip();
        }
        Ok(byte)
    }

    /// Reads the next line into `line`, without its newline. Returns the line's number, or `None` at the end of the
    /// input.
    pub fn next_line(&mut self, line: &mut Vec<u8>) -> Result<Option<u64>, InputError> {
        if self.peek()?.is_none() {
            return Ok(None);
        }
        let number = self.line;
        line.clear();
        self.take_until(|byte| byte == b'\n', line, TOKEN_BYTES_MAX)?;
        self.take()?;
        Ok(Some(number))
    }

    /// Appends bytes to `into` until `stop` matches or the input ends. Fails beyond `limit` bytes.
    #[inline]
    pub fn take_until(
        &mut self,
        stop: impl Fn(u8) -> bool,
        into: &mut Vec<u8>,
        limit: usize,
    ) -> Result<(), InputError> {
        while self.peek()?.is_some() {
            let ready = &self.buffer[self.at..self.end];
            let (mut length, mut newlines) = (0, 0);
            while length < ready.len() && !stop(ready[length]) {
                newlines += (ready[length] == b'\n') as u64;
                length += 1;
            }
            let taken = &ready[..length];
            if into.len() + taken.len() > limit {
                return self.wrong(format!("a text of more than {limit} bytes"));
            }
            into.extend_from_slice(taken);
            self.line += newlines;
            self.at += length;
            if self.at < self.end {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Reads the string whose opening quote was peeked. Without `escapes`, a backslash is literal.
    pub(super) fn string<'b>(
        &mut self,
        escapes: bool,
        buffer: &'b mut Vec<u8>,
    ) -> Result<&'b str, InputError> {
        let from = self.line;
        self.skip();
        buffer.clear();
        loop {
            let stop = |byte| byte == b'"' || (byte == b'\\' && escapes);
            self.take_until(stop, buffer, TOKEN_BYTES_MAX)?;
            match self.take()? {
                None => return Err(InputError::at(from, "a string is not closed")),
                Some(b'"') => return self.utf8(buffer),
                Some(_) => buffer.extend(self.escape()?.encode_utf8(&mut [0; 4]).bytes()),
            }
        }
    }

    fn escape(&mut self) -> Result<char, InputError> {
        Ok(match self.take()? {
            Some(b'n') => '\n',
            Some(b't') => '\t',
            Some(b'r') => '\r',
            Some(b'b') => '\u{8}',
            Some(b'f') => '\u{c}',
            Some(byte @ (b'"' | b'\\' | b'/' | b'\'')) => byte as char,
            Some(b'u') => self.unicode_escape()?,
            _ => return self.wrong("a string has an invalid escape"),
        })
    }

    /// Parses the rest of `\uXXXX`. An unpaired surrogate is refused, because replacing it would make different strings
    /// equal.
    fn unicode_escape(&mut self) -> Result<char, InputError> {
        let first = self.code_unit()?;
        let is_pair = (0xd800..0xdc00).contains(&first)
            && self.take()? == Some(b'\\')
            && self.take()? == Some(b'u');
        let second = if is_pair { self.code_unit()? } else { 0 };
        match char::decode_utf16([first, second]).next() {
            Some(Ok(c)) => Ok(c),
            _ => self.wrong(format!("\\u{first:04x} is an unpaired surrogate")),
        }
    }

    fn code_unit(&mut self) -> Result<u16, InputError> {
        let mut code = 0;
        for _ in 0..4 {
            let Some(digit) = self.take()?.and_then(|byte| (byte as char).to_digit(16)) else {
                return self.wrong("\\u needs four hexadecimal digits");
            };
            code = code * 16 + digit as u16;
        }
        Ok(code)
    }

    pub(super) fn utf8<'b>(&self, bytes: &'b [u8]) -> Result<&'b str, InputError> {
        std::str::from_utf8(bytes).or_else(|_| self.wrong("invalid UTF-8"))
    }

    pub(super) fn too_deep<T>(&self) -> Result<T, InputError> {
        self.wrong(format!("collections are nested more than {DEPTH_MAX} deep"))
    }
}
