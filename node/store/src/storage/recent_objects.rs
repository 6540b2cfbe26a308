//! A cache of recently written objects in their stored form, so that reading or overwriting them needs no RocksDB
//! lookup.
//!
//! Writes go into the younger of two maps. When that map is full it becomes the elder, and the former elder is dropped.
//! So frequently written objects stay, without the cost of an LRU list. Only shards whose primary is on this node are
//! cached. Other replicas apply plain puts and deletions without reading the old value, and use RocksDB for the rest.

use bytes::Bytes;
use parking_lot::RwLock;
use std::collections::HashMap;
use understudy_proto::ShardId;

/// The memory that an entry needs in addition to its key and value.
const ENTRY_OVERHEAD: usize = 96;
/// Larger values are rare, and would push out many small ones.
const VALUE_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug)]
pub struct RecentObjects {
    parts: RwLock<Parts>,
    /// The size limit of each of the two maps.
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct Parts {
    /// The shards whose primary is here, each with a unique number for its current term as primary.
    primaries: HashMap<ShardId, u64>,
    last_number: u64,
    younger: HashMap<Vec<u8>, Entry>,
    elder: HashMap<Vec<u8>, Entry>,
    /// The size of `younger`.
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    /// The shard's number when the entry was written. The entry is stale if the shard now has another number.
    number: u64,
    /// `None` if the object was deleted.
    value: Option<Bytes>,
}

/// A written object: its shard, its stored key, and its stored value (`None` if deleted).
pub type WrittenObject = (ShardId, Vec<u8>, Option<Bytes>);

impl RecentObjects {
    pub fn new(bytes_max: usize) -> RecentObjects {
        RecentObjects {
            parts: RwLock::default(),
            bytes_max: bytes_max / 2,
        }
    }

    /// Starts caching a shard whose primary is now on this node.
    pub fn enable(&self, shard: ShardId) {
        let mut parts = self.parts.write();
        parts.last_number += 1;
        let number = parts.last_number;
        parts.primaries.insert(shard, number);
    }

    /// Stops caching a shard whose primary has left. Later writes do not update its entries.
    pub fn disable(&self, shard: ShardId) {
        self.parts.write().primaries.remove(&shard);
    }

    /// Returns the stored value. `Some(None)` is a deleted object, and `None` a cache miss.
    pub fn get(&self, shard: ShardId, key: &[u8]) -> Option<Option<Bytes>> {
        let parts = self.parts.read();
        let number = *parts.primaries.get(&shard)?;
        let entry = parts.younger.get(key).or_else(|| parts.elder.get(key));
        let entry = entry.filter(|entry| entry.number == number)?;
        Some(entry.value.clone())
    }

    /// Adds durable objects. Only the writer calls this, so an older value never replaces a newer one.
    pub fn put(&self, stored: impl Iterator<Item = WrittenObject>) {
        let mut parts = self.parts.write();
        for (shard, key, value) in stored {
            let Some(number) = parts.primaries.get(&shard).copied() else {
                continue;
            };
            let bytes = key.len() + value.as_ref().map_or(0, Bytes::len) + ENTRY_OVERHEAD;
            if bytes > VALUE_BYTES_MAX {
                parts.younger.remove(&key);
                parts.elder.remove(&key);
                continue;
            }
            if parts.bytes + bytes > self.bytes_max {
                parts.elder = std::mem::take(&mut parts.younger);
                parts.bytes = 0;
            }
            // An overwritten entry is counted twice, which only fills the map a little sooner.
            parts.bytes += bytes;
            parts.younger.insert(key, Entry { number, value });
        }
    }

    /// Empties the cache, after whole ranges of keys were deleted.
    pub fn clear(&self) {
        let mut parts = self.parts.write();
        parts.younger.clear();
        parts.elder.clear();
        parts.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(1);

    fn stored(number: usize, length: usize) -> WrittenObject {
        let value = Bytes::from(vec![number as u8; length]);
        (SHARD, number.to_be_bytes().to_vec(), Some(value))
    }

    fn serving() -> RecentObjects {
        let recent_objects = RecentObjects::new(100_000);
        recent_objects.enable(SHARD);
        recent_objects
    }

    fn has(recent_objects: &RecentObjects, number: usize) -> bool {
        recent_objects.get(SHARD, &number.to_be_bytes()).is_some()
    }

    #[test]
    fn frequently_written_objects_stay_and_others_are_evicted() {
        let recent_objects = serving();
        for number in 0..10_000 {
            recent_objects.put([stored(number, 100), stored(7, 100)].into_iter());
            assert!(has(&recent_objects, number) && has(&recent_objects, 7));
        }
        let kept = (0..10_000)
            .filter(|number| has(&recent_objects, *number))
            .count();
        assert!((100..500).contains(&kept), "{kept} of them in 100 kB");
    }

    #[test]
    fn the_newest_value_is_returned() {
        let recent_objects = serving();
        let key = 1usize.to_be_bytes();
        recent_objects.put([stored(1, 10)].into_iter());
        // The older state is in the elder part.
        recent_objects.put((2..500).map(|number| stored(number, 100)).take(300));
        recent_objects.put([(SHARD, key.to_vec(), None)].into_iter());
        assert_eq!(recent_objects.get(SHARD, &key), Some(None));
        recent_objects.put([stored(1, VALUE_BYTES_MAX)].into_iter());
        assert_eq!(
            recent_objects.get(SHARD, &key),
            None,
            "too large to be kept, and not what it was before"
        );
        recent_objects.put([stored(3, 10)].into_iter());
        recent_objects.clear();
        assert!(!has(&recent_objects, 3));
    }

    #[test]
    fn a_shard_whose_primary_is_elsewhere_is_not_cached() {
        let recent_objects = serving();
        recent_objects.put([stored(1, 10)].into_iter());
        recent_objects.disable(SHARD);
        recent_objects.put([stored(1, 20), stored(2, 10)].into_iter());
        recent_objects.enable(SHARD);
        assert!(!has(&recent_objects, 1) && !has(&recent_objects, 2));
    }
}
