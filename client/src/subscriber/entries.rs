//! Encodes and reads the entries of a cache file. Each entry is preceded by its length and checksum.

use bytes::Bytes;
use prost::Message;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::v1::CacheEntry;
use understudy_proto::v1::cache_entry::Kind;

/// The size of an entry's header: the length and the CRC-32C.
const HEADER_LEN: usize = 8;
/// How far to search for a mark after an unreadable entry.
const SEARCH_BYTES: u64 = 64 * 1024 * 1024;

pub fn encode(kind: Kind) -> Vec<u8> {
    let entry = CacheEntry { kind: Some(kind) };
    let mut out = Vec::with_capacity(HEADER_LEN + entry.encoded_len());
    out.resize(HEADER_LEN, 0);
    entry
        .encode(&mut out)
        .expect("encoding into a Vec cannot fail");
    let (length, sum) = (
        (out.len() - HEADER_LEN) as u32,
        crc32c::crc32c(&out[HEADER_LEN..]),
    );
    out[..4].copy_from_slice(&length.to_be_bytes());
    out[4..HEADER_LEN].copy_from_slice(&sum.to_be_bytes());
    out
}

/// Decodes an entry. Returns `None` if it is corrupt.
pub fn decode(entry: &[u8]) -> Option<Kind> {
    CacheEntry::decode(checked_body(entry)?).ok()?.kind
}

/// Like `decode`, but the result shares the entry's buffer instead of copying from it.
pub fn decode_in_place(entry: Vec<u8>) -> Option<Kind> {
    let entry = Bytes::from(entry);
    CacheEntry::decode(entry.slice_ref(checked_body(&entry)?))
        .ok()?
        .kind
}

fn checked_body(entry: &[u8]) -> Option<&[u8]> {
    let (head, body) = entry.split_first_chunk::<HEADER_LEN>()?;
    let is_intact = length(head) == body.len() && checksum(head) == crc32c::crc32c(body);
    is_intact.then_some(body)
}

fn length(head: &[u8; HEADER_LEN]) -> usize {
    u32::from_be_bytes([head[0], head[1], head[2], head[3]]) as usize
}

fn checksum(head: &[u8; HEADER_LEN]) -> u32 {
    u32::from_be_bytes([head[4], head[5], head[6], head[7]])
}

/// The result of reading one entry.
pub enum NextEntry {
    Entry(Kind),
    End,
    Unreadable,
}

/// Reads entries from the beginning of a file.
pub struct Reader<'a> {
    file: BufReader<&'a File>,
    offset: u64,
    end: u64,
}

impl<'a> Reader<'a> {
    pub fn new(file: &'a File) -> io::Result<Reader<'a>> {
        Ok(Reader {
            end: file.metadata()?.len(),
            file: BufReader::with_capacity(256 * 1024, file),
            offset: 0,
        })
    }

    /// Returns the offset of the next entry.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    pub fn read(&mut self) -> io::Result<NextEntry> {
        let left = self.end - self.offset;
        if left == 0 {
            return Ok(NextEntry::End);
        }
        if left < HEADER_LEN as u64 {
            return Ok(NextEntry::Unreadable);
        }
        let mut head = [0; HEADER_LEN];
        self.file.read_exact(&mut head)?;
        let length = length(&head);
        if length == 0 || length > INTERNAL_MESSAGE_BYTES_MAX || (HEADER_LEN + length) as u64 > left
        {
            return Ok(NextEntry::Unreadable);
        }
        let mut entry = vec![0; HEADER_LEN + length];
        entry[..HEADER_LEN].copy_from_slice(&head);
        self.file.read_exact(&mut entry[HEADER_LEN..])?;
        Ok(match decode(&entry) {
            Some(kind) => {
                self.offset += entry.len() as u64;
                NextEntry::Entry(kind)
            }
            None => NextEntry::Unreadable,
        })
    }
}

/// Whether a mark (an entry that commits all entries before it) follows the unreadable entry at `at`. If so, that entry
/// was once durable and is now corrupt.
pub fn has_mark_after(file: &File, at: u64) -> io::Result<bool> {
    let left = file.metadata()?.len().saturating_sub(at).min(SEARCH_BYTES);
    let mut rest = vec![0; left as usize];
    file.read_exact_at(&mut rest, at)?;
    let is_mark = |from: usize| {
        let head = rest.get(from..)?.first_chunk::<HEADER_LEN>()?;
        let entry = rest.get(from..from + HEADER_LEN + length(head))?;
        // The protobuf field tag comes first, and rules out most offsets.
        let has_mark_tag = matches!(entry.get(HEADER_LEN)?, 0x1a | 0x2a | 0x32);
        let kind = has_mark_tag.then(|| decode(entry)).flatten()?;
        Some(matches!(
            kind,
            Kind::State(_) | Kind::Taken(_) | Kind::Fresh(_)
        ))
    };
    Ok((1..rest.len()).any(|from| is_mark(from) == Some(true)))
}
