//! Reads objects of any shards.
//!
//! In a namespace with the setting `transactions`, one read with all keys gives a snapshot. Otherwise, and at level `Any`,
//! the client groups the keys by shard and sends one read for each group. So each read goes directly to a replica of its
//! shard, uses the session's tokens, and also works with nodes that do not implement `ReadMany`.
//!
//! The setting may have been turned on since the route was loaded. So the client checks it concurrently with the reads of
//! the groups, and discards their results if it is on.

use super::read::ReadLevel;
use crate::check;
use crate::error::Error;
use crate::expiry::ObjectWithExpiry;
use crate::namespace::Namespace;
use crate::object::Object;
use bytes::Bytes;
use futures::future::{join, try_join_all};
use std::collections::BTreeMap;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::failure::Reason;

/// A builder for a read of keys in any shards.
#[derive(Clone, Debug)]
#[must_use = "a read does nothing until it is awaited"]
pub struct ReadMany {
    namespace: Namespace,
    keys: Vec<Bytes>,
    level: ReadLevel,
    deadline: Option<Duration>,
}

impl Namespace {
    /// Reads up to 1,000 objects of any shards, by default at the primaries. If the read of one shard fails, the
    /// whole call fails.
    ///
    /// In a namespace with the setting `transactions`, the result is a snapshot at every level but `Any`. Otherwise each
    /// shard is read separately.
    pub fn read_many<K: Into<Bytes>>(&self, keys: impl IntoIterator<Item = K>) -> ReadMany {
        ReadMany {
            namespace: self.clone(),
            keys: keys.into_iter().map(Into::into).collect(),
            level: ReadLevel::Primary,
            deadline: None,
        }
    }
}

impl ReadMany {
    /// Sets the read level, which applies to each shard separately. A snapshot of several shards is read at the primaries.
    pub fn level(mut self, level: ReadLevel) -> ReadMany {
        self.level = level;
        self
    }

    /// Sets the time limit for all attempts together. The default is the client's `deadline` setting.
    pub fn deadline(mut self, deadline: Duration) -> ReadMany {
        self.deadline = Some(deadline);
        self
    }

    /// Returns one entry per key, in the order of the keys. An entry is `None` if the object is absent.
    pub async fn send(self) -> Result<Vec<Option<Object>>, Error> {
        let entries = self.with_expiry().await?.into_iter();
        Ok(entries.map(|entry| Some(entry?.object)).collect())
    }

    /// Like [`ReadMany::send`], with the objects' expiry times.
    pub async fn with_expiry(self) -> Result<Vec<Option<ObjectWithExpiry>>, Error> {
        let deadline = self.namespace.shared().deadline(self.deadline);
        check::name("namespace", self.namespace.name()).map_err(Error::Invalid)?;
        check::keys(&self.keys).map_err(Error::Invalid)?;
        match self.read_by_route(deadline).await {
            // The groups came from the route of a namespace with another number of shards.
            Err(Error::Invalid(failure)) if failure.reason == Reason::CrossShard => {
                let _ = Box::pin(self.namespace.cache().refresh(deadline)).await;
                Box::pin(self.read_by_route(deadline)).await
            }
            result => result,
        }
    }

    /// Groups the keys by the shards of the cached route, and reads the groups.
    async fn read_by_route(
        &self,
        deadline: Instant,
    ) -> Result<Vec<Option<ObjectWithExpiry>>, Error> {
        let route = self.namespace.cache().get(deadline).await?;
        let mut offsets_by_shard: BTreeMap<u32, Vec<usize>> = BTreeMap::new();
        for (offset, key) in self.keys.iter().enumerate() {
            let shard = route.shard_of([key].into_iter()).map_err(Error::Invalid)?;
            offsets_by_shard
                .entry(shard.index)
                .or_default()
                .push(offset);
        }
        let groups = Vec::from_iter(offsets_by_shard.into_values());
        if groups.len() < 2 || self.level == ReadLevel::Any {
            return self.read_groups(groups, deadline).await;
        }
        if !route.transactions {
            let check = self.namespace.cache().has_transactions(deadline);
            let (separate, is_on) = join(self.read_groups(groups, deadline), check).await;
            if !is_on {
                return separate;
            }
        }
        let all_keys = Vec::from_iter(0..self.keys.len());
        self.read_groups(vec![all_keys], deadline).await
    }

    /// Sends one read for each group. A group lists offsets into `keys`.
    async fn read_groups(
        &self,
        groups: Vec<Vec<usize>>,
        deadline: Instant,
    ) -> Result<Vec<Option<ObjectWithExpiry>>, Error> {
        let left = deadline.saturating_duration_since(Instant::now());
        let mut reads = Vec::with_capacity(groups.len());
        for offsets in &groups {
            let keys = offsets.iter().map(|offset| self.keys[*offset].clone());
            let read = self.namespace.read(keys).level(self.level);
            reads.push(read.deadline(left).with_expiry());
        }
        let responses = try_join_all(reads).await?;
        let mut entries = vec![None; self.keys.len()];
        for (offsets, (found, expiries)) in groups.into_iter().zip(responses) {
            let objects = found.objects.into_iter().zip(expiries);
            for (offset, (object, expiry)) in offsets.into_iter().zip(objects) {
                entries[offset] = object.map(|object| ObjectWithExpiry::new(object, expiry));
            }
        }
        Ok(entries)
    }
}

impl IntoFuture for ReadMany {
    type Output = Result<Vec<Option<Object>>, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
