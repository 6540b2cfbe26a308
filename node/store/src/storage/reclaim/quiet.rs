//! Decides when a quiet store compacts a family. RocksDB compacts only when new data pushes old data down, so a store
//! with few writes would keep its deleted data indefinitely.
//!
//! A compaction costs the size of the family, and its gain is unknown: a tombstone does not say how large the deleted
//! value was. So a family with deletions is compacted when the sum of three credits covers that cost:
//!
//! | credit | covers |
//! |---|---|
//! | the estimated dead bytes, times `REWRITE_FACTOR` | dropped replicas, trimmed logs, and values of average size |
//! | the bytes written since the family's last compaction, times the same | large values among small ones, because a deletion logs the old value |
//! | `IDLE_BYTES_PER_SECOND` | everything else, such as the credit that a restart has lost |
//!
//! Tombstones stay in the files until a compaction succeeds, so a failed or interrupted one is repeated.

use super::job::Job;
use super::low_space::LOGS_BYTES_MIN;
use crate::storage::database::Database;
use crate::storage::keys::Family;
use crate::storage::report::WriteFailure;
use rocksdb::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Above this write rate, RocksDB starts a compaction at least every few minutes.
const QUIET_BYTES_PER_SECOND: u64 = 1024 * 1024;
/// A family is compacted when a quarter of it may be dead.
const REWRITE_FACTOR: u64 = 4;
/// About 10 GB a day, which wears no disk.
const IDLE_BYTES_PER_SECOND: u64 = 128 * 1024;
/// A smaller family is left alone.
const FAMILY_BYTES_MIN: u64 = 1024 * 1024;
/// The cost that is added for the flush, so that a trickle of deletions does not cause a flush at every check.
const FLUSH_COST_BYTES: u64 = 4 * 1024 * 1024;
/// The journal is shrunk if it is more than the store's size divided by this, and the write rate is below the next
/// constant. Syncs are slower while the journal grows again.
const JOURNAL_DIVISOR: u64 = 4;
const JOURNAL_BYTES_PER_SECOND: u64 = 16 * 1024;

#[derive(Debug, Default)]
pub(super) struct QuietPlanner {
    /// The store's count of written bytes at the last check.
    written: u64,
    credits: [u64; Family::ALL.len()],
    /// Whether the journal was shrunk since the last deletion.
    is_journal_shrunk: bool,
    /// Whether the store had few writes before the last check.
    pub is_quiet: bool,
}

impl QuietPlanner {
    /// Returns the work that is due. `elapsed` is the time since the last check.
    pub fn check(
        &mut self,
        database: &Database,
        elapsed: Duration,
    ) -> Result<Option<Job>, WriteFailure> {
        let total = database.written_bytes.load(Relaxed);
        let written = total - std::mem::replace(&mut self.written, total);
        for credit in &mut self.credits {
            *credit += REWRITE_FACTOR * written + IDLE_BYTES_PER_SECOND * elapsed.as_secs();
        }
        self.is_quiet = written <= QUIET_BYTES_PER_SECOND * elapsed.as_secs();
        if !self.is_quiet {
            return Ok(None);
        }
        // The estimates see only deletions that have reached RocksDB. The drainer retries a failed drain.
        if database.has_new_deletions.swap(false, Relaxed) {
            self.is_journal_shrunk = false;
            database.drain()?;
        }
        let mut due = Vec::new();
        for family in Family::ALL {
            if self.charge(family, Estimate::of(database, family)?) {
                due.push(family);
            }
        }
        let job = Job::of_families(database, &due)?;
        if !self.is_journal_shrunk
            && written <= JOURNAL_BYTES_PER_SECOND * elapsed.as_secs()
            && database.disk.logs_bytes()
                > LOGS_BYTES_MIN.max(database.bytes_on_disk() / JOURNAL_DIVISOR)
        {
            self.is_journal_shrunk = true;
            return Ok(Some(job.with_journal()));
        }
        Ok((!due.is_empty()).then_some(job))
    }

    /// Spends the family's credit if a compaction is due. Returns whether it is.
    fn charge(&mut self, family: Family, estimate: Option<Estimate>) -> bool {
        let Some(Estimate { bytes, dead_bytes }) = estimate else {
            return false;
        };
        let (credit, cost) = (&mut self.credits[family as usize], bytes + FLUSH_COST_BYTES);
        let is_due = *credit + REWRITE_FACTOR * dead_bytes >= cost;
        if is_due {
            // A bulk load must not pay for a long series of compactions.
            *credit = credit.saturating_sub(cost).min(cost);
        }
        is_due
    }
}

/// The size of a family without its blob files, and the part of it that is probably dead.
struct Estimate {
    bytes: u64,
    dead_bytes: u64,
}

impl Estimate {
    /// Returns `None` if the family is small or has no deletions.
    fn of(database: &Database, family: Family) -> Result<Option<Estimate>, WriteFailure> {
        let db = &database.db;
        let property = |name| db.int_property(family, name);
        let mut bytes = property("rocksdb.cur-size-all-mem-tables");
        let mut entries = property("rocksdb.num-entries-active-mem-table");
        let mut tombstones = property("rocksdb.num-deletes-active-mem-table");
        for file in db.table_files(family)? {
            bytes += file.size as u64;
            entries += file.num_entries;
            tombstones += file.num_deletions;
        }
        let cleared = database.dead.cleared(family);
        let is_small = bytes + property("rocksdb.live-blob-file-size") < FAMILY_BYTES_MIN;
        if is_small || tombstones == 0 && cleared.is_empty() {
            return Ok(None);
        }
        let ranges = Vec::from_iter(cleared.iter().map(|it| Range::new(&it.from, &it.to)));
        let sizes = db.get_approximate_sizes_cf(db.family(family), &ranges);
        let value_bytes = bytes / entries.saturating_sub(tombstones).max(1);
        let dead_bytes = match property("rocksdb.num-snapshots") {
            0 => bytes.min(tombstones.saturating_mul(value_bytes)) + sizes.iter().sum::<u64>(),
            // A snapshot, such as a backup's, keeps dead data through a compaction, which would then repeat at once.
            _ => 0,
        };
        Ok(Some(Estimate { bytes, dead_bytes }))
    }
}
