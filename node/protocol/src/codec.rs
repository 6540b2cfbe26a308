//! Encoding and decoding of the stored formats: fixed-width big-endian integers, varints for lengths, and no implicit
//! fields.
//!
//! A [`Reader`] never panics and never reads past the end of its input. Corrupt or hostile bytes produce a
//! [`Malformed`] error. Decoded byte strings share the input buffer.
//!
//! # Encodings
//!
//! | type | bytes |
//! |---|---|
//! | u8, u32, u64 | fixed width, big-endian |
//! | varint | LEB128 in its shortest form, at most 10 bytes |
//! | signed | zigzag, then varint |
//! | bytes | varint length, then the bytes |
//! | list | varint count, then the elements |
//! | position | a log position: varint epoch, varint version. (0, 0) means *none* or *before the first* |
//! | request id | client id (16), varint sequence |
//! | flag | one byte, 0 or 1 |
//! | optional X | flag and, when 1, X |
//! | last writer | log position and request id of the record that wrote an object last |
//!
//! A reader rejects an unknown format, kind or tag, a varint that is longer than necessary, a count that exceeds the
//! remaining bytes, and trailing bytes.

use bytes::{BufMut, Bytes};
use std::fmt;
use understudy_proto::{ClientId, Sequence};
use understudy_proto::{Epoch, LogPosition, RequestId, Version};

/// A decoding error. The text names the invalid part of the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Malformed(pub &'static str);

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "malformed: {}", self.0)
    }
}

impl std::error::Error for Malformed {}

/// Appends encoded primitives to a buffer.
pub trait Put: BufMut {
    /// Appends a LEB128 varint of at most 10 bytes.
    fn put_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.put_u8(value as u8 | 0x80);
            value >>= 7;
        }
        self.put_u8(value as u8);
    }

    /// Appends a signed integer as a zigzag varint.
    fn put_signed(&mut self, value: i64) {
        self.put_varint(((value << 1) ^ (value >> 63)) as u64);
    }

    fn put_bytes_field(&mut self, bytes: &[u8]) {
        self.put_varint(bytes.len() as u64);
        self.put_slice(bytes);
    }

    fn put_log_position(&mut self, position: LogPosition) {
        self.put_varint(position.epoch.0);
        self.put_varint(position.version.0);
    }

    fn put_request_id(&mut self, id: RequestId) {
        self.put_slice(&id.client.to_bytes());
        self.put_varint(id.sequence.0);
    }
}

impl Put for Vec<u8> {}

/// The maximum number of list elements to allocate before they are decoded.
const LIST_PREALLOC_MAX: usize = 16;

/// Decodes primitives from a shared buffer. Only reading a byte string increments the buffer's reference count.
#[derive(Debug, Clone)]
pub struct Reader {
    bytes: Bytes,
    /// The offset of the next unread byte.
    at: usize,
}

impl Reader {
    pub fn new(bytes: Bytes) -> Reader {
        Reader { bytes, at: 0 }
    }

    pub fn is_empty(&self) -> bool {
        self.remaining() == 0
    }

    pub fn remaining(&self) -> usize {
        self.bytes.len() - self.at
    }

    /// Fails if unread bytes remain.
    pub fn finish(self) -> Result<(), Malformed> {
        if self.is_empty() {
            Ok(())
        } else {
            Err(Malformed("bytes after the end"))
        }
    }

    pub fn take(&mut self, length: usize) -> Result<Bytes, Malformed> {
        if length > self.remaining() {
            return Err(Malformed("truncated"));
        }
        let from = self.at;
        self.at += length;
        Ok(self.bytes.slice(from..self.at))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let array = self.bytes[self.at..].first_chunk::<N>();
        let array = *array.ok_or(Malformed("truncated"))?;
        self.at += N;
        Ok(array)
    }

    pub fn u8(&mut self) -> Result<u8, Malformed> {
        Ok(self.array::<1>()?[0])
    }

    pub fn u32(&mut self) -> Result<u32, Malformed> {
        Ok(u32::from_be_bytes(self.array()?))
    }

    pub fn u64(&mut self) -> Result<u64, Malformed> {
        Ok(u64::from_be_bytes(self.array()?))
    }

    pub fn varint(&mut self) -> Result<u64, Malformed> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return Err(Malformed("number over 64 bits"));
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                // Each number has exactly one encoding, so that equal content has equal bytes.
                return if byte == 0 && shift > 0 {
                    Err(Malformed("number not in its shortest form"))
                } else {
                    Ok(value)
                };
            }
        }
        Err(Malformed("number over 64 bits"))
    }

    pub fn signed(&mut self) -> Result<i64, Malformed> {
        let raw = self.varint()?;
        Ok((raw >> 1) as i64 ^ -((raw & 1) as i64))
    }

    /// Reads an element count. Each element takes at least one byte, so a count above the remaining bytes is rejected
    /// before it can cause a large allocation.
    pub fn count(&mut self) -> Result<usize, Malformed> {
        let count = self.varint()?;
        if count > self.remaining() as u64 {
            return Err(Malformed("count beyond the end"));
        }
        Ok(count as usize)
    }

    /// Reads a count, and then that many elements.
    pub fn list<T>(
        &mut self,
        mut read: impl FnMut(&mut Reader) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        let count = self.count()?;
        // A decoded element can be far larger than its encoding, so limit the preallocation.
        let mut list = Vec::with_capacity(count.min(LIST_PREALLOC_MAX));
        for _ in 0..count {
            list.push(read(self)?);
        }
        Ok(list)
    }

    pub fn bytes_field(&mut self) -> Result<Bytes, Malformed> {
        let length = self.count()?;
        self.take(length)
    }

    pub fn text(&mut self) -> Result<String, Malformed> {
        let bytes = self.bytes_field()?;
        let text = std::str::from_utf8(&bytes).map_err(|_| Malformed("text is not valid UTF-8"))?;
        Ok(text.to_string())
    }

    /// Reads a varint that must fit in 32 bits.
    pub fn u32_varint(&mut self) -> Result<u32, Malformed> {
        u32::try_from(self.varint()?).map_err(|_| Malformed("number over 32 bits"))
    }

    pub fn log_position(&mut self) -> Result<LogPosition, Malformed> {
        Ok(LogPosition {
            epoch: Epoch(self.varint()?),
            version: Version(self.varint()?),
        })
    }

    pub fn request_id(&mut self) -> Result<RequestId, Malformed> {
        Ok(RequestId {
            client: ClientId(u128::from_be_bytes(self.array()?)),
            sequence: Sequence(self.varint()?),
        })
    }

    pub fn bool(&mut self) -> Result<bool, Malformed> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed("flag is neither 0 nor 1")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn numbers_survive(value: u64, signed: i64) {
            let mut buffer = Vec::new();
            buffer.put_varint(value);
            buffer.put_signed(signed);
            let mut reader = Reader::new(buffer.into());
            prop_assert_eq!(reader.varint(), Ok(value));
            prop_assert_eq!(reader.signed(), Ok(signed));
            prop_assert!(reader.finish().is_ok());
        }

        #[test]
        fn random_bytes_never_panic(bytes: Vec<u8>) {
            let mut reader = Reader::new(Bytes::from(bytes));
            while reader.bytes_field().is_ok() && !reader.is_empty() {}
        }
    }

    #[test]
    fn overlong_varints_are_rejected() {
        assert!(
            Reader::new(Bytes::from_static(&[0x80, 0]))
                .varint()
                .is_err()
        );
        assert!(
            Reader::new(Bytes::from_static(&[0xff; 10]))
                .varint()
                .is_err()
        );
        assert_eq!(Reader::new(Bytes::from_static(&[0])).varint(), Ok(0));
    }
}
