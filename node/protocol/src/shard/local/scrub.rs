//! Summarizes objects for a *scrub*, which compares replicas by key, last write and digest.

use crate::object::Object;
use crate::shard::message::ScrubEntry;
use bytes::Bytes;

/// Returns the object's summary, and the size of its key and value.
pub fn entry(key: &Bytes, object: &Object) -> (ScrubEntry, usize) {
    let stored = object.encode();
    let entry = ScrubEntry {
        key: key.clone(),
        pair: object.last.pair,
        digest: xxhash_rust::xxh3::xxh3_64(&stored),
    };
    (entry, key.len() + stored.len())
}

/// Returns one digest for a whole page, so that equal pages need not be listed.
pub fn digest(entries: &[ScrubEntry]) -> u64 {
    let mut hash = xxhash_rust::xxh3::Xxh3::new();
    for entry in entries {
        hash.update(&(entry.key.len() as u64).to_be_bytes());
        hash.update(&entry.key);
        hash.update(&entry.pair.epoch.0.to_be_bytes());
        hash.update(&entry.pair.version.0.to_be_bytes());
        hash.update(&entry.digest.to_be_bytes());
    }
    hash.digest()
}
