//! The storage of a subscription's objects: its cache directory, or memory only.

use super::cache::Cache;
use super::cached_object::Kept;
use super::machine::Mark;
use bytes::Bytes;
use std::io;
use understudy_proto::{LogPosition, v1};

pub enum Store {
    Dir(Cache),
    /// Nothing survives the process. Holds the cluster id and namespace id, once known.
    Memory(Option<(Bytes, u64)>),
}

impl Store {
    /// Returns the cluster id and namespace id that the objects belong to.
    pub fn ids(&self) -> Option<(Bytes, u64)> {
        match self {
            Store::Dir(cache) => {
                let header = cache.header()?;
                Some((header.cluster_id.clone(), header.namespace_id))
            }
            Store::Memory(ids) => ids.clone(),
        }
    }

    /// Binds the store to a namespace of a cluster.
    pub fn bind(&mut self, namespace: &str, cluster_id: Bytes, id: u64) -> io::Result<()> {
        match self {
            Store::Dir(cache) => cache.bind(namespace, &cluster_id, id),
            Store::Memory(ids) => {
                *ids = Some((cluster_id, id));
                Ok(())
            }
        }
    }

    pub fn put(&mut self, object: v1::Object) -> io::Result<Kept> {
        match self {
            Store::Dir(cache) => cache.put(object),
            Store::Memory(_) => Ok(Kept::in_memory(object)),
        }
    }

    /// Discards the objects that were put since the last commit.
    pub fn rollback(&mut self) -> io::Result<()> {
        match self {
            Store::Dir(cache) => cache.rollback(),
            Store::Memory(_) => Ok(()),
        }
    }

    /// Makes the objects that were put since the last commit durable. `commit` says which state or update they belong to.
    pub fn commit(&mut self, commit: &Mark) -> io::Result<()> {
        match self {
            Store::Dir(cache) => cache.commit(commit),
            Store::Memory(_) => Ok(()),
        }
    }

    pub fn record_fresh(&mut self, unix_ms: u64, at: LogPosition) -> io::Result<()> {
        match self {
            Store::Dir(cache) => cache.record_fresh(unix_ms, at),
            Store::Memory(_) => Ok(()),
        }
    }
}
