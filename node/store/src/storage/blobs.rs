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
//! 3. Every run has a checksum, which reads and collections verify.
//! 4. RocksDB does not look for blob files at a start, as it does for SST files. So [`check_files`] does.
//!
//! Blob files are not a format of the store. RocksDB reads them whatever its options are, also in older versions of
//! Understudy.

use super::keys::Family;
use super::open_error::{OpenError, io_error};
use super::rocks::Rocks;
use super::tuning::file_bytes;
use rocksdb::{BottommostLevelCompaction, CompactOptions};
use std::io;
use std::path::Path;
use understudy_protocol::store::DiskSpace;

/// The size of a blob file's header and footer.
const FRAME_BYTES: u64 = 30 + 32;

/// The disk space of the log in RocksDB's files.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogSpace {
    blob_files: u64,
    /// The trimmed runs in blob files. A run counts once a compaction has removed its reference.
    pub garbage: u64,
    /// The other runs in blob files.
    live: u64,
    /// The SST files, with the references and the small runs.
    tables: u64,
}

impl LogSpace {
    pub fn measure(db: &Rocks) -> LogSpace {
        let property = |name| db.int_property(Family::Log, name);
        let garbage = property("rocksdb.live-blob-file-garbage-size");
        LogSpace {
            blob_files: property("rocksdb.num-blob-files"),
            garbage,
            live: property("rocksdb.live-blob-file-size").saturating_sub(garbage),
            tables: property("rocksdb.live-sst-files-size"),
        }
    }

    /// Whether the garbage is worth a collection. With enough free space, collections rewrite about one byte for each
    /// byte that they free. With little, they rewrite up to eight.
    pub fn has_enough_garbage(&self, space: DiskSpace, write_buffer_bytes: u64) -> bool {
        let rest = self.live + self.tables;
        self.garbage
            > match space {
                DiskSpace::Enough => rest + 2 * write_buffer_bytes,
                _ => rest / 8 + file_bytes(write_buffer_bytes) / 16,
            }
    }

    /// Returns the bytes of blob files that one collection should cover. A collection rewrites all SST files, so it
    /// covers at least as much as those have.
    pub fn step_bytes(&self, write_buffer_bytes: u64) -> u64 {
        self.tables.max(write_buffer_bytes)
    }

    /// Moves the live runs out of the oldest files, which together have about `bytes` or less.
    pub fn collect(
        &self,
        db: &Rocks,
        bytes: u64,
        write_buffer_bytes: u64,
    ) -> Result<(), rocksdb::Error> {
        let files = (bytes / file_bytes(write_buffer_bytes)).max(1);
        // RocksDB multiplies the share by the number of files, and rounds down.
        let share = ((files as f64 + 0.5) / self.blob_files as f64).min(1.0);
        let log = db.family(Family::Log);
        let set_share = |share: f64| {
            let share = share.to_string();
            db.set_options_cf(log, &[("blob_garbage_collection_age_cutoff", &share)])
        };
        // RocksDB applies an option even if it then fails to write its file of options.
        let started = set_share(share);
        if started.is_ok() {
            let mut options = CompactOptions::default();
            options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
            db.compact_range_cf_opt(log, None::<&[u8]>, None::<&[u8]>, &options);
        }
        started.and(set_share(0.0))
    }
}

/// Checks that each blob file in RocksDB's manifest exists, and has the size that the manifest gives.
pub(super) fn check_files(db: &Rocks, dir: &Path) -> Result<(), OpenError> {
    for file @ (number, expected) in listed_files(db) {
        let name = format!("{number:06}.blob");
        let problem = match std::fs::metadata(dir.join(&name)) {
            Ok(found) if found.len() == expected => continue,
            Ok(found) => format!("has {} bytes instead of {expected}", found.len()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => "is missing".into(),
            Err(error) => return Err(io_error("look for a blob file", &error)),
        };
        // A compaction may have deleted the file in the meantime.
        if listed_files(db).contains(&file) {
            return Err(OpenError::Damaged(format!("its file {name} {problem}")));
        }
    }
    Ok(())
}

/// Returns the number and size of each blob file. The library offers them only in this text.
fn listed_files(db: &Rocks) -> Vec<(u64, u64)> {
    let parse = |line: &str| {
        let mut words = line.strip_prefix("blob_file_number: ")?.split(' ');
        let number = words.next()?.parse().ok()?;
        words.find(|word| *word == "total_blob_bytes:")?;
        Some((number, words.next()?.parse::<u64>().ok()? + FRAME_BYTES))
    };
    let text = db.property(Family::Log, "rocksdb.sstables");
    text.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests;
