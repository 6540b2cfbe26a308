//! The log's *blob files*. A flush writes each large run (`runs.rs`) to such a file, and only a reference to the SST
//! file. Compactions then rewrite the references, and leave the records where they are.
//!
//! RocksDB deletes a blob file when all its runs are trimmed. But a file has runs of many shards, so a quiet shard can
//! keep it for a day. The trimmed runs in it are *garbage*. A *collection* moves the live runs out of the oldest files.
//! RocksDB would do so in every compaction, and mostly move runs that are about to be trimmed. So the store enables
//! collection only for one compaction at a time, and only when there is enough garbage.
//!
//! # Why blob files lose nothing
//!
//! 1. RocksDB syncs a blob file before the manifest names it, in the same edit as the SST file with its references. So
//!    the rules for flushes (`durability.rs`) cover blob files too.
//! 2. A collection is a compaction: it changes no value, and the old files stay until the manifest has the new ones.
//! 3. Every run has a checksum, which reads and collections verify. Other compactions do not read the runs.
//! 4. RocksDB does not look for blob files at a start, as it does for SST files. So [`check_files`] does.
//!
//! Blob files are not a format of the store. RocksDB reads them whatever its options are, also in older versions of
//! Understudy.

use super::keys::Family;
use super::open_error::{OpenError, io_error};
use super::report::WriteFailure;
use super::rocks::Rocks;
use std::io;
use std::path::Path;
use understudy_protocol::store::DiskSpace;

/// The size of a blob file's header and footer.
const FRAME_BYTES: u64 = 30 + 32;

#[derive(Clone, Copy, Debug)]
struct BlobFile {
    number: u64,
    /// The bytes of all runs, including the garbage.
    bytes: u64,
    /// The bytes of trimmed runs. A run counts only once a compaction has removed its reference.
    garbage: u64,
}

/// The log's files in RocksDB.
#[derive(Clone, Debug)]
pub(super) struct LogFiles {
    /// Oldest first.
    blobs: Vec<BlobFile>,
    /// The size of the SST files, with the references and the small runs.
    pub table_bytes: u64,
}

impl LogFiles {
    pub fn list(db: &Rocks) -> LogFiles {
        // The library lists blob files only in this text.
        let text = db.property(Family::Log, "rocksdb.sstables");
        LogFiles {
            blobs: text.lines().filter_map(parse_blob_file).collect(),
            table_bytes: db.int_property(Family::Log, "rocksdb.live-sst-files-size"),
        }
    }

    /// Returns the number of the oldest blob file.
    pub fn oldest(&self) -> Option<u64> {
        self.blobs.first().map(|file| file.number)
    }

    pub fn newest_with_garbage(&self) -> Option<u64> {
        let file = self.blobs.iter().rfind(|file| file.garbage > 0);
        file.map(|file| file.number)
    }

    /// Returns the bytes that a collection of this share of the files moves.
    pub fn live_bytes(&self, share: f64) -> u64 {
        let oldest = self
            .blobs
            .iter()
            .take((share * self.blobs.len() as f64) as usize);
        oldest
            .map(|file| file.bytes.saturating_sub(file.garbage))
            .sum()
    }

    pub fn blob_bytes(&self) -> u64 {
        self.blobs.iter().map(|file| file.bytes).sum()
    }

    /// Returns the share of the blob files that a collection should cover, oldest first. It moves about `budget` bytes
    /// at most.
    pub fn share_to_collect(&self, budget: u64) -> f64 {
        let mut moved = 0;
        let within_budget = self.blobs.iter().take_while(|file| {
            let has_budget = moved < budget;
            moved += file.bytes.saturating_sub(file.garbage);
            has_budget
        });
        let covered = &self.blobs[..within_budget.count()];
        // Files without garbage are moved only to reach those behind them.
        let last = covered.iter().rposition(|file| file.garbage > 0);
        let count = last.map_or(covered.len(), |last| last + 1);
        // RocksDB multiplies the share by the number of files, and rounds down.
        ((count as f64 + 0.5) / self.blobs.len() as f64).min(1.0)
    }
}

/// Whether the garbage is worth a collection. With enough free space, collections rewrite about one byte for each byte
/// that they free, or two in a store with few writes. With little, they rewrite up to eight.
pub(super) fn has_enough_garbage(
    db: &Rocks,
    space: DiskSpace,
    is_quiet: bool,
    write_buffer_bytes: u64,
) -> bool {
    let property = |name| db.int_property(Family::Log, name);
    let garbage = property("rocksdb.live-blob-file-garbage-size");
    let all = property("rocksdb.live-blob-file-size") + property("rocksdb.live-sst-files-size");
    let rest = all.saturating_sub(garbage);
    match space {
        DiskSpace::Enough if is_quiet => garbage > rest / 2 + write_buffer_bytes / 64,
        DiskSpace::Enough => garbage > rest + 2 * write_buffer_bytes,
        _ => garbage > rest / 8 + write_buffer_bytes / 64,
    }
}

/// Compacts all SST files of the log, so that all trimmed runs count as garbage. Flushes first.
pub(super) fn compact(db: &Rocks) -> Result<(), WriteFailure> {
    db.rewrite(Family::Log, None, None)
}

/// Like [`compact`], and moves the live runs out of this share of the blob files, oldest first.
pub(super) fn collect(db: &Rocks, share: f64) -> Result<(), WriteFailure> {
    let set_share = |share: f64| {
        let share = share.to_string();
        let option = ("blob_garbage_collection_age_cutoff", share.as_str());
        db.set_options_cf(db.family(Family::Log), &[option])
    };
    // RocksDB applies an option even if it then fails to write its file of options.
    let started = set_share(share).map_err(WriteFailure::from);
    let compacted = started.and_then(|()| compact(db));
    set_share(0.0)?;
    compacted
}

/// Checks that each blob file in RocksDB's manifest exists, and has the size that the manifest gives.
pub(super) fn check_files(db: &Rocks, dir: &Path) -> Result<(), OpenError> {
    for file in LogFiles::list(db).blobs {
        let (name, expected) = (format!("{:06}.blob", file.number), file.bytes + FRAME_BYTES);
        let problem = match std::fs::metadata(dir.join(&name)) {
            Ok(found) if found.len() == expected => continue,
            Ok(found) => format!("has {} bytes instead of {expected}", found.len()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => "is missing".into(),
            Err(error) => return Err(io_error("look for a blob file", &error)),
        };
        // A compaction may have deleted the file in the meantime.
        let now = LogFiles::list(db).blobs;
        if now.iter().any(|listed| listed.number == file.number) {
            return Err(OpenError::Damaged(format!("its file {name} {problem}")));
        }
    }
    Ok(())
}

fn parse_blob_file(line: &str) -> Option<BlobFile> {
    let field = |name| line.split_once(name)?.1.split(' ').next()?.parse().ok();
    Some(BlobFile {
        number: field("blob_file_number: ")?,
        bytes: field(" total_blob_bytes: ")?,
        garbage: field(" garbage_blob_bytes: ")?,
    })
}

#[cfg(test)]
mod tests;
