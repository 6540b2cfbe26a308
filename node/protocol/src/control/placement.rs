//! Chooses nodes for replicas. Replicas are spread over sites, and over nodes by capacity. The least loaded of the
//! chosen nodes gets the primary.

use super::leader::Leader;
use super::message::Condition;
use super::plan::Placement;
use super::step_context::StepContext;
use crate::detector::Liveness;
use crate::tables::{NamespaceSettings, NodeRow, NodeState, RowOp, ShardRow};
use understudy_proto::ids::{NodeId, ProcessId, ReplicaId, ShardId};

impl Leader {
    /// Returns whether a node may get new replicas and primaries: it is up, serving, not draining, and sends heartbeats
    /// to this leader.
    pub(super) fn is_usable(&self, ctx: &StepContext, node: NodeId) -> bool {
        let Some(row) = ctx.tables.node(node) else {
            return false;
        };
        let status = self.nodes.status(node);
        row.state == NodeState::Up
            && !row.drain
            && !ctx.tables.is_lost(row.copy())
            && status.is_some_and(|h| h.condition() == Condition::Serving)
            && self.liveness(ctx, node) == Liveness::Alive
    }

    fn usable<'t>(&self, ctx: &StepContext<'t>, settings: &NamespaceSettings) -> Vec<&'t NodeRow> {
        let nodes = ctx.tables.nodes();
        nodes
            .filter(|n| self.is_usable(ctx, n.id) && settings.allows_site(&n.site))
            .collect()
    }

    /// Places all replicas of a new shard at once. With too few nodes, it waits briefly for more.
    pub(super) fn first_placement(
        &mut self,
        ctx: &StepContext,
        shard: ShardId,
        row: &ShardRow,
    ) -> Option<RowOp> {
        let settings = &ctx.tables.namespace(row.namespace)?.settings;
        let since = self.mark_short(shard, ctx.now);
        let usable = self.usable(ctx, settings);
        let may_wait = ctx.now.since(since) < ctx.settings.placement_timeout;
        let too_few = usable.len() < settings.copies as usize;
        if usable.is_empty() || (too_few && may_wait) {
            return None;
        }
        let Placement {
            primary,
            secondaries,
        } = self.choose_nodes(ctx, settings, usable)?;
        Some(RowOp::Place {
            primary,
            secondaries,
        })
    }

    fn choose_nodes(
        &self,
        ctx: &StepContext,
        settings: &NamespaceSettings,
        mut usable: Vec<&NodeRow>,
    ) -> Option<Placement> {
        let mut chosen: Vec<&NodeRow> = Vec::new();
        while chosen.len() < settings.copies as usize && !usable.is_empty() {
            let in_site = |n: &NodeRow| chosen.iter().filter(|c| c.site == n.site).count();
            let (best, _) = usable.iter().enumerate().min_by_key(|(_, n)| {
                (
                    self.health.outages.is_suspect(n.id),
                    in_site(n),
                    settings.site_rank(&n.site),
                    self.fullness(n),
                    n.id,
                )
            })?;
            chosen.push(usable.remove(best));
        }
        let primary = chosen.iter().min_by_key(|n| {
            let rank = settings.site_rank(&n.site);
            let is_suspect = self.health.outages.is_suspect(n.id);
            (is_suspect, rank, self.load(ctx.tables, n.id, 0), n.id)
        })?;
        let primary: ProcessId = primary.process();
        let replicas = chosen.iter().map(|n| n.copy());
        let mut secondaries: Vec<ReplicaId> = replicas.filter(|c| *c != primary.copy()).collect();
        // Order of succession: the preferred site first, then the lowest load.
        secondaries.sort_by_key(|c| {
            let node = ctx.tables.node(c.node);
            let rank = node.map(|n| settings.site_rank(&n.site));
            (rank, self.load(ctx.tables, c.node, 0), c.node)
        });
        Some(Placement {
            primary,
            secondaries,
        })
    }

    /// Chooses a store for one more replica of an existing shard. Returns `None` if no node can take one now.
    pub(super) fn place_extra_replica(
        &self,
        ctx: &StepContext,
        row: &ShardRow,
    ) -> Option<ReplicaId> {
        let settings = &ctx.tables.namespace(row.namespace)?.settings;
        let has_room = |n: &&NodeRow| {
            let joins = self.index.joining_at(n.id) + self.shards.replicas_planned_at(n.id);
            !row.has_replica(n.copy()) && joins < ctx.settings.joins_max
        };
        let in_site = |n: &NodeRow| {
            let site = |c: &ReplicaId| ctx.tables.node(c.node).map(|n| n.site.as_str());
            let same_site = |c: &ReplicaId| site(c) == Some(n.site.as_str());
            row.copies().filter(same_site).count()
        };
        let usable = self.usable(ctx, settings).into_iter().filter(has_room);
        let best = usable.min_by_key(|n| {
            let rank = settings.site_rank(&n.site);
            let is_unreachable =
                self.broken_link(row, n.copy()).is_some() || self.health.outages.is_suspect(n.id);
            (is_unreachable, in_site(n), rank, self.fullness(n), n.id)
        })?;
        Some(best.copy())
    }

    /// Returns the node's number of replicas, including planned ones, weighted by its capacity.
    pub(super) fn fullness(&self, node: &NodeRow) -> usize {
        let replicas = self.index.replicas_at(node.id) + self.shards.replicas_planned_at(node.id);
        replicas * 1_024 / node.capacity.max(1) as usize
    }
}
