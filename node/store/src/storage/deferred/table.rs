//! The changes of one shard in one layer of the deferred buffer, and the indexes that find them.
//!
//! The layer owns the bytes: a list of encoded group commits, which every method gets as `rounds`. A table stores only
//! the location of each change in them, so a write costs one push.
//!
//! There are three kinds of index over the locations: a hash map for reads of one key, a sorted map for range reads and
//! for the bulk write to RocksDB, and the logs by version. Each index catches up with the list when it is used. So a
//! secondary, which rarely reads, builds nothing before the bulk write.

use super::log::Logs;
use super::sorted::{Patched, Sorted, Value, Written};
use crate::storage::changes::{Change, Encoded, Entry};
use crate::storage::keys::{Family, Key};
use crate::storage::patch;
use rustc_hash::FxHashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The number of changes that are sorted in one step. They take less than a millisecond.
const STEP: usize = 2_048;
/// This many patches of an object fill a layer like one copy of it. That bounds the bytes that a replay has to copy.
const PATCHES_PER_COPY: usize = 64;
const FAMILIES: usize = Family::ALL.len();

#[derive(Debug)]
pub(super) struct Table {
    locations: Vec<Location>,
    /// The families that have changes, one bit each.
    families: u8,
    /// Random, so that clients cannot choose keys whose hashes collide.
    seed: u64,
    hashed: [Hashed; FAMILIES],
    sorted: SortedIndexes,
    patched: Patched,
}

/// The location of a change in the layer's group commits.
#[derive(Clone, Copy, Debug)]
struct Location {
    /// The index of the group commit.
    round: u32,
    /// The offset in its bytes.
    offset: u32,
    /// The families that the change affects, one bit each.
    families: u8,
}

#[derive(Debug, Default)]
struct Hashed {
    /// The number of locations that the index covers.
    covered: usize,
    /// The last change of any key with this hash, as an index into the locations.
    last: FxHashMap<u64, u32>,
    /// True if a range was deleted, which only the sorted map can express.
    has_range: bool,
}

/// Views share these indexes, so catching up clones an index while a view has it.
#[derive(Debug, Default)]
pub(super) struct SortedIndexes {
    covered: [usize; FAMILIES],
    keys: [Option<Arc<Sorted>>; FAMILIES],
    logs: Option<Arc<Logs>>,
}

fn bit(family: Family) -> u8 {
    1 << family as u8
}

impl Location {
    #[inline]
    fn entry(self, rounds: &[Encoded]) -> (&Encoded, Entry<'_>) {
        let round = &rounds[self.round as usize];
        (round, round.entry(self.offset as usize))
    }
}

impl Table {
    pub fn new() -> Table {
        Table {
            locations: Vec::new(),
            families: 0,
            seed: RandomState::new().hash_one(()),
            hashed: Default::default(),
            sorted: SortedIndexes::default(),
            patched: Patched::new(),
        }
    }

    /// Adds a change from the layer's round with this index.
    #[inline]
    pub fn append(&mut self, round: usize, entry: &Entry<'_>) {
        let families = match entry.is_plain_put() {
            true => bit(Family::Log) | bit(Family::Objects),
            false => bit(entry.family),
        };
        self.families |= families;
        // The length of a journal frame has 32 bits.
        self.locations.push(Location {
            round: round as u32,
            offset: entry.offset as u32,
            families,
        });
    }

    /// Computes the object of a patch that is about to be appended. Returns the bytes that this adds to the layer, or `None`
    /// if the table lacks the patch's base.
    pub fn patch(&mut self, rounds: &[Encoded], key: &[u8], patch: &[u8]) -> Option<usize> {
        let base = self
            .get(rounds, Family::Objects, key)?
            .value()?
            .into_stored();
        let object = patch::apply(&base, patch)?;
        let bytes = object.len();
        let old = self.patched.insert(Key::from(key), object);
        // The sorted index may keep an earlier value.
        Some(2 * bytes.saturating_sub(old.map_or(0, |old| old.len())) + bytes / PATCHES_PER_COPY)
    }

    pub fn changes(&self) -> usize {
        self.locations.len()
    }

    pub fn families(&self) -> impl Iterator<Item = Family> + use<> {
        let families = self.families;
        let all = Family::ALL.into_iter();
        all.filter(move |family| families & bit(*family) != 0)
    }

    pub fn since<'a>(
        &self,
        rounds: &'a [Encoded],
        count: usize,
    ) -> impl Iterator<Item = Entry<'a>> {
        let locations = self.locations[count..].iter();
        locations.map(|location| location.entry(rounds).1)
    }

    /// Returns the last change of a key, or `None` if the table has none.
    pub fn get(
        &mut self,
        rounds: &[Encoded],
        family: Family,
        key: &[u8],
    ) -> Option<Written<Value>> {
        if self.families & bit(family) == 0 {
            return None;
        }
        self.hash(rounds, family);
        let hashed = &self.hashed[family as usize];
        if !hashed.has_range {
            let at = *hashed.last.get(&xxh3_64_with_seed(key, self.seed))?;
            let (round, entry) = self.locations[at as usize].entry(rounds);
            match entry.change() {
                Change::Key(found, value) if found == key => {
                    let value = value.map(|value| Value::Stored(round.extract(value)));
                    return Some(value.into());
                }
                Change::Patch(found, _) if found == key => {
                    return Some(Written::Value(Value::Stored(self.patched[key].clone())));
                }
                Change::Put(put) if *put.object_key(entry.shard) == *key => {
                    return Some(Written::Value(Value::Put(round.extract(put.record))));
                }
                // Another key has the same hash.
                _ => {}
            }
        }
        let written = self.sorted(rounds, family)?.get(key)?;
        Some(written.value().map(Value::copied).into())
    }

    fn hash(&mut self, rounds: &[Encoded], family: Family) {
        let hashed = &mut self.hashed[family as usize];
        for (at, location) in (hashed.covered..).zip(&self.locations[hashed.covered..]) {
            if location.families & bit(family) == 0 {
                continue;
            }
            let (_, entry) = location.entry(rounds);
            let hash = match entry.change() {
                Change::Key(key, _) | Change::Patch(key, _) => xxh3_64_with_seed(key, self.seed),
                Change::Put(put) => xxh3_64_with_seed(&put.object_key(entry.shard), self.seed),
                _ => {
                    hashed.has_range = true;
                    continue;
                }
            };
            hashed.last.insert(hash, at as u32);
        }
        hashed.covered = self.locations.len();
    }

    /// Returns the changes in a family other than the log. A clone of the `Arc` sees no later change.
    pub fn sorted(&mut self, rounds: &[Encoded], family: Family) -> Option<&Arc<Sorted>> {
        self.sort(rounds, family, self.locations.len());
        self.sorted.keys[family as usize].as_ref()
    }

    pub fn logs(&mut self, rounds: &[Encoded]) -> Option<&Arc<Logs>> {
        self.sort(rounds, Family::Log, self.locations.len());
        self.sorted.logs.as_ref()
    }

    /// Sorts one step if more than that remains. Returns whether it did.
    pub fn sort_step(&mut self, rounds: &[Encoded], family: Family) -> bool {
        let end = self.sorted.covered[family as usize] + STEP;
        let is_large = end < self.locations.len();
        if is_large {
            self.sort(rounds, family, end);
        }
        is_large
    }

    fn sort(&mut self, rounds: &[Encoded], family: Family, end: usize) {
        let start = std::mem::replace(&mut self.sorted.covered[family as usize], end);
        let locations = self.locations[start..end].iter();
        let mut changes = locations
            .filter(|location| location.families & bit(family) != 0)
            .map(|location| location.entry(rounds))
            .peekable();
        if changes.peek().is_none() {
            return;
        }
        if family == Family::Log {
            let logs = Arc::make_mut(self.sorted.logs.get_or_insert_default());
            changes.for_each(|(round, entry)| logs.apply(round, &entry));
        } else {
            let sorted = Arc::make_mut(self.sorted.keys[family as usize].get_or_insert_default());
            changes.for_each(|(round, entry)| sorted.apply(round, &entry, &self.patched));
        }
    }

    pub fn take_sorted(&mut self) -> SortedIndexes {
        std::mem::take(&mut self.sorted)
    }
}
