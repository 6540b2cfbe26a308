//! Small sets for the search: the placed calls as bits, and the number of used unknown calls of each kind.

use smallvec::SmallVec;

pub type Bits = SmallVec<u64, 2>;

/// The used unknown calls as (kind, count), sorted by kind.
pub type Used = SmallVec<(u32, u32), 2>;

pub fn is_set(bits: &Bits, at: usize) -> bool {
    bits[at / 64] >> (at % 64) & 1 == 1
}

pub fn set(bits: &mut Bits, at: usize) {
    bits[at / 64] |= 1 << (at % 64);
}

pub fn clear(bits: &mut Bits, at: usize) {
    bits[at / 64] &= !(1 << (at % 64));
}

pub fn used(used: &Used, kind: u32) -> u32 {
    used.iter().find(|(k, _)| *k == kind).map_or(0, |(_, n)| *n)
}

pub fn use_up(used: &mut Used, kind: u32) {
    match used.binary_search_by_key(&kind, |(k, _)| *k) {
        Ok(at) => used[at].1 += 1,
        Err(at) => used.insert(at, (kind, 1)),
    }
}

/// Returns whether `less` is a sub-multiset of `more`.
pub fn is_within(less: &Used, more: &Used) -> bool {
    less.iter().all(|(kind, n)| used(more, *kind) >= *n)
}

/// Returns the bytes that the vector has on the heap.
pub fn heap<T, const N: usize>(vector: &SmallVec<T, N>) -> usize {
    if vector.spilled() {
        vector.capacity() * size_of::<T>()
    } else {
        0
    }
}
