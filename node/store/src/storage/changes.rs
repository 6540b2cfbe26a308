//! The ordered key changes of one round (group commit). They go to the journal or RocksDB as a `WriteBatch`, and
//! unconverted to the write buffer in `deferred`.

use super::keys::{Family, KeyRange};
use super::open::Database;
use bytes::Bytes;
use rocksdb::WriteBatch;
use smallvec::SmallVec;

/// A stored key. Only long object keys need a heap allocation.
pub(super) type Key = SmallVec<[u8; 36]>;

/// Values up to this length are copied by [`Changes::packed`].
pub(super) const PACKED_BYTES_MAX: usize = 4 * 1024;

#[derive(Clone, Debug)]
pub(super) enum Change {
    /// Sets a key, or deletes it if the value is `None`.
    Key(Key, Option<Bytes>),
    /// Deletes a range of keys within one shard.
    Range(Box<KeyRange>),
}

impl Change {
    pub fn first_key(&self) -> &[u8] {
        match self {
            Change::Key(key, _) => key,
            Change::Range(range) => &range.from,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Changes(Vec<(Family, Change)>);

impl Changes {
    pub fn with_capacity(changes: usize) -> Changes {
        Changes(Vec::with_capacity(changes))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `None` deletes the key.
    pub fn set(&mut self, family: Family, key: &[u8], value: Option<Bytes>) {
        let change = Change::Key(Key::from_slice(key), value);
        self.0.push((family, change));
    }

    pub fn put(&mut self, family: Family, key: &[u8], value: Bytes) {
        self.set(family, key, Some(value));
    }

    pub fn delete(&mut self, family: Family, key: &[u8]) {
        self.set(family, key, None);
    }

    pub fn delete_range(&mut self, family: Family, range: KeyRange) {
        self.0.push((family, Change::Range(Box::new(range))));
    }

    pub fn iter(&self) -> impl Iterator<Item = &(Family, Change)> {
        self.0.iter()
    }

    /// Copies all short values into one allocation. A record may be a small slice of a network message, and would keep
    /// the whole message alive.
    pub fn packed(mut self) -> impl Iterator<Item = (Family, Change)> {
        let mut buffer = Vec::with_capacity(self.short_values().map(|value| value.len()).sum());
        for value in self.short_values() {
            buffer.extend_from_slice(value);
        }
        let mut buffer = Bytes::from(buffer);
        for value in self.short_values() {
            *value = buffer.split_to(value.len());
        }
        self.0.into_iter()
    }

    fn short_values(&mut self) -> impl Iterator<Item = &mut Bytes> {
        self.0.iter_mut().filter_map(|(_, change)| match change {
            Change::Key(_, Some(value)) if value.len() <= PACKED_BYTES_MAX => Some(value),
            _ => None,
        })
    }
}

/// The maximum overhead of a `WriteBatch` entry in addition to its key and value.
const ENTRY_OVERHEAD: usize = 12;

impl Database {
    pub(super) fn batch_of(&self, changes: &Changes) -> WriteBatch {
        let bytes = changes.iter().map(|(_, change)| match change {
            Change::Key(key, value) => key.len() + value.as_ref().map_or(0, Bytes::len),
            Change::Range(range) => range.from.len() + range.to.len(),
        });
        let bytes: usize = bytes.map(|bytes| bytes + ENTRY_OVERHEAD).sum();
        let mut out = WriteBatch::with_capacity_bytes(bytes + ENTRY_OVERHEAD);
        let families = Family::ALL.map(|family| self.family(family));
        for (family, change) in changes.iter() {
            let family = families[*family as usize];
            match change {
                Change::Key(key, Some(value)) => out.put_cf(family, key, value),
                Change::Key(key, None) => out.delete_cf(family, key),
                Change::Range(range) => out.delete_range_cf(family, &range.from, &range.to),
            }
        }
        out
    }
}
