//! *Gaps*: ranges of one shard's keys that are known to contain no object, and that were expensive to read.
//!
//! A deleted key costs every range read a step until a compaction removes it. Queues and expiring keys leave long
//! stretches of them. The first read that crosses such a stretch records it, and later reads leave it out.
//!
//! A gap stays true because each write of an object cuts its key out, under the lock that makes the write visible.
//! Gaps exist only in memory, and forgetting one only costs time.

use crate::storage::keys::{self, KeyRange};
use std::sync::Arc;

/// The number of gaps per shard. Beyond it the least useful ones are forgotten.
const GAPS_MAX: usize = 64;

#[derive(Clone, Debug)]
pub(in crate::storage) struct Gap {
    pub range: KeyRange,
    /// An estimate of the deleted keys in the range.
    pub deleted: u64,
}

impl Gap {
    /// Leaving a gap out takes a new iterator, which costs about as much as this many deleted keys.
    pub const STEPS: u64 = 16;
}

/// Sorted gaps that do not overlap.
#[derive(Clone, Debug, Default)]
pub(in crate::storage) struct Gaps(Vec<Gap>);

impl Gaps {
    pub(super) fn add(&mut self, mut gap: Gap) {
        let first = self.0.partition_point(|it| it.range.to < gap.range.from);
        let end = self.0.partition_point(|it| it.range.from <= gap.range.to);
        for other in self.0.drain(first..end) {
            gap.range.from = gap.range.from.min(other.range.from);
            gap.range.to = gap.range.to.max(other.range.to);
            gap.deleted = gap.deleted.max(other.deleted);
        }
        self.0.insert(first, gap);
        self.limit();
    }

    /// Splits the gap that contains the key, if any.
    pub(super) fn exclude(gaps: &mut Arc<Gaps>, key: &[u8]) {
        let at = gaps.0.partition_point(|gap| *gap.range.to <= *key);
        if gaps.0.get(at).is_none_or(|gap| *key < *gap.range.from) {
            return;
        }
        let gaps = Arc::make_mut(gaps);
        let Gap { range, deleted } = gaps.0.remove(at);
        let halves = [(range.from, key.to_vec()), (keys::after(key), range.to)];
        let halves = halves.into_iter().map(|(from, to)| Gap {
            range: KeyRange { from, to },
            deleted: deleted / 2,
        });
        let is_useful = |gap: &Gap| gap.range.from < gap.range.to && gap.deleted >= Gap::STEPS;
        gaps.0.splice(at..at, halves.filter(is_useful));
        gaps.limit();
    }

    fn limit(&mut self) {
        if self.0.len() > GAPS_MAX {
            let least = (0..self.0.len()).min_by_key(|at| self.0[*at].deleted);
            self.0.remove(least.expect("there are gaps"));
        }
    }

    /// Returns the gaps that overlap a range, which must not be empty.
    pub fn within(&self, range: &KeyRange) -> &[Gap] {
        let first = self.0.partition_point(|gap| gap.range.to <= range.from);
        let end = self.0.partition_point(|gap| gap.range.from < range.to);
        &self.0[first..end]
    }
}
