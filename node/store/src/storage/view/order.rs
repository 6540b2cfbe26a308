//! The direction of a range read, and the iterator steps that depend on it.

use crate::storage::keys::KeyRange;
use rocksdb::DBRawIterator;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::storage) enum Order {
    Ascending,
    Descending,
}

impl Order {
    pub(super) fn next<T>(self, items: &mut impl DoubleEndedIterator<Item = T>) -> Option<T> {
        match self {
            Order::Ascending => items.next(),
            Order::Descending => items.next_back(),
        }
    }

    /// Returns the part of `rest` before a gap that overlaps it, and leaves the part after the gap.
    pub(super) fn take_until(self, rest: &mut KeyRange, gap: Option<&KeyRange>) -> KeyRange {
        let mut part = rest.clone();
        match (self, gap.cloned()) {
            (_, None) => {}
            (Order::Ascending, Some(gap)) => (part.to, rest.from) = (gap.from, gap.to),
            (Order::Descending, Some(gap)) => (part.from, rest.to) = (gap.to, gap.from),
        }
        part
    }

    pub(super) fn nearest<'a>(self, keys: impl Iterator<Item = &'a [u8]>) -> Option<&'a [u8]> {
        match self {
            Order::Ascending => keys.min(),
            Order::Descending => keys.max(),
        }
    }

    /// Whether a scan of `range` in this order starts inside `other`.
    pub(super) fn begins_in(self, range: &KeyRange, other: &KeyRange) -> bool {
        match self {
            Order::Ascending => other.from <= range.from && range.from < other.to,
            Order::Descending => other.from < range.to && range.to <= other.to,
        }
    }

    pub(super) fn begin(self, stored: &mut DBRawIterator<'_>) {
        match self {
            Order::Ascending => stored.seek_to_first(),
            Order::Descending => stored.seek_to_last(),
        }
    }

    pub(super) fn step(self, stored: &mut DBRawIterator<'_>) {
        match self {
            Order::Ascending => stored.next(),
            Order::Descending => stored.prev(),
        }
    }

    pub(super) fn skip_range(self, stored: &mut DBRawIterator<'_>, range: &KeyRange) {
        match self {
            Order::Ascending => stored.seek(&range.to),
            Order::Descending => {
                stored.seek_for_prev(&range.from);
                if stored.key() == Some(&range.from[..]) {
                    stored.prev();
                }
            }
        }
    }
}
