//! Goes through the shards that can have a prefix, and begins again if the namespace grows or is recreated meanwhile.

use crate::error::Error;
use crate::namespace::Namespace;
use bytes::Bytes;
use understudy_proto::NamespaceId;
use understudy_proto::failure::Reason;

/// The shards in which a prefix remains to be deleted; see [`Namespace::prefix_shards`].
#[derive(Debug)]
pub struct PrefixShards {
    namespace: Namespace,
    prefix: Bytes,
    /// The namespace's id when `pending` was filled. A growth and a recreation both change the id.
    id: Option<NamespaceId>,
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
            id: None,
            pending: Vec::new(),
        }
    }
}

impl PrefixShards {
    /// Returns the next shard's index, or `None` after the last one.
    pub async fn next(&mut self) -> Result<Option<u32>, Error> {
        let id = Some(self.namespace.route().await?.namespace);
        if id != self.id {
            self.pending = self.namespace.shards_of_prefix(&self.prefix).await?;
            self.pending.reverse();
            self.id = id;
        }
        Ok(self.pending.pop())
    }

    /// Returns whether a deletion has failed because the namespace has grown, or was recreated. The next shard is then the
    /// first again.
    pub async fn has_grown(&self, error: &Error) -> bool {
        let reason = error.failure().map(|it| it.reason);
        if !matches!(
            reason,
            Some(Reason::NotAllowed | Reason::CrossShard | Reason::FieldInvalid)
        ) {
            return false;
        }
        let cache = self.namespace.cache();
        let _ = cache.refresh(self.namespace.shared().deadline(None)).await;
        (cache.current()).is_some_and(|route| Some(route.namespace) != self.id)
    }
}
