//! The queue of shards that need planning.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use understudy_proto::ids::ShardId;

#[derive(Debug, Default)]
pub(super) struct Dirty {
    shards: BTreeSet<ShardId>,
    /// The last planned shard, for round-robin order.
    cursor: ShardId,
}

impl Dirty {
    pub(super) fn insert(&mut self, shard: ShardId) {
        self.shards.insert(shard);
    }

    pub(super) fn extend(&mut self, shards: impl Iterator<Item = ShardId>) {
        self.shards.extend(shards);
    }

    pub(super) fn insert_all(&mut self, shards: &BTreeSet<ShardId>) {
        self.shards.extend(shards);
    }

    pub(super) fn pop(&mut self) -> Option<ShardId> {
        let mut rest = self.shards.range((Excluded(self.cursor), Unbounded));
        let next = *rest.next().or(self.shards.first())?;
        self.cursor = next;
        self.shards.take(&next)
    }
}
