//! Encoding and decoding of the stored formats: fixed-width big-endian integers, varints for lengths, and no implicit
//! fields.
//!
//! A [`Reader`] never panics and never reads past the end of its input. Corrupt or hostile bytes produce a
//! [`Malformed`] error. Decoded byte strings share the input buffer.
//!
//! The readers' primitives are always inlined, because a call costs more than most of them.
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

use bytes::Bytes;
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
pub trait Put {
    /// Appends a LEB128 varint of at most 10 bytes.
    fn put_varint(&mut self, value: u64);
    /// Appends a signed integer as a zigzag varint.
    fn put_signed(&mut self, value: i64);
    fn put_bytes_field(&mut self, bytes: &[u8]);
    fn put_log_position(&mut self, position: LogPosition);
    fn put_request_id(&mut self, id: RequestId);
}

impl Put for Vec<u8> {
    #[inline]
    fn put_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.push(value as u8);
    }

    #[inline]
    fn put_signed(&mut self, value: i64) {
        self.put_varint(((value << 1) ^ (value >> 63)) as u64);
    }

    #[inline]
    fn put_bytes_field(&mut self, bytes: &[u8]) {
        self.put_varint(bytes.len() as u64);
        self.extend_from_slice(bytes);
    }

    #[inline]
    fn put_log_position(&mut self, position: LogPosition) {
        self.put_varint(position.epoch.0);
        self.put_varint(position.version.0);
    }

    #[inline]
    fn put_request_id(&mut self, id: RequestId) {
        self.extend_from_slice(&id.client.0.to_be_bytes());
        self.put_varint(id.sequence.0);
    }
}

/// Decodes the varint at the start of `bytes`, and returns it with its length.
#[inline(always)]
fn read_varint(bytes: &[u8]) -> Result<(u64, usize), Malformed> {
    match *bytes {
        [byte @ ..0x80, ..] => Ok((byte.into(), 1)),
        [low, high @ 1..0x80, ..] => Ok((u64::from(low & 0x7f) | u64::from(high) << 7, 2)),
        _ => read_long_varint(bytes),
    }
}

/// Decodes up to eight bytes at once, which covers every version and timestamp in practice.
#[inline(never)]
fn read_long_varint(bytes: &[u8]) -> Result<(u64, usize), Malformed> {
    if let Some(word) = bytes.first_chunk().map(|word| u64::from_le_bytes(*word)) {
        let last_bytes = !word & 0x8080_8080_8080_8080;
        let length = last_bytes.trailing_zeros() as usize / 8 + 1;
        if last_bytes != 0 && bytes[length - 1] != 0 {
            // Keep the varint's own bytes, and close the gaps between their groups of seven bits.
            let bits = word & (last_bytes ^ (last_bytes - 1));
            let bits = bits & 0x007f_007f_007f_007f | (bits & 0x7f00_7f00_7f00_7f00) >> 1;
            let bits = bits & 0x0000_3fff_0000_3fff | (bits & 0x3fff_0000_3fff_0000) >> 2;
            return Ok((bits & 0x0fff_ffff | (bits >> 32) << 28, length));
        }
    }
    read_varint_bytewise(bytes)
}

fn read_varint_bytewise(bytes: &[u8]) -> Result<(u64, usize), Malformed> {
    let mut value = 0u64;
    for (at, &byte) in bytes.iter().enumerate() {
        if at == 9 && byte > 1 {
            return Err(Malformed("number over 64 bits"));
        }
        value |= u64::from(byte & 0x7f) << (7 * at);
        match byte {
            // Each number has exactly one encoding, so that equal content has equal bytes.
            0 if at > 0 => return Err(Malformed("number not in its shortest form")),
            ..0x80 => return Ok((value, at + 1)),
            _ => {}
        }
    }
    Err(Malformed("truncated"))
}

/// Decodes primitives from borrowed bytes. It accepts the same input as [`Reader`], and returns `None` for any other.
#[derive(Debug, Clone)]
pub struct SliceReader<'a>(&'a [u8]);

impl<'a> SliceReader<'a> {
    #[inline]
    pub fn new(bytes: &'a [u8]) -> SliceReader<'a> {
        SliceReader(bytes)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub fn remaining(&self) -> usize {
        self.0.len()
    }

    #[inline(always)]
    pub fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }

    #[inline(always)]
    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (array, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*array)
    }

    /// Reads bytes that must equal `expected`.
    #[inline]
    pub fn expect<const N: usize>(&mut self, expected: [u8; N]) -> Option<()> {
        (self.array()? == expected).then_some(())
    }

    #[inline]
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    #[inline(always)]
    pub fn varint(&mut self) -> Option<u64> {
        let (value, length) = read_varint(self.0).ok()?;
        self.take(length).map(|_| value)
    }

    #[inline(always)]
    pub fn bytes_field(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(self.varint()?).ok()?;
        self.take(length)
    }

    #[inline(always)]
    pub fn log_position(&mut self) -> Option<LogPosition> {
        Some(LogPosition::new(self.varint()?, self.varint()?))
    }

    #[inline(always)]
    pub fn request_id(&mut self) -> Option<RequestId> {
        Some(RequestId {
            client: ClientId(u128::from_be_bytes(self.array()?)),
            sequence: Sequence(self.varint()?),
        })
    }
}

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

    #[inline]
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

    #[inline(always)]
    pub fn take(&mut self, length: usize) -> Result<Bytes, Malformed> {
        if length > self.remaining() {
            return Err(Malformed("truncated"));
        }
        if length == 0 {
            return Ok(Bytes::new());
        }
        let from = self.at;
        self.at += length;
        Ok(self.bytes.slice(from..self.at))
    }

    #[inline(always)]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let array = self.bytes[self.at..].first_chunk::<N>();
        let array = *array.ok_or(Malformed("truncated"))?;
        self.at += N;
        Ok(array)
    }

    #[inline]
    pub fn u8(&mut self) -> Result<u8, Malformed> {
        Ok(self.array::<1>()?[0])
    }

    pub fn u32(&mut self) -> Result<u32, Malformed> {
        Ok(u32::from_be_bytes(self.array()?))
    }

    #[inline]
    pub fn u64(&mut self) -> Result<u64, Malformed> {
        Ok(u64::from_be_bytes(self.array()?))
    }

    #[inline(always)]
    pub fn varint(&mut self) -> Result<u64, Malformed> {
        let (value, length) = read_varint(&self.bytes[self.at..])?;
        self.at += length;
        Ok(value)
    }

    #[inline(always)]
    pub fn signed(&mut self) -> Result<i64, Malformed> {
        let raw = self.varint()?;
        Ok((raw >> 1) as i64 ^ -((raw & 1) as i64))
    }

    /// Reads an element count. Each element takes at least one byte, so a count above the remaining bytes is rejected
    /// before it can cause a large allocation.
    #[inline(always)]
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
        read: impl FnMut(&mut Reader) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        let count = self.count()?;
        self.elements(count, read)
    }

    /// Reads the elements of a list whose count has been read.
    pub fn elements<T>(
        &mut self,
        count: usize,
        mut read: impl FnMut(&mut Reader) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        // A decoded element can be far larger than its encoding, so limit the preallocation.
        let mut list = Vec::with_capacity(count.min(LIST_PREALLOC_MAX));
        for _ in 0..count {
            list.push(read(self)?);
        }
        Ok(list)
    }

    #[inline(always)]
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

    #[inline(always)]
    pub fn log_position(&mut self) -> Result<LogPosition, Malformed> {
        Ok(LogPosition {
            epoch: Epoch(self.varint()?),
            version: Version(self.varint()?),
        })
    }

    #[inline(always)]
    pub fn request_id(&mut self) -> Result<RequestId, Malformed> {
        Ok(RequestId {
            client: ClientId(u128::from_be_bytes(self.array()?)),
            sequence: Sequence(self.varint()?),
        })
    }

    #[inline]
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
        fn both_varint_decoders_agree(bytes in prop::collection::vec(prop_oneof![Just(0), any::<u8>(), 0x80u8.., 0x80u8.., 0x80u8..], 0..200)) {
            for from in 0..bytes.len() {
                prop_assert_eq!(read_varint(&bytes[from..]), read_varint_bytewise(&bytes[from..]));
            }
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
