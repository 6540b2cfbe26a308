//! Multiplies the shards of a running namespace. "Growing a namespace" in docs/internals/protocol.md has the full argument.
//!
//! `Begin` reserves the ids of the new shards, and names its *children* in the row of each old shard, their *parent*. Each
//! replica of a parent then copies its contents into the children within its own store (`shard/local/split.rs`). The leader
//! seals all parents at once (`control/growth.rs`). `Switch` deletes the parents' rows and creates the children's in one command.
//!
//! The switch is a compare-and-set on the rows of all parents, each with a failover that has begun. So either the switch
//! ends these failovers or promotions do, and the two layouts never serve at once. A cancellation changes the rows too.
//!
//! The grown namespace has a new id. Whatever describes the old layout, such as a route, a cursor or a backup, names the old
//! id, and cannot be mistaken for a description of the new one.

use super::naming::Namespace;
use crate::assignment::Children;
use serde::{Deserialize, Serialize};
use understudy_proto::ids::{Epoch, NamespaceId, ReplicaId, Revision, ShardId};

/// The distance between the first epochs of two new shards. A log position therefore shows which shard it is from, even if
/// a client has stored it under the parent's index.
pub(super) const EPOCH_STRIDE: u64 = 1_000;

/// The layout to which a namespace is growing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Growth {
    /// Identifies this growth, because ids are never reused.
    pub first_shard: ShardId,
    pub shards: u32,
}

/// A layout from which a namespace has grown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierLayout {
    pub id: NamespaceId,
    pub first_shard: ShardId,
    pub shards: u32,
    /// The first epoch of shard 0 in the next layout. All epochs of this layout are lower.
    pub next_epoch: Epoch,
    /// The time of the switch on the tables' clock.
    pub ended_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GrowthStep {
    /// `may_separate_keys` accepts that keys which share a shard today can no longer be used in one request.
    Begin {
        name: String,
        shards: u32,
        may_separate_keys: bool,
    },
    /// Cancels the namespace's growth. With `only`, the command is refused if the growth is another one.
    Cancel { name: String, only: Option<Growth> },
    /// Proposed by the leader, with an entry for each old shard in order.
    Switch {
        namespace: NamespaceId,
        parents: Vec<SealedParent>,
    },
}

/// An old shard that is ready for the switch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedParent {
    /// The row's expected revision.
    pub revision: Revision,
    /// The sealed replicas whose children are durable and reflect the primary's whole log.
    pub heirs: Vec<ReplicaId>,
    /// The heirs that become the children's primaries, in turn.
    pub primaries: Vec<ReplicaId>,
}

impl Namespace {
    /// Returns the children of the shard with this index, while the namespace grows.
    pub fn children(&self, index: u32) -> Option<Children> {
        self.growth.map(|growth| Children {
            first: ShardId(growth.first_shard.0 + u64::from(index)),
            stride: self.shards,
            count: growth.shards / self.shards,
        })
    }

    /// Whether the epoch probably belongs to a shard that is neither the one with this index nor its ancestor. The result
    /// is wrong for a shard that has had `EPOCH_STRIDE` failovers.
    pub fn is_epoch_of_sibling(&self, index: u32, epoch: Epoch) -> bool {
        let counts = self.earlier.iter().skip(1).map(|it| it.shards);
        let mut layouts = self.earlier.iter().zip(counts.chain([self.shards]));
        layouts.any(|(before, shards)| {
            let offset = epoch.0.checked_sub(before.next_epoch.0);
            let owner = offset.map(|offset| offset / EPOCH_STRIDE);
            owner.is_some_and(|it| it < u64::from(shards) && it != u64::from(index % shards))
        })
    }
}
