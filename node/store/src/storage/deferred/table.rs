//! What is deferred of one shard in one family. Changes are appended, and applied in bulk or when somebody reads.
//!
//! A copy that only follows reads nothing, so its changes are sorted all at once.

use crate::storage::changes::{Change, Key};
use crate::storage::keys::KeyRange;
use bytes::Bytes;
use std::collections::{BTreeMap, btree_map};
use std::ops::Bound;
use std::sync::Arc;

/// So many are applied in less than a millisecond.
const APPENDED_MAX: usize = 2_048;

#[derive(Debug, Default)]
pub(super) struct Table {
    appended: Vec<Change>,
    applied: Arc<Sorted>,
}

impl Table {
    /// True: so many are appended now that they should be applied.
    pub fn append(&mut self, change: Change) -> bool {
        self.appended.push(change);
        self.appended.len() == APPENDED_MAX
    }

    /// With all that was appended. Whoever keeps it sees no later change.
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

/// What became of keys, over what is older.
#[derive(Clone, Debug, Default)]
pub(in crate::storage) struct Sorted {
    /// `None`: it was deleted. All are newer than the ranges.
    keys: BTreeMap<Key, Option<Bytes>>,
    /// None of them overlaps another.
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
        self.deleted.retain(|known| {
            let is_apart = known.to < range.from || range.to < known.from;
            if !is_apart {
                range.from = known.from.clone().min(std::mem::take(&mut range.from));
                range.to = known.to.clone().max(std::mem::take(&mut range.to));
            }
            is_apart
        });
        self.deleted.push(range);
    }

    /// `None`: nothing became of it here. `Some(None)`: it was deleted.
    pub fn get(&self, key: &[u8]) -> Option<Option<&Bytes>> {
        match self.keys.get(key) {
            Some(value) => Some(value.as_ref()),
            None => self.deleted_around(key).map(|_| None),
        }
    }

    /// The range that hides what is older under that key.
    pub fn deleted_around(&self, key: &[u8]) -> Option<&KeyRange> {
        let mut ranges = self.deleted.iter();
        ranges.find(|range| *range.from <= *key && *key < *range.to)
    }

    pub fn deleted(&self) -> &[KeyRange] {
        &self.deleted
    }

    pub fn entries(&self) -> Entries<'_> {
        self.keys.range::<[u8], _>(..)
    }

    /// The range does not end before it begins.
    pub fn within(&self, range: &KeyRange) -> Entries<'_> {
        let (from, to) = (&range.from[..], &range.to[..]);
        let bounds = (Bound::Included(from), Bound::Excluded(to));
        self.keys.range::<[u8], _>(bounds)
    }
}
