//! Finds the ranges that have a key, without looking at the others. A single key is a range of one.
//!
//! It is a search tree by the ranges' beginnings, in which each node knows how far the ranges below it reach. Random priorities keep it
//! shallow whatever clients ask for (a treap).

use bytes::Bytes;
use std::cmp::Ordering;

/// `T` tells ranges apart that begin with the same key.
#[derive(Debug)]
pub struct Index<T>(Tree<T>);

type Tree<T> = Option<Box<Node<T>>>;

#[derive(Debug)]
struct Node<T> {
    from: Bytes,
    to: Bytes,
    id: T,
    /// At least that of all nodes below.
    priority: u32,
    /// The greatest `to` here and below.
    reach: Bytes,
    left: Tree<T>,
    right: Tree<T>,
}

impl<T> Default for Index<T> {
    fn default() -> Index<T> {
        Index(None)
    }
}

impl<T: Ord + Copy> Index<T> {
    /// From the first key on, and before the second.
    pub fn insert(&mut self, (from, to): (Bytes, Bytes), id: T) {
        let (before, after) = split(self.0.take(), &from, id);
        let node = Box::new(Node {
            from,
            reach: to.clone(),
            to,
            id,
            priority: rand::random(),
            left: None,
            right: None,
        });
        self.0 = join(join(before, Some(node)), after);
    }

    pub fn remove(&mut self, from: &[u8], id: T) {
        remove(&mut self.0, from, id);
    }

    /// Calls `found` for each range that has the key.
    pub fn find(&self, key: &[u8], mut found: impl FnMut(T)) {
        find(&self.0, key, &mut found);
    }
}

impl<T: Ord + Copy> Node<T> {
    fn order(&self, from: &[u8], id: T) -> Ordering {
        (&self.from[..], self.id).cmp(&(from, id))
    }

    /// After something below it changed.
    fn measure(&mut self) {
        let below = self.left.iter().chain(&self.right);
        let reach = below.map(|node| &node.reach).fold(&self.to, Ord::max);
        self.reach = reach.clone();
    }
}

/// What stands before that place, and the rest.
fn split<T: Ord + Copy>(tree: Tree<T>, from: &[u8], id: T) -> (Tree<T>, Tree<T>) {
    let Some(mut node) = tree else {
        return (None, None);
    };
    if node.order(from, id).is_lt() {
        let (before, after) = split(node.right.take(), from, id);
        node.right = before;
        node.measure();
        (Some(node), after)
    } else {
        let (before, after) = split(node.left.take(), from, id);
        node.left = after;
        node.measure();
        (before, Some(node))
    }
}

fn join<T: Ord + Copy>(before: Tree<T>, after: Tree<T>) -> Tree<T> {
    let mut top = match (before, after) {
        (None, other) | (other, None) => return other,
        (Some(mut before), Some(after)) if before.priority >= after.priority => {
            before.right = join(before.right.take(), Some(after));
            before
        }
        (before, Some(mut after)) => {
            after.left = join(before, after.left.take());
            after
        }
    };
    top.measure();
    Some(top)
}

fn remove<T: Ord + Copy>(tree: &mut Tree<T>, from: &[u8], id: T) {
    let Some(node) = tree else {
        return;
    };
    match node.order(from, id) {
        Ordering::Less => remove(&mut node.right, from, id),
        Ordering::Greater => remove(&mut node.left, from, id),
        Ordering::Equal => {
            *tree = join(node.left.take(), node.right.take());
            return;
        }
    }
    node.measure();
}

/// Returns how many nodes it looked at.
fn find<T: Copy>(tree: &Tree<T>, key: &[u8], found: &mut impl FnMut(T)) -> usize {
    let Some(node) = tree.as_ref().filter(|node| *key < node.reach[..]) else {
        return 0;
    };
    let looked_at = 1 + find(&node.left, key, found);
    if *key < node.from[..] {
        return looked_at;
    }
    if *key < node.to[..] {
        found(node.id);
    }
    looked_at + find(&node.right, key, found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u32) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    #[test]
    fn it_finds_what_a_look_at_every_range_finds() {
        let (mut index, mut all) = (Index::default(), Vec::new());
        for id in 0..600_u32 {
            let from = id * 37 % 101;
            let to = from + id * 13 % 29;
            index.insert((key(from), key(to)), id);
            all.push((from, id, to));
            if id % 3 == 2 {
                let (from, id, _) = all.swap_remove(id as usize * 7 % all.len());
                index.remove(&key(from), id);
            }
            all.sort_unstable();
            let asked = id * 11 % 131;
            let have = all
                .iter()
                .filter(|(from, _, to)| (*from..*to).contains(&asked));
            let mut found = Vec::new();
            index.find(&key(asked), |id| found.push(id));
            assert_eq!(found, have.map(|(_, id, _)| *id).collect::<Vec<_>>());
        }
    }

    #[test]
    fn among_ten_thousand_ranges_few_are_looked_at() {
        let mut index = Index::default();
        index.insert((key(0), key(u32::MAX)), 0);
        for id in 1..=10_000 {
            index.insert((key(id * 10), key(id * 10 + 5)), id);
        }
        for id in 1..=10_000 {
            let mut found = Vec::new();
            let looked_at = find(&index.0, &key(id * 10 + 1), &mut |id| found.push(id));
            assert_eq!(found, [0, id]);
            assert!(looked_at < 200, "{looked_at}");
        }
    }
}
