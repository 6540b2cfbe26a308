//! Reads a key range as the next write sees it: the objects on disk, overlaid with in-flight and uncommitted changes.

use super::replica::LocalReplica;
use crate::object::Object;
use crate::record::conflict::is_reserved;
use crate::shard::effect::Context;
use crate::store::StoreError;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The first and the maximum page size of store reads. Most ranges are small, and reading past their end is wasted.
const PAGE_BYTES_FIRST: usize = 4 * 1024;
const PAGE_BYTES_MAX: usize = 64 * 1024;

/// The number of objects and bytes that may still be read.
#[derive(Clone, Copy, Debug)]
pub struct ReadBudget {
    pub objects: usize,
    pub bytes: usize,
}

impl ReadBudget {
    /// Charges one object to the budget. Returns false if the object does not fit.
    pub fn charge(&mut self, key: &[u8], object: Option<&Object>) -> bool {
        let bytes = key.len() + object.map_or(0, Object::size);
        let fits = self.objects > 0 && bytes <= self.bytes;
        self.objects = self.objects.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        fits
    }
}

/// The objects of a range, in key order.
#[derive(Debug)]
pub struct Found {
    pub objects: Vec<(Bytes, Object)>,
    /// False if the budget ran out before the end of the range.
    pub is_complete: bool,
}

/// The objects found so far. Newer states are merged over older ones.
struct Merged<'a> {
    objects: BTreeMap<Bytes, Object>,
    /// The exclusive end of the range, lowered to the first key that exceeded the budget.
    end: Option<Bytes>,
    is_complete: bool,
    budget: &'a mut ReadBudget,
}

impl Merged<'_> {
    fn in_range(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| *key < end[..]) && !is_reserved(key)
    }

    /// Sets the state of a key, where `None` means deleted. If the budget is used up, ends the range before this key.
    fn add(&mut self, key: &Bytes, state: Option<Object>) {
        if !self.objects.contains_key(key) && !self.budget.charge(key, state.as_ref()) {
            self.objects.split_off(key);
            self.end = Some(key.clone());
            self.is_complete = false;
            return;
        }
        match state {
            Some(object) => self.objects.insert(key.clone(), object),
            None => self.objects.remove(key),
        };
    }
}

impl LocalReplica {
    /// Returns the objects from `from` (inclusive) to `to` (exclusive).
    pub fn newest_range(
        &self,
        context: &Context<'_>,
        from: &[u8],
        to: Option<&[u8]>,
        budget: &mut ReadBudget,
    ) -> Result<Found, StoreError> {
        let mut merged = Merged {
            objects: BTreeMap::new(),
            end: to.map(Bytes::copy_from_slice),
            is_complete: true,
            budget,
        };
        if !self.live.overlay.hides_store() {
            self.add_stored(context, from, &mut merged)?;
        }
        let (overlay, uncommitted) = (&self.live.overlay, &self.live.uncommitted);
        let newer = [
            &mut overlay.newest_from(from) as &mut dyn Iterator<Item = _>,
            &mut uncommitted.newest_from(from),
        ];
        for states in newer {
            for (key, state) in states {
                if !merged.in_range(&key) {
                    break;
                }
                merged.add(&key, state);
            }
        }
        Ok(Found {
            objects: merged.objects.into_iter().collect(),
            is_complete: merged.is_complete,
        })
    }

    /// Returns about one page of the keys after `after`, reserved ones included, and the key at which the page ends. That
    /// key is `None` if the page reaches the end of the shard.
    pub fn newest_keys_after(
        &self,
        context: &Context<'_>,
        after: &Bytes,
        page_bytes: usize,
    ) -> Result<(BTreeSet<Bytes>, Option<Bytes>), StoreError> {
        let (mut keys, mut end) = (BTreeSet::new(), None);
        if !self.live.overlay.hides_store() {
            let (shard, generation) = (self.shard, self.live.generation);
            let page = context
                .stored
                .objects_after(shard, generation, Some(after), page_bytes)?;
            keys.extend(page.items.into_iter().map(|(key, _)| key));
            end = keys.last().filter(|_| !page.done).cloned();
        }
        let in_page = |(key, _): &(Bytes, _)| end.as_ref().is_none_or(|end| key <= end);
        let in_flight = self.live.overlay.newest_from(after).take_while(in_page);
        let uncommitted = self.live.uncommitted.newest_from(after).take_while(in_page);
        for (key, state) in in_flight.chain(uncommitted) {
            match state {
                Some(_) if key > after => keys.insert(key),
                _ => keys.remove(&key),
            };
        }
        Ok((keys, end))
    }

    fn add_stored(
        &self,
        context: &Context<'_>,
        from: &[u8],
        merged: &mut Merged<'_>,
    ) -> Result<(), StoreError> {
        let (shard, generation) = (self.shard, self.live.generation);
        if let Some(object) = context.stored.object(shard, generation, from)? {
            let key = Bytes::copy_from_slice(from);
            if merged.in_range(&key) {
                merged.add(&key, Some(object));
            }
        }
        let (mut after, mut page_bytes) = (Bytes::copy_from_slice(from), PAGE_BYTES_FIRST);
        loop {
            let after_key = (!after.is_empty()).then_some(&after[..]);
            let stored = context.stored;
            let page = stored.objects_after(shard, generation, after_key, page_bytes)?;
            let last = page.items.last().map(|(key, _)| key.clone());
            for (key, object) in page.items {
                if merged.in_range(&key) {
                    merged.add(&key, Some(object));
                }
            }
            match last.filter(|last| merged.in_range(last)) {
                Some(last) if !page.done => after = last,
                _ => return Ok(()),
            }
            page_bytes = (page_bytes * 4).min(PAGE_BYTES_MAX);
        }
    }
}
