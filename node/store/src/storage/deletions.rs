//! Measures the size of deleted objects for the reclaimer (`reclaim/quiet.rs`), without a read and without decoding a
//! record.
//!
//! A tombstone does not say how large the deleted value was, but the record that deletes an object has its old value.
//! That gives two upper bounds on the deleted bytes of a period, and the smaller one counts:
//!
//! - The bytes of all records, minus the new values in them. This one is small during a load of large objects.
//! - The largest record, once for each deletion. This one is small among many small writes.
//!
//! Records are not paired with their deletions, because an `in_sync` shard applies a record in a later batch.

use super::commit::object_weight;
use understudy_protocol::store::StoreChange;

/// No record describes a deletion in fewer bytes.
const LOGGED_BYTES_MIN: u64 = 16;

/// The sums over the changes of a period.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DeletionTally {
    deletions: u64,
    record_bytes: u64,
    largest_record_bytes: u64,
    object_bytes: u64,
}

/// Deleted objects whose size is known.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Deleted {
    pub objects: u64,
    pub bytes: u64,
}

impl DeletionTally {
    #[inline]
    pub fn count(&mut self, change: &StoreChange) {
        match change {
            StoreChange::AppendRecord { record, .. } => {
                let bytes = record.bytes.len() as u64;
                self.record_bytes += bytes;
                self.largest_record_bytes = self.largest_record_bytes.max(bytes);
            }
            StoreChange::PutObject { object, .. } => match object {
                Some(object) => self.object_bytes += object_weight(object) as u64,
                None => self.deletions += 1,
            },
            _ => {}
        }
    }

    pub fn add(&mut self, other: DeletionTally) {
        self.deletions += other.deletions;
        self.record_bytes += other.record_bytes;
        self.largest_record_bytes = self.largest_record_bytes.max(other.largest_record_bytes);
        self.object_bytes += other.object_bytes;
    }

    /// Leaves out the deletions that the records cannot account for, such as those of a delta or an undo.
    pub fn deleted(self) -> Deleted {
        let old_values = self.record_bytes.saturating_sub(self.object_bytes);
        let bytes = old_values.min(self.deletions.saturating_mul(self.largest_record_bytes));
        Deleted {
            objects: self.deletions.min(bytes / LOGGED_BYTES_MIN),
            bytes,
        }
    }
}
