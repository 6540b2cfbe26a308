//! An interval tree, which finds the ranges that contain a key without visiting the others. A single key is a range of
//! one.
//!
//! The tree is ordered by range start, and each node stores the greatest range end in its subtree. Random priorities (a
//! treap) keep the tree shallow for any input.

use bytes::Bytes;
use std::cmp::Ordering;

/// A set of key ranges. The id `T` distinguishes ranges with the same start.
#[derive(Debug)]
pub struct Index<T>(Tree<T>);

type Tree<T> = Option<Box<Node<T>>>;

#[derive(Debug)]
struct Node<T> {
    from: Bytes,
    to: Bytes,
    id: T,
    /// At least the priority of every node below.
    priority: u32,
    /// The greatest `to` in this subtree.
    max_to: Bytes,
    left: Tree<T>,
    right: Tree<T>,
}

impl<T> Default for Index<T> {
    fn default() -> Index<T> {
        Index(None)
    }
}

impl<T: Ord + Copy> Index<T> {
    /// Inserts the half-open range from `from` to `to`.
    pub fn insert(&mut self, (from, to): (Bytes, Bytes), id: T) {
        let (before, after) = split(self.0.take(), &from, id);
        let node = Box::new(Node {
            from,
            max_to: to.clone(),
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

    /// Calls `on_match` once for each range that contains any of the sorted keys.
    pub fn find(&self, keys: &[&[u8]], mut on_match: impl FnMut(T)) {
        find(&self.0, keys, &mut on_match);
    }

    /// Calls `on_match` for each range that overlaps the half-open range.
    pub fn find_overlapping(&self, range: &(Bytes, Bytes), mut on_match: impl FnMut(T)) {
        find_overlapping(&self.0, range, &mut on_match);
    }
}

impl<T: Ord + Copy> Node<T> {
    fn order(&self, from: &[u8], id: T) -> Ordering {
        (&self.from[..], self.id).cmp(&(from, id))
    }

    /// Recomputes `max_to` after a child has changed.
    fn update_max_to(&mut self) {
        let below = self.left.iter().chain(&self.right);
        let max_to = below.map(|node| &node.max_to).fold(&self.to, Ord::max);
        self.max_to = max_to.clone();
    }
}

/// Splits the tree into the nodes that sort before `(from, id)` and the rest.
fn split<T: Ord + Copy>(tree: Tree<T>, from: &[u8], id: T) -> (Tree<T>, Tree<T>) {
    let Some(mut node) = tree else {
        return (None, None);
    };
    if node.order(from, id).is_lt() {
        let (before, after) = split(node.right.take(), from, id);
        node.right = before;
        node.update_max_to();
        (Some(node), after)
    } else {
        let (before, after) = split(node.left.take(), from, id);
        node.left = after;
        node.update_max_to();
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
    top.update_max_to();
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
    node.update_max_to();
}

/// Returns the number of nodes visited.
fn find<T: Copy>(tree: &Tree<T>, keys: &[&[u8]], on_match: &mut impl FnMut(T)) -> usize {
    let starts_before =
        |keys: &[&[u8]], end: &Bytes| keys.first().is_some_and(|key| **key < end[..]);
    let Some(node) = tree
        .as_ref()
        .filter(|node| starts_before(keys, &node.max_to))
    else {
        return 0;
    };
    let visited = 1 + find(&node.left, keys, on_match);
    let keys = &keys[keys.partition_point(|key| **key < node.from[..])..];
    if starts_before(keys, &node.to) {
        on_match(node.id);
    }
    visited + find(&node.right, keys, on_match)
}

fn find_overlapping<T: Copy>(tree: &Tree<T>, range: &(Bytes, Bytes), on_match: &mut impl FnMut(T)) {
    let Some(node) = tree.as_ref().filter(|node| range.0 < node.max_to) else {
        return;
    };
    find_overlapping(&node.left, range, on_match);
    if node.from < range.1 {
        if range.0 < node.to {
            on_match(node.id);
        }
        find_overlapping(&node.right, range, on_match);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u32) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    #[test]
    fn find_matches_a_linear_search() {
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
            let probe = id * 11 % 131;
            let have = all.iter().filter(|(from, _, to)| {
                (*from..*to).contains(&probe) || (*from..*to).contains(&(probe + 9))
            });
            let mut found = Vec::new();
            index.find(&[&key(probe)[..], &key(probe + 9)[..]], |id| found.push(id));
            assert_eq!(found, have.map(|(_, id, _)| *id).collect::<Vec<_>>());
            let have = all
                .iter()
                .filter(|(from, _, to)| *from < probe + 9 && probe < *to);
            found.clear();
            index.find_overlapping(&(key(probe), key(probe + 9)), |id| found.push(id));
            assert_eq!(found, have.map(|(_, id, _)| *id).collect::<Vec<_>>());
        }
    }

    #[test]
    fn find_visits_few_of_ten_thousand_ranges() {
        let mut index = Index::default();
        index.insert((key(0), key(u32::MAX)), 0);
        for id in 1..=10_000 {
            index.insert((key(id * 10), key(id * 10 + 5)), id);
        }
        for id in 1..=10_000 {
            let mut found = Vec::new();
            let visited = find(&index.0, &[&key(id * 10 + 1)[..]], &mut |id| found.push(id));
            assert_eq!(found, [0, id]);
            assert!(visited < 200, "{visited}");
        }
    }
}
