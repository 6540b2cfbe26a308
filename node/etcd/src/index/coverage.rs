//! The key ranges that an index has loaded.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Bound;

/// The first key and the exclusive end of each range. The ranges neither overlap nor touch.
#[derive(Debug, Default)]
pub struct Coverage(BTreeMap<Bytes, Bytes>);

impl Coverage {
    /// Returns the first part of a range that is not covered.
    pub fn first_gap(&self, from: &Bytes, to: &Bytes) -> Option<(Bytes, Bytes)> {
        let before = self.0.range::<Bytes, _>(..=from).next_back();
        let from = before.map_or(from, |(_, end)| end.max(from));
        let mut after = self
            .0
            .range::<Bytes, _>((Bound::Excluded(from), Bound::Unbounded));
        let to = after.next().map_or(to, |(start, _)| start.min(to));
        (from < to).then(|| (from.clone(), to.clone()))
    }

    /// Returns the ranges' number, and the size of their keys.
    pub fn size(&self) -> (usize, usize) {
        let bytes = self.0.iter().map(|(from, to)| from.len() + to.len());
        (self.0.len(), bytes.sum())
    }

    pub fn remove(&mut self, from: &Bytes, to: &Bytes) {
        for (start, end) in std::mem::take(&mut self.0) {
            let before = (start.clone(), end.clone().min(from.clone()));
            let parts = [before, (start.max(to.clone()), end)];
            self.0
                .extend(parts.into_iter().filter(|(start, end)| start < end));
        }
    }

    /// Covers a range that lies within a gap.
    pub fn fill(&mut self, from: &Bytes, to: &Bytes) {
        let end = self.0.remove(to);
        let end = end.unwrap_or_else(|| Bytes::copy_from_slice(to));
        match self.0.range_mut::<Bytes, _>(..from).next_back() {
            Some((_, previous_end)) if previous_end == from => *previous_end = end,
            _ => drop(self.0.insert(Bytes::copy_from_slice(from), end)),
        }
    }
}
