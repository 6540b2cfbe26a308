//! The leader's in-memory state of each shard: failovers, hand-overs and proposals in progress. Idle shards have no
//! entry.
//!
//! Entries are modified only through [`Shards::change`]. That keeps the secondary indexes, such as the set of shards
//! that are failing over, consistent with them. `latch`, `promotion`, `hand_over`, `stall` and `assignment_request` have
//! the rules for these changes.

use super::failover::Failover;
use super::hand_over::PendingHandOver;
use super::load::{Counts, Role, share};
use super::stall::Stall;
use super::step_context::StepContext;
use crate::tables::{RowChange, RowOp, ShardRow};
use crate::time::{Duration, Instant};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{NamespaceId, NodeId, Revision, ShardId};

#[derive(Debug, Default)]
pub(super) struct Shards {
    entries: BTreeMap<ShardId, ShardActivity>,
    failing_over: BTreeSet<ShardId>,
    handing_over: BTreeSet<ShardId>,
    /// The primaries and replicas that pending proposals and hand-overs add to each node.
    planned: Counts,
    /// See `withhold_promotions`.
    withheld: BTreeSet<NamespaceId>,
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
    short_since: Option<Instant>,
    /// Set while the shard cannot commit.
    pub(super) stall: Option<Stall>,
    /// A proposed change of the shard's row that has not been applied yet.
    proposed: Option<Proposed>,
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
struct Proposed {
    revision: Revision,
    at: Instant,
    namespace: NamespaceId,
    primary: Option<NodeId>,
    copies: Vec<NodeId>,
}

impl Proposed {
    fn new(row: &ShardRow, at: Instant, op: &RowOp) -> Proposed {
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

    /// Handles a change of the shard's row.
    pub(super) fn on_row(&mut self, ctx: &StepContext, shard: ShardId) {
        let Some(row) = ctx.tables.shard(shard) else {
            return self.change(shard, |it| *it = ShardActivity::default());
        };
        self.change(shard, |it| {
            it.proposed.take_if(|it| it.revision != row.revision);
            it.stall = Stall::update(it.stall, row, ctx.now);
        });
        self.sync_latch(ctx, shard, row);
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

    /// Returns the shards whose proposal has had no effect for so long that it should be repeated.
    pub(super) fn stuck(&self, now: Instant, retry: Duration) -> impl Iterator<Item = ShardId> {
        let is_old = move |proposed: &Proposed| now.since(proposed.at) >= retry;
        let stuck = self
            .all()
            .filter(move |(_, it)| it.proposed.as_ref().is_some_and(is_old));
        stuck.map(|(shard, _)| shard)
    }

    /// Counting the planned primaries and replicas spreads one batch of changes evenly.
    pub(super) fn planned(&self) -> &Counts {
        &self.planned
    }

    /// Returns whether a proposal for this row is still in flight.
    pub(super) fn is_pending(&self, ctx: &StepContext, shard: ShardId, row: &ShardRow) -> bool {
        let retry = ctx.settings.proposal_retry;
        let proposed = self.of(shard).proposed.as_ref();
        proposed.is_some_and(|p| p.revision == row.revision && ctx.now.since(p.at) < retry)
    }

    /// Forgets a proposal that had no effect. The change is proposed again if it is still needed.
    pub(super) fn clear_proposal(&mut self, shard: ShardId) {
        self.change(shard, |it| it.proposed = None);
    }

    /// Proposes one change of a shard's row, unless another is in flight.
    pub(super) fn propose_change(
        &mut self,
        ctx: &mut StepContext,
        shard: ShardId,
        row: &ShardRow,
        op: RowOp,
    ) {
        if self.is_pending(ctx, shard, row) {
            return;
        }
        let revision = row.revision;
        let proposed = Proposed::new(row, ctx.now, &op);
        self.change(shard, |it| it.proposed = Some(proposed));
        ctx.out.change(RowChange {
            shard,
            revision,
            op,
        });
    }

    /// Marks the shard as short of replicas (under-replicated or unplaced), and returns the time since which it has
    /// been marked.
    pub(super) fn mark_short(&mut self, shard: ShardId, now: Instant) -> Instant {
        let mark = |it: &mut ShardActivity| *it.short_since.get_or_insert(now);
        self.change(shard, mark)
    }

    pub(super) fn clear_short(&mut self, shard: ShardId) {
        self.change(shard, |it| it.short_since = None);
    }

    /// Returns the node's load from other shards than `row`: that in the row's namespace, and the total. Both include
    /// planned changes, and are weighted by the node's capacity.
    pub(super) fn load(
        &self,
        ctx: &StepContext,
        role: Role,
        row: &ShardRow,
        node: NodeId,
    ) -> [isize; 2] {
        let has_role = match role {
            Role::Copy => row.copies().any(|it| it.node == node),
            Role::Primary => row.primary.is_some_and(|it| it.node == node),
        };
        [Some(row.namespace), None].map(|scope| {
            let count =
                ctx.index.counts().get(role, scope, node) + self.planned.get(role, scope, node);
            let node = ctx.tables.node(node);
            node.map_or(0, |node| share(node, count - isize::from(has_role)))
        })
    }

    /// Sets the namespaces whose failovers must not end in a promotion, because they prepare the switch of a growth.
    pub(super) fn withhold_promotions(&mut self, namespaces: impl Iterator<Item = NamespaceId>) {
        self.withheld = namespaces.collect();
    }

    pub(super) fn withholds_promotions(&self, namespace: NamespaceId) -> bool {
        self.withheld.contains(&namespace)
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
