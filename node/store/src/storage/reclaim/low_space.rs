//! Frees space while the disk is nearly full, whatever the work costs: flushes so that the journal can shrink, and
//! compacts every key range with deletions.

use crate::storage::database::Database;
use crate::storage::report::WriteFailure;

/// A flush is not worthwhile if the journal and WAL files together are smaller than this.
pub(super) const LOGS_BYTES_MIN: u64 = 4 * 1024 * 1024;

/// The result of one reclaim pass.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    Freed,
    /// There was nothing to free, or no space for the work.
    NoGain,
}

/// Fails if RocksDB is itself waiting for space.
pub(super) fn reclaim(database: &Database, stop: &dyn Fn() -> bool) -> Result<Pass, WriteFailure> {
    // Drain first: only data in RocksDB can be flushed, and the drain records the dead ranges. If the drain fails,
    // so will the flush.
    let _ = database.drain();

    let logs = database.disk.logs_bytes();
    let has_dead = database.damage().is_none() && !database.dead.is_empty();
    if (logs >= LOGS_BYTES_MIN || has_dead) && !stop() {
        database.flush(true)?;
    }
    if let Err(error) = database.syncing().shrink_journal() {
        tracing::warn!(%error, "reclaimer: shrinking the journal failed");
    }
    if !has_dead {
        // RocksDB still compacts on its own schedule.
        return match database.disk.logs_bytes() < logs {
            true => Ok(Pass::Freed),
            false => Ok(Pass::NoGain),
        };
    }
    let (mut ranges, mut pass) = (Vec::from_iter(database.dead.take()), Pass::NoGain);
    // The cheapest compaction goes first, because it may make room for the others.
    ranges.sort_by_cached_key(|(family, _)| database.compaction_space(*family));
    for (family, range) in ranges {
        // A manual compaction flushes first if a memtable overlaps its range.
        if stop()
            || !database.disk.fits(database.compaction_space(family))
            || !database.flushing().flush_fits()
        {
            database.dead.add(family, range);
            continue;
        }
        let (from, to) = (Some(&range.from), Some(&range.to));
        database
            .db
            .compact_range_cf(database.family(family), from, to);
        pass = Pass::Freed;
    }
    Ok(pass)
}
