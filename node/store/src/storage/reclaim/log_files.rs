//! Frees the log's blob files (`blobs.rs`) after logs were dropped or trimmed.

use crate::storage::blobs::{self, LogFiles};
use crate::storage::database::Database;
use crate::storage::keys::Family;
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
        match flushed && database.disk.fits(database.compaction_space(Family::Log)) {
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
        || affordable_share(database).is_none()
        || !database.flush(true)?
    {
        return Ok(false);
    }
    collect_oldest(database)
}

/// Moves the live runs out of the oldest blob files. Returns whether that freed a file.
pub(super) fn collect_oldest(database: &Database) -> Result<bool, WriteFailure> {
    let Some(share) = affordable_share(database) else {
        return Ok(false);
    };
    let oldest = LogFiles::list(&database.db).oldest();
    blobs::collect(&database.db, share)?;
    Ok(LogFiles::list(&database.db).oldest() != oldest)
}

/// Returns the share of the blob files for the next collection, or `None` if not even the oldest file's live runs fit on the disk.
fn affordable_share(database: &Database) -> Option<f64> {
    let (files, buffer) = (LogFiles::list(&database.db), database.write_buffer_bytes());
    let tables = database.compaction_space(Family::Log);
    // A collection rewrites all SST files, so it should move at least as much as those have.
    let shares = [buffer.max(files.table_bytes), buffer, buffer / 8, 1]
        .map(|budget| files.share_to_collect(budget));
    shares.into_iter().find(|share| {
        database
            .disk
            .fits(tables + files.live_bytes(*share) / 4 * 5)
    })
}
