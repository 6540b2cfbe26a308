//! A server's LRU cache of objects.

use super::clients::Clients;
use super::{Algorithm, Shard, World};
use std::collections::BTreeMap;

/// The mean number of accesses per object that fill the caches before a run.
const WARM_UP_ACCESSES: u64 = 5;

/// Marks the end of the linked list.
const NONE: u32 = u32::MAX;

#[derive(Debug)]
pub struct Cache {
    capacity: usize,
    /// The index in `entries` of each cached object.
    indexes: BTreeMap<u32, u32>,
    entries: Vec<Entry>,
    newest: u32,
    oldest: u32,
}

#[derive(Debug)]
struct Entry {
    object: u32,
    newer: u32,
    older: u32,
}

impl Cache {
    pub fn new(capacity: usize) -> Cache {
        Cache {
            capacity,
            indexes: BTreeMap::new(),
            entries: Vec::new(),
            newest: NONE,
            oldest: NONE,
        }
    }

    /// Records an access. Returns false on a cache miss.
    pub fn touch(&mut self, object: u32) -> bool {
        if let Some(index) = self.indexes.get(&object).copied() {
            self.unlink(index);
            self.push_front(index);
            return true;
        }
        if self.capacity == 0 {
            return false;
        }
        let index = if self.entries.len() < self.capacity {
            let entry = Entry {
                object,
                newer: NONE,
                older: NONE,
            };
            self.entries.push(entry);
            self.entries.len() as u32 - 1
        } else {
            let index = self.oldest;
            self.unlink(index);
            self.indexes.remove(&self.entries[index as usize].object);
            self.entries[index as usize].object = object;
            index
        };
        self.indexes.insert(object, index);
        self.push_front(index);
        false
    }

    fn unlink(&mut self, index: u32) {
        let Entry { newer, older, .. } = self.entries[index as usize];
        match newer {
            NONE => self.newest = older,
            newer => self.entries[newer as usize].older = older,
        }
        match older {
            NONE => self.oldest = newer,
            older => self.entries[older as usize].newer = newer,
        }
    }

    fn push_front(&mut self, index: u32) {
        let previous = std::mem::replace(&mut self.newest, index);
        let entry = &mut self.entries[index as usize];
        (entry.newer, entry.older) = (NONE, previous);
        match previous {
            NONE => self.oldest = index,
            previous => self.entries[previous as usize].newer = index,
        }
    }
}

impl<A: Algorithm> World<'_, A> {
    /// Fills the caches as a long load would. Otherwise a short run would have more misses than a long one.
    pub(super) fn warm_caches(&mut self, seed: u64) {
        let (scenario, placement) = (self.scenario, &self.environment.placement);
        let Some(caches) = &mut self.environment.caches else {
            return;
        };
        let mut clients = Clients::new(scenario, !seed);
        let count = WARM_UP_ACCESSES * scenario.load.objects / scenario.load.operations;
        for client in (0..clients.len()).cycle().take(count as usize) {
            let transaction = clients.next(client, 0);
            let at = match scenario.replication.algorithm.copies {
                true => self
                    .algorithm
                    .runs_at(clients.server(client), &transaction, placement),
                false => placement.primary(Shard(0)),
            };
            for operation in &transaction.operations {
                let at = match operation.shard == transaction.shard {
                    true => at,
                    false => placement.primary(operation.shard),
                };
                caches[at.0].touch(operation.object);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_object_is_evicted() {
        let mut cache = Cache::new(2);
        let found: Vec<bool> = [1, 2, 1, 3, 1, 2, 2]
            .map(|object| cache.touch(object))
            .into();
        assert_eq!(found, [false, false, true, false, true, false, true]);
        assert!(!Cache::new(0).touch(1));
    }
}
