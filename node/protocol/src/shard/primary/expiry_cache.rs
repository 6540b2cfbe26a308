//! Caches the first entries of the index of expiry times (`crate::ttl`), so that the primary knows without a read whether
//! any object can be due.
//!
//! The cache also keeps reads of the index short. A store skips deleted keys one by one, and renewals leave many of them in
//! the index. The cache remembers how far the index has been read, so later reads do not skip the same keys again.

use crate::record::Record;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::ttl::{INDEX_PREFIX, is_index_key, parse_index_key};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

/// Beyond this size, each new entry evicts the last one.
const ENTRIES_MAX: usize = 256;
/// The bytes of the index that are read at a time.
const PAGE_BYTES: usize = 16 * 1024;

#[derive(Debug)]
pub struct Upcoming {
    /// The keys of all index entries up to `read_upto`, as the next write sees them.
    entries: BTreeSet<Bytes>,
    /// `None` if the cache has the whole index.
    read_upto: Option<Bytes>,
    /// The number of entries that were logged since the last `take_added`.
    added: usize,
    /// The last entry that `take_soon_due` has covered.
    announced_upto: Bytes,
}

impl Default for Upcoming {
    fn default() -> Upcoming {
        Upcoming {
            entries: BTreeSet::new(),
            read_upto: Some(Bytes::from_static(INDEX_PREFIX)),
            added: 0,
            announced_upto: Bytes::new(),
        }
    }
}

impl Upcoming {
    /// Returns a time before which no object expires, or `None` if the shard has no expiring object.
    pub fn earliest_ms(&self) -> Option<u64> {
        self.entries
            .first()
            .or(self.read_upto.as_ref())
            .map(time_of)
    }

    /// Returns the cached entries that are due at `now_ms`, as keys of the index.
    pub fn due(&self, now_ms: u64) -> impl Iterator<Item = &Bytes> {
        let entries = self.entries.iter();
        entries.take_while(move |entry| time_of(entry) <= now_ms)
    }

    /// Whether the index may have entries that are due at `now_ms` and are not cached.
    pub fn may_lack_due(&self, now_ms: u64) -> bool {
        let read_upto = self.read_upto.as_ref();
        read_upto.is_some_and(|key| time_of(key) <= now_ms)
    }

    /// Caches the next page of the index.
    pub fn read_page(&mut self, step: &Step<'_>) -> Result<(), StoreError> {
        if let Some(after) = &self.read_upto {
            let (entries, read_upto) =
                step.local
                    .newest_keys_after(step.context, after, PAGE_BYTES)?;
            self.entries.extend(entries);
            self.read_upto = read_upto;
        }
        Ok(())
    }

    /// Returns the keys of the next objects that are due at `by_ms`, except those that an earlier call returned.
    pub fn take_soon_due(&mut self, step: &Step<'_>, by_ms: u64) -> Result<Vec<Bytes>, StoreError> {
        if self.entries.len() < ENTRIES_MAX / 2 && self.may_lack_due(by_ms) {
            self.read_page(step)?;
        }
        let mut keys = Vec::new();
        let rest = self
            .entries
            .range((Excluded(self.announced_upto.clone()), Unbounded));
        for entry in rest.take_while(|entry| time_of(entry) <= by_ms) {
            keys.extend(parse_index_key(entry).map(|(_, key)| key));
            self.announced_upto = entry.clone();
        }
        Ok(keys)
    }

    pub fn on_logged(&mut self, record: &Record) {
        for change in record.changes().iter().filter(|it| is_index_key(&it.key)) {
            if change.before.is_some() {
                self.entries.remove(&change.key);
                continue;
            }
            self.added += 1;
            if self.read_upto.as_ref().is_none_or(|end| change.key <= end) {
                self.entries.insert(change.key.clone());
                if self.entries.len() > ENTRIES_MAX {
                    self.entries.pop_last();
                    self.read_upto = self.entries.last().cloned();
                }
            }
        }
    }

    /// Ignores an entry whose object cannot be deleted, so that the entry does not hold up the others.
    pub fn skip(&mut self, entry: &Bytes) {
        self.entries.remove(entry);
    }

    pub fn take_added(&mut self) -> usize {
        std::mem::take(&mut self.added)
    }

    /// Returns a part of what `take_added` took, for the next call.
    pub fn put_back_added(&mut self, count: usize) {
        self.added += count;
    }
}

/// Returns an entry's time, or 0 for the start of the index.
fn time_of(entry: &Bytes) -> u64 {
    parse_index_key(entry).map_or(0, |(at_ms, _)| at_ms)
}
