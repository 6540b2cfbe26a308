//! Snapshot files of the tables. A file is written under a temporary name, synced and renamed, and is verified when read.
//!
//! The file and the transfer to another manager use the same bytes: a magic word, a format number, the length and bytes of the header
//! (Raft's metadata), the tables, and a CRC-32C over all of it. Only the newest snapshot is kept.

use super::codec;
use super::types::{LogId, SnapshotMeta};
use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use understudy_protocol::tables::Tables;
use understudy_protocol::tables::recovery::Terms;

const MAGIC: &[u8; 8] = b"USTABLES";
const FORMAT: u32 = 1;
/// The size of the magic word, the format number and the header's length.
const FRONT_BYTES: usize = 16;
const CRC_BYTES: usize = 4;

/// The metadata of a snapshot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) meta: SnapshotMeta,
    /// Every manager that was ever in the group: an id is never used for another.
    pub(crate) ever: BTreeSet<u64>,
    /// Empty in a snapshot of an earlier version.
    #[serde(default)]
    pub(crate) terms: Terms,
}

pub(crate) fn encode(header: &Header, tables: &Tables) -> io::Result<Bytes> {
    let header = codec::encode(header)?;
    let body = tables.encode();
    let mut bytes = BytesMut::with_capacity(FRONT_BYTES + header.len() + body.len() + CRC_BYTES);
    bytes.put_slice(MAGIC);
    bytes.put_u32(FORMAT);
    bytes.put_u32(header.len() as u32);
    bytes.put_slice(&header);
    bytes.put_slice(&body);
    let crc = crc32c::crc32c(&bytes);
    bytes.put_u32(crc);
    Ok(bytes.freeze())
}

pub(crate) fn decode(bytes: &[u8]) -> io::Result<(Header, Tables)> {
    let (header, body) = parts(bytes)?;
    let tables = Tables::decode(body).map_err(|error| damaged(&error.to_string()))?;
    Ok((header, tables))
}

/// Decodes only the header, but verifies the checksum of all bytes.
pub(crate) fn decode_header(bytes: &[u8]) -> io::Result<Header> {
    parts(bytes).map(|(header, _)| header)
}

fn parts(bytes: &[u8]) -> io::Result<(Header, &[u8])> {
    let (content, crc) = bytes
        .split_last_chunk::<CRC_BYTES>()
        .ok_or_else(|| damaged("too short"))?;
    if crc32c::crc32c(content) != u32::from_be_bytes(*crc) {
        return Err(damaged("wrong checksum"));
    }
    let (front, rest) = content
        .split_at_checked(FRONT_BYTES)
        .ok_or_else(|| damaged("too short"))?;
    let number =
        |at: usize| u32::from_be_bytes([front[at], front[at + 1], front[at + 2], front[at + 3]]);
    if &front[..MAGIC.len()] != MAGIC || number(8) != FORMAT {
        return Err(damaged("another format"));
    }
    let (header, body) = rest
        .split_at_checked(number(12) as usize)
        .ok_or_else(|| damaged("too short"))?;
    Ok((codec::decode(header)?, body))
}

fn damaged(why: &str) -> io::Error {
    codec::invalid(format!("the snapshot of the tables is damaged: {why}"))
}

/// The directory with the newest snapshot. Clones share it.
#[derive(Clone)]
pub(crate) struct Snapshots {
    dir: PathBuf,
    newest: Arc<Mutex<Option<Newest>>>,
}

struct Newest {
    meta: SnapshotMeta,
    path: PathBuf,
}

impl Snapshots {
    /// Opens the directory. A corrupt newest snapshot is an error, because an older one would need log entries that are purged.
    pub(crate) fn open(dir: &Path) -> io::Result<Snapshots> {
        fs::create_dir_all(dir)?;
        let mut files = Vec::new();
        for item in fs::read_dir(dir)? {
            let path = item?.path();
            match path.extension().and_then(|extension| extension.to_str()) {
                Some("snapshot") => files.push(path),
                _ => fs::remove_file(path)?,
            }
        }
        // The names are indexes of equal length.
        files.sort();
        let newest = files.pop();
        for older in files {
            fs::remove_file(older)?;
        }
        let newest = newest.map(|path| {
            let meta = decode_header(&fs::read(&path)?)?.meta;
            io::Result::Ok(Newest { meta, path })
        });
        Ok(Snapshots {
            dir: dir.to_path_buf(),
            newest: Arc::new(Mutex::new(newest.transpose()?)),
        })
    }

    /// Returns the last log entry in the snapshot.
    pub(super) fn last(&self) -> Option<LogId> {
        self.newest.lock().as_ref()?.meta.last_log_id
    }

    /// Returns the snapshot's size, or zero if there is none. Returns `None` rather than wait for a save or load.
    pub(super) fn bytes(&self) -> Option<u64> {
        let newest = self.newest.try_lock()?;
        let file = newest
            .as_ref()
            .and_then(|stored| stored.path.metadata().ok());
        Some(file.map_or(0, |file| file.len()))
    }

    /// Returns the number of voters in the snapshot's membership.
    pub(super) fn voters(&self) -> Option<usize> {
        let newest = self.newest.lock();
        Some(newest.as_ref()?.meta.last_membership.voter_ids().count())
    }

    /// Durably replaces the snapshot, unless the stored one is newer.
    pub(crate) fn save(&self, meta: &SnapshotMeta, bytes: &[u8]) -> io::Result<()> {
        let mut newest = self.newest.lock();
        if newest
            .as_ref()
            .is_some_and(|stored| stored.meta.last_log_id > meta.last_log_id)
        {
            return Ok(());
        }
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let path = self.dir.join(format!("{index:020}.snapshot"));
        write_atomically(&path, bytes)?;
        File::open(&self.dir)?.sync_all()?;
        let old = newest.replace(Newest {
            meta: meta.clone(),
            path: path.clone(),
        });
        match old {
            Some(old) if old.path != path => fs::remove_file(old.path),
            _ => Ok(()),
        }
    }

    /// Reads the snapshot from its file.
    pub(crate) fn load(&self) -> io::Result<Option<(SnapshotMeta, Bytes)>> {
        let newest = self.newest.lock();
        let Some(stored) = newest.as_ref() else {
            return Ok(None);
        };
        let bytes = Bytes::from(fs::read(&stored.path)?);
        Ok(Some((decode_header(&bytes)?.meta, bytes)))
    }
}

fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let unfinished = path.with_extension("unfinished");
    let mut file = File::create(&unfinished)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(unfinished, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(index: u64) -> Header {
        let mut meta = SnapshotMeta::default();
        let leader = openraft::impls::leader_id_adv::LeaderId {
            term: 1,
            node_id: 1,
        };
        meta.last_log_id = Some(openraft::LogId::new(leader, index));
        Header {
            meta,
            ever: BTreeSet::from([1, 2]),
            terms: Terms::default(),
        }
    }

    #[test]
    fn a_snapshot_round_trips_or_is_refused() {
        let bytes = encode(&header(7), &Tables::default()).unwrap();
        assert_eq!(decode(&bytes).unwrap(), (header(7), Tables::default()));
        for at in 0..bytes.len() {
            let mut bad = bytes.to_vec();
            bad[at] ^= 1;
            assert!(decode(&bad).is_err(), "byte {at}");
            assert!(decode(&bytes[..at]).is_err(), "length {at}");
        }
    }

    #[test]
    fn the_newest_is_kept_and_an_unfinished_one_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(dir.path()).unwrap();
        assert!(snapshots.load().unwrap().is_none());
        for index in [5, 9, 7] {
            let header = header(index);
            let bytes = encode(&header, &Tables::default()).unwrap();
            snapshots.save(&header.meta, &bytes).unwrap();
        }
        fs::write(dir.path().join("99.unfinished"), b"half").unwrap();
        let again = Snapshots::open(dir.path()).unwrap();
        assert_eq!(again.load().unwrap().unwrap().0, header(9).meta);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);

        let file = fs::read_dir(dir.path())
            .unwrap()
            .next()
            .unwrap()
            .unwrap()
            .path();
        fs::write(file, b"damaged").unwrap();
        assert!(Snapshots::open(dir.path()).is_err());
    }
}
