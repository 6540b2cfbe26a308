//! The deferred changes of one shard in one column family. Changes are appended, and are applied to a sorted map in
//! bulk or on a read.
//!
//! A secondary rarely reads, so its changes are usually sorted all at once.

use crate::storage::changes::{Change, Key};
use crate::storage::keys::KeyRange;
use bytes::Bytes;
use std::collections::{BTreeMap, btree_map};
use std::ops::Bound;
use std::sync::Arc;

/// The number of changes that are applied together. They take less than a millisecond.
const APPENDED_MAX: usize = 2_048;

#[derive(Debug, Default)]
pub(super) struct Table {
    appended: Vec<Change>,
    applied: Arc<Sorted>,
}

impl Table {
    /// Appends a change. Returns true when enough have accumulated that they should be applied.
    pub fn append(&mut self, change: Change) -> bool {
        self.appended.push(change);
        self.appended.len() == APPENDED_MAX
    }

    /// Applies all appended changes and returns the result. A clone of the `Arc` sees no later change.
    pub fn sorted(&mut self) -> &Arc<Sorted> {
        if !self.appended.is_empty() {
            let applied = Arc::make_mut(&mut self.applied);
            for change in self.appended.drain(..) {
                applied.apply(change);
            }
        }
        &self.applied
    }
}

/// Sorted changes that override older data.
#[derive(Clone, Debug, Default)]
pub(in crate::storage) struct Sorted {
    /// The changed keys; `None` is a deletion. All are newer than the ranges in `deleted`.
    keys: BTreeMap<Key, Option<Bytes>>,
    /// The deleted ranges, which do not overlap.
    deleted: Vec<KeyRange>,
}

pub(in crate::storage) type Entries<'a> = btree_map::Range<'a, Key, Option<Bytes>>;

impl Sorted {
    fn apply(&mut self, change: Change) {
        match change {
            Change::Key(key, value) => drop(self.keys.insert(key, value)),
            Change::Range(range) => self.delete(*range),
        }
    }

    fn delete(&mut self, mut range: KeyRange) {
        let mut after = self.keys.split_off(&range.to[..]);
        drop(self.keys.split_off(&range.from[..]));
        self.keys.append(&mut after);
        self.deleted.retain(|other| {
            let is_disjoint = other.to < range.from || range.to < other.from;
            if !is_disjoint {
                range.from = other.from.clone().min(std::mem::take(&mut range.from));
                range.to = other.to.clone().max(std::mem::take(&mut range.to));
            }
            is_disjoint
        });
        self.deleted.push(range);
    }

    /// Looks up a key. `Some(None)` is a deleted key, and `None` an unchanged one.
    pub fn get(&self, key: &[u8]) -> Option<Option<&Bytes>> {
        match self.keys.get(key) {
            Some(value) => Some(value.as_ref()),
            None => self.covering_range(key).map(|_| None),
        }
    }

    /// Returns the deleted range that covers the key.
    pub fn covering_range(&self, key: &[u8]) -> Option<&KeyRange> {
        let mut ranges = self.deleted.iter();
        ranges.find(|range| *range.from <= *key && *key < *range.to)
    }

    pub fn deleted(&self) -> &[KeyRange] {
        &self.deleted
    }

    pub fn entries(&self) -> Entries<'_> {
        self.keys.range::<[u8], _>(..)
    }

    /// Returns the changed keys in a range, which must not end before it starts.
    pub fn within(&self, range: &KeyRange) -> Entries<'_> {
        let (from, to) = (&range.from[..], &range.to[..]);
        let bounds = (Bound::Included(from), Bound::Excluded(to));
        self.keys.range::<[u8], _>(bounds)
    }
}
