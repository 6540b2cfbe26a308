//! The deferred changes of one shard in one column family other than the log, sorted by key.

use crate::storage::changes::{self, Change, Encoded, Entry};
use crate::storage::keys::{Key, KeyRange};
use bytes::Bytes;
use std::collections::{BTreeMap, btree_map};
use std::ops::Bound;
use understudy_protocol::codec::Malformed;
use understudy_protocol::object::{LastWrite, Object};

/// The value of a key.
#[derive(Clone, Debug)]
pub(in crate::storage) enum Value {
    Stored(Bytes),
    /// The record of a plain put, which stands for the object after it.
    Put(Bytes),
}

impl Value {
    /// Returns the stored form, which may be built in `scratch`.
    pub fn stored<'a>(&'a self, scratch: &'a mut Vec<u8>) -> &'a [u8] {
        match self {
            Value::Stored(bytes) => bytes,
            Value::Put(record) => {
                scratch.clear();
                changes::view_of(record).encode_object(scratch);
                scratch
            }
        }
    }

    pub fn into_stored(self) -> Bytes {
        match self {
            Value::Stored(bytes) => bytes,
            Value::Put(_) => Bytes::copy_from_slice(self.stored(&mut Vec::new())),
        }
    }

    pub fn into_object(self) -> Result<Object, Malformed> {
        match self {
            Value::Stored(bytes) => Object::decode(bytes),
            Value::Put(record) => {
                let put = changes::view_of(&record);
                let (pair, request) = (put.position, put.id);
                let value = record.slice_ref(put.value);
                Ok(Object::plain(value, LastWrite { pair, request }))
            }
        }
    }

    /// Returns a copy that does not keep the value's round alive.
    pub fn copied(&self) -> Value {
        match self {
            Value::Stored(bytes) => Value::Stored(Bytes::copy_from_slice(bytes)),
            Value::Put(record) => Value::Put(Bytes::copy_from_slice(record)),
        }
    }
}

/// The last change of a key, which hides the key's value in older layers and in RocksDB.
pub(in crate::storage) enum Written<V> {
    Value(V),
    Deleted,
}

impl<V> Written<V> {
    pub fn value(self) -> Option<V> {
        match self {
            Written::Value(value) => Some(value),
            Written::Deleted => None,
        }
    }
}

impl<V> From<Option<V>> for Written<V> {
    fn from(value: Option<V>) -> Written<V> {
        value.map_or(Written::Deleted, Written::Value)
    }
}

/// The value of each patched object after its newest patch.
pub(super) type Patched = BTreeMap<Key, Bytes>;

/// Sorted changes that override older data.
#[derive(Clone, Debug, Default)]
pub(in crate::storage) struct Sorted {
    /// The changed keys; `None` is a deletion. All are newer than the ranges in `deleted`.
    keys: BTreeMap<Key, Option<Value>>,
    /// The deleted ranges, which do not overlap.
    deleted: Vec<KeyRange>,
}

pub(in crate::storage) type Entries<'a> = btree_map::Range<'a, Key, Option<Value>>;

impl Sorted {
    /// A patch gives its object the value after the newest patch. That is right once all changes have been applied.
    pub(super) fn apply(&mut self, round: &Encoded, entry: &Entry<'_>, patched: &Patched) {
        let shared = |part| round.bytes().slice_ref(part);
        let (key, value) = match entry.change() {
            Change::Key(key, value) => (Key::from(key), value.map(shared).map(Value::Stored)),
            Change::Patch(key, _) => (Key::from(key), Some(Value::Stored(patched[key].clone()))),
            Change::Put(put) => (
                put.object_key(entry.shard),
                Some(Value::Put(shared(put.record))),
            ),
            _ => return self.delete(entry.deleted_range().expect("it deletes a range")),
        };
        self.keys.insert(key, value);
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

    /// Returns the last change of a key, or `None` if the key is unchanged.
    pub fn get(&self, key: &[u8]) -> Option<Written<&Value>> {
        match self.keys.get(key) {
            Some(value) => Some(value.as_ref().into()),
            None => self.covering_range(key).map(|_| Written::Deleted),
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
