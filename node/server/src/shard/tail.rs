//! Passes the newest records of a log from the shard's data thread to a reader, in memory. The reader gets a record as
//! soon as it is committed, needs no store read, and is not affected if the log is trimmed meanwhile.
//!
//! A tail may lack records, which the reader then reads from the store. It never returns a wrong record: an epoch has
//! one primary, so the records between two committed positions of the same epoch are unique and committed. Records that
//! a failover undoes therefore need not be removed.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use tokio::sync::Notify;
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::record::EncodedRecord;
use understudy_protocol::store::{Batch, PageBudget};

/// The maximum size of the unread records of a tail. The oldest are dropped. The tails of a shard share the bytes.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// The maximum number of tails per data thread, because each adds work to every write. Further readers use the store.
const TAILS_MAX: usize = 32;

/// The records that one reader has not taken yet.
#[derive(Debug)]
pub struct Tail {
    state: Mutex<State>,
    advanced: Notify,
}

#[derive(Debug)]
struct State {
    records: VecDeque<EncodedRecord>,
    bytes: usize,
    committed: LogPosition,
}

impl Tail {
    /// Takes the committed records that directly follow `last`, and returns them with the commit point.
    pub fn take_after(
        &self,
        mut last: LogPosition,
        bytes_max: usize,
    ) -> (Vec<EncodedRecord>, LogPosition) {
        let mut state = self.state.lock();
        let (mut taken, mut budget) = (Vec::new(), PageBudget::new(bytes_max));
        while let Some(record) = state.records.front() {
            let position = record.position;
            if position <= last {
                state.pop();
                continue;
            }
            let is_next = position.epoch == last.epoch && position.version == last.version.next();
            let is_committed =
                position.epoch == state.committed.epoch && position <= state.committed;
            if !(is_next && is_committed && budget.try_add(record.bytes.len())) {
                break;
            }
            last = position;
            taken.extend(state.pop());
        }
        (taken, state.committed)
    }

    /// Waits until the commit point has moved since the previous wait.
    pub async fn wait_for_commit(&self) {
        self.advanced.notified().await;
    }
}

impl State {
    fn push(&mut self, record: &EncodedRecord) {
        while self.bytes > BYTES_MAX {
            self.pop();
        }
        self.bytes += record.bytes.len();
        self.records.push_back(record.clone());
    }

    fn pop(&mut self) -> Option<EncodedRecord> {
        let record = self.records.pop_front()?;
        self.bytes -= record.bytes.len();
        Some(record)
    }
}

/// The tails that one data thread fills.
#[derive(Debug, Default)]
pub(super) struct Tails(Vec<(ShardId, Weak<Tail>)>);

impl Tails {
    /// Opens a tail, which gets the records that are appended from now on. Returns `None` if there are too many.
    pub fn open(&mut self, shard: ShardId, committed: LogPosition) -> Option<Arc<Tail>> {
        if self.0.len() >= TAILS_MAX {
            return None;
        }
        let tail = Arc::new(Tail {
            state: Mutex::new(State {
                records: VecDeque::new(),
                bytes: 0,
                committed,
            }),
            advanced: Notify::new(),
        });
        self.0.push((shard, Arc::downgrade(&tail)));
        Some(tail)
    }

    pub fn on_persist(&self, batch: &Batch) {
        let of_shard = self.0.iter().filter(|(shard, _)| *shard == batch.shard);
        for tail in of_shard.filter_map(|(_, tail)| tail.upgrade()) {
            let mut state = tail.state.lock();
            for (_, record) in batch.changes.iter().filter_map(|change| change.appended()) {
                state.push(record);
            }
        }
    }

    /// Wakes the readers whose shard has a new commit point, and forgets the tails without a reader.
    pub fn publish(&mut self, commit_point: impl Fn(ShardId) -> Option<LogPosition>) {
        self.0.retain(|(shard, tail)| {
            let Some(tail) = tail.upgrade() else {
                return false;
            };
            if let Some(committed) = commit_point(*shard) {
                let previous = std::mem::replace(&mut tail.state.lock().committed, committed);
                if previous != committed {
                    tail.advanced.notify_one();
                }
            }
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a tail with the records 2 to 5 of epoch 1.
    fn tail(committed: LogPosition, record_bytes: usize) -> Arc<Tail> {
        let tail = Tails::default().open(ShardId(1), committed).unwrap();
        for version in 2..=5 {
            tail.state.lock().push(&EncodedRecord {
                position: LogPosition::new(1, version),
                bytes: vec![0; record_bytes].into(),
                checksum: 0,
            });
        }
        tail
    }

    fn versions_after(tail: &Tail, version: u64) -> Vec<u64> {
        let (records, _) = tail.take_after(LogPosition::new(1, version), 4 * BYTES_MAX);
        records.iter().map(|it| it.position.version.0).collect()
    }

    #[test]
    fn only_committed_records_are_returned() {
        assert_eq!(versions_after(&tail(LogPosition::new(1, 4), 1), 2), [3, 4]);
        // The new epoch may have replaced any of them.
        assert!(versions_after(&tail(LogPosition::new(2, 9), 1), 1).is_empty());
    }

    #[test]
    fn an_overflow_skips_no_record() {
        let tail = tail(LogPosition::new(1, 5), BYTES_MAX);
        assert!(versions_after(&tail, 1).is_empty());
        assert_eq!(versions_after(&tail, 3), [4, 5]);
    }
}
