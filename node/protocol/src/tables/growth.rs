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

use super::forced::ETCD_NAMESPACE;
use super::naming::{Namespace, Naming};
use super::refusal::{Refusal, invalid, not_allowed};
use super::state::Tables;
use crate::assignment::Children;
use serde::{Deserialize, Serialize};
use understudy_proto::ids::{Epoch, NamespaceId, ReplicaId, Revision, ShardId};
use understudy_proto::limits::{RESTORE_SPLIT_MAX, SHARDS_PER_NAMESPACE_MAX};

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

impl Tables {
    /// Returns why the namespace may not grow to this number of shards.
    pub fn check_growth(
        &self,
        name: &str,
        shards: u32,
        may_separate_keys: bool,
    ) -> Result<(), Refusal> {
        self.check_growth_as_if(name, shards, may_separate_keys, false)
    }

    /// Like [`Tables::check_growth`], for a namespace that may be about to get transactions.
    pub fn check_growth_as_if(
        &self,
        name: &str,
        shards: u32,
        may_separate_keys: bool,
        with_transactions: bool,
    ) -> Result<(), Refusal> {
        let namespace = self.known_namespace(name)?;
        let old = namespace.shards;
        match namespace.growth {
            Some(growth) if growth.shards != shards => {
                return Err(not_allowed(&format!(
                    "the namespace is already growing to {} shards: wait until it has, or cancel that",
                    growth.shards
                )));
            }
            None if shards != old => {}
            _ => return Ok(()),
        }
        let max = SHARDS_PER_NAMESPACE_MAX.min(old * RESTORE_SPLIT_MAX);
        if shards < old {
            let why = format!("cannot fall below the current {old}: a namespace does not shrink");
            return Err(invalid("shards", &why));
        }
        if !shards.is_multiple_of(old) || shards > max {
            let why = format!("has to be a multiple of the current {old}, and at most {max}");
            return Err(invalid("shards", &why));
        }
        let why = match namespace.settings.transactions || with_transactions {
            _ if name == ETCD_NAMESPACE => {
                "the namespace etcd keeps its one shard, because etcd's revisions come from a single log"
            }
            false if namespace.is_distribution() => {
                "an in_sync namespace with one shard is a distribution, whose subscribers need a single log; if it has no \
                 subscribers, turn on transactions first"
            }
            false if !may_separate_keys => {
                "without transactions, keys that share a shard today may end up in different shards, and a request with such \
                 keys then fails; keys with a common {tag} stay together. Turn on transactions first, or accept this with \
                 --separate-keys"
            }
            _ => return self.naming.check_room_for(shards),
        };
        Err(not_allowed(why))
    }
}

impl Naming {
    /// Whether a growth has replaced the shard. That is certain even after a recovery of the managers.
    pub(super) fn is_replaced(&self, shard: ShardId) -> bool {
        let mut earlier = self.namespaces.values().flat_map(|it| &it.earlier);
        earlier.any(|it| {
            (it.first_shard.0..it.first_shard.0 + u64::from(it.shards)).contains(&shard.0)
        })
    }

    /// Cancels all growths. After a recovery of the managers their ids count as unknown, and could never be deleted.
    pub(super) fn cancel_growths(&mut self) {
        for namespace in self.namespaces.values_mut() {
            namespace.growth = None;
        }
        for row in self.shards.values_mut() {
            row.children = None;
        }
    }
}
