//! Parses JSON histories: a sequence of objects, usually one per line, or one array of objects.
//!
//! `serde_json` is not used because it rounds long numbers and does not give the line of an array's element. Its
//! feature `arbitrary_precision` would change every other crate of the build.

use super::event::InputError;
use super::number;
use super::record::{Record, Records};
use super::source::Source;
use super::text::{DEPTH_MAX, TOKEN_BYTES_MAX, Text};
use super::value::Value;
use std::io::Read;

/// The number of fields that a record has space for without reallocation.
const FIELDS_USUAL: usize = 8;

/// Parses exactly one JSON value. Numbers are kept exactly, and duplicate keys are refused.
pub fn parse(bytes: &[u8]) -> Result<Value, InputError> {
    let mut json = Json::new(Text::of_slice(bytes));
    let value = json.value(0)?;
    match json.skip_space()? {
        None => Ok(value),
        Some(_) => json.expected("the end of the input"),
    }
}

#[derive(Clone, Copy)]
enum Layout {
    Undecided,
    Sequence,
    Array,
}

pub(super) struct Json<R> {
    text: Text<R>,
    token: Vec<u8>,
    layout: Layout,
}

impl<R: Read> Json<R> {
    pub fn new(text: Text<R>) -> Json<R> {
        Json {
            text,
            token: Vec::new(),
            layout: Layout::Undecided,
        }
    }

    fn value(&mut self, depth: usize) -> Result<Value, InputError> {
        if depth > DEPTH_MAX {
            return self.text.too_deep();
        }
        match self.skip_space()? {
            Some(b'"') => self.string(),
            Some(b'{') => {
                Value::unique_map(self.object(depth)?).or_else(|what| self.text.wrong(what))
            }
            Some(b'[') => {
                self.text.skip();
                let mut elements = Vec::new();
                while self.has_element(b']', elements.is_empty())? {
                    elements.push(self.value(depth + 1)?);
                }
                Ok(Value::List(elements))
            }
            _ => self.atom(),
        }
    }

    fn object(&mut self, depth: usize) -> Result<Vec<(Value, Value)>, InputError> {
        if !self.accept(b'{')? {
            return self.expected("a JSON object");
        }
        let mut pairs = Vec::with_capacity(if depth == 0 { FIELDS_USUAL } else { 0 });
        while self.has_element(b'}', pairs.is_empty())? {
            if self.skip_space()? != Some(b'"') {
                return self.expected("a field name in double quotes");
            }
            let name = self.string()?;
            if !self.accept(b':')? {
                return self.expected("':'");
            }
            pairs.push((name, self.value(depth + 1)?));
        }
        Ok(pairs)
    }

    /// Consumes the comma before an element, or consumes `close` and returns false.
    fn has_element(&mut self, close: u8, first: bool) -> Result<bool, InputError> {
        // If a line is truncated, the error belongs to it and not to the next one.
        let line = self.text.line();
        if self.accept(close)? {
            return Ok(false);
        }
        if first || self.accept(b',')? {
            return Ok(true);
        }
        self.expected(&format!("',' or '{}'", close as char))
            .map_err(|error| InputError { line, ..error })
    }

    fn string(&mut self) -> Result<Value, InputError> {
        let line = self.text.line();
        let string = self.text.string(true, &mut self.token)?;
        if self.text.line() > line {
            return Err(InputError::at(line, "a string is not closed"));
        }
        Ok(Value::text(string))
    }

    fn atom(&mut self) -> Result<Value, InputError> {
        self.token.clear();
        let stop = |byte: u8| !(byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.'));
        self.text
            .take_until(stop, &mut self.token, TOKEN_BYTES_MAX)?;
        match self.text.utf8(&self.token)? {
            "" => self.expected("a value"),
            "null" => Ok(Value::Nil),
            "true" => Ok(Value::Bool(true)),
            "false" => Ok(Value::Bool(false)),
            token => match number::parse(token) {
                Some(number) => Ok(number),
                None => self.text.wrong(format!("'{token}' is not a JSON value")),
            },
        }
    }

    fn accept(&mut self, byte: u8) -> Result<bool, InputError> {
        let found = self.skip_space()? == Some(byte);
        if found {
            self.text.skip();
        }
        Ok(found)
    }

    fn skip_space(&mut self) -> Result<Option<u8>, InputError> {
        loop {
            match self.text.peek()? {
                Some(byte) if byte.is_ascii_whitespace() => self.text.skip(),
                other => return Ok(other),
            }
        }
    }

    fn expected<T>(&mut self, what: &str) -> Result<T, InputError> {
        let message = match self.text.peek()? {
            Some(byte) => format!("expected {what}, found '{}'", byte.escape_ascii()),
            None => format!("the input is truncated: expected {what}"),
        };
        self.text.wrong(message)
    }
}

impl<R: Read> Records for Json<R> {
    fn next_record(&mut self, _: &mut Source) -> Result<Option<Record>, InputError> {
        let layout = self.layout;
        let has_record = match layout {
            Layout::Undecided if self.accept(b'[')? => {
                self.layout = Layout::Array;
                self.has_element(b']', true)?
            }
            Layout::Array => self.has_element(b']', false)?,
            Layout::Undecided | Layout::Sequence => {
                self.layout = Layout::Sequence;
                self.skip_space()?.is_some()
            }
        };
        match (has_record, self.skip_space()?) {
            (true, _) => Record::new(self.text.line(), self.object(0)?).map(Some),
            (false, None) => Ok(None),
            (false, Some(_)) => self.expected("the end of the input after the array"),
        }
    }
}
