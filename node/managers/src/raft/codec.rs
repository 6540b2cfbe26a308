//! The encoding of the group's structures, on disk and between managers.
//!
//! A leading byte names the format. Format 1 is MessagePack with field names, which lets a later version add fields.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use std::io;

const FORMAT_MSGPACK: u8 = 1;

pub(crate) fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let mut bytes = vec![FORMAT_MSGPACK];
    rmp_serde::encode::write_named(&mut bytes, value)
        .map_err(|error| io::Error::other(format!("cannot encode a structure: {error}")))?;
    Ok(bytes)
}

pub(crate) fn encode_bytes<T: Serialize>(value: &T) -> io::Result<Bytes> {
    encode(value).map(Bytes::from)
}

/// Returns the length that [`encode`] would produce.
pub(crate) fn length<T: Serialize>(value: &T) -> io::Result<usize> {
    let mut counted = Counted(1);
    rmp_serde::encode::write_named(&mut counted, value)
        .map_err(|error| io::Error::other(format!("cannot encode a structure: {error}")))?;
    Ok(counted.0)
}

/// A writer that only counts bytes.
struct Counted(usize);

impl io::Write for Counted {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    match bytes.split_first() {
        Some((&FORMAT_MSGPACK, rest)) => rmp_serde::from_slice(rest)
            .map_err(|error| invalid(format!("cannot decode the data: {error}"))),
        Some((format, _)) => Err(invalid(format!(
            "format {format} is not known to this version"
        ))),
        None => Err(invalid("the data is empty".to_string())),
    }
}

pub(crate) fn invalid(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_structure_round_trips_and_another_format_is_refused() {
        let bytes = encode(&(7u64, "x")).unwrap();
        assert_eq!(length(&(7u64, "x")).unwrap(), bytes.len());
        assert_eq!(
            decode::<(u64, String)>(&bytes).unwrap(),
            (7, "x".to_string())
        );
        assert!(decode::<u64>(&[9, 0]).is_err());
        assert!(decode::<u64>(&[]).is_err());
    }
}
