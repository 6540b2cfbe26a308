//! An in-memory overlay of the writes that are in flight to the disk.
//!
//! For each object, the first in-flight write holds the durable state, and the last one holds the newest state. Reads
//! use the durable state and new writes use the newest one, so neither waits for the disk.
//!
//! The writes form one sequence in batch order. Its end, a short run of plain puts, is kept as records and searched
//! linearly. Most puts become durable there, without ever being decoded or indexed. Any other write first moves these
//! puts into the indexes, so every indexed write is older than every put in `recent`.

use super::in_flight::{InFlight, Slot, merge_newer};
use crate::dedup::DedupEntry;
use crate::object::Object;
use crate::record::PlainPut;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use understudy_proto::{ClientId, RequestId, Sequence};
use xxhash_rust::xxh3::xxh3_64;

/// Beyond this number, a linear search would cost more than the indexes.
const RECENT_MAX: usize = 256;
/// The maximum capacity that an empty `recent` retains.
const CAPACITY_KEPT: usize = 16;

/// The objects and dedup entries that are in flight to the disk.
#[derive(Debug, Default)]
pub struct Overlay {
    objects: InFlight<Bytes, States>,
    dedup: InFlight<RequestId, Option<DedupEntry>>,
    recent: VecDeque<RecentPut>,
    /// The in-flight batch that deletes all stored contents of this generation, if any.
    deleted_by: Option<u64>,
}

/// An object's state before and after a batch or a record.
#[derive(Debug)]
pub struct States {
    pub before: Option<Object>,
    pub after: Option<Object>,
}

/// The effects of a plain put that a batch writes. An `in_sync` shard writes the dedup entry with the record, and the
/// object when the record is committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PutEffects {
    Entry,
    Object,
    Both,
}

#[derive(Debug)]
struct RecentPut {
    batch: u64,
    key_hash: u64,
    effects: PutEffects,
    put: PlainPut,
}

impl RecentPut {
    fn writes_object(&self) -> bool {
        self.effects != PutEffects::Entry
    }

    fn writes_entry(&self) -> bool {
        self.effects != PutEffects::Object
    }
}

impl Overlay {
    /// Creates the overlay for contents that the batch `deleted_by` deletes.
    pub fn for_deleted(deleted_by: u64) -> Overlay {
        Overlay {
            deleted_by: Some(deleted_by),
            ..Overlay::default()
        }
    }

    /// Returns the recent puts that write this object, oldest first.
    fn recent_puts(&self, key: &[u8]) -> impl DoubleEndedIterator<Item = &PlainPut> {
        let hash = match self.recent.is_empty() {
            true => 0,
            false => xxh3_64(key),
        };
        let recent = self.recent.iter();
        recent
            .filter(move |it| it.key_hash == hash && it.writes_object() && it.put.key() == key)
            .map(|it| &it.put)
    }

    /// Returns the object as the next write sees it, or `None` if the caller must read the store.
    pub fn newest(&self, key: &[u8]) -> Option<Option<Object>> {
        if let Some(put) = self.recent_puts(key).next_back() {
            return Some(Some(put.object()));
        }
        match self.objects.last(key) {
            Some((_, states)) => Some(states.after.clone()),
            None => self.deleted_by.map(|_| None),
        }
    }

    /// Returns the newest in-flight state of each key at or after `key`, in key order.
    pub fn newest_from<'a>(
        &'a self,
        key: &[u8],
    ) -> impl Iterator<Item = (Bytes, Option<Object>)> + use<'a> {
        let mut recent = BTreeMap::new();
        for it in &self.recent {
            if it.writes_object() && it.put.key() >= key {
                recent.insert(it.put.key(), &it.put);
            }
        }
        let recent = recent
            .into_values()
            .map(|put| (put.shared_key(), Some(put.object())));
        let indexed = self.objects.last_from(key);
        merge_newer(
            indexed.map(|(key, states)| (key.clone(), states.after.clone())),
            recent,
        )
    }

    /// Whether the stored contents are being deleted, so that writes must ignore them.
    pub fn hides_store(&self) -> bool {
        self.deleted_by.is_some()
    }

    /// Returns the object's durable state, or `None` if the caller must read the store. Contents that are being deleted
    /// stay readable until they are gone.
    pub fn durable(&self, key: &[u8]) -> Option<Option<Object>> {
        if self.deleted_by.is_some() {
            return None;
        }
        match self.objects.first(key) {
            Some((_, states)) => Some(states.before.clone()),
            None => self.recent_puts(key).next().map(PlainPut::old_object),
        }
    }

    /// Returns a request's in-flight dedup entry, with the number of the batch that writes it.
    pub fn dedup(&self, id: RequestId) -> Option<(u64, Option<DedupEntry>)> {
        let mut recent = self.recent.iter();
        if let Some(it) = recent.rfind(|it| it.put.id() == id && it.writes_entry()) {
            return Some((it.batch, Some(it.put.entry())));
        }
        match self.dedup.last(&id) {
            Some((batch, entry)) => Some((batch, entry.clone())),
            None => self.deleted_by.map(|batch| (batch, None)),
        }
    }

    /// Returns the client's highest sequence number whose entry is being written or deleted.
    pub fn newest_request(&self, client: ClientId) -> Option<Sequence> {
        let sequence = Sequence(u64::MAX);
        let indexed = self.dedup.highest_upto(&RequestId { client, sequence });
        let recent = self.recent.iter().filter(|it| it.writes_entry());
        let ids = recent.map(|it| it.put.id()).chain(indexed.copied());
        let of_client = ids.filter(|id| id.client == client);
        of_client.map(|id| id.sequence).max()
    }

    /// Records that `batch` writes these effects of a plain put.
    pub fn put_plain(&mut self, batch: u64, put: PlainPut, effects: PutEffects) {
        if self.recent.len() == RECENT_MAX {
            self.index_oldest(1);
        }
        self.recent.push_back(RecentPut {
            batch,
            key_hash: xxh3_64(put.key()),
            effects,
            put,
        });
    }

    /// Records that `batch` changes an object from `before` to `after`.
    pub fn put_object(
        &mut self,
        batch: u64,
        key: Bytes,
        before: Option<Object>,
        after: Option<Object>,
    ) -> Slot {
        self.index_oldest(self.recent.len());
        self.index_object(batch, key, States { before, after })
    }

    /// Returns the newest state of an object that `put_object` has written in the newest batch. Later writes of that batch
    /// were merged into the same slot, unless they are recent puts.
    pub fn newest_at(&self, slot: Slot) -> (Bytes, Option<Object>) {
        let (key, states) = self.objects.at(slot);
        let put = self.recent_puts(key).next_back();
        (
            key.clone(),
            put.map_or_else(|| states.after.clone(), |put| Some(put.object())),
        )
    }

    pub fn put_dedup(&mut self, batch: u64, id: RequestId, entry: Option<DedupEntry>) {
        self.index_oldest(self.recent.len());
        self.dedup.push(batch, id, entry);
    }

    /// Moves the oldest `count` recent puts into the indexes.
    fn index_oldest(&mut self, count: usize) {
        for _ in 0..count {
            let it = self.recent.pop_front().expect("`recent` has that many");
            if it.writes_object() {
                let (before, after) = (it.put.old_object(), Some(it.put.object()));
                self.index_object(it.batch, it.put.shared_key(), States { before, after });
            }
            if it.writes_entry() {
                self.dedup.push(it.batch, it.put.id(), Some(it.put.entry()));
            }
        }
    }

    fn index_object(&mut self, batch: u64, key: Bytes, states: States) -> Slot {
        // A batch is atomic, so its intermediate states need not be kept.
        let merge = |known: &mut States, new: States| known.after = new.after;
        self.objects.put(batch, key, states, merge)
    }

    /// Drops the writes of all batches up to `number`, which the store now has.
    pub fn on_persisted(&mut self, number: u64) {
        self.objects.drop_upto(number);
        self.dedup.drop_upto(number);
        while self.recent.front().is_some_and(|it| it.batch <= number) {
            self.recent.pop_front();
        }
        if self.recent.is_empty() && self.recent.capacity() > CAPACITY_KEPT {
            self.recent = VecDeque::new();
        }
        self.deleted_by = self.deleted_by.filter(|batch| *batch > number);
    }
}

#[cfg(test)]
mod tests;
