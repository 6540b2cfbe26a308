//! The facts about later writes that the objects do not show, keyed by 64-bit hashes.
//!
//! A request counts by what it asked for. A deletion may find nothing only because the write that created the object was
//! cut off, and that write must not be applied afterwards. The same holds for a removed component and for an expiry time.

use crate::object::Value;
use crate::outcome::Outcome;
use crate::record::change::{Change, ComponentChange, ObjectChange};
use crate::record::{Body, Record, RequestBody};
use crate::request::{Op, Precondition};
use crate::ttl;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::LogPosition;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The maximum number of marks, about 6 MB. On overflow, the most frequent kind loses its older half.
const MARKS_MAX: usize = 131_072;

/// The start of a reserved key that stands for a deleted prefix. The prefix follows.
const PREFIX_MARKER: &[u8] = &[0xff, 0xff, b'r'];

/// Returns a condition that always holds, and shows in a record which prefix its request deleted.
pub fn prefix_marker(prefix: &[u8]) -> Precondition {
    Precondition::Absent {
        key: [PREFIX_MARKER, prefix].concat().into(),
        absent: true,
    }
}

/// The kind of a mark. The first five are effects, and have a position in this log. The others are requests that found
/// nothing to change, and have the position at which they first ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mark {
    /// A component was removed, perhaps the object's last one.
    Deleted,
    /// The object expired. The position is that of its last write.
    Expired,
    /// A put or a delete removed components or a counter.
    Replaced,
    /// Another operation removed or reset the component.
    ComponentRemoved,
    /// The object's expiry time was made earlier.
    Shortened,
    WantsNoObject,
    WantsNoPrefix,
    WantsNoComponent,
    WantsNoExpiry,
    WantsOwnExpiry,
    WantsAnyExpiry,
}

/// The history that would answer a query is no longer kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unknown;

#[derive(Debug, Default)]
struct OfKind {
    /// The newest position, and for `Shortened` the earliest expiry time.
    last: BTreeMap<u64, (LogPosition, u64)>,
    /// Marks up to this position may have been dropped.
    dropped_upto: LogPosition,
}

#[derive(Debug, Default)]
pub struct Marks {
    kinds: BTreeMap<Mark, OfKind>,
    prefix_lengths: BTreeSet<usize>,
}

impl Marks {
    /// Adds a record. Records may be added in any order.
    pub fn add(&mut self, record: &Record) {
        match &record.body {
            Body::Request(body) if record.is_expiry_of_objects() => {
                for change in objects(body) {
                    let written = change.before.map_or(LogPosition::ZERO, |last| last.pair);
                    self.insert(Mark::Expired, &change.key, b"", written);
                }
            }
            Body::Request(body) if matches!(body.outcome, Outcome::Applied(_)) => {
                self.add_request(body, record.position)
            }
            _ => {}
        }
        self.enforce_limit(MARKS_MAX);
    }

    pub fn add_request(&mut self, body: &RequestBody, position: LogPosition) {
        let replaces = |op: &&Op| matches!(op, Op::Put { .. } | Op::Delete { .. });
        let replaced: BTreeSet<_> = body.ops.iter().filter(replaces).map(Op::key).collect();
        for change in objects(body) {
            self.add_effects(change, replaced.contains(&change.key), position);
        }
        let ran = body.ran_at(position);
        for op in &body.ops {
            if let Some((mark, name)) = body
                .change(op.key())
                .and_then(|change| unmet_wish(op, change))
            {
                self.insert(mark, op.key(), name, ran);
            }
        }
        if let Some(prefix) = body
            .preconditions
            .last()
            .and_then(|it| it.key().strip_prefix(PREFIX_MARKER))
        {
            self.prefix_lengths.insert(prefix.len());
            self.insert(Mark::WantsNoPrefix, prefix, b"", ran);
        }
    }

    fn add_effects(&mut self, change: &ObjectChange, is_replaced: bool, position: LogPosition) {
        let key = &change.key;
        for ComponentChange { name, change } in change.visible_components() {
            let Change::Set { old, new } = change else {
                continue;
            };
            if new.is_none() {
                self.insert(Mark::Deleted, key, b"", position);
            }
            if new.is_none() || matches!(old, Some((Value::Counter(_), _))) {
                match is_replaced {
                    true => self.insert(Mark::Replaced, key, b"", position),
                    false => self.insert(Mark::ComponentRemoved, key, name, position),
                };
            }
        }
        if let (old, Some(new)) = change.expiry()
            && change.before.is_some()
            && old.is_none_or(|old| new < old)
        {
            let earliest_ms = self.insert(Mark::Shortened, key, b"", position);
            *earliest_ms = new.min(*earliest_ms);
        }
    }

    fn insert(&mut self, mark: Mark, key: &[u8], name: &[u8], position: LogPosition) -> &mut u64 {
        let kind = self.kinds.entry(mark).or_default();
        let (last, time_ms) = kind
            .last
            .entry(hash(key, name))
            .or_insert((position, u64::MAX));
        *last = position.max(*last);
        time_ms
    }

    fn enforce_limit(&mut self, limit: usize) {
        while self.kinds.values().map(|it| it.last.len()).sum::<usize>() > limit
            && let Some(kind) = self.kinds.values_mut().max_by_key(|it| it.last.len())
        {
            let mut positions: Vec<_> = kind.last.values().map(|(at, _)| *at).collect();
            let median = *positions.select_nth_unstable(kind.last.len() / 2).1;
            kind.dropped_upto = kind.dropped_upto.max(median);
            kind.last.retain(|_, (at, _)| *at > median);
        }
    }

    /// Checks that no mark of this kind after the position was dropped.
    pub fn check_complete(&self, mark: Mark, after: LogPosition) -> Result<(), Unknown> {
        let is_complete = self
            .kinds
            .get(&mark)
            .is_none_or(|it| it.dropped_upto <= after);
        is_complete.then_some(()).ok_or(Unknown)
    }

    /// Returns the newest mark that is still kept. `name` is empty unless the mark is about a component.
    pub fn last(&self, mark: Mark, key: &[u8], name: &[u8]) -> Option<LogPosition> {
        let kind = &self.kinds.get(&mark)?.last;
        let find = |key| Some(kind.get(&hash(key, name))?.0);
        match mark {
            Mark::WantsNoPrefix => self
                .prefix_lengths
                .range(..=key.len())
                .filter_map(|it| find(&key[..*it]))
                .max(),
            _ => find(key),
        }
    }

    pub fn last_after(
        &self,
        mark: Mark,
        key: &[u8],
        name: &[u8],
        after: LogPosition,
    ) -> Result<Option<LogPosition>, Unknown> {
        let last = self.last(mark, key, name).filter(|last| *last > after);
        self.check_complete(mark, last.unwrap_or(after))
            .map(|()| last)
    }

    /// Returns the earliest expiry time to which a write shortened the object's life.
    pub fn shortened_to_ms(&self, key: &[u8]) -> Option<u64> {
        Some(
            self.kinds
                .get(&Mark::Shortened)?
                .last
                .get(&hash(key, b""))?
                .1,
        )
    }
}

/// Returns the mark and the component of an operation that did not find its target in the stored object.
fn unmet_wish<'a>(op: &'a Op, change: &ObjectChange) -> Option<(Mark, &'a [u8])> {
    let (seen, _) = change.expiry();
    let lists_time = change.visible_components().len() < change.components.len();
    let mark = match op {
        Op::Delete { .. } if change.before.is_none() => Mark::WantsNoObject,
        Op::RemoveComponent { name, .. } => {
            let was_there = matches!(
                change.component(name),
                Some(Change::Set { old: Some(_), .. })
            );
            return (!was_there).then_some((Mark::WantsNoComponent, name));
        }
        Op::Expire {
            only_if_unset: true,
            ..
        } if !lists_time || seen.is_some() => Mark::WantsAnyExpiry,
        Op::Expire { at_ms: 0, .. } if !lists_time => Mark::WantsNoExpiry,
        Op::Expire { .. } if !lists_time => Mark::WantsOwnExpiry,
        _ => return None,
    };
    Some((mark, b""))
}

fn objects(body: &RequestBody) -> impl Iterator<Item = &ObjectChange> {
    body.changes.iter().filter(|it| !ttl::is_index_key(&it.key))
}

fn hash(key: &[u8], name: &[u8]) -> u64 {
    xxh3_64_with_seed(name, xxh3_64(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overflow_makes_only_the_old_marks_of_one_kind_unknown() {
        let (mut marks, at) = (Marks::default(), |version| LogPosition::new(1, version));
        marks.insert(Mark::Deleted, b"k", b"", at(1));
        for version in 1..=10_u8 {
            marks.insert(Mark::Expired, &[version], b"", at(version.into()));
        }
        marks.enforce_limit(10);
        let find = |mark, key: &[u8], after| marks.last_after(mark, key, b"", at(after));
        assert_eq!(find(Mark::Deleted, b"k", 0), Ok(Some(at(1))));
        assert_eq!(find(Mark::Expired, &[2], 0), Err(Unknown));
        assert_eq!(find(Mark::Expired, &[2], 6), Ok(None));
        assert_eq!(find(Mark::Expired, &[9], 0), Ok(Some(at(9))));
    }
}
