//! A buffered byte reader that counts lines. Input is streamed, so it can have any length.

use super::event::InputError;
use std::io::Read;

const CHUNK: usize = 1 << 16;
/// The maximum size of one line, string, number or name.
pub const TOKEN_BYTES_MAX: usize = 64 << 20;

pub struct Text<R> {
    input: R,
    buffer: Box<[u8]>,
    at: usize,
    end: usize,
    line: u64,
}

impl<R: Read> Text<R> {
    pub fn new(input: R) -> Text<R> {
        Text {
            input,
            buffer: vec![0; CHUNK].into_boxed_slice(),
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
            let length = ready.iter().position(|byte| stop(*byte));
            let taken = &ready[..length.unwrap_or(ready.len())];
            if into.len() + taken.len() > limit {
                return self.wrong(format!("a text of more than {limit} bytes"));
            }
            into.extend_from_slice(taken);
            self.line += taken.iter().filter(|byte| **byte == b'\n').count() as u64;
            self.at += taken.len();
            if length.is_some() {
                return Ok(());
            }
        }
        Ok(())
    }
}
