//! An in-memory index of keys and their revisions, without values. With it, a range request counts, filters and sorts
//! without reading the store, and then reads only the values that it returns.
//!
//! The index holds *every* change between its oldest and its newest revision, taken from the log. Keys that did not change
//! in that time come from scans, and only in the ranges that were requested. So a key's state at a revision is the old
//! state in its first later change, or else its current state. That change's record also holds the old value.

mod coverage;
mod query;

pub use query::{Hit, Selection, View, Write};

use crate::entry::Entry;
use crate::namespace::Keys;
use crate::tombstone::Tombstone;
use bytes::Bytes;
use coverage::Coverage;
use std::collections::BTreeMap;

/// Estimates of the memory for a key, besides its bytes, and for a change. They include unused capacity.
const KEY_OVERHEAD: usize = 2 * size_of::<(Bytes, KeyHistory)>();
const CHANGE_BYTES: usize = 3 * size_of::<Change>() / 2;

/// An [`Entry`] without its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Summary {
    pub created: i64,
    pub modified: i64,
    pub version: i64,
    pub lease: i64,
    pub value_bytes: usize,
}

impl Summary {
    pub fn of(entry: &Entry) -> Summary {
        Summary {
            created: entry.created,
            modified: entry.modified,
            version: entry.version,
            lease: entry.lease,
            value_bytes: entry.value.len(),
        }
    }

    pub fn with_value(self, value: Bytes) -> Entry {
        Entry {
            value,
            created: self.created,
            modified: self.modified,
            version: self.version,
            lease: self.lease,
        }
    }
}

#[derive(Debug)]
struct Change {
    revision: i64,
    before: Option<Summary>,
}

#[derive(Debug)]
struct KeyHistory {
    current: Option<Summary>,
    /// Oldest first.
    changes: Vec<Change>,
}

#[derive(Debug)]
pub struct KeyIndex {
    oldest: i64,
    keys: BTreeMap<Bytes, KeyHistory>,
    /// By revision, each tombstone and the revision that removed it.
    tombstones: BTreeMap<i64, (Tombstone, Option<i64>)>,
    loaded: Coverage,
    key_bytes: usize,
    changes: usize,
}

impl KeyIndex {
    /// Creates an index to which the caller adds the tombstones at `revision`, and all changes after it.
    pub fn new(revision: i64) -> KeyIndex {
        KeyIndex {
            oldest: revision,
            keys: BTreeMap::new(),
            tombstones: BTreeMap::new(),
            loaded: Coverage::default(),
            key_bytes: 0,
            changes: 0,
        }
    }

    /// Returns the oldest revision that can be read.
    pub fn oldest(&self) -> i64 {
        self.oldest
    }

    /// Estimates the memory of the whole index.
    pub fn bytes(&self) -> usize {
        self.key_bytes + self.history_bytes()
    }

    /// Estimates the memory of the changes.
    pub fn history_bytes(&self) -> usize {
        self.changes * CHANGE_BYTES
    }

    /// Adds a put or a deletion. Changes must be added in the order of their revisions.
    pub fn add_change(
        &mut self,
        key: &[u8],
        revision: i64,
        before: Option<Summary>,
        after: Option<Summary>,
    ) {
        let change = Change { revision, before };
        self.changes += 1;
        match self.keys.get_mut(key) {
            Some(history) => {
                history.current = after;
                history.changes.push(change);
            }
            None => self.insert(key, after, vec![change]),
        }
    }

    /// Notes a native write that changed only a part of the object. Its record lacks the whole old value, so older
    /// revisions see such a write too.
    pub fn add_partial_change(&mut self, key: &[u8], revision: i64) {
        if let Some(current) = self.keys.get_mut(key).and_then(|it| it.current.as_mut()) {
            current.modified = revision;
            if current.version == 1 {
                current.created = revision;
            }
        }
    }

    pub fn add_tombstone(&mut self, tombstone: Tombstone, removed_at: Option<i64>) {
        self.tombstones
            .insert(tombstone.revision, (tombstone, removed_at));
    }

    /// Returns the first part of `keys` that has to be scanned before it can be read.
    pub fn first_gap(&self, keys: &Keys) -> Option<(Bytes, Bytes)> {
        let (from, to) = keys.bounds();
        self.loaded.first_gap(&from, &to)
    }

    /// Adds the result of scanning a gap or its first part. The index must have all changes made during the scan. They
    /// take precedence, so the scan need not be atomic.
    pub fn add_scan(
        &mut self,
        from: &Bytes,
        to: &Bytes,
        found: impl Iterator<Item = (Bytes, Summary)>,
    ) {
        for (key, summary) in found {
            if !self.keys.contains_key(&key) {
                self.insert(&key, Some(summary), Vec::new());
            }
        }
        self.key_bytes += KEY_OVERHEAD + from.len() + to.len();
        self.loaded.fill(from, to);
    }

    /// Forgets what scans have added in a range that is not empty. The changes stay.
    pub fn unload(&mut self, from: &Bytes, to: &Bytes) {
        self.loaded.remove(from, to);
        let is_scanned =
            |key: &Bytes, it: &KeyHistory| it.changes.is_empty() && (from..to).contains(&key);
        self.keys.retain(|key, history| !is_scanned(key, history));
        let (ranges, range_bytes) = self.loaded.size();
        let key_bytes: usize = self.keys.keys().map(Bytes::len).sum();
        self.key_bytes = (self.keys.len() + ranges) * KEY_OVERHEAD + key_bytes + range_bytes;
    }

    /// Extends the history backwards with an index whose changes end at this one's oldest revision.
    pub fn prepend(&mut self, older: KeyIndex) {
        self.oldest = older.oldest;
        self.changes += older.changes;
        for (key, old) in older.keys {
            match self.keys.get_mut(&key) {
                Some(history) => drop(history.changes.splice(..0, old.changes)),
                None => self.insert(&key, old.current, old.changes),
            }
        }
        for (revision, tombstone) in older.tombstones {
            self.tombstones.entry(revision).or_insert(tombstone);
        }
    }

    /// Makes `revision` the oldest one that can be read. The index must have all changes up to it.
    pub fn forget_before(&mut self, revision: i64) {
        if revision <= self.oldest {
            return;
        }
        self.oldest = revision;
        self.tombstones
            .retain(|_, (_, removed_at)| removed_at.is_none_or(|at| at > revision));
        self.keys.retain(|key, history| {
            let old = history
                .changes
                .partition_point(|it| it.revision <= revision);
            history.changes.drain(..old);
            history.changes.shrink_to_fit();
            self.changes -= old;
            let is_needed = history.current.is_some() || !history.changes.is_empty();
            if !is_needed {
                self.key_bytes -= KEY_OVERHEAD + key.len();
            }
            is_needed
        });
    }

    /// The key is copied, because the original shares its buffer with values.
    fn insert(&mut self, key: &[u8], current: Option<Summary>, changes: Vec<Change>) {
        self.key_bytes += KEY_OVERHEAD + key.len();
        self.keys
            .insert(Bytes::copy_from_slice(key), KeyHistory { current, changes });
    }
}
