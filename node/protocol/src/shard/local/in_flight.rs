//! A queue of the writes in flight to the disk, in batch order, with lookup by key.
//!
//! An index stores the offsets of the first and last write of each key, and each write links to the next write of its
//! key. So an insertion or a removal costs one operation on a small tree. Offsets count from the first write ever
//! queued.

use std::borrow::Borrow;
use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::Bound;

/// The maximum capacity that an empty queue retains.
const CAPACITY_KEPT: usize = 64;

#[derive(Debug)]
pub struct InFlight<K, V> {
    queue: VecDeque<Write<K, V>>,
    /// The number of writes removed so far, which is the offset of the queue's front.
    removed: u64,
    /// The offsets of the first and last write of each key.
    offsets: BTreeMap<K, (u64, u64)>,
}

#[derive(Debug)]
struct Write<K, V> {
    batch: u64,
    key: K,
    value: V,
    /// The offset of the next write of the same key.
    next: Option<u64>,
}

impl<K, V> Default for InFlight<K, V> {
    fn default() -> InFlight<K, V> {
        InFlight {
            queue: VecDeque::new(),
            removed: 0,
            offsets: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone, V> InFlight<K, V> {
    /// Returns the batch and value of the key's oldest write.
    pub fn first<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(u64, &V)>
    where
        K: Borrow<Q>,
    {
        self.offsets.get(key).map(|(first, _)| self.at(*first))
    }

    /// Returns the batch and value of the key's newest write.
    pub fn last<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(u64, &V)>
    where
        K: Borrow<Q>,
    {
        self.offsets.get(key).map(|(_, last)| self.at(*last))
    }

    /// Returns the newest value of each key at or after `key`.
    pub fn last_from<'a, Q: Ord + ?Sized>(
        &'a self,
        key: &Q,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V, Q>
    where
        K: Borrow<Q>,
    {
        let offsets = self.offsets.range((Bound::Included(key), Bound::Unbounded));
        offsets.map(|(key, (_, last))| (key, self.at(*last).1))
    }

    /// Returns the highest key at or below `key`.
    pub fn highest_upto(&self, key: &K) -> Option<&K> {
        let mut upto = self.offsets.range::<K, _>(..=key);
        upto.next_back().map(|(key, _)| key)
    }

    fn at(&self, offset: u64) -> (u64, &V) {
        let write = &self.queue[(offset - self.removed) as usize];
        (write.batch, &write.value)
    }

    /// Adds a write. If the batch already writes this key, combines the two values with `merge`.
    pub fn put(&mut self, batch: u64, key: K, value: V, merge: impl FnOnce(&mut V, V)) {
        let newest = self.queue.back().map_or(0, |write| write.batch);
        assert!(newest <= batch, "batch {batch} comes after {newest}");
        let offset = self.removed + self.queue.len() as u64;
        match self.offsets.entry(key.clone()) {
            Entry::Vacant(offsets) => {
                offsets.insert((offset, offset));
            }
            Entry::Occupied(mut offsets) => {
                let (_, last) = offsets.get_mut();
                let existing = &mut self.queue[(*last - self.removed) as usize];
                if existing.batch == batch {
                    return merge(&mut existing.value, value);
                }
                existing.next = Some(offset);
                *last = offset;
            }
        }
        self.queue.push_back(Write {
            batch,
            key,
            value,
            next: None,
        });
    }

    /// Removes the writes of all batches up to `number`, which are now durable.
    pub fn on_persisted(&mut self, number: u64) {
        let is_durable = |write: &Write<K, V>| write.batch <= number;
        while self.queue.front().is_some_and(is_durable) {
            let write = self.queue.pop_front().expect("the queue is not empty");
            self.removed += 1;
            match write.next {
                Some(next) => {
                    let offsets = self.offsets.get_mut(&write.key);
                    offsets.expect("the key has a later write").0 = next;
                }
                None => {
                    self.offsets.remove(&write.key);
                }
            }
        }
        if self.queue.is_empty() && self.queue.capacity() > CAPACITY_KEPT {
            self.queue = VecDeque::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_and_last_write_of_a_key_are_kept_until_durable() {
        let mut writes = InFlight::default();
        let replace = |known: &mut char, new: char| *known = new;
        writes.put(1, "x", 'a', replace);
        writes.put(1, "y", 'b', replace);
        writes.put(2, "x", 'c', replace);
        writes.put(2, "x", 'd', replace);
        writes.put(4, "x", 'e', replace);
        assert_eq!(
            (writes.first("x"), writes.last("x")),
            (Some((1, &'a')), Some((4, &'e')))
        );
        writes.on_persisted(1);
        assert_eq!(
            (writes.first("x"), writes.last("x")),
            (Some((2, &'d')), Some((4, &'e')))
        );
        assert_eq!(writes.first("y"), None);
        writes.on_persisted(3);
        assert_eq!(
            (writes.first("x"), writes.last("x")),
            (Some((4, &'e')), Some((4, &'e')))
        );
        writes.on_persisted(4);
        assert_eq!(writes.last("x"), None);
        writes.put(5, "y", 'f', replace);
        assert_eq!(writes.last("y"), Some((5, &'f')));
    }

    #[test]
    fn drained_queue_releases_its_memory() {
        let mut writes = InFlight::default();
        for number in 0..10_000 {
            writes.put(number, number % 100, 'a', |known, new| *known = new);
        }
        writes.on_persisted(9_999);
        assert!(writes.offsets.is_empty() && writes.queue.capacity() <= CAPACITY_KEPT);
    }
}
