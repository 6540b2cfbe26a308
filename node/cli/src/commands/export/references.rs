//! Finds the objects that exported objects refer to, and that the export lacks.
//!
//! A large file is stored in objects outside the exported prefix. Even a scan of all keys misses them if the file is
//! published meanwhile. Their keys contain the file's hash, so reading them after the scan gives the same content.

use super::etcd;
use crate::commands::bytes::to_text;
use crate::commands::output::note;
use crate::commands::publish::hash_of_key;
use bytes::Bytes;
use std::collections::{BTreeMap, HashSet};
use understudy_client::Object;
use understudy_etcd::{Entry, METADATA};
use understudy_proto::large_file::is_apart;

#[derive(Default)]
pub struct References {
    /// Whether the export leaves out the leases of etcd's keys, which are outside every prefix of a client.
    lacks_leases: bool,
    leased_keys: u64,
    /// The exported objects of large files.
    exported: HashSet<Bytes>,
    /// The keys that exported objects refer to. A part has the key of its file. The other objects are optional, because
    /// only `publish` reads them.
    needed: BTreeMap<Bytes, Option<Bytes>>,
}

impl References {
    pub fn new(namespace: &str, prefix: &[u8]) -> References {
        References {
            lacks_leases: namespace == etcd::NAMESPACE && !prefix.is_empty(),
            ..References::default()
        }
    }

    /// Records an exported object. Keys are copied, so that they do not keep whole responses in memory.
    pub fn add(&mut self, object: &Object) {
        if is_apart(&object.key) {
            self.exported.insert(Bytes::copy_from_slice(&object.key));
        } else if let Some(file) = object.large_file() {
            let (hash, key) = (file.hash, Bytes::copy_from_slice(&object.key));
            let parts = (0..file.parts()).map(|part| (hash.part_key(part), Some(key.clone())));
            self.needed.extend(parts);
            self.needed.insert(hash.key(), None);
            self.needed.insert(hash.use_key(hash_of_key(&key)), None);
        } else if self.lacks_leases {
            let entry = Entry::from_parts(Bytes::new(), object.data(METADATA), 0);
            self.leased_keys += u64::from(entry.is_some_and(|it| it.lease != 0));
        }
    }

    /// Returns the keys that the export needs and lacks.
    pub fn missing(&self) -> Vec<Bytes> {
        let keys = self.needed.keys();
        keys.filter(|key| !self.exported.contains(*key))
            .cloned()
            .collect()
    }

    /// Returns the description of a large file that still lacks a part, if there is one.
    pub fn incomplete_file(&self) -> Option<String> {
        let needed = self.needed.iter();
        let mut missing = needed.filter(|(key, _)| !self.exported.contains(*key));
        let file = missing.find_map(|(_, file)| file.as_ref())?;
        Some(format!("the large file '{}' lacks parts", to_text(file)))
    }

    pub fn warn_of_leases(&self) {
        if self.leased_keys > 0 {
            note!(
                "warning: {} keys have etcd leases, which an export of a prefix lacks, so imported keys would never expire",
                self.leased_keys
            );
        }
    }
}
