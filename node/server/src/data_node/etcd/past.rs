//! A cache for reading the shard at older etcd revisions. For each revision, a `Past` holds the old value of every
//! object that the log has changed since. A `ObjectState` is an object's stored value with its etcd metadata.
//!
//! Clients list a large range in parts, all at one revision, so the same `Past` is needed repeatedly.

use super::object::{before_and_after, effective_changes, entry_of};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};
use understudy_etcd::{Entry, Keys, ObjectState, to_shard_key};
use understudy_proto::Epoch;
use understudy_proto::v1;
use understudy_wire as wire;

/// The maximum number of cached revisions. Beyond it, paged lists still work, but each part reads the whole range.
const PASTS_MAX: usize = 64;
/// The maximum size of all cached revisions together.
const PASTS_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The time for which an unused revision is kept, to cover the gap between two parts of a list.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of ranges per revision whose next part is expected.
const REMAINDERS_MAX: usize = 64;

/// An LRU cache of revisions.
#[derive(Debug, Default)]
pub struct PastCache(Mutex<VecDeque<CacheEntry>>);

#[derive(Debug)]
struct CacheEntry {
    epoch: Epoch,
    revision: i64,
    used_at: Instant,
    past: Arc<tokio::sync::Mutex<Past>>,
}

impl CacheEntry {
    /// Returns the entry's size. An entry counts as empty while it is in use.
    fn bytes(&self) -> usize {
        self.past.try_lock().map_or(0, |past| past.bytes)
    }
}

impl PastCache {
    /// Returns the revision's entry, and creates it if needed. Entries of other epochs are dropped, because a forced
    /// promotion may have changed the log.
    pub fn get_or_create(&self, epoch: Epoch, revision: i64) -> Arc<tokio::sync::Mutex<Past>> {
        let mut entries = self.0.lock();
        entries.retain(|entry| entry.epoch == epoch);
        let index = entries.iter().position(|entry| entry.revision == revision);
        let entry = index.and_then(|index| entries.remove(index));
        let entry = entry.unwrap_or_else(|| CacheEntry {
            epoch,
            revision,
            used_at: Instant::now(),
            past: Arc::new(tokio::sync::Mutex::new(Past::new(revision))),
        });
        let past = entry.past.clone();
        entries.push_back(CacheEntry {
            used_at: Instant::now(),
            ..entry
        });
        past
    }

    /// Evicts entries that are too old or exceed the limits, least recently used first.
    pub fn evict(&self) {
        let mut entries = self.0.lock();
        let mut bytes: usize = entries.iter().map(CacheEntry::bytes).sum();
        while let Some(first) = entries.front() {
            let is_over = bytes > PASTS_BYTES_MAX || entries.len() > PASTS_MAX;
            if !is_over && first.used_at.elapsed() < IDLE_TIMEOUT {
                return;
            }
            bytes = bytes.saturating_sub(first.bytes());
            entries.pop_front();
        }
    }
}

/// The undo information for one revision.
#[derive(Debug)]
pub struct Past {
    /// The revision up to which the log has been read.
    upto: i64,
    /// The old state of each object that was written after the revision. `None` if the object did not exist.
    old_values: BTreeMap<Bytes, Option<ObjectState>>,
    bytes: usize,
    remainders: VecDeque<Remainder>,
}

/// The remainder of a range whose first part was returned, with its number of keys.
#[derive(Debug)]
pub struct Remainder {
    from: Bytes,
    to: Bytes,
    count: usize,
}

impl Remainder {
    /// Returns the remainder of `keys` after `key`, which is in the client's encoding.
    pub fn after(key: &Bytes, keys: &Keys, count: usize) -> Remainder {
        let from = [&to_shard_key(key)[..], &[0]].concat().into();
        let (_, to) = keys.bounds();
        Remainder { from, to, count }
    }
}

impl Past {
    fn new(revision: i64) -> Past {
        Past {
            upto: revision,
            old_values: BTreeMap::new(),
            bytes: 0,
            remainders: VecDeque::new(),
        }
    }

    pub fn remaining_count(&self, keys: &Keys) -> Option<usize> {
        let (from, to) = keys.bounds();
        let mut remainders = self.remainders.iter();
        let remainder =
            remainders.find(|remainder| remainder.from == from && remainder.to == to)?;
        Some(remainder.count)
    }

    pub fn remember(&mut self, remainder: Remainder) {
        self.remainders.push_back(remainder);
        if self.remainders.len() > REMAINDERS_MAX {
            self.remainders.pop_front();
        }
    }

    fn changed_in(
        &self,
        keys: &Keys,
        end: Option<&Bytes>,
    ) -> impl Iterator<Item = (&Bytes, &Option<ObjectState>)> {
        let (from, to) = keys.bounds();
        let to = end.cloned().unwrap_or(to).max(from.clone());
        self.old_values
            .range((Bound::Included(from), Bound::Excluded(to)))
    }

    /// Rolls the objects that were found in the range, up to `end`, back to the revision.
    pub fn entries(
        &self,
        mut scanned: BTreeMap<Bytes, ObjectState>,
        keys: &Keys,
        end: Option<&Bytes>,
    ) -> Vec<(Bytes, Entry)> {
        for (key, before) in self.changed_in(keys, end) {
            match before {
                Some(before) => scanned.insert(key.clone(), before.clone()),
                None => scanned.remove(key),
            };
        }
        let entries = scanned.into_iter();
        let entries = entries.filter_map(|(key, side)| Some((key, entry_of(side)?)));
        entries.collect()
    }

    /// Returns the number of keys that the range had at the revision, given the keys that were found.
    pub fn count(&self, mut scanned: BTreeSet<Bytes>, keys: &Keys) -> usize {
        for (key, before) in self.changed_in(keys, None) {
            match before {
                Some(_) => scanned.insert(key.clone()),
                None => scanned.remove(key),
            };
        }
        scanned.len()
    }

    /// Returns the first revision of the log that has not been read yet.
    pub fn next_revision(&self) -> u64 {
        self.upto as u64 + 1
    }

    /// Returns the size of the stored old values and their keys.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Stores the old values of the objects that the record changed.
    pub fn record_undo(&mut self, record: &v1::LogRecord) {
        let at = wire::to_log_position(record.pair).version.0 as i64;
        for change in effective_changes(record) {
            if let Some((old, _)) = before_and_after(change, at) {
                self.keep_oldest(&change.key, old);
            }
        }
        self.upto = at;
    }

    fn keep_oldest(&mut self, key: &Bytes, before: Option<ObjectState>) {
        if !self.old_values.contains_key(key) {
            self.bytes += key.len() + before.as_ref().map_or(0, |before| before.value.len());
            self.old_values.insert(key.clone(), before);
        }
    }
}
