//! Goes through the shards that can have a prefix, and begins again if their number changes meanwhile.

use crate::error::Error;
use crate::namespace::Namespace;
use bytes::Bytes;
use understudy_proto::failure::Reason;

/// The shards in which a prefix remains to be deleted; see [`Namespace::prefix_shards`].
#[derive(Debug)]
pub struct PrefixShards {
    namespace: Namespace,
    prefix: Bytes,
    /// The namespace's number of shards when `pending` was filled.
    shard_count: u32,
    /// In reverse order.
    pending: Vec<u32>,
}

impl Namespace {
    /// Like [`Namespace::shards_of_prefix`], for work that may be repeated in a shard, and must miss no key if the namespace
    /// grows.
    pub fn prefix_shards(&self, prefix: impl Into<Bytes>) -> PrefixShards {
        PrefixShards {
            namespace: self.clone(),
            prefix: prefix.into(),
            shard_count: 0,
            pending: Vec::new(),
        }
    }
}

impl PrefixShards {
    /// Returns the next shard's index, or `None` after the last one.
    pub async fn next(&mut self) -> Result<Option<u32>, Error> {
        let shard_count = self.namespace.route().await?.shard_count();
        if shard_count != self.shard_count {
            self.pending = self.namespace.shards_of_prefix(&self.prefix).await?;
            self.pending.reverse();
            self.shard_count = shard_count;
        }
        Ok(self.pending.pop())
    }

    /// Returns whether a deletion has failed because the namespace has grown, or was recreated with another number of shards.
    /// The next shard is then the first again.
    pub async fn has_grown(&self, error: &Error) -> bool {
        if error
            .failure()
            .is_none_or(|it| it.reason != Reason::NotAllowed)
        {
            return false;
        }
        let cache = self.namespace.cache();
        let _ = cache.refresh(self.namespace.shared().deadline(None)).await;
        (cache.current()).is_some_and(|route| route.shard_count() != self.shard_count)
    }
}
