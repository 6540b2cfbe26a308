//! A copy-on-write sorted map, whose clones share unchanged leaves. A subscriber uses it to hold both the state in use
//! and the newest state, and to give the application snapshots without copying each object.

use bytes::Bytes;
use std::cmp::Ordering;
use std::sync::Arc;

/// A leaf with more entries is split. A change copies one leaf and the list of leaves.
const LEAF_MAX: usize = 256;

/// Sorted by key, and never empty.
type Leaf<V> = Vec<(Bytes, V)>;

/// A sorted map from keys to values that is cheap to clone.
#[derive(Debug)]
pub struct Contents<V> {
    leaves: Arc<Vec<Arc<Leaf<V>>>>,
    length: usize,
}

impl<V> Clone for Contents<V> {
    fn clone(&self) -> Contents<V> {
        Contents {
            leaves: self.leaves.clone(),
            length: self.length,
        }
    }
}

impl<V> Default for Contents<V> {
    fn default() -> Contents<V> {
        Contents {
            leaves: Arc::default(),
            length: 0,
        }
    }
}

impl<V: PartialEq> PartialEq for Contents<V> {
    fn eq(&self, other: &Contents<V>) -> bool {
        self.length == other.length && self.iter().eq(other.iter())
    }
}

impl<V> Contents<V> {
    pub fn len(&self) -> usize {
        self.length
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Whether one map is a clone of the other and neither has changed since. The entries are not compared.
    pub fn is_copy_of(&self, other: &Contents<V>) -> bool {
        Arc::ptr_eq(&self.leaves, &other.leaves)
    }

    /// Iterates over the entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &V)> {
        let entries = self.leaves.iter().flat_map(|leaf| leaf.iter());
        entries.map(|(key, value)| (key, value))
    }

    /// Iterates over the entries with this key prefix, in key order.
    pub fn starting_with<'a>(
        &'a self,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = (&'a Bytes, &'a V)> {
        let leaves = self.leaves[self.leaf_of(prefix)..].iter();
        let entries = leaves.flat_map(|leaf| leaf.iter());
        let entries = entries.skip_while(move |(key, _)| key[..] < *prefix);
        let within = entries.take_while(move |(key, _)| key.starts_with(prefix));
        within.map(|(key, value)| (key, value))
    }

    pub fn get(&self, key: &[u8]) -> Option<&V> {
        let leaf = self.leaves.get(self.leaf_of(key))?;
        let at = leaf
            .binary_search_by(|(other, _)| other[..].cmp(key))
            .ok()?;
        Some(&leaf[at].1)
    }

    /// Returns the index of the leaf that has the key, or would have it.
    fn leaf_of(&self, key: &[u8]) -> usize {
        let upto = self.leaves.partition_point(|leaf| leaf[0].0[..] <= *key);
        upto.saturating_sub(1)
    }
}

impl<V: Clone> Contents<V> {
    pub fn insert(&mut self, key: Bytes, value: V) {
        let at = self.leaf_of(&key);
        let leaves = Arc::make_mut(&mut self.leaves);
        let Some(leaf) = leaves.get_mut(at) else {
            leaves.push(Arc::new(vec![(key, value)]));
            self.length = 1;
            return;
        };
        let leaf = Arc::make_mut(leaf);
        match leaf.binary_search_by(|(other, _)| other.cmp(&key)) {
            Ok(found) => leaf[found].1 = value,
            Err(index) => {
                leaf.insert(index, (key, value));
                self.length += 1;
            }
        }
        if leaf.len() > LEAF_MAX {
            let upper = leaf.split_off(LEAF_MAX / 2);
            leaves.insert(at + 1, Arc::new(upper));
        }
    }

    /// Removes a key. Returns false if it was absent.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        if self.get(key).is_none() {
            return false;
        }
        let at = self.leaf_of(key);
        let leaves = Arc::make_mut(&mut self.leaves);
        let leaf = Arc::make_mut(&mut leaves[at]);
        leaf.retain(|(other, _)| other[..] != *key);
        if leaf.is_empty() {
            leaves.remove(at);
        }
        self.length -= 1;
        true
    }
}

impl<V: Clone> Contents<V> {
    /// Returns the changes from `before` to this map in key order, with `None` for a removed key. Skips shared leaves.
    pub fn changes_from(
        &self,
        before: &Contents<V>,
        same: impl Fn(&V, &V) -> bool,
    ) -> Vec<(Bytes, Option<V>)> {
        let (mut old, mut new) = (Cursor::first(before), Cursor::first(self));
        let mut changes = Vec::new();
        loop {
            if old.at_shared_leaf(&new) {
                old.leaf += 1;
                new.leaf += 1;
                continue;
            }
            let order = match (old.entry(), new.entry()) {
                (None, None) => return changes,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((old, _)), Some((new, _))) => old.cmp(new),
            };
            match (order, old.entry(), new.entry()) {
                (Ordering::Less, Some((key, _)), _) => changes.push((key.clone(), None)),
                (Ordering::Equal, Some((_, old)), Some((_, new))) if same(old, new) => {}
                (_, _, Some((key, value))) => changes.push((key.clone(), Some(value.clone()))),
                _ => unreachable!("one of them has an entry"),
            }
            if order.is_le() {
                old.step();
            }
            if order.is_ge() {
                new.step();
            }
        }
    }
}

/// An iteration position in a map.
struct Cursor<'a, V> {
    leaves: &'a [Arc<Leaf<V>>],
    leaf: usize,
    entry: usize,
}

impl<'a, V> Cursor<'a, V> {
    fn first(contents: &'a Contents<V>) -> Cursor<'a, V> {
        Cursor {
            leaves: &contents.leaves,
            leaf: 0,
            entry: 0,
        }
    }

    fn entry(&self) -> Option<&'a (Bytes, V)> {
        self.leaves.get(self.leaf)?.get(self.entry)
    }

    fn step(&mut self) {
        self.entry += 1;
        if self.entry >= self.leaves[self.leaf].len() {
            (self.leaf, self.entry) = (self.leaf + 1, 0);
        }
    }

    /// Whether both cursors are at the start of the same shared leaf.
    fn at_shared_leaf(&self, other: &Cursor<'_, V>) -> bool {
        let leaves = (self.leaves.get(self.leaf), other.leaves.get(other.leaf));
        let (Some(one), Some(another)) = leaves else {
            return false;
        };
        self.entry == 0 && other.entry == 0 && Arc::ptr_eq(one, another)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    /// Returns the next number of a deterministic pseudo-random sequence.
    fn next(state: &mut u64) -> u64 {
        *state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        *state >> 33
    }

    #[test]
    fn contents_match_a_btree_map_and_clones_are_snapshots() {
        let (mut contents, mut plain, mut state) = (Contents::default(), BTreeMap::new(), 7);
        let mut copies = Vec::new();
        for step in 0..20_000_u64 {
            let key = Bytes::from(format!("{:04}", next(&mut state) % 3_000));
            if next(&mut state).is_multiple_of(3) {
                let there = plain.remove(&key).is_some();
                assert_eq!(contents.remove(&key), there);
            } else {
                contents.insert(key.clone(), step);
                plain.insert(key, step);
            }
            if step % 4_000 == 0 {
                copies.push((contents.clone(), plain.clone()));
            }
        }
        copies.push((contents, plain));
        for (from, to) in [(0, 1), (1, 0), (2, 4), (3, 3)] {
            let ((before, old), (after, new)) = (&copies[from], &copies[to]);
            let mut changed = before.clone();
            let changes = after.changes_from(before, |one, other| one == other);
            assert!(changes.is_sorted_by_key(|(key, _)| key.clone()));
            let differ = |key: &&Bytes| old.get(*key) != new.get(*key);
            let keys = old
                .keys()
                .chain(new.keys().filter(|key| !old.contains_key(*key)));
            assert_eq!(changes.len(), keys.filter(differ).count());
            for (key, value) in changes {
                match value {
                    Some(value) => changed.insert(key, value),
                    None => assert!(changed.remove(&key)),
                }
            }
            assert!(changed == *after);
        }
        for (contents, plain) in &copies {
            assert_eq!(contents.len(), plain.len());
            assert!(contents.iter().eq(plain.iter()));
            for prefix in ["", "1", "17", "299", "9"] {
                let expected = plain
                    .iter()
                    .filter(|(key, _)| key.starts_with(prefix.as_bytes()));
                assert!(
                    contents.starting_with(prefix.as_bytes()).eq(expected),
                    "{prefix}"
                );
            }
            assert!(
                plain
                    .iter()
                    .all(|(key, value)| contents.get(key) == Some(value))
            );
        }
        assert_eq!(Contents::<u8>::default().get(b"x"), None);
        assert_eq!(Contents::<u8>::default().starting_with(b"x").count(), 0);
    }
}
