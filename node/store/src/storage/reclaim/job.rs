//! A compaction of whole families, divided into steps. Between two steps the reclaimer checks the free space, rests, or
//! stops, so a large store does not occupy it for hours at a time.

use super::log_files::collect_oldest;
use super::low_space::LOGS_BYTES_MIN;
use crate::storage::blobs::LogFiles;
use crate::storage::database::Database;
use crate::storage::keys::{Family, KeyRange};
use crate::storage::report::WriteFailure;
use std::collections::VecDeque;
use std::time::Duration;
use understudy_proto::failure::Reason;

/// The size of one step, in RocksDB's largest compactions. Each step costs a flush, and rewrites a file at its boundary twice.
const STEP_COMPACTIONS: u64 = 4;
/// The journal frees its second file only after the writer has switched files, at its next round or probe. Under load
/// the files grow again at once, so the attempts are limited.
const JOURNAL_ATTEMPTS: usize = 6;
const JOURNAL_PAUSE: Duration = Duration::from_millis(500);
/// Erasing needs only one switch of files. A caller waits for it, so the attempts follow each other more quickly.
const ERASE_ATTEMPTS: usize = 30;
const ERASE_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Job(VecDeque<Step>);

#[derive(Debug)]
enum Step {
    Compact(Part),
    /// Like `Compact`, but only if a file in the range has a deletion.
    CompactDeletions(Part),
    /// Collects the blob files up to this number. `None` stands for the newest one that has garbage.
    Collect(Option<u64>),
    /// Forgets the dead ranges that the steps before have compacted.
    Forget(Family, Vec<KeyRange>),
    ShrinkJournal,
    /// Removes the frames from before the job, which may hold deleted values. Its success ends the job.
    EraseJournal,
}

/// The keys of a family from one bound to another, both included. `None` is unbounded.
#[derive(Debug)]
struct Part {
    family: Family,
    from: Option<Vec<u8>>,
    to: Option<Vec<u8>>,
}

impl Part {
    fn rewrite(&self, database: &Database) -> Result<(), WriteFailure> {
        let (from, to) = (self.from.as_deref(), self.to.as_deref());
        database.db.rewrite(self.family, from, to)
    }

    /// Looks only at SST files. RocksDB loads their statistics gradually, and reports no entries until then.
    fn may_have_deletions(&self, database: &Database) -> Result<bool, WriteFailure> {
        let files = database.db.table_files(self.family)?;
        Ok(files.iter().any(|file| {
            (file.num_deletions > 0 || file.num_entries == 0)
                && file.end_key >= self.from
                && (self.to.is_none() || file.start_key <= self.to)
        }))
    }
}

impl Job {
    /// Plans the removal of all dead data.
    pub fn everything(database: &Database) -> Result<Job, WriteFailure> {
        let mut job = Job::of_families(database, &Family::ALL, Step::Compact)?;
        job.0.push_back(Step::Collect(None));
        database.syncing().begin_journal_erase();
        job.0
            .extend((0..ERASE_ATTEMPTS).map(|_| Step::EraseJournal));
        Ok(job)
    }

    /// Plans the removal of the deleted data in these families.
    pub fn of_deletions(database: &Database, families: &[Family]) -> Result<Job, WriteFailure> {
        Job::of_families(database, families, Step::CompactDeletions)
    }

    fn of_families(
        database: &Database,
        families: &[Family],
        compact: fn(Part) -> Step,
    ) -> Result<Job, WriteFailure> {
        let mut steps = VecDeque::new();
        for &family in families {
            let mut files = database.db.table_files(family)?;
            files.sort_unstable_by(|a, b| a.end_key.cmp(&b.end_key));
            let (mut from, mut bytes) = (None, 0);
            for file in files {
                bytes += file.size as u64;
                if bytes >= STEP_COMPACTIONS * database.compaction_bytes {
                    let to = file.end_key.clone();
                    steps.push_back(compact(Part { family, from, to }));
                    (from, bytes) = (file.end_key, 0);
                }
            }
            steps.push_back(compact(Part {
                family,
                from,
                to: None,
            }));
            steps.push_back(Step::Forget(family, database.dead.cleared(family)));
        }
        Ok(Job(steps))
    }

    /// Also shrinks the journal, at the end.
    pub fn with_journal(mut self) -> Job {
        self.0
            .extend((0..JOURNAL_ATTEMPTS).map(|_| Step::ShrinkJournal));
        self
    }

    /// Runs the next step. Returns the pause that must follow it, or `None` if the job is complete. An error ends the job.
    pub fn advance(&mut self, database: &Database) -> Result<Option<Duration>, WriteFailure> {
        let Some(step) = self.0.pop_front() else {
            return Ok(None);
        };
        match step {
            Step::Compact(part) => {
                prepare(database, part.family)?;
                part.rewrite(database)?;
            }
            Step::CompactDeletions(part) => {
                prepare(database, part.family)?;
                if part.may_have_deletions(database)? {
                    part.rewrite(database)?;
                }
            }
            Step::Forget(family, ranges) => database.dead.forget(family, &ranges),
            Step::Collect(upto) => {
                let files = LogFiles::list(&database.db);
                let upto = upto.or(files.newest_with_garbage());
                if files.oldest().is_some_and(|oldest| Some(oldest) <= upto) {
                    prepare(database, Family::Log)?;
                    if collect_oldest(database)? {
                        self.0.push_front(Step::Collect(upto));
                    }
                }
            }
            Step::EraseJournal => {
                database.flush_all()?;
                database.syncing().shrink_journal()?;
                return Ok(database
                    .syncing()
                    .is_erasing_journal()
                    .then_some(ERASE_PAUSE));
            }
            Step::ShrinkJournal if database.disk.logs_bytes() < LOGS_BYTES_MIN => {}
            Step::ShrinkJournal => {
                database.flush_all()?;
                database.syncing().shrink_journal()?;
                return Ok(Some(JOURNAL_PAUSE));
            }
        }
        Ok(Some(Duration::ZERO))
    }
}

/// Flushes, and checks that a compaction may run. RocksDB rejects all writes after a compaction has met a corrupt block
/// or a full disk.
fn prepare(database: &Database, family: Family) -> Result<(), WriteFailure> {
    if let Some(damage) = database.damage() {
        return Err(WriteFailure {
            reason: Reason::StorageCorrupt,
            message: format!("a damaged store cannot be compacted: {damage}"),
        });
    }
    let (is_flushed, needed) = (database.flush_all()?, database.compaction_space(family));
    if !is_flushed || !database.disk.fits(needed) {
        return Err(WriteFailure {
            reason: Reason::StorageFull,
            message: format!("a compaction needs {needed} bytes of free disk space"),
        });
    }
    Ok(())
}
