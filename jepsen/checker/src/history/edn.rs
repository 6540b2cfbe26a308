//! Parses EDN as Jepsen writes histories: a collection of maps, or a sequence of maps.
//!
//! Source of the grammar: github.com/edn-format/edn. Invalid EDN is rejected with its line number.

use super::event::InputError;
use super::number;
use super::record::{Record, Records};
use super::source::Source;
use super::text::{DEPTH_MAX, TOKEN_BYTES_MAX, Text};
use super::value::Value;
use std::io::Read;

pub use super::readers::EdnEvents;

/// Returns the first value of `text`, if there is one, and the text after it.
pub(super) fn split_value(text: &str) -> Result<(Option<Value>, &str), InputError> {
    let mut edn = Edn::of_text(Text::of_slice(text.as_bytes()));
    let value = edn.next_value()?;
    Ok((value, &text[text.len() - edn.text.remaining()..]))
}

pub struct Edn<R> {
    text: Text<R>,
    /// True if strings have no escapes, so that a backslash is literal (`kv-txt`).
    plain_strings: bool,
    token: Vec<u8>,
}

impl<R: Read> Edn<R> {
    pub fn new(input: R) -> Edn<R> {
        Edn::of_text(Text::new(input))
    }

    fn of_text(text: Text<R>) -> Edn<R> {
        Edn {
            text,
            plain_strings: false,
            token: Vec::new(),
        }
    }

    /// Returns the next value, or `None` at the end of the input.
    pub fn next_value(&mut self) -> Result<Option<Value>, InputError> {
        match self.skip_space(0)? {
            None => Ok(None),
            Some(_) => self.value(0).map(Some),
        }
    }

    /// Skips whitespace, commas, comments and values discarded by `#_`. Returns the next byte.
    fn skip_space(&mut self, depth: usize) -> Result<Option<u8>, InputError> {
        loop {
            match self.text.peek()? {
                Some(b' ' | b'\t' | b'\n' | b'\r' | b',' | 0x0c) => self.text.skip(),
                Some(b';') => while !matches!(self.text.take()?, None | Some(b'\n' | b'\r')) {},
                Some(b'#') if self.text.second()? == Some(b'_') => {
                    self.text.skip();
                    self.text.skip();
                    self.value(depth + 1)?;
                }
                other => return Ok(other),
            }
        }
    }

    fn value(&mut self, depth: usize) -> Result<Value, InputError> {
        if depth > DEPTH_MAX {
            return self.text.too_deep();
        }
        let Some(byte) = self.skip_space(depth)? else {
            return self.text.wrong("the input is truncated: expected a value");
        };
        match byte {
            b'"' => self
                .text
                .string(!self.plain_strings, &mut self.token)
                .map(Value::text),
            b':' => {
                self.text.skip();
                Ok(Value::Keyword(self.token()?.into()))
            }
            b'[' => self.collection(b']', depth).map(Value::List),
            b'(' => self.collection(b')', depth).map(Value::List),
            b'{' => Value::unique_map(self.pairs(depth)?).or_else(|what| self.text.wrong(what)),
            b'#' => {
                self.text.skip();
                self.dispatched(depth)
            }
            b'\\' => self.character(),
            b']' | b')' | b'}' => self
                .text
                .wrong(format!("'{}' closes nothing", byte as char)),
            _ => {
                let token = self.token()?;
                atom(token).map_or_else(|what| self.text.wrong(what), Ok)
            }
        }
    }

    /// Parses the form after a `#`.
    fn dispatched(&mut self, depth: usize) -> Result<Value, InputError> {
        match self.text.peek()? {
            Some(b'{') => Value::unique_set(self.collection(b'}', depth)?)
                .or_else(|what| self.text.wrong(what)),
            Some(b'#') => {
                self.text.skip();
                let number = match self.token()? {
                    "Inf" => f64::INFINITY,
                    "-Inf" => f64::NEG_INFINITY,
                    "NaN" => f64::NAN,
                    other => {
                        let what = format!("##{other} is not a value");
                        return self.text.wrong(what);
                    }
                };
                Ok(Value::Float(number.to_bits()))
            }
            _ => {
                let tag = self.token()?.to_string();
                let value = self.value(depth + 1)?;
                Ok(Value::Tagged(Box::new((tag, value))))
            }
        }
    }

    fn collection(&mut self, close: u8, depth: usize) -> Result<Vec<Value>, InputError> {
        let from = self.text.line();
        self.text.skip();
        let mut elements = Vec::new();
        loop {
            match self.element(close, depth)? {
                None => {
                    let what = format!("a collection that line {from} opens is not closed");
                    return self.text.wrong(what);
                }
                Some(false) => return Ok(elements),
                Some(true) => elements.push(self.value(depth + 1)?),
            }
        }
    }

    /// Returns whether another element follows, or consumes `close` and returns false. Returns `None` at the end of the
    /// input.
    fn element(&mut self, close: u8, depth: usize) -> Result<Option<bool>, InputError> {
        match self.skip_space(depth)? {
            None => Ok(None),
            Some(byte) if byte == close => {
                self.text.skip();
                Ok(Some(false))
            }
            Some(_) => Ok(Some(true)),
        }
    }

    fn pairs(&mut self, depth: usize) -> Result<Vec<(Value, Value)>, InputError> {
        let elements = self.collection(b'}', depth)?;
        if elements.len() % 2 == 1 {
            return self.text.wrong("a map with a key and no value");
        }
        let mut elements = elements.into_iter();
        let mut pairs = Vec::with_capacity(elements.len() / 2);
        while let (Some(key), Some(value)) = (elements.next(), elements.next()) {
            pairs.push((key, value));
        }
        Ok(pairs)
    }

    fn character(&mut self) -> Result<Value, InputError> {
        self.text.skip();
        self.token.clear();
        // The first byte may be a delimiter: `\(` is a character.
        if let Some(byte) = self.text.take()? {
            self.token.push(byte);
        }
        self.text
            .take_until(ends_token, &mut self.token, TOKEN_BYTES_MAX)?;
        let name = self.text.utf8(&self.token)?;
        let c = match name {
            "newline" => Some('\n'),
            "return" => Some('\r'),
            "space" => Some(' '),
            "tab" => Some('\t'),
            "formfeed" => Some('\u{c}'),
            "backspace" => Some('\u{8}'),
            _ if name.chars().count() == 1 => name.chars().next(),
            _ => name
                .strip_prefix('u')
                .and_then(|digits| u32::from_str_radix(digits, 16).ok())
                .and_then(char::from_u32),
        };
        match c {
            Some(c) => Ok(Value::Char(c)),
            None => {
                let what = format!("\\{name} is not a character");
                self.text.wrong(what)
            }
        }
    }

    /// Reads a keyword's name, a symbol, a number or a tag.
    fn token(&mut self) -> Result<&str, InputError> {
        self.token.clear();
        self.text
            .take_until(ends_token, &mut self.token, TOKEN_BYTES_MAX)?;
        if self.token.is_empty() {
            return self.text.wrong("a name is missing");
        }
        self.text.utf8(&self.token)
    }
}

fn ends_token(byte: u8) -> bool {
    matches!(
        byte,
        b' ' | b'\t'
            | b'\n'
            | b'\r'
            | b','
            | 0x0c
            | b'"'
            | b'('
            | b')'
            | b'['
            | b']'
            | b'{'
            | b'}'
            | b';'
    )
}

fn atom(token: &str) -> Result<Value, String> {
    match token {
        "nil" => return Ok(Value::Nil),
        "true" => return Ok(Value::Bool(true)),
        "false" => return Ok(Value::Bool(false)),
        _ => {}
    }
    let digits = number::without_sign(token);
    if !matches!(digits.as_bytes(), [b'0'..=b'9', ..]) {
        return Ok(Value::Symbol(token.into()));
    }
    if let Some(number) = number::parse(token) {
        return Ok(number);
    }
    let parsed = match token.strip_suffix('M') {
        Some(integer) if !integer.contains(['.', 'e', 'E']) => {
            number::parse(&format!("{integer}.0"))
        }
        Some(decimal) => number::parse(decimal),
        None => token.strip_suffix('N').and_then(number::parse),
    };
    // Clojure also prints ratios, and the addresses of objects in hexadecimal. Both keep their text.
    let is_verbatim = || {
        digits.contains(['/', 'x', 'X', 'r'])
            && digits
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'/')
    };
    parsed
        .or_else(|| is_verbatim().then(|| Value::Symbol(token.into())))
        .ok_or_else(|| format!("{token:?} is not a valid number"))
}

/// The maps of a history in EDN.
pub(super) struct EdnRecords<R> {
    edn: Edn<R>,
    /// The closing delimiter of the collection around the maps, or `None` for a bare sequence of maps.
    close: Option<u8>,
    /// True once the opening delimiter or the first map has been read.
    begun: bool,
}

impl<R: Read> EdnRecords<R> {
    pub fn new(input: R) -> EdnRecords<R> {
        EdnRecords {
            edn: Edn::new(input),
            close: None,
            begun: false,
        }
    }

    /// Reads strings without escapes.
    pub fn kv_txt(input: R) -> EdnRecords<R> {
        let mut records = EdnRecords::new(input);
        records.edn.plain_strings = true;
        records
    }
}

impl<R: Read> Records for EdnRecords<R> {
    fn next_record(&mut self, source: &mut Source) -> Result<Option<Record>, InputError> {
        let edn = &mut self.edn;
        while edn
            .text
            .peek()?
            .is_some_and(|byte| byte.is_ascii_whitespace())
        {
            edn.text.skip();
        }
        if !self.begun && edn.text.peek()?.is_some() && edn.skip_space(0)?.is_none() {
            source.notice("comments", 1);
        }
        // A tag such as `#jepsen.history.Op` may precede a map or the collection.
        let mut tagged = false;
        loop {
            match edn.skip_space(0)? {
                Some(b'{') => {
                    self.begun = true;
                    return Record::new(edn.text.line(), edn.pairs(0)?).map(Some);
                }
                Some(open @ (b'[' | b'(')) if !self.begun => {
                    self.close = Some(if open == b'[' { b']' } else { b')' });
                    (self.begun, tagged) = (true, false);
                    edn.text.skip();
                }
                Some(b'#') => {
                    edn.text.skip();
                    edn.token()?;
                    tagged = true;
                }
                end if end == self.close && !tagged => break,
                None => {
                    return edn
                        .text
                        .wrong("the input is truncated: expected a map or a closing bracket");
                }
                Some(_) => return edn.text.wrong("expected a map with an operation"),
            }
        }
        edn.text.take()?;
        match edn.skip_space(0)? {
            None => Ok(None),
            Some(_) => edn
                .text
                .wrong("unexpected text after the collection of operations"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Event, Format, read::read_from};

    fn one(text: &str) -> Result<Value, InputError> {
        Edn::new(text.as_bytes()).next_value().map(Option::unwrap)
    }

    #[test]
    fn edn_values_round_trip() {
        for text in [
            "nil",
            "true",
            "-12",
            "1.5",
            "\"a \\\"b\\\" \\\\ \\n\"",
            ":a/b",
            "sym",
            "\\newline",
            "\\a",
            "[1 [2 nil] []]",
            "#{1 2}",
            "{:a 1, :b [2]}",
            "#inst \"2026\"",
            "123456789012345678901234567890",
            "22/7",
            "##Inf",
        ] {
            assert_eq!(one(text).unwrap().to_string(), text);
        }
        assert_eq!(one("(1 2)").unwrap(), one("[1, 2]").unwrap());
        assert_eq!(one("{:b 2 :a 1}").unwrap(), one("{:a 1 :b 2}").unwrap());
        assert_eq!(one("#_ x ; comment\n 5").unwrap(), Value::Int(5));
        assert_eq!(one("[1 #_2]").unwrap(), one("[1]").unwrap());
        assert_eq!(one("{:a 1 #_:b}").unwrap(), one("{:a 1}").unwrap());
        assert_eq!(one("#_ #_ 1 2 3").unwrap(), Value::Int(3));
        assert!(one(&"#_ ".repeat(100_000)).is_err());
        assert_eq!(one("\"\\u0041\"").unwrap(), Value::text("A"));
        assert_eq!(one("5N").unwrap(), Value::Int(5));
    }

    #[test]
    fn invalid_edn_is_rejected_with_its_line() {
        for (text, line) in [
            ("[1\n2", 2),
            ("\n)", 2),
            ("\"abc", 1),
            ("{:a}", 1),
            ("\n\n\"\\q\"", 3),
            ("1x!", 1),
            ("##Foo", 1),
            ("\\abc", 1),
        ] {
            assert_eq!(one(text).unwrap_err().line, line, "{text}");
        }
        assert!(
            one(&"[".repeat(100_000))
                .unwrap_err()
                .what
                .contains("nested")
        );
        assert!(Edn::new(&b"\"\xff\""[..]).next_value().is_err());
    }

    fn events(text: &str) -> Result<Vec<Event>, InputError> {
        read_from(std::io::Cursor::new(text.to_string()), Some(Format::Edn))?
            .1
            .collect()
    }

    #[test]
    fn both_layouts_give_the_same_events() {
        let maps = "{:process 0, :type :invoke, :f :read, :value nil, :error {:a \"}\"}}\n {:f :start :process :nemesis :type :info}\n {:value 3 :process 0 :type :ok :f :read :time 5}";
        let bare = events(maps).unwrap();
        assert_eq!(bare.len(), 2);
        assert_eq!((bare[1].line, bare[1].time_ns), (3, Some(5)));
        assert_eq!(events(&format!("[{maps}]")).unwrap(), bare);
        assert_eq!(events(&format!("({maps}) ; end")).unwrap(), bare);
        assert_eq!(events("").unwrap(), []);
        assert_eq!(events("[]").unwrap(), []);
    }

    #[test]
    fn broken_histories_are_refused() {
        for text in [
            "[{:process 0 :type :invoke :f :read}",
            "{:process 0 :type :invoke :f :read",
            "{:process 0 :type :maybe :f :read}",
            "{:process 0 :f :read}",
            "{:type :ok :f :read}",
            "{:process 0 :type :ok}",
            "{:process 0 :type}",
            "[] {:process 0 :type :ok :f :read}",
            "17",
        ] {
            assert!(events(text).is_err(), "{text}");
        }
    }
}
