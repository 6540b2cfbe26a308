//! Reads the entries of a file in RocksDB's log format, which write-ahead logs and manifests share.
//!
//! ```text
//! file      blocks of 32 KiB
//! block     fragments; fewer than 7 bytes at its end are filler
//! fragment  crc (4), length (2), kind (1), bytes      an entry is one fragment, or a first, any middle ones and a last
//! ```

use std::io::{self, Read};

const BLOCK: usize = 32 * 1024;
const HEADER: usize = 7;

const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;

/// The number of leading bytes of an entry that are passed on: enough for the header of a write batch or version edit.
const HEAD: usize = 256;

/// An item found while scanning a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Item<'a> {
    /// A complete entry, with its offset and first bytes.
    Entry { at: u64, head: &'a [u8] },
    /// The first bytes of an entry whose rest is unreadable. Its hole was reported just before.
    Partial { at: u64, head: &'a [u8] },
    /// Unreadable data starts at this offset. Later entries lie behind a hole.
    Hole { at: u64 },
}

/// An entry whose last fragment has not been read yet.
struct PendingEntry {
    at: u64,
    head: Vec<u8>,
}

/// Passes everything readable to `visit`, in order, including the entries behind holes.
pub(super) fn read(mut file: impl Read, mut visit: impl FnMut(Item<'_>)) -> io::Result<()> {
    let mut block = vec![0; BLOCK];
    let mut start = 0;
    let mut open: Option<PendingEntry> = None;
    loop {
        let length = fill(&mut file, &mut block)?;
        let mut at = 0;
        while at < length {
            let offset = start + at as u64;
            let rest = &block[at..length];
            if rest.len() < HEADER && length == BLOCK {
                break;
            }
            let Some((kind, bytes)) = fragment(rest) else {
                report_hole(&mut open, offset, &mut visit);
                at += next_fragment(rest);
                continue;
            };
            match (kind, open.take()) {
                (FULL | FIRST, Some(torn)) => {
                    report_hole(&mut Some(torn), offset, &mut visit);
                    begin(kind, offset, bytes, &mut open, &mut visit);
                }
                (FULL | FIRST, None) => begin(kind, offset, bytes, &mut open, &mut visit),
                (MIDDLE, Some(mut entry)) => {
                    entry.extend(bytes);
                    open = Some(entry);
                }
                (LAST, Some(mut entry)) => {
                    entry.extend(bytes);
                    let (at, head) = (entry.at, &entry.head);
                    visit(Item::Entry { at, head });
                }
                (MIDDLE | LAST, None) => visit(Item::Hole { at: offset }),
                // RocksDB's internal record kinds say nothing about writes.
                (_, entry) => open = entry,
            }
            at += HEADER + bytes.len();
        }
        start += length as u64;
        if length < BLOCK {
            if open.is_some() {
                report_hole(&mut open, start, &mut visit);
            }
            return Ok(());
        }
    }
}

fn begin(
    kind: u8,
    at: u64,
    bytes: &[u8],
    open: &mut Option<PendingEntry>,
    visit: &mut impl FnMut(Item<'_>),
) {
    if kind == FULL {
        let head = &bytes[..bytes.len().min(HEAD)];
        return visit(Item::Entry { at, head });
    }
    let mut entry = PendingEntry {
        at,
        head: Vec::new(),
    };
    entry.extend(bytes);
    *open = Some(entry);
}

/// Reports a hole. If an entry is pending, the hole starts at that entry.
fn report_hole(open: &mut Option<PendingEntry>, offset: u64, visit: &mut impl FnMut(Item<'_>)) {
    match open.take() {
        Some(entry) => {
            let (at, head) = (entry.at, &entry.head);
            visit(Item::Hole { at });
            visit(Item::Partial { at, head });
        }
        None => visit(Item::Hole { at: offset }),
    }
}

impl PendingEntry {
    fn extend(&mut self, bytes: &[u8]) {
        let space = HEAD - self.head.len();
        self.head
            .extend_from_slice(&bytes[..bytes.len().min(space)]);
    }
}

/// Parses the fragment at the start of the bytes, if its checksum matches.
fn fragment(bytes: &[u8]) -> Option<(u8, &[u8])> {
    let (header, rest) = bytes.split_at_checked(HEADER)?;
    let length = usize::from(u16::from_le_bytes([header[4], header[5]]));
    let kind = header[6];
    if kind == 0 || length > rest.len() {
        return None;
    }
    let stored = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
    let actual = crc32c::crc32c(&bytes[6..HEADER + length]);
    (masked(actual) == stored).then_some((kind, &rest[..length]))
}

/// Masks a CRC as RocksDB does, so that a CRC over data that contains CRCs stays effective.
fn masked(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

/// Returns the distance to the next readable fragment in this block, or to the block's end.
fn next_fragment(rest: &[u8]) -> usize {
    let is_fragment = |at: &usize| {
        let kind = rest.get(at + HEADER - 1);
        kind.is_some_and(|kind| (FULL..=LAST).contains(kind)) && fragment(&rest[*at..]).is_some()
    };
    (1..rest.len()).find(is_fragment).unwrap_or(rest.len())
}

fn fill(file: &mut impl Read, block: &mut [u8]) -> io::Result<usize> {
    let mut length = 0;
    while length < block.len() {
        match file.read(&mut block[length..]) {
            Ok(0) => break,
            Ok(more) => length += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(length)
}
