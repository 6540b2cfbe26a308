//! The deleted key ranges whose disk space a compaction could free. Writes record them, and `reclaim.rs` compacts them.

use super::keys::{Family, KeyRange};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The length of the key prefix (shard and generation) by which dead ranges are merged.
const PREFIX: usize = 12;

/// The key ranges with deletions since the last pass: one range per family and generation, from the first deleted key
/// to the last.
#[derive(Debug, Default)]
pub(super) struct DeadRanges(Mutex<BTreeMap<(Family, Vec<u8>), KeyRange>>);

impl DeadRanges {
    pub fn add(&self, family: Family, range: KeyRange) {
        let prefix = range.from.iter().take(PREFIX).copied().collect();
        let mut ranges = self.0.lock();
        let merged = ranges
            .entry((family, prefix))
            .or_insert_with(|| range.clone());
        merged.from = range.from.min(std::mem::take(&mut merged.from));
        merged.to = range.to.max(std::mem::take(&mut merged.to));
    }

    pub fn extend(&self, ranges: impl IntoIterator<Item = (Family, KeyRange)>) {
        for (family, range) in ranges {
            self.add(family, range);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Returns the family's ranges that were deleted as a whole. Such a range begins with a shard or a generation. The
    /// others span single deleted keys, and may be mostly alive.
    pub fn cleared(&self, family: Family) -> Vec<KeyRange> {
        let ranges = self.0.lock();
        let cleared = ranges
            .iter()
            .filter(|((of, _), range)| *of == family && range.from.len() <= PREFIX);
        cleared.map(|(_, range)| range.clone()).collect()
    }

    /// Forgets results of `cleared` that have been compacted, unless they have grown since.
    pub fn forget(&self, family: Family, compacted: &[KeyRange]) {
        let mut ranges = self.0.lock();
        for range in compacted {
            let key = (family, range.from.clone());
            if ranges.get(&key) == Some(range) {
                ranges.remove(&key);
            }
        }
    }

    pub fn take(&self) -> Vec<(Family, KeyRange)> {
        let ranges = std::mem::take(&mut *self.0.lock());
        ranges
            .into_iter()
            .map(|((family, _), range)| (family, range))
            .collect()
    }
}
