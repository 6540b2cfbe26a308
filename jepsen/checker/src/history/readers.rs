//! Iterators over the events of one format. Their input may be borrowed, so they copy it into memory first.
//! [`read_from`] streams its input instead.

use super::event::{Event, InputError};
use super::read::{Events, Format, read_from};
use std::io::{Cursor, Read};

macro_rules! reader {
    ($name:ident, $format:ident, $doc:literal) => {
        #[doc = $doc]
        /// It copies its input into memory, unlike [`read_from`].
        pub struct $name<R>(Reader<R>);

        impl<R: Read> $name<R> {
            pub fn new(input: R) -> Self {
                Self(Reader::new(input, Format::$format))
            }
        }

        impl<R: Read> Iterator for $name<R> {
            type Item = Result<Event, InputError>;

            fn next(&mut self) -> Option<Self::Item> {
                self.0.events().next()
            }
        }
    };
}

reader!(EdnEvents, Edn, "An iterator over events in EDN.");
reader!(JsonLines, Jsonl, "An iterator over events in JSON.");
reader!(JepsenLog, JepsenLog, "An iterator over a log's events.");

impl<R: Read> EdnEvents<R> {
    /// Reads [`Format::KvTxt`].
    pub fn kv_txt(input: R) -> Self {
        Self(Reader::new(input, Format::KvTxt))
    }
}

type Parsed = std::vec::IntoIter<Result<Event, InputError>>;

/// Holds the parsed events instead of the parser, which is neither `Send` nor `Sync`.
struct Reader<R> {
    input: R,
    format: Format,
    events: Option<Parsed>,
}

impl<R: Read> Reader<R> {
    fn new(input: R, format: Format) -> Self {
        Reader {
            input,
            format,
            events: None,
        }
    }

    fn events(&mut self) -> &mut Parsed {
        self.events.get_or_insert_with(|| {
            let mut bytes = Vec::new();
            let opened = self
                .input
                .read_to_end(&mut bytes)
                .map_err(|error| InputError::at(0, format!("cannot be read: {error}")))
                .and_then(|_| read_from(Cursor::new(bytes), Some(self.format)));
            match opened {
                Ok((_, events)) => parse_all(events),
                Err(error) => vec![Err(error)].into_iter(),
            }
        })
    }
}

/// Ends at a repeated error, because a parser that cannot skip a syntax error reports that error forever.
fn parse_all(events: Events) -> Parsed {
    let mut parsed: Vec<Result<Event, InputError>> = Vec::new();
    for event in events {
        if matches!((&event, parsed.last()), (Err(error), Some(Err(last))) if error == last) {
            break;
        }
        parsed.push(event);
    }
    parsed.into_iter()
}
