//! Limits the Raft log in bytes. openraft counts only entries, and one entry may have `COMMAND_BYTES_MAX`.
//!
//! The task here only triggers snapshots and purges. openraft carries them out, and never purges an entry that no snapshot has.

use super::settings::RaftSettings;
use super::snapshot::Snapshots;
use super::state_machine::Raft;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// The time between two checks. The log can exceed its limits by what is written in this time, and while a snapshot is made.
const INTERVAL: Duration = Duration::from_millis(100);

/// The sizes of the log's entries. Clones share them, and do not keep the database open.
#[derive(Clone, Default)]
pub(super) struct EntrySizes(Arc<Mutex<VecDeque<EntrySize>>>);

#[derive(Clone, Copy)]
struct EntrySize {
    index: u64,
    /// The entry's first byte and the byte after its last one, if all entries were laid end to end.
    start: u64,
    end: u64,
}

impl EntrySizes {
    pub(super) fn push(&self, index: u64, bytes: usize) {
        let mut entries = self.0.lock();
        let start = entries.back().map_or(0, |entry| entry.end);
        let end = start + bytes as u64;
        entries.push_back(EntrySize { index, start, end });
    }

    /// Forgets the entries from that index on.
    pub(super) fn truncate(&self, from: u64) {
        let mut entries = self.0.lock();
        let kept = entries.partition_point(|entry| entry.index < from);
        entries.truncate(kept);
    }

    /// Forgets the entries up to and including that index.
    pub(super) fn purge(&self, through: u64) {
        let mut entries = self.0.lock();
        let purged = entries.partition_point(|entry| entry.index <= through);
        entries.drain(..purged);
    }

    /// The bytes of the entries up to and including that index.
    fn bytes_through(&self, index: Option<u64>) -> u64 {
        let entries = self.0.lock();
        let count = entries.partition_point(|entry| Some(entry.index) <= index);
        let last = count.checked_sub(1);
        last.map_or(0, |last| entries[last].end - entries[0].start)
    }

    pub(super) fn bytes_between(&self, after: Option<u64>, through: Option<u64>) -> u64 {
        let before = self.bytes_through(after);
        self.bytes_through(through).saturating_sub(before)
    }

    /// Returns the last entry to purge, so that the remaining entries up to `index` have at most `keep_bytes`.
    fn last_to_purge(&self, index: Option<u64>, keep_bytes: u64) -> Option<u64> {
        let surplus = self.bytes_through(index).saturating_sub(keep_bytes);
        let entries = self.0.lock();
        let first = entries.front()?.start;
        let count = entries.partition_point(|entry| entry.start - first < surplus);
        Some(entries[count.checked_sub(1)?].index)
    }
}

/// Runs until Raft stops.
pub(super) async fn limit_log_bytes(
    raft: Raft,
    settings: RaftSettings,
    sizes: EntrySizes,
    snapshots: Snapshots,
) {
    let mut metrics = raft.metrics();
    loop {
        let (snapshot, applied) = {
            let now = metrics.borrow_and_update();
            (
                now.snapshot.map(|id| id.index),
                now.last_applied.map(|id| id.index),
            )
        };
        let since = sizes.bytes_between(snapshot, applied);
        // Large tables are not rewritten for a log that is smaller than they are.
        let is_due = since > settings.snapshot_every_bytes
            && snapshots.bytes().is_some_and(|bytes| since > bytes);
        // Both calls fail only when Raft has stopped, which also ends the wait below.
        if is_due {
            let _ = raft.trigger().snapshot().await;
        }
        if let Some(index) = sizes.last_to_purge(snapshot, settings.log_kept_bytes) {
            let _ = raft.trigger().purge_log(index).await;
        }
        let (changed, ()) = tokio::join!(metrics.changed(), tokio::time::sleep(INTERVAL));
        if changed.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_follow_appends_truncations_and_purges() {
        let sizes = EntrySizes::default();
        assert_eq!(sizes.last_to_purge(Some(9), 0), None);
        (3..=9).for_each(|index| sizes.push(index, 10));
        assert_eq!(sizes.bytes_through(None), 0);
        assert_eq!(sizes.bytes_through(Some(7)), 50);
        assert_eq!(sizes.last_to_purge(Some(7), 50), None);
        assert_eq!(sizes.last_to_purge(Some(7), 25), Some(5));
        assert_eq!(sizes.last_to_purge(Some(7), 0), Some(7));
        sizes.purge(5);
        sizes.truncate(8);
        sizes.push(8, 100);
        assert_eq!(sizes.bytes_through(Some(u64::MAX)), 120);
    }
}
