//! An in-memory overlay of the writes that are in flight to the disk.
//!
//! For each object, the first in-flight write holds the durable state, and the last one holds the newest state. Reads
//! use the durable state and new writes use the newest one, so neither waits for the disk.

use super::in_flight::InFlight;
use crate::dedup::DedupEntry;
use crate::object::Object;
use bytes::Bytes;
use understudy_proto::{ClientId, RequestId, Sequence};

/// The objects and dedup entries that are in flight to the disk.
#[derive(Debug, Default)]
pub struct Overlay {
    objects: InFlight<Bytes, States>,
    dedup: InFlight<RequestId, Option<DedupEntry>>,
    /// The in-flight batch that deletes all stored contents of this generation, if any.
    deleted_by: Option<u64>,
}

/// An object's state before and after a batch.
#[derive(Debug)]
struct States {
    before: Option<Object>,
    after: Option<Object>,
}

impl Overlay {
    /// Creates the overlay for contents that the batch `deleted_by` deletes.
    pub fn for_deleted(deleted_by: u64) -> Overlay {
        Overlay {
            deleted_by: Some(deleted_by),
            ..Overlay::default()
        }
    }

    /// Returns the object as the next write sees it, or `None` if the caller must read the store.
    pub fn newest(&self, key: &[u8]) -> Option<&Option<Object>> {
        let last = self.objects.last(key).map(|(_, states)| &states.after);
        last.or(self.deleted_by.map(|_| &None))
    }

    /// Returns the newest in-flight state of each key at or after `key`.
    pub fn newest_from<'a>(
        &'a self,
        key: &[u8],
    ) -> impl Iterator<Item = (&'a Bytes, &'a Option<Object>)> + use<'a> {
        let states = self.objects.last_from(key);
        states.map(|(key, states)| (key, &states.after))
    }

    /// Whether the stored contents are being deleted, so that writes must ignore them.
    pub fn hides_store(&self) -> bool {
        self.deleted_by.is_some()
    }

    /// Returns the object as reads see it, or `None` if the caller must read the store. Contents that are being deleted
    /// stay readable until they are gone.
    pub fn durable(&self, key: &[u8]) -> Option<&Option<Object>> {
        let first = self.objects.first(key).map(|(_, states)| &states.before);
        first.filter(|_| self.deleted_by.is_none())
    }

    /// Returns a request's in-flight dedup entry, with the number of the batch that writes it.
    pub fn dedup(&self, id: RequestId) -> Option<(u64, &Option<DedupEntry>)> {
        self.dedup
            .last(&id)
            .or(self.deleted_by.map(|batch| (batch, &None)))
    }

    /// Returns the client's highest sequence number whose entry is being written or deleted.
    pub fn newest_request(&self, client: ClientId) -> Option<Sequence> {
        let sequence = Sequence(u64::MAX);
        let highest = self.dedup.highest_upto(&RequestId { client, sequence })?;
        (highest.client == client).then_some(highest.sequence)
    }

    /// Records that `batch` changes an object from `before` to `after`. Returns false if the batch already writes this
    /// object.
    pub fn put_object(
        &mut self,
        batch: u64,
        key: Bytes,
        before: Option<Object>,
        after: Option<Object>,
    ) -> bool {
        let states = States { before, after };
        // A batch is atomic, so its intermediate states need not be kept.
        let merge = |known: &mut States, new: States| known.after = new.after;
        self.objects.put(batch, key, states, merge)
    }

    pub fn put_dedup(&mut self, batch: u64, id: RequestId, entry: Option<DedupEntry>) {
        self.dedup.put(batch, id, entry, |known, new| *known = new);
    }

    /// Drops the writes of all batches up to `number`, which the store now has.
    pub fn on_persisted(&mut self, number: u64) {
        self.objects.on_persisted(number);
        self.dedup.on_persisted(number);
        self.deleted_by = self.deleted_by.filter(|batch| *batch > number);
    }
}
