//! The keys for which participants have recently refused a part.
//!
//! An attempt with such a key asks that shard first. Otherwise every refused attempt would log and delete intents in its other
//! shards, which under overload delays the commits of the attempts that can succeed.

use crate::request::Request;
use std::collections::VecDeque;
use xxhash_rust::xxh3::xxh3_64;

const KEYS_MAX: usize = 32;

/// The hashes of the keys, newest first.
#[derive(Debug, Default)]
pub struct BusyKeys(VecDeque<u64>);

impl BusyKeys {
    pub fn has_key_of(&self, part: &Request) -> bool {
        part.keys().any(|key| self.0.contains(&xxh3_64(key)))
    }

    pub fn insert(&mut self, part: &Request) {
        self.remove(part);
        for key in part.keys().take(KEYS_MAX) {
            self.0.push_front(xxh3_64(key));
        }
        self.0.truncate(KEYS_MAX);
    }

    pub fn remove(&mut self, part: &Request) {
        for hash in part.keys().map(|key| xxh3_64(key)) {
            self.0.retain(|other| *other != hash);
        }
    }
}
