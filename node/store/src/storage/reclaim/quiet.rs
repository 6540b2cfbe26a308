//! Decides when a quiet store compacts a family. RocksDB compacts only when new data pushes old data down, so a store
//! with few writes would keep its deleted data indefinitely.
//!
//! A compaction costs at most the size of the family. It is due when the sum of two credits covers that cost:
//!
//! - **The dead bytes, times `REWRITE_FACTOR`.** So the work is proportional to the gain. Deleted objects count with
//!   their measured size (`deletions.rs`). Other tombstones, such as those from before a restart, count as values of
//!   average size. Dropped replicas and trimmed logs count with the size of their key ranges.
//! - **`IDLE_BYTES_PER_SECOND` for the time that the dead data has waited.** So small deletions leave the disk too.
//!
//! Both credits end with the dead data, whichever compaction removes it. A family without deletions saves up nothing.
//!
//! Tombstones stay in the files until a compaction succeeds, so a failed or interrupted one is repeated.

use super::job::Job;
use super::low_space::LOGS_BYTES_MIN;
use crate::storage::database::Database;
use crate::storage::deletions::Deleted;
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
/// Shrinking costs a flush, and the next burst of writes grows the journal again. So the write rate must have been that low
/// for this time, unless a compaction has flushed anyway.
const JOURNAL_IDLE: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct QuietPlanner {
    /// The store's count of written bytes at the last check.
    written: u64,
    credits: [Credit; Family::ALL.len()],
    /// The deleted objects that the last job was meant to free. They count again unless the job freed them.
    planned: Deleted,
    /// Whether the journal was shrunk since the last deletion.
    is_journal_shrunk: bool,
    /// The time since the write rate was last above `JOURNAL_BYTES_PER_SECOND`.
    idle: Duration,
    /// Whether a compaction was planned since then.
    has_compacted: bool,
    /// Whether the store had few writes before the last check.
    pub is_quiet: bool,
}

/// What is known about a family's dead data beyond the statistics of its files.
#[derive(Debug, Default)]
struct Credit {
    deleted: Deleted,
    waited: Duration,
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
        let deleted = std::mem::take(&mut *database.deletions.lock()).deleted();
        let of_objects = &mut self.credits[Family::Objects as usize].deleted;
        for deleted in [deleted, std::mem::take(&mut self.planned)] {
            of_objects.objects += deleted.objects;
            of_objects.bytes += deleted.bytes;
        }
        let is_idle = written <= JOURNAL_BYTES_PER_SECOND * elapsed.as_secs();
        self.idle = if is_idle {
            self.idle + elapsed
        } else {
            Duration::ZERO
        };
        self.has_compacted &= is_idle;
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
            let credit = &mut self.credits[family as usize];
            credit.waited += elapsed;
            match Estimate::of(database, family, credit.deleted)? {
                Some(estimate) if !estimate.is_due(credit.waited) => continue,
                Some(_) => {
                    self.planned.objects += credit.deleted.objects;
                    self.planned.bytes += credit.deleted.bytes;
                    due.push(family);
                }
                None => {}
            }
            *credit = Credit::default();
        }
        let job = Job::of_deletions(database, &due)?;
        self.has_compacted |= !due.is_empty();
        if !self.is_journal_shrunk
            && is_idle
            && (self.has_compacted || self.idle >= JOURNAL_IDLE)
            && database.disk.logs_bytes()
                > LOGS_BYTES_MIN.max(database.bytes_on_disk() / JOURNAL_DIVISOR)
        {
            self.is_journal_shrunk = true;
            return Ok(Some(job.with_journal()));
        }
        Ok((!due.is_empty()).then_some(job))
    }

    /// Reports that the last job has finished. A snapshot, such as a backup's, may have kept the dead data alive.
    pub fn on_job_finished(&mut self, database: &Database) {
        let db = &database.db;
        if db.int_property(Family::Objects, "rocksdb.num-snapshots") == 0 {
            self.planned = Deleted::default();
        }
    }
}

/// The size of a family without its blob files, and the disk space that a compaction would probably free.
struct Estimate {
    bytes: u64,
    dead_bytes: u64,
}

impl Estimate {
    /// Returns `None` if the family is small or has no deletions.
    fn of(
        database: &Database,
        family: Family,
        measured: Deleted,
    ) -> Result<Option<Estimate>, WriteFailure> {
        let db = &database.db;
        let property = |name| db.int_property(family, name);
        let mut bytes = property("rocksdb.cur-size-all-mem-tables");
        // A flush moves entries in the order of these reads, so it hides none.
        let mut entries = property("rocksdb.num-entries-active-mem-table")
            + property("rocksdb.num-entries-imm-mem-tables");
        let mut tombstones = property("rocksdb.num-deletes-active-mem-table")
            + property("rocksdb.num-deletes-imm-mem-tables");
        for file in db.table_files(family)? {
            bytes += file.size as u64;
            entries += file.num_entries;
            tombstones += file.num_deletions;
        }
        let cleared = database.dead.cleared(family);
        let with_blobs = bytes + property("rocksdb.live-blob-file-size");
        if with_blobs < FAMILY_BYTES_MIN || tombstones == 0 && cleared.is_empty() {
            return Ok(None);
        }
        let ranges = Vec::from_iter(cleared.iter().map(|it| Range::new(&it.from, &it.to)));
        let sizes = db.get_approximate_sizes_cf(db.family(family), &ranges);
        // These sizes include only the references to blobs, so the ranges get their share of the blob files.
        let of_ranges = sizes.iter().sum::<u64>() * (with_blobs / bytes.max(1));
        let value_bytes = bytes / entries.saturating_sub(tombstones).max(1);
        let unmeasured = tombstones.saturating_sub(measured.objects);
        let of_keys = measured.bytes + bytes.min(unmeasured.saturating_mul(value_bytes));
        let dead_bytes = match property("rocksdb.num-snapshots") {
            0 => of_keys + of_ranges,
            // A snapshot, such as a backup's, keeps dead data through a compaction, which would then repeat at once.
            _ => 0,
        };
        Ok(Some(Estimate { bytes, dead_bytes }))
    }

    fn is_due(&self, waited: Duration) -> bool {
        let credit = REWRITE_FACTOR * self.dead_bytes + IDLE_BYTES_PER_SECOND * waited.as_secs();
        credit >= self.bytes + FLUSH_COST_BYTES
    }
}
