//! A queue of pending writes in batch order, with lookup by key.
//!
//! The newest writes are *recent*: a lookup compares the hashes of their keys one by one. Most writes leave the queue
//! while they are recent, and so never cost an operation on a tree.
//!
//! All older writes are *indexed*. The index stores the offsets of the first and last indexed write of each key, and each
//! indexed write links to the next one of its key. Offsets count from the first write ever queued. Keys whose hashes
//! collide therefore cost at most `RECENT_MAX` comparisons.

use bytes::Bytes;
use std::borrow::Borrow;
use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::Bound;
use understudy_proto::RequestId;

/// Beyond this number, a linear search would cost more than the index.
const RECENT_MAX: usize = 128;
/// The maximum capacity that an empty queue retains.
const CAPACITY_KEPT: usize = 64;

/// A key, or its borrowed form. Both have the same hash.
pub trait Key: Ord {
    fn short_hash(&self) -> u32;
}

impl Key for [u8] {
    fn short_hash(&self) -> u32 {
        xxhash_rust::xxh3::xxh3_64(self) as u32
    }
}

impl Key for Bytes {
    fn short_hash(&self) -> u32 {
        self[..].short_hash()
    }
}

impl Key for RequestId {
    /// The low bits of a client id are random.
    fn short_hash(&self) -> u32 {
        (self.client.0 as u32).rotate_left(16) ^ self.sequence.0 as u32
    }
}

#[derive(Debug)]
pub struct InFlight<K, V> {
    queue: VecDeque<Write<K, V>>,
    /// The hash of each recent write's key, oldest first.
    recent: VecDeque<u32>,
    /// The number of writes removed so far, which is the offset of the queue's front.
    removed: u64,
    /// The offsets of the first and last indexed write of each key.
    offsets: BTreeMap<K, (u64, u64)>,
}

/// The index of a write in the queue. It is valid until any write is removed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Slot(usize);

#[derive(Debug)]
struct Write<K, V> {
    batch: u64,
    key: K,
    value: V,
    /// The offset of the next indexed write of the same key.
    next: Option<u64>,
}

impl<K, V> Default for InFlight<K, V> {
    fn default() -> InFlight<K, V> {
        InFlight {
            queue: VecDeque::new(),
            recent: VecDeque::new(),
            removed: 0,
            offsets: BTreeMap::new(),
        }
    }
}

impl<K: Key + Clone, V> InFlight<K, V> {
    /// Returns the batch and value of the key's oldest write.
    pub fn first<Q: Key + ?Sized>(&self, key: &Q) -> Option<(u64, &V)>
    where
        K: Borrow<Q>,
    {
        self.queue.front()?;
        let at = match self.offsets.get(key) {
            Some((first, _)) => self.slot_of(*first),
            None => self.find_recent(key, key.short_hash())?.next()?,
        };
        Some((self.queue[at].batch, &self.queue[at].value))
    }

    /// Returns the batch and value of the key's newest write.
    pub fn last<Q: Key + ?Sized>(&self, key: &Q) -> Option<(u64, &V)>
    where
        K: Borrow<Q>,
    {
        self.queue.front()?;
        let write = &self.queue[self.find_last(key, key.short_hash())?];
        Some((write.batch, &write.value))
    }

    /// Returns the newest value of each key at or after `key`, in key order.
    pub fn last_from<'a, Q: Key + ?Sized>(
        &'a self,
        key: &Q,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V, Q>
    where
        K: Borrow<Q>,
    {
        let recent = self.queue.range(self.indexed()..).rev();
        let recent = recent.filter(|write| write.key.borrow() >= key);
        let mut recent = Vec::from_iter(recent.map(|write| (&write.key, &write.value)));
        // The sort is stable, so the newest write of each key remains.
        recent.sort_by_key(|(key, _)| *key);
        recent.dedup_by_key(|(key, _)| *key);
        let offsets = self.offsets.range((Bound::Included(key), Bound::Unbounded));
        let indexed = offsets.map(|(key, (_, last))| (key, &self.queue[self.slot_of(*last)].value));
        merge_newer(indexed, recent.into_iter())
    }

    /// Returns the highest key at or below `key`.
    pub fn highest_upto(&self, key: &K) -> Option<&K> {
        let indexed = self.offsets.range::<K, _>(..=key).next_back();
        let recent = self.queue.range(self.indexed()..).map(|write| &write.key);
        let recent = recent.filter(|other| *other <= key);
        recent.chain(indexed.map(|(key, _)| key)).max()
    }

    /// Returns the number of indexed writes.
    fn indexed(&self) -> usize {
        self.queue.len() - self.recent.len()
    }

    /// Converts an offset to a slot in the queue.
    fn slot_of(&self, offset: u64) -> usize {
        (offset - self.removed) as usize
    }

    /// Returns the slots of the key's recent writes, oldest first, or `None` if there is certainly none.
    #[inline]
    fn find_recent<Q: Key + ?Sized>(
        &self,
        key: &Q,
        hash: u32,
    ) -> Option<impl DoubleEndedIterator<Item = usize>>
    where
        K: Borrow<Q>,
    {
        // `contains` compares several hashes in one instruction.
        self.recent.contains(&hash).then(|| {
            let hashes = self.recent.iter().enumerate();
            let slots = hashes
                .filter(move |(_, other)| **other == hash)
                .map(|(at, _)| self.indexed() + at);
            slots.filter(move |at| self.queue[*at].key.borrow() == key)
        })
    }

    fn find_last<Q: Key + ?Sized>(&self, key: &Q, hash: u32) -> Option<usize>
    where
        K: Borrow<Q>,
    {
        let recent = self
            .find_recent(key, hash)
            .and_then(|mut slots| slots.next_back());
        recent.or_else(|| Some(self.slot_of(self.offsets.get(key)?.1)))
    }

    /// Adds a write.
    #[inline]
    pub fn push(&mut self, batch: u64, key: K, value: V) {
        self.push_hashed(batch, key.short_hash(), key, value);
    }

    /// Like `push`. If the batch already writes this key, combines the two values with `merge` instead.
    #[inline]
    pub fn put(&mut self, batch: u64, key: K, value: V, merge: impl FnOnce(&mut V, V)) -> Slot {
        let hash = key.short_hash();
        if self.queue.back().is_some_and(|write| write.batch == batch)
            && let Some(at) = self.find_last(&key, hash)
            && self.queue[at].batch == batch
        {
            merge(&mut self.queue[at].value, value);
            return Slot(at);
        }
        self.push_hashed(batch, hash, key, value);
        Slot(self.queue.len() - 1)
    }

    pub fn at(&self, Slot(at): Slot) -> (&K, &V) {
        (&self.queue[at].key, &self.queue[at].value)
    }

    #[inline]
    fn push_hashed(&mut self, batch: u64, hash: u32, key: K, value: V) {
        let newest = self.queue.back().map_or(0, |write| write.batch);
        assert!(newest <= batch, "batch {batch} comes after {newest}");
        if self.recent.len() == RECENT_MAX {
            self.index_oldest_recent();
        }
        self.recent.push_back(hash);
        self.queue.push_back(Write {
            batch,
            key,
            value,
            next: None,
        });
    }

    fn index_oldest_recent(&mut self) {
        let at = self.indexed();
        let offset = self.removed + at as u64;
        self.recent.pop_front();
        match self.offsets.entry(self.queue[at].key.clone()) {
            Entry::Vacant(offsets) => {
                offsets.insert((offset, offset));
            }
            Entry::Occupied(mut offsets) => {
                let last = std::mem::replace(&mut offsets.get_mut().1, offset);
                self.queue[(last - self.removed) as usize].next = Some(offset);
            }
        }
    }

    /// Removes and returns the oldest write, if it belongs to a batch up to `number`.
    #[inline]
    pub fn pop_upto(&mut self, number: u64) -> Option<(K, V)> {
        self.queue.front().filter(|write| write.batch <= number)?;
        self.unlink_oldest();
        let write = self.queue.pop_front()?;
        self.shrink_if_empty();
        Some((write.key, write.value))
    }

    /// Removes the writes of all batches up to `number`.
    #[inline]
    pub fn drop_upto(&mut self, number: u64) {
        match self.queue.back() {
            None => {}
            Some(newest) if newest.batch <= number => self.clear(),
            Some(_) => while self.pop_upto(number).is_some() {},
        }
    }

    pub fn clear(&mut self) {
        self.queue.clear();
        self.recent.clear();
        if !self.offsets.is_empty() {
            self.offsets.clear();
        }
        self.shrink_if_empty();
    }

    /// Removes the oldest write from `recent` or from the index.
    fn unlink_oldest(&mut self) {
        self.removed += 1;
        let Write { key, next, .. } = &self.queue[0];
        match next {
            _ if self.indexed() == 0 => drop(self.recent.pop_front()),
            Some(next) => {
                self.offsets
                    .get_mut(key)
                    .expect("the key has a later write")
                    .0 = *next
            }
            None => drop(self.offsets.remove(key)),
        }
    }

    fn shrink_if_empty(&mut self) {
        if self.queue.is_empty() && self.queue.capacity() > CAPACITY_KEPT {
            *self = InFlight::default();
        }
    }
}

/// Merges two sequences that are sorted by their unique keys. For a key that both have, `newer` gives the value.
pub fn merge_newer<K: Ord, V>(
    older: impl Iterator<Item = (K, V)>,
    newer: impl Iterator<Item = (K, V)>,
) -> impl Iterator<Item = (K, V)> {
    let (mut older, mut newer) = (older.peekable(), newer.peekable());
    std::iter::from_fn(move || {
        let next_older = older.peek().map(|(key, _)| key);
        let Some(next) = newer.next_if(|(key, _)| next_older.is_none_or(|other| key <= other))
        else {
            return older.next();
        };
        older.next_if(|(key, _)| *key == next.0);
        Some(next)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Many of these keys collide.
    impl Key for u16 {
        fn short_hash(&self) -> u32 {
            u32::from(*self % 50)
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn lookups_agree_with_a_plain_list(
            batches in prop::collection::vec((prop::collection::vec(0..200u16, 0..300), 0..5u64), 1..12)
        ) {
            let (mut writes, mut list) = (InFlight::default(), Vec::<(u64, u16, usize)>::new());
            for (batch, (keys, lag)) in (1..).zip(batches) {
                for (value, key) in keys.into_iter().enumerate() {
                    writes.put(batch, key, value, |known, new| *known = new);
                    list.retain(|it| (it.0, it.1) != (batch, key));
                    list.push((batch, key, value));
                }
                writes.drop_upto(batch.saturating_sub(lag));
                list.retain(|it| it.0 > batch.saturating_sub(lag));
                prop_assert_eq!(writes.queue.len(), list.len());
                let mut newest = BTreeMap::new();
                newest.extend(list.iter().map(|it| (it.1, it.2)));
                for key in 0..200 {
                    let of_key = || list.iter().filter(|it| it.1 == key).map(|it| (it.0, &it.2));
                    prop_assert_eq!(writes.first(&key), of_key().next());
                    prop_assert_eq!(writes.last(&key), of_key().next_back());
                    prop_assert_eq!(writes.highest_upto(&key), newest.range(..=key).next_back().map(|it| it.0));
                    prop_assert!(writes.last_from(&key).eq(newest.range(key..)));
                }
            }
        }
    }

    #[test]
    fn drained_queue_releases_its_memory() {
        let mut writes = InFlight::default();
        for number in 0..10_000u16 {
            writes.push(number.into(), number % 100, 'a');
        }
        while writes.pop_upto(9_999).is_some() {}
        assert!(writes.offsets.is_empty() && writes.queue.capacity() <= CAPACITY_KEPT);
    }
}
