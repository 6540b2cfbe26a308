//! Reads a history from a file or standard input, plain or gzip, in a format that is given or detected from the
//! content.

use super::decode::Decoder;
use super::edn::EdnRecords;
use super::event::{Event, InputError};
use super::jepsen_log::LogRecords;
use super::json::Json;
use super::load::ReadOptions;
use super::record::Records;
use super::text::Text;
use std::fs::File;
use std::io::{Cursor, Read};
use std::path::Path;

/// The number of bytes examined to detect the format.
const PEEK_BYTES: u64 = 64 << 10;
const BYTE_ORDER_MARK: [u8; 3] = [0xef, 0xbb, 0xbf];
const GZIP: [u8; 2] = [0x1f, 0x8b];

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Format {
    /// Maps in EDN, as Jepsen writes them: in one collection or one after the other
    Edn,
    /// Jepsen's console output, jepsen.log or history.txt
    JepsenLog,
    /// One EDN map a line with :key and :value, strings without escapes (porcupine's kv tests)
    KvTxt,
    /// JSON objects: one per line, or in one array
    #[value(alias = "json")]
    Jsonl,
}

impl Format {
    pub fn name(self) -> &'static str {
        match self {
            Format::Edn => "edn",
            Format::JepsenLog => "jepsen-log",
            Format::KvTxt => "kv-txt",
            Format::Jsonl => "jsonl",
        }
    }
}

pub type Events = Box<dyn Iterator<Item = Result<Event, InputError>>>;

/// Returns the format and the events of `path`, where `-` is standard input, in the order of the lines.
/// [`History::read`](super::History::read) also reports unused input, compares times, and reads call and return times.
pub fn read(path: &Path, format: Option<Format>) -> Result<(Format, Events), InputError> {
    read_from(open(path)?, format)
}

pub fn read_from(
    input: impl Read + 'static,
    format: Option<Format>,
) -> Result<(Format, Events), InputError> {
    let (format, records) = records(input, format)?;
    let mut decoder = Decoder::new(records, ReadOptions::default());
    let events = std::iter::from_fn(move || {
        let decoded = decoder.next_event().transpose()?;
        Some(decoded.and_then(|decoded| match decoder.intervals {
            Some(true) => Err(InputError::at(
                decoded.event.line,
                "call and return times need History::read",
            )),
            _ => Ok(decoded.event),
        }))
    });
    Ok((format, Box::new(events.fuse())))
}

pub(super) fn open(path: &Path) -> Result<Box<dyn Read>, InputError> {
    if path == Path::new("-") {
        return Ok(Box::new(std::io::stdin()));
    }
    match File::open(path) {
        Ok(file) => Ok(Box::new(file)),
        Err(error) => Err(InputError::at(0, format!("{}: {error}", path.display()))),
    }
}

pub(super) fn records(
    input: impl Read + 'static,
    format: Option<Format>,
) -> Result<(Format, Box<dyn Records>), InputError> {
    let (head, input) = peek(input)?;
    if head.starts_with(&GZIP) {
        return read_plain(flate2::read::MultiGzDecoder::new(input), format);
    }
    read_plain(input, format)
}

fn read_plain(
    input: impl Read + 'static,
    format: Option<Format>,
) -> Result<(Format, Box<dyn Records>), InputError> {
    let (head, mut input) = peek(input)?;
    if matches!(
        head[..],
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, _, 0, ..] | [_, 0, _, 0, ..]
    ) {
        return Err(InputError::at(
            1,
            "the file is UTF-16 or binary; convert it to UTF-8",
        ));
    }
    if head.starts_with(&BYTE_ORDER_MARK) {
        let skipped = input.read_exact(&mut [0; BYTE_ORDER_MARK.len()]);
        skipped.map_err(|error| InputError::at(0, format!("cannot be read: {error}")))?;
    }
    let head = head.strip_prefix(&BYTE_ORDER_MARK).unwrap_or(&head);
    let format = format.unwrap_or_else(|| detect(head));
    let records: Box<dyn Records> = match format {
        Format::Edn => Box::new(EdnRecords::new(input)),
        Format::JepsenLog => Box::new(LogRecords::new(input)),
        Format::KvTxt => Box::new(EdnRecords::kv_txt(input)),
        Format::Jsonl => Box::new(Json::new(Text::new(input))),
    };
    Ok((format, records))
}

/// Returns the first bytes of the input, and a reader that still yields the whole input.
fn peek<R: Read>(mut input: R) -> Result<(Vec<u8>, impl Read + use<R>), InputError> {
    let mut head = Vec::new();
    let taken = input.by_ref().take(PEEK_BYTES).read_to_end(&mut head);
    taken.map_err(|error| InputError::at(0, format!("cannot be read: {error}")))?;
    Ok((head.clone(), Cursor::new(head).chain(input)))
}

/// Detects the format. A log can start with any text, so it is the fallback. It is refused if it has no operation.
fn detect(head: &[u8]) -> Format {
    let text = String::from_utf8_lossy(head);
    let text = text.trim_start();
    let element = text.strip_prefix(['[', '(']).unwrap_or(text).trim_start();
    match element.strip_prefix('{') {
        Some(fields) if fields.trim_start().starts_with('"') => Format::Jsonl,
        Some(_) if is_kv_txt(text) => Format::KvTxt,
        Some(_) => Format::Edn,
        // The JSON parser names a title or comment in the first line as the error.
        None if text.lines().nth(1).is_some_and(starts_like_json) => Format::Jsonl,
        None if element.starts_with([';', '#', ',', ']', ')']) => Format::Edn,
        None => Format::JepsenLog,
    }
}

fn starts_like_json(line: &str) -> bool {
    line.trim_start_matches('[').starts_with("{\"")
}

/// Returns whether the first line has exactly the layout of porcupine's tests. Other EDN with keys has escapes.
fn is_kv_txt(text: &str) -> bool {
    let words: Vec<&str> = text.split_whitespace().take(8).collect();
    matches!(
        words[..],
        ["{:process", _, ":type", _, ":f", ":get," | ":put," | ":append,", ":key", key] if key.starts_with('"')
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn formats_are_detected_with_and_without_gzip() {
        for (text, format) in [
            ("", Format::JepsenLog),
            (
                "\u{feff}{ \"process\":0,\"type\":\"invoke\",\"f\":\"read\"}",
                Format::Jsonl,
            ),
            (
                "WARN other - x\nINFO  jepsen.util - 1 :invoke :read nil\n",
                Format::JepsenLog,
            ),
            ("; why\n[{:process 0 :type :invoke :f :read}]", Format::Edn),
            (
                "{:process 0, :type :invoke, :f :get, :key \"0\", :value nil}",
                Format::KvTxt,
            ),
            (
                "\n {\"process\":0,\"type\":\"invoke\",\"f\":\"read\"}",
                Format::Jsonl,
            ),
        ] {
            let (found, events) = read_from(Cursor::new(text), None).unwrap();
            assert_eq!(found, format, "{text}");
            let count = events.map(Result::unwrap).count();
            let mut packed = flate2::write::GzEncoder::new(Vec::new(), Default::default());
            packed.write_all(text.as_bytes()).unwrap();
            let (found, events) = read_from(Cursor::new(packed.finish().unwrap()), None).unwrap();
            assert_eq!((found, events.map(Result::unwrap).count()), (format, count));
        }
    }

    #[test]
    fn unreadable_input_is_rejected() {
        let (_, mut events) = read_from(Cursor::new("hello"), None).unwrap();
        assert!(events.next().unwrap().is_err());
        assert!(read(Path::new("/nonexistent/history"), None).is_err());
        let truncated = read_from(Cursor::new(&[0x1f, 0x8b, 8, 0, 0][..]), None);
        assert!(truncated.is_err());
    }
}
