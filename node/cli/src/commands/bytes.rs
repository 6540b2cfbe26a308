//! Encodings of keys and values, which are arbitrary bytes, on the command line and in tables. Tables show anything but
//! plain text as `base64:...`.

pub use understudy_wire::json::{to_json, to_text};

use super::exit::CommandError;
use bytes::Bytes;
use clap::ValueEnum;
use understudy_wire::json::{from_base64, from_hex};

/// How the keys and values on this command line are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Encoding {
    #[default]
    Text,
    Hex,
    Base64,
}

impl Encoding {
    pub fn decode(self, what: &str, text: &str) -> Result<Bytes, CommandError> {
        let decoded = match self {
            Encoding::Text => Ok(text.as_bytes().to_vec()),
            Encoding::Hex => from_hex(text),
            Encoding::Base64 => from_base64(text),
        };
        let decoded = decoded
            .map_err(|why| CommandError::usage(format!("{what} '{text}' {why}"), "correct it"));
        Ok(Bytes::from(decoded?))
    }
}
