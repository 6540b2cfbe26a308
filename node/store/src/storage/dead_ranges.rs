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

    pub fn take(&self) -> Vec<(Family, KeyRange)> {
        let ranges = std::mem::take(&mut *self.0.lock());
        ranges
            .into_iter()
            .map(|((family, _), range)| (family, range))
            .collect()
    }
}
