//! Reads from a store's RocksDB manifest which write-ahead logs are still needed.
//!
//! Each manifest entry is a version edit: a list of tagged fields, of which the ones needed here come first. A
//! truncated edit is not by itself a loss: RocksDB refuses a store whose SST files or logs do not match its manifest.

use super::entries::{Item, read};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// Tags of a version edit, in the order in which they are written.
const DB_ID: u64 = (1 << 13) + 1;
const COMPARATOR: u64 = 1;
const LOG_NUMBER: u64 = 2;
const PREVIOUS_LOG_NUMBER: u64 = 9;
const NEXT_FILE_NUMBER: u64 = 3;
const MAX_FAMILY: u64 = 203;
const FIRST_LOG_KEPT: u64 = 10;
const LAST_SEQUENCE: u64 = 4;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Manifest {
    pub path: PathBuf,
    /// The number of the first log that is needed. Earlier logs hold nothing that the SST files lack, and may be
    /// absent.
    pub first_log: u64,
    /// The last sequence number that the SST files hold.
    pub flushed_upto: u64,
    /// The offset of the first unreadable part of the manifest.
    pub hole: Option<u64>,
}

impl Manifest {
    /// Reads the manifest that `CURRENT` names. Returns `None` if there is no such file, and leaves that case to
    /// RocksDB.
    pub fn find(dir: &Path) -> io::Result<Option<Manifest>> {
        let opened = std::fs::read_to_string(dir.join("CURRENT"))
            .map(|name| dir.join(name.trim_end()))
            .and_then(|path| Ok((File::open(&path)?, path)));
        match opened {
            Ok((file, path)) => Manifest::read(file, path).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn read(file: File, path: PathBuf) -> io::Result<Manifest> {
        let mut manifest = Manifest {
            path,
            ..Manifest::default()
        };
        read(file, |item| match item {
            Item::Entry { head, .. } if manifest.hole.is_none() => manifest.apply_edit(head),
            Item::Hole { at } => manifest.hole = manifest.hole.or(Some(at)),
            Item::Entry { .. } | Item::Partial { .. } => {}
        })?;
        Ok(manifest)
    }

    /// Applies a version edit, up to the first field whose tag is not listed above.
    fn apply_edit(&mut self, edit: &[u8]) {
        let mut rest = edit;
        while let Some(tag) = varint(&mut rest) {
            let Some(value) = varint(&mut rest) else {
                return;
            };
            match tag {
                DB_ID | COMPARATOR => match rest.split_at_checked(value as usize) {
                    Some((_, after)) => rest = after,
                    None => return,
                },
                FIRST_LOG_KEPT => self.first_log = self.first_log.max(value),
                LAST_SEQUENCE => self.flushed_upto = self.flushed_upto.max(value),
                LOG_NUMBER | PREVIOUS_LOG_NUMBER | NEXT_FILE_NUMBER | MAX_FAMILY => {}
                _ => return,
            }
        }
    }
}

/// Reads a varint: seven bits per byte, least significant first.
fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (first, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(first & 0x7f) << shift;
        if first & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}
