//! The parts common to all records: the log position, the checksum of the preceding log, and the frame with length and
//! CRC.
//!
//! # Stored form
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 4 | length of everything after this field |
//! | 4 | 1 | format: 1; from feature level 4 on 2, which writes values shorter; from level 18 on 3 for transactions across shards |
//! | 5 | 1 | kind: 1 request, 2 epoch start, 3 expiry, 4 conflict, 5 request recorded again, 6 discarded, 7 request merged |
//! | 6 | 8 | shard |
//! | 14 | 8 | epoch |
//! | 22 | 8 | version |
//! | 30 | position | the previous record in the log |
//! | | position | the newest epoch start before this record |
//! | | 8 | running checksum up to and including the previous record; 0 for the first |
//! | | varint | milliseconds since 1970 on the primary's clock: for display, the age of the log, and backups (`shard/local/clock.rs`) |
//! | | | the body, by kind |
//! | end - 4 | 4 | CRC-32C of everything before it |
//!
//! A record has at most `RECORD_BYTES_MAX` (16 MiB). Its **running checksum** is the XXH3-64 of its bytes from offset 0 to before the crc. It covers the whole log,
//! since these bytes hold the checksum of the record before, and is not stored in the record itself.
//!
//! An epoch start (kind 2) has no body, no request id, and changes no object.

use crate::codec::{Malformed, Put, Reader};
use crate::outcome::is_external;
use crate::request::{Op, decode_content, has_short_form};
use crate::transaction::RecordRole;
use bytes::{BufMut, Bytes};
use understudy_proto::{Epoch, LogPosition, ShardId, Version};

/// One entry of a shard's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogEntry<B> {
    pub format: Format,
    pub shard: ShardId,
    pub position: LogPosition,
    /// The position of the record before this one in the log; (0, 0) for the first.
    pub previous: LogPosition,
    /// The position of the newest epoch-start record before this one; (0, 0) for the first.
    pub previous_epoch_start: LogPosition,
    /// The running checksum up to and including the previous record.
    pub previous_checksum: u64,
    /// Milliseconds since 1970 on the primary's clock. Used for display, for the log's age, and for the
    /// point in time that a backup restores.
    pub time_ms: u64,
    pub body: B,
}

/// A record's body, which is encoded between the header and the CRC.
pub trait StoredBody: Sized {
    fn kind(&self) -> u8;

    /// Returns an estimate of the encoded record's size, which may be too low.
    fn capacity(&self) -> usize;

    fn encode(&self, format: Format, out: &mut Vec<u8>);

    fn decode(kind: u8, format: Format, reader: &mut Reader) -> Result<Self, Malformed>;
}

/// An encoded record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EncodedRecord {
    pub position: LogPosition,
    pub bytes: Bytes,
    /// The running checksum up to and including this record.
    pub checksum: u64,
}

/// The version of a record's encoding. A reader rejects unknown formats.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Format {
    /// The original format, in which changes contain their new values.
    #[default]
    Whole = 1,
    /// A change refers to the operation that contains its new value, instead of repeating the value.
    Short = 2,
    /// Like `Short`, but a request of kind 1 has the form of `slot_form.rs`.
    Slots = 3,
}

pub(super) const KIND_REQUEST: u8 = 1;
pub(super) const KIND_EPOCH_START: u8 = 2;
pub(super) const KIND_EXPIRY: u8 = 3;
pub(super) const KIND_CONFLICT: u8 = 4;
pub(super) const KIND_REAPPLIED: u8 = 5;
pub(super) const KIND_DISCARDED: u8 = 6;
pub(super) const KIND_MERGED: u8 = 7;

/// Length (4), format (1), kind (1), shard (8), epoch (8), version (8).
const HEADER_LEN: usize = 30;
/// The size of the trailing CRC-32C.
pub(super) const CRC_LEN: usize = 4;

impl<B> LogEntry<B> {
    /// Returns a record with the same header and another body.
    pub fn with_body<T>(&self, body: T) -> LogEntry<T> {
        LogEntry {
            format: self.format,
            shard: self.shard,
            position: self.position,
            previous: self.previous,
            previous_epoch_start: self.previous_epoch_start,
            previous_checksum: self.previous_checksum,
            time_ms: self.time_ms,
            body,
        }
    }

    /// Returns a buffer with everything that precedes the body.
    pub(super) fn begin_encoding(&self, kind: u8, capacity: usize) -> Vec<u8> {
        let mut header = [0; HEADER_LEN];
        (header[4], header[5]) = (self.format as u8, kind);
        header[6..14].copy_from_slice(&self.shard.0.to_be_bytes());
        header[14..22].copy_from_slice(&self.position.epoch.0.to_be_bytes());
        header[22..].copy_from_slice(&self.position.version.0.to_be_bytes());
        let mut out = Vec::with_capacity(capacity);
        out.extend_from_slice(&header);
        out.put_log_position(self.previous);
        out.put_log_position(self.previous_epoch_start);
        out.put_u64(self.previous_checksum);
        out.put_varint(self.time_ms);
        out
    }

    /// Adds the length and the CRC to a buffer that ends with the body.
    pub(super) fn finish_encoding(&self, mut out: Vec<u8>) -> EncodedRecord {
        let length = u32::try_from(out.len() + CRC_LEN - 4).expect("a record is at most 16 MiB");
        out[..4].copy_from_slice(&length.to_be_bytes());
        let checksum = running_checksum(&out);
        let crc = crc32c::crc32c(&out);
        out.put_u32(crc);
        EncodedRecord {
            position: self.position,
            bytes: out.into(),
            checksum,
        }
    }
}

impl<B: StoredBody> LogEntry<B> {
    pub fn encode(&self) -> EncodedRecord {
        let mut out = self.begin_encoding(self.body.kind(), self.body.capacity());
        self.body.encode(self.format, &mut out);
        self.finish_encoding(out)
    }

    /// Verifies length, format and CRC, and decodes the record. `bytes` must be exactly one record.
    pub fn decode(bytes: &Bytes) -> Result<(LogEntry<B>, EncodedRecord), Malformed> {
        let body_end = check_frame(bytes)?;
        let record = LogEntry::read(bytes.slice(4..body_end))?;
        let encoded = EncodedRecord {
            position: record.position,
            bytes: bytes.clone(),
            checksum: running_checksum(&bytes[..body_end]),
        };
        Ok((record, encoded))
    }

    /// Decodes a record whose CRC was already verified, without checking it again.
    pub(crate) fn decode_verified(encoded: &EncodedRecord) -> Result<LogEntry<B>, Malformed> {
        let end = encoded.bytes.len().checked_sub(CRC_LEN);
        let end = end
            .filter(|end| *end >= HEADER_LEN)
            .ok_or(Malformed("truncated"))?;
        LogEntry::read(encoded.bytes.slice(4..end))
    }

    /// Decodes the bytes between the length and the CRC.
    fn read(content: Bytes) -> Result<LogEntry<B>, Malformed> {
        let mut reader = Reader::new(content);
        let format = Format::read(reader.u8()?)?;
        let kind = reader.u8()?;
        let shard = ShardId(reader.u64()?);
        let position = LogPosition {
            epoch: Epoch(reader.u64()?),
            version: Version(reader.u64()?),
        };
        let previous = reader.log_position()?;
        let previous_epoch_start = reader.log_position()?;
        let previous_checksum = reader.u64()?;
        let time_ms = reader.varint()?;
        let body = B::decode(kind, format, &mut reader)?;
        reader.finish()?;
        Ok(LogEntry {
            format,
            shard,
            position,
            previous,
            previous_epoch_start,
            previous_checksum,
            time_ms,
            body,
        })
    }
}

impl EncodedRecord {
    /// Returns whether the record is a request that is logged for the first time.
    pub fn is_new_request(&self) -> bool {
        self.bytes.get(5) == Some(&KIND_REQUEST)
    }

    /// Verifies the length, format, CRC and shard of stored or received bytes, without decoding the body.
    pub fn check(shard: ShardId, bytes: Bytes) -> Result<EncodedRecord, Malformed> {
        let body_end = check_frame(&bytes)?;
        Format::read(bytes[4])?;
        let number =
            |at: usize| u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        if number(6) != shard.0 {
            return Err(Malformed("record of another shard"));
        }
        Ok(EncodedRecord {
            position: LogPosition::new(number(14), number(22)),
            checksum: running_checksum(&bytes[..body_end]),
            bytes,
        })
    }

    /// Returns the record's format, or `None` if the bytes are not a record.
    pub(super) fn format(&self) -> Option<Format> {
        Format::read(*self.bytes.get(4)?).ok()
    }

    /// For a request that is logged for the first time, returns its time and the bytes of its id, fingerprint,
    /// operations and preconditions. Returns `None` for other records, and if running the request again would not
    /// reproduce the record.
    pub(super) fn content(&self) -> Option<(u64, Bytes)> {
        if !self.is_new_request() || self.format() == Some(Format::Slots) {
            return None;
        }
        let end = self.bytes.len().checked_sub(CRC_LEN)?;
        let body = self.bytes.get(HEADER_LEN..end).map(|_| HEADER_LEN..end)?;
        let mut reader = Reader::new(self.bytes.slice(body));
        let (mut reads, mut is_repeatable) = (false, false);
        let mut read = |reader: &mut Reader| -> Result<(u64, usize), Malformed> {
            reader.log_position()?;
            reader.log_position()?;
            reader.u64()?;
            let time_ms = reader.varint()?;
            let from = end - reader.remaining();
            reader.request_id()?;
            reader.u64()?;
            let (ops, preconditions) = decode_content(reader)?;
            // The outcome of a transaction across shards depends on other shards.
            is_repeatable = has_short_form(&ops, &preconditions)
                && RecordRole::of(&preconditions) == RecordRole::Whole;
            reads = ops.iter().any(|op| matches!(op, Op::Get { .. }));
            Ok((time_ms, from))
        };
        let (time_ms, from) = read(&mut reader).ok()?;
        let upto = end - reader.remaining();
        if !is_repeatable || is_external(&mut reader, reads) {
            return None;
        }
        Some((time_ms, self.bytes.slice(from..upto)))
    }
}

impl Format {
    fn read(byte: u8) -> Result<Format, Malformed> {
        match byte {
            1 => Ok(Format::Whole),
            2 => Ok(Format::Short),
            3 => Ok(Format::Slots),
            _ => Err(Malformed("record of an unknown format")),
        }
    }
}

/// Verifies length and CRC, and returns the offset at which the body ends.
fn check_frame(bytes: &[u8]) -> Result<usize, Malformed> {
    if bytes.len() < HEADER_LEN + CRC_LEN {
        return Err(Malformed("truncated"));
    }
    let length = u32::from_be_bytes(bytes[..4].try_into().expect("four bytes")) as usize;
    if length + 4 != bytes.len() {
        return Err(Malformed("length"));
    }
    let body_end = bytes.len() - CRC_LEN;
    let crc = u32::from_be_bytes(bytes[body_end..].try_into().expect("four bytes"));
    if crc != crc32c::crc32c(&bytes[..body_end]) {
        return Err(Malformed("crc"));
    }
    Ok(body_end)
}

/// checksum(v) = H(checksum(v-1), record v): the record holds checksum(v-1), so its digest covers both.
fn running_checksum(body: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(body)
}
