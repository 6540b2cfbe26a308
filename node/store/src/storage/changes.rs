//! What a round does to the stored keys, in order: for the journal or RocksDB as a batch, and for `deferred` as it is.

use super::keys::{Family, KeyRange};
use super::open::Database;
use bytes::Bytes;
use rocksdb::WriteBatch;
use smallvec::SmallVec;

/// All but the longer keys of objects need no memory of their own.
pub(super) type Key = SmallVec<[u8; 36]>;

/// Values up to this length are copied by [`Changes::packed`].
pub(super) const PACKED_BYTES_MAX: usize = 4 * 1024;

#[derive(Clone, Debug)]
pub(super) enum Change {
    /// `None`: it is deleted.
    Key(Key, Option<Bytes>),
    /// All of these are deleted. They are of one shard.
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

    /// With all short values in one piece of memory. A record may be a small part of a message, and would keep all of it.
    pub fn packed(mut self) -> impl Iterator<Item = (Family, Change)> {
        let mut all = Vec::with_capacity(self.short_values().map(|value| value.len()).sum());
        for value in self.short_values() {
            all.extend_from_slice(value);
        }
        let mut all = Bytes::from(all);
        for value in self.short_values() {
            *value = all.split_to(value.len());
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

/// What an entry of RocksDB's batch takes beside its key and value, at most.
const ENTRY_HEAD_BYTES: usize = 12;

impl Database {
    pub(super) fn batch_of(&self, changes: &Changes) -> WriteBatch {
        let bytes = changes.iter().map(|(_, change)| match change {
            Change::Key(key, value) => key.len() + value.as_ref().map_or(0, Bytes::len),
            Change::Range(range) => range.from.len() + range.to.len(),
        });
        let bytes: usize = bytes.map(|bytes| bytes + ENTRY_HEAD_BYTES).sum();
        let mut out = WriteBatch::with_capacity_bytes(bytes + ENTRY_HEAD_BYTES);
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
