//! Frees the log's blob files (`blobs.rs`) after logs were dropped or trimmed.

use crate::storage::blobs::{self, LogFiles};
use crate::storage::database::Database;
use crate::storage::report::WriteFailure;
use std::sync::atomic::Ordering::Relaxed;

/// Removes the references of dropped logs, as soon as that fits on the disk. They are too small for RocksDB to start a
/// compaction for them, so a store would keep their blob files.
pub fn compact_dropped_logs(database: &Database) -> Result<(), WriteFailure> {
    if !database.has_dropped_logs.swap(false, Relaxed) {
        return Ok(());
    }
    let files = LogFiles::list(&database.db);
    if files.blob_bytes() <= files.table_bytes {
        return Ok(());
    }
    let compacted = database.flush_all().and_then(|flushed| {
        let table_bytes = LogFiles::list(&database.db).table_bytes;
        let needed = database.compaction_bytes.min(2 * table_bytes);
        match flushed && database.disk.fits(needed) {
            true => blobs::compact(&database.db).map(|()| true),
            false => Ok(false),
        }
    });
    if compacted != Ok(true) {
        database.has_dropped_logs.store(true, Relaxed);
    }
    compacted.map(drop)
}

/// Runs one collection if the log has enough garbage, and the disk has space for it. Returns whether that freed a file.
pub fn collect_garbage(database: &Database, is_quiet: bool) -> Result<bool, WriteFailure> {
    let (db, disk) = (&database.db, &database.disk);
    let buffer = database.write_buffer_bytes();
    // A manual compaction would flush without checking the free space.
    if !blobs::has_enough_garbage(db, disk.gauge.space(), is_quiet, buffer)
        || !disk.fits(database.compaction_bytes)
        || !database.flush(true)?
    {
        return Ok(false);
    }
    collect_oldest(database)
}

/// Moves the live runs out of the oldest blob files. Returns whether that freed a file.
pub(super) fn collect_oldest(database: &Database) -> Result<bool, WriteFailure> {
    let (db, disk) = (&database.db, &database.disk);
    let buffer = database.write_buffer_bytes();
    // A collection rewrites all SST files, so it should move at least as much as those have.
    let files = LogFiles::list(db);
    let budget = match disk.fits(files.table_bytes + 2 * database.compaction_bytes) {
        true => buffer.max(files.table_bytes),
        false => buffer,
    };
    blobs::collect(db, files.share_to_collect(budget))?;
    Ok(LogFiles::list(db).oldest() != files.oldest())
}
