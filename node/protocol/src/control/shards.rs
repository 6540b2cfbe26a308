//! The leader's in-memory state of each shard: failovers, hand-overs and proposals in progress. Idle shards have no
//! entry.
//!
//! Entries are modified only through [`Shards::change`]. That keeps the secondary indexes, such as the set of shards
//! that are failing over, consistent with them.

use super::failover::Failover;
use super::hand_over::PendingHandOver;
use super::load::{Counts, Role};
use super::stall::Stall;
use crate::tables::{RowOp, ShardRow};
use crate::time::Instant;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{NamespaceId, NodeId, Revision, ShardId};

#[derive(Debug, Default)]
pub(super) struct Shards {
    entries: BTreeMap<ShardId, ShardActivity>,
    failing_over: BTreeSet<ShardId>,
    handing_over: BTreeSet<ShardId>,
    /// The primaries and replicas that pending proposals and hand-overs add to each node.
    planned: Counts,
}

/// The activity in progress for one shard.
#[derive(Debug, Default)]
pub(super) struct ShardActivity {
    /// While this is set, the shard is latched and gets no lease. It is cleared only when the row's epoch has reached
    /// the failover's.
    pub(super) failover: Option<Failover>,
    /// A hand-over continues alongside a failover that began later, because the primary may already have promised.
    pub(super) hand_over: Option<PendingHandOver>,
    /// The end of the backoff after a failed hand-over.
    pub(super) no_hand_over_before: Option<Instant>,
    /// The time since which the shard has been under-replicated or unplaced.
    pub(super) short_since: Option<Instant>,
    /// Set while the shard cannot commit.
    pub(super) stall: Option<Stall>,
    /// A proposed change of the shard's row that has not been applied yet.
    pub(super) proposed: Option<Proposed>,
}

const IDLE: &ShardActivity = &ShardActivity {
    failover: None,
    hand_over: None,
    no_hand_over_before: None,
    short_since: None,
    stall: None,
    proposed: None,
};

/// A proposed change of a row: the revision that it is based on, its time, and the nodes that gain a primary or a
/// replica.
#[derive(Debug)]
pub(super) struct Proposed {
    pub(super) revision: Revision,
    pub(super) at: Instant,
    namespace: NamespaceId,
    primary: Option<NodeId>,
    copies: Vec<NodeId>,
}

impl Proposed {
    pub(super) fn new(row: &ShardRow, at: Instant, op: &RowOp) -> Proposed {
        let (primary, copies) = match op {
            RowOp::Place {
                primary,
                secondaries,
            } => {
                let nodes = secondaries.iter().map(|c| c.node);
                (Some(primary.node), nodes.chain([primary.node]).collect())
            }
            RowOp::Promote { promoted, .. } => (Some(promoted.node), Vec::new()),
            RowOp::AddJoining { copy: replica, .. } => (None, vec![replica.node]),
            _ => (None, Vec::new()),
        };
        Proposed {
            revision: row.revision,
            at,
            namespace: row.namespace,
            primary,
            copies,
        }
    }
}

impl Shards {
    pub(super) fn of(&self, shard: ShardId) -> &ShardActivity {
        self.entries.get(&shard).unwrap_or(IDLE)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (ShardId, &ShardActivity)> {
        self.entries.iter().map(|(shard, entry)| (*shard, entry))
    }

    pub(super) fn change<T>(
        &mut self,
        shard: ShardId,
        change: impl FnOnce(&mut ShardActivity) -> T,
    ) -> T {
        let mut entry = self.entries.remove(&shard).unwrap_or_default();
        self.update_planned(&entry, -1);
        let result = change(&mut entry);
        self.update_planned(&entry, 1);
        set_member(&mut self.failing_over, shard, entry.failover.is_some());
        set_member(&mut self.handing_over, shard, entry.hand_over.is_some());
        if !entry.is_idle() {
            self.entries.insert(shard, entry);
        }
        result
    }

    /// Modifies the shard's failover, if one is in progress.
    pub(super) fn change_failover(&mut self, shard: ShardId, change: impl FnOnce(&mut Failover)) {
        self.change(shard, |it| it.failover.as_mut().map(change));
    }

    fn update_planned(&mut self, entry: &ShardActivity, change: isize) {
        if let Some(it) = &entry.hand_over {
            self.planned
                .add(Role::Primary, it.namespace, it.successor.node, change);
        }
        let Some(proposed) = &entry.proposed else {
            return;
        };
        let copies = proposed.copies.iter().map(|node| (Role::Copy, *node));
        for (role, node) in copies.chain(proposed.primary.map(|node| (Role::Primary, node))) {
            self.planned.add(role, proposed.namespace, node, change);
        }
    }

    pub(super) fn failing_over(&self) -> impl Iterator<Item = (ShardId, &Failover)> {
        let shards = self.failing_over.iter();
        shards.filter_map(|shard| Some((*shard, self.of(*shard).failover.as_ref()?)))
    }

    pub(super) fn handing_over(&self) -> impl Iterator<Item = (ShardId, &PendingHandOver)> {
        let shards = self.handing_over.iter();
        shards.filter_map(|shard| Some((*shard, self.of(*shard).hand_over.as_ref()?)))
    }

    /// Returns the shards that are under-replicated or unplaced.
    pub(super) fn short(&self) -> impl Iterator<Item = ShardId> {
        let short = self.all().filter(|(_, entry)| entry.short_since.is_some());
        short.map(|(shard, _)| shard)
    }

    /// Counting the planned primaries and replicas spreads one batch of changes evenly.
    pub(super) fn planned(&self) -> &Counts {
        &self.planned
    }
}

impl ShardActivity {
    /// Returns whether the shard's primary or row is about to change.
    pub(super) fn is_changing(&self) -> bool {
        self.failover.is_some() || self.hand_over.is_some() || self.proposed.is_some()
    }

    fn is_idle(&self) -> bool {
        matches!(
            self,
            ShardActivity {
                failover: None,
                hand_over: None,
                no_hand_over_before: None,
                short_since: None,
                stall: None,
                proposed: None,
            }
        )
    }
}

fn set_member(index: &mut BTreeSet<ShardId>, shard: ShardId, belongs: bool) {
    match belongs {
        true => index.insert(shard),
        false => index.remove(&shard),
    };
}
