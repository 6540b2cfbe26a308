//! Reads the file that `etcdctl snapshot save` received from a node (`backup_format.rs` in the server). The file has no
//! manifest, so one pass checks it and derives the manifest. The backup files in it are then read in place.

use super::manifest::{Manifest, SavedFile, SavedNamespace, SavedShard, time_text};
use super::{BadBackup, hex};
use prost::Message;
use ring::digest::{Context, SHA256};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use understudy_proto::limits::RESTORED_TABLES_BYTES_MAX;
use understudy_proto::v1;
use understudy_protocol::control::message;
use understudy_protocol::tables::SavedTables;
use understudy_server::backup_format::{
    FILE_MAGIC, PART_BYTES_MAX, SNAPSHOT_MAGIC, file_trailer, part_header, snapshot_padding,
};

/// etcd's own snapshots are bbolt databases, which have this number after their first page header.
const BBOLT_MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
const BBOLT_MAGIC_AT: std::ops::Range<usize> = 16..20;

/// Checks the whole snapshot, and describes it.
pub(super) fn read_manifest(path: &Path) -> Result<Manifest, BadBackup> {
    let mut reader = SnapshotReader::open(path)?;
    let time = time_text(reader.read_u64()?);
    let (mut shard, mut level, mut tables) = (SavedShard::default(), 0, Vec::new());
    let mut shard_file = reader.read_file(|part: v1::ShardPart| {
        level = level.max(part.head.as_ref().map_or(0, |head| head.feature_level));
        add_part(&mut shard, &part);
        true
    })?;
    let mut tables_file = reader.read_file(|part: v1::TablesPart| {
        tables.extend_from_slice(&part.part);
        tables.len() <= RESTORED_TABLES_BYTES_MAX
    })?;
    let sha256 = reader.read_end()?;
    let tables: SavedTables = message::decode(&tables).map_err(|_| too_new(path))?;
    let namespace = tables.namespaces.first().ok_or_else(|| too_new(path))?;
    shard.namespace.clone_from(&namespace.name);
    (shard_file.name, tables_file.name) = (shard.file(), "tables".to_string());
    Ok(Manifest {
        cluster_id: tables.cluster.map_or_else(String::new, |id| id.to_string()),
        feature_level: level.max(tables.feature_level.0),
        began: time.clone(),
        ended: time,
        namespaces: vec![SavedNamespace {
            name: namespace.name.clone(),
            id: namespace.id.0,
            shards: namespace.shards,
            sites: namespace.settings.sites.clone(),
            transactions: namespace.settings.transactions,
            earlier_ids: Vec::new(),
        }],
        shards: vec![shard],
        files: vec![shard_file, tables_file],
        sha256,
        ..Manifest::default()
    })
}

fn add_part(shard: &mut SavedShard, part: &v1::ShardPart) {
    if let Some(head) = &part.head {
        let last = head.position.unwrap_or_default();
        (shard.shard_id, shard.epoch, shard.version) = (part.shard, last.epoch, last.version);
    }
    shard.count(part);
}

struct SnapshotReader<'a> {
    path: &'a Path,
    file: BufReader<File>,
    offset: u64,
    /// The digests of the whole snapshot, and of the current backup file.
    digest: Context,
    file_digest: Context,
}

impl SnapshotReader<'_> {
    fn open(path: &Path) -> Result<SnapshotReader<'_>, BadBackup> {
        let failed = |error| BadBackup::io(path, "read", &error);
        let mut file = BufReader::new(File::open(path).map_err(failed)?);
        check_kind(path, file.fill_buf().map_err(failed)?)?;
        let mut reader = SnapshotReader {
            path,
            file,
            offset: 0,
            digest: Context::new(&SHA256),
            file_digest: Context::new(&SHA256),
        };
        reader.expect_bytes(SNAPSHOT_MAGIC)?;
        Ok(reader)
    }

    /// Reads one backup file, and returns its description without a name. `accept` returns false for an invalid part.
    fn read_file<M: Message + Default>(
        &mut self,
        mut accept: impl FnMut(M) -> bool,
    ) -> Result<SavedFile, BadBackup> {
        let (start, mut parts) = (self.offset, 0);
        self.file_digest = Context::new(&SHA256);
        self.expect_bytes(FILE_MAGIC)?;
        loop {
            let header = self.read_u64()?;
            if header.to_be_bytes() == file_trailer(parts) {
                break;
            }
            let part = self.read((header >> 32).min(u64::from(PART_BYTES_MAX)) as usize)?;
            if part_header(&part) != Some(header.to_be_bytes())
                || !M::decode(&part[..]).is_ok_and(&mut accept)
            {
                return Err(self.damaged());
            }
            parts += 1;
        }
        Ok(SavedFile {
            name: String::new(),
            bytes: self.offset - start,
            sha256: hex(self.file_digest.clone().finish().as_ref()),
            offset: Some(start),
        })
    }

    /// Checks and returns the snapshot's checksum.
    fn read_end(&mut self) -> Result<String, BadBackup> {
        self.read(snapshot_padding(self.offset))?;
        let sha256 = self.digest.clone().finish();
        self.expect_bytes(sha256.as_ref())?;
        match self.file.fill_buf().is_ok_and(<[u8]>::is_empty) {
            true => Ok(hex(sha256.as_ref())),
            false => Err(self.damaged()),
        }
    }

    fn expect_bytes(&mut self, expected: &[u8]) -> Result<(), BadBackup> {
        match self.read(expected.len())? == expected {
            true => Ok(()),
            false => Err(self.damaged()),
        }
    }

    fn read_u64(&mut self) -> Result<u64, BadBackup> {
        Ok(u64::from_be_bytes(
            self.read(8)?.try_into().expect("eight bytes"),
        ))
    }

    fn read(&mut self, length: usize) -> Result<Vec<u8>, BadBackup> {
        let mut bytes = vec![0; length];
        let read = self.file.read_exact(&mut bytes);
        read.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => self.unusable("is truncated or damaged"),
            _ => BadBackup::io(self.path, "read", &error),
        })?;
        self.offset += length as u64;
        self.digest.update(&bytes);
        self.file_digest.update(&bytes);
        Ok(bytes)
    }

    fn damaged(&self) -> BadBackup {
        self.unusable("is damaged: its contents changed after it was written")
    }

    fn unusable(&self, problem: &str) -> BadBackup {
        let problem = format!("{} {problem}", self.path.display());
        BadBackup::new(problem, "copy the file again, or use another snapshot")
    }
}

/// Fails if a file that begins with `start` is not a snapshot that this version reads.
fn check_kind(path: &Path, start: &[u8]) -> Result<(), BadBackup> {
    let name = path.display();
    if start.starts_with(SNAPSHOT_MAGIC) || SNAPSHOT_MAGIC.starts_with(start) {
        return Ok(());
    }
    if start.starts_with(b"understudy snapshot ") {
        return Err(too_new(path));
    }
    if start.get(BBOLT_MAGIC_AT) == Some(&BBOLT_MAGIC[..]) {
        return Err(BadBackup::new(
            format!("{name} is a snapshot of etcd, not of Understudy"),
            "restore it with etcdutl, start that etcd, and run `understudy etcd copy --from ADDRESS`",
        ));
    }
    Err(BadBackup::new(
        format!("{name} is a file"),
        "name the directory of a backup, or an uncompressed snapshot that `etcdctl snapshot save` wrote",
    ))
}

fn too_new(path: &Path) -> BadBackup {
    BadBackup::new(
        format!(
            "{} has a format that this version cannot read",
            path.display()
        ),
        "use the version that made the snapshot, or a later one",
    )
}
