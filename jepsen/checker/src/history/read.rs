//! Reads a history from a file or standard input, plain or gzip, in a format that is given or detected from the
//! content.

use super::edn::EdnEvents;
use super::event::{Event, InputError};
use super::jepsen_log::{self, JepsenLog};
use super::json_lines::JsonLines;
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
    /// Log lines of an old Jepsen: INFO  jepsen.util - 4 :invoke :write 3
    JepsenLog,
    /// One EDN map a line with :key and :value, strings without escapes (porcupine's kv tests)
    KvTxt,
    /// Our own: one JSON object a line with process, type, f, value, and key and time where they apply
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

/// Returns the format and the events of `path`, where `-` is standard input.
pub fn read(path: &Path, format: Option<Format>) -> Result<(Format, Events), InputError> {
    if path == Path::new("-") {
        return read_from(std::io::stdin(), format);
    }
    match File::open(path) {
        Ok(file) => read_from(file, format),
        Err(error) => Err(InputError::at(0, format!("{}: {error}", path.display()))),
    }
}

pub fn read_from(
    input: impl Read + 'static,
    format: Option<Format>,
) -> Result<(Format, Events), InputError> {
    let (head, input) = peek(input)?;
    if head.starts_with(&GZIP) {
        return read_plain(flate2::read::MultiGzDecoder::new(input), format);
    }
    read_plain(input, format)
}

fn read_plain(
    input: impl Read + 'static,
    format: Option<Format>,
) -> Result<(Format, Events), InputError> {
    let (head, mut input) = peek(input)?;
    if head.starts_with(&BYTE_ORDER_MARK) {
        let skipped = input.read_exact(&mut [0; BYTE_ORDER_MARK.len()]);
        skipped.map_err(|error| InputError::at(0, format!("cannot be read: {error}")))?;
    }
    let head = head.strip_prefix(&BYTE_ORDER_MARK).unwrap_or(&head);
    let format = format.map_or_else(|| guess(head), Ok)?;
    let events: Events = match format {
        Format::Edn => Box::new(EdnEvents::new(input)),
        Format::JepsenLog => Box::new(JepsenLog::new(input)),
        Format::KvTxt => Box::new(EdnEvents::kv_txt(input)),
        Format::Jsonl => Box::new(JsonLines::new(input)),
    };
    Ok((format, events))
}

/// Returns the first bytes of the input, and a reader that still yields the whole input.
fn peek<R: Read>(mut input: R) -> Result<(Vec<u8>, impl Read + use<R>), InputError> {
    let mut head = Vec::new();
    let taken = input.by_ref().take(PEEK_BYTES).read_to_end(&mut head);
    taken.map_err(|error| InputError::at(0, format!("cannot be read: {error}")))?;
    Ok((head.clone(), Cursor::new(head).chain(input)))
}

fn guess(head: &[u8]) -> Result<Format, InputError> {
    let text = String::from_utf8_lossy(head);
    let text = text.trim_start();
    if text
        .strip_prefix('{')
        .is_some_and(|rest| rest.trim_start().starts_with('"'))
    {
        return Ok(Format::Jsonl);
    }
    if text.starts_with(['{', '[', '(', ';', '#']) {
        return Ok(if is_kv_txt(text) {
            Format::KvTxt
        } else {
            Format::Edn
        });
    }
    if text.is_empty() || text.contains(jepsen_log::LOGGER) {
        return Ok(Format::JepsenLog);
    }
    let what = "this is none of the formats edn, jepsen-log, kv-txt, jsonl (plain or gzip); name it with --format if it is";
    Err(InputError::at(1, what))
}

/// Returns whether the first map has a key field.
fn is_kv_txt(text: &str) -> bool {
    let first = EdnEvents::kv_txt(Cursor::new(text.as_bytes().to_vec())).next();
    matches!(first, Some(Ok(event)) if event.key.is_some())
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
        assert!(read_from(Cursor::new("hello"), None).is_err());
        assert!(read(Path::new("/nonexistent/history"), None).is_err());
        let truncated = read_from(Cursor::new(&[0x1f, 0x8b, 8, 0, 0][..]), None);
        assert!(truncated.is_err());
    }
}
