//! Reads ranges of client keys for a command, within the amount that its [`Reads`] allows.

use super::Overlay;
use crate::entry::Entry;
use crate::messages::Reads;
use crate::namespace::Keys;
use crate::refusal::Abort;
use crate::tombstone::{check_room, wait_for_sweeps};
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::object::Object;

/// The number and total size of the keys in a command's *small* ranges. Beyond them, a node's index is cheaper, and does not
/// block the shard.
pub const SMALL_KEYS: usize = 256;
pub const SMALL_BYTES: usize = 1024 * 1024;
/// The number of keys that a comparison tries before it reads its whole range.
const SAMPLE_KEYS: usize = 4;

/// In key order.
type Entries = Vec<(Bytes, Entry)>;

impl Overlay<'_> {
    /// Reads the keys of a range request, including the command's own writes.
    pub fn entries_to_return(&mut self, keys: &Keys) -> Result<Entries, Abort> {
        let before = match (self.reads, keys) {
            (Reads::Deferred, _) => return Ok(Vec::new()),
            (Reads::Small, Keys::Range(..)) => {
                let why = "the range is too large for the primary to read in one step";
                self.read_if_small(keys)?
                    .ok_or_else(|| Failure::no(Reason::TooLarge, why))?
            }
            _ => self.read_all(keys)?,
        };
        Ok(self.with_own_writes(before, keys))
    }

    /// Returns the keys that a deletion removes one by one. In a deferred command, a tombstone may take the others.
    pub fn entries_to_delete(&mut self, keys: Keys) -> Result<Entries, Abort> {
        let before = match self.reads {
            Reads::Deferred => self.read_if_small(&keys)?,
            _ => Some(self.read_all(&keys)?),
        };
        let needs_tombstone = before.is_none();
        let entries = self.with_own_writes(before.unwrap_or_default(), &keys);
        // The record of a single deleted key shows the whole request.
        if entries.is_empty() || matches!(keys, Keys::Range(..)) {
            let (from, to) = keys.bounds();
            let earlier = self.deleted_prefix.take().unwrap_or_else(|| from.clone());
            self.deleted_prefix = Some(common_prefix(&earlier, &common_prefix(&from, &to)));
        }
        if needs_tombstone {
            check_room(self.tombstones()?)?;
            self.new_tombstone.push(keys);
        }
        Ok(entries)
    }

    /// Reads keys as they were before the command. May return only some, if one of these `decides` the comparison. So a test
    /// that a range is empty works on a range of any size.
    pub fn entries_to_compare(
        &mut self,
        keys: &Keys,
        decides: impl Fn(&Entry) -> bool,
    ) -> Result<Entries, Abort> {
        let (Keys::Range(from, to), true) = (keys, self.is_deferred()) else {
            return self.read_all(keys);
        };
        let is_being_swept = self.tombstones()?.iter().any(|it| it.overlaps(from, to));
        let (sample, is_complete) = self.first_objects(from, to, SAMPLE_KEYS, 2 * SMALL_BYTES)?;
        let sample = self.visible_entries(sample)?;
        if is_complete || sample.iter().any(|(_, entry)| decides(entry)) {
            return Ok(sample);
        }
        match is_being_swept {
            true => Err(wait_for_sweeps()),
            false => self.read_all(keys),
        }
    }

    fn read_all(&mut self, keys: &Keys) -> Result<Entries, Abort> {
        match keys {
            Keys::One(key) => {
                let entry = self.entry_before(key)?;
                Ok(entry
                    .map(|entry| (key.clone(), entry))
                    .into_iter()
                    .collect())
            }
            Keys::Range(from, to) if from >= to => Ok(Vec::new()),
            Keys::Range(from, to) => {
                let found = self.base.range(from, Some(to))?;
                self.visible_entries(found)
            }
        }
    }

    fn read_if_small(&mut self, keys: &Keys) -> Result<Option<Entries>, Abort> {
        let (from, to) = keys.bounds();
        if from >= to {
            return Ok(Some(Vec::new()));
        }
        let (count, bytes) = std::mem::take(&mut self.small_budget);
        let (found, true) = self.first_objects(&from, &to, count, bytes)? else {
            return Ok(None);
        };
        let used = found.iter().map(|(key, it)| key.len() + it.size()).sum();
        self.small_budget = (
            count.saturating_sub(found.len()),
            bytes.saturating_sub(used),
        );
        self.visible_entries(found).map(Some)
    }

    fn visible_entries(&mut self, found: Vec<(Bytes, Object)>) -> Result<Entries, Abort> {
        let mut entries = Vec::with_capacity(found.len());
        for (key, object) in found {
            let entry = self.unless_hidden(&key, Entry::from_object(&key, &object)?)?;
            entries.extend(entry.map(|entry| (key, entry)));
        }
        Ok(entries)
    }

    fn with_own_writes(&self, before: Entries, keys: &Keys) -> Entries {
        if self.written.is_empty() {
            return before;
        }
        let mut entries: BTreeMap<Bytes, Entry> = before.into_iter().collect();
        for (key, written) in self.written.iter().filter(|(key, _)| keys.contains(key)) {
            match written {
                Some(entry) => entries.insert(key.clone(), entry.clone()),
                None => entries.remove(key),
            };
        }
        entries.into_iter().collect()
    }
}

fn common_prefix(a: &Bytes, b: &Bytes) -> Bytes {
    a.slice(..a.iter().zip(b.iter()).take_while(|(a, b)| a == b).count())
}
