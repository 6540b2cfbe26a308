//! Chooses nodes for replicas. Replicas are spread over sites, and over nodes by capacity. The least loaded of the
//! chosen nodes gets the primary.
//!
//! A shard that lacks a site gets an extra replica there. Once that replica is complete, `remove_surplus` removes one from the
//! site that has the most. Both steps are safe at any time, as in rebalancing. Each such repair makes the spread more even,
//! and rebalancing never makes it less even, so the repairs end.

use super::leader::Leader;
use super::load::{Role, share};
use super::message::Condition;
use super::plan::Placement;
use super::step_context::StepContext;
use crate::detector::Liveness;
use crate::tables::sites::{Spread, are_in_one_site};
use crate::tables::{NamespaceSettings, NodeRow, NodeState, RowOp, ShardRow};
use understudy_proto::ids::{NodeId, ProcessId, ReplicaId, ShardId};

impl Leader {
    /// Returns whether a node may get new replicas and primaries: it is up, serving, not draining, and sends heartbeats
    /// to this leader.
    pub(super) fn is_usable(&self, ctx: &StepContext, node: NodeId) -> bool {
        let is_up = |row: &NodeRow| row.state == NodeState::Up && !row.drain;
        ctx.tables.node(node).is_some_and(is_up) && self.can_replicate(ctx, node)
    }

    /// Returns whether the replicas that a node already has can take part in commits. The node may be draining.
    pub(super) fn can_replicate(&self, ctx: &StepContext, node: NodeId) -> bool {
        let Some(row) = ctx.tables.node(node) else {
            return false;
        };
        let status = self.nodes.status(node);
        matches!(row.state, NodeState::Up | NodeState::Draining)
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
        } = self.choose_nodes(ctx, row, settings, usable)?;
        Some(RowOp::Place {
            primary,
            secondaries,
        })
    }

    fn choose_nodes(
        &self,
        ctx: &StepContext,
        row: &ShardRow,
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
                    self.load(ctx, Role::Copy, row, n.id),
                    n.id,
                )
            })?;
            chosen.push(usable.remove(best));
        }
        let primary = chosen.iter().min_by_key(|n| {
            let rank = settings.site_rank(&n.site);
            let is_suspect = self.health.outages.is_suspect(n.id);
            (
                is_suspect,
                rank,
                self.load(ctx, Role::Primary, row, n.id),
                n.id,
            )
        })?;
        let primary: ProcessId = primary.process();
        let replicas = chosen.iter().map(|n| n.copy());
        let mut secondaries: Vec<ReplicaId> = replicas.filter(|c| *c != primary.copy()).collect();
        // Order of succession: the preferred site first, then the lowest load.
        secondaries.sort_by_key(|c| {
            let node = ctx.tables.node(c.node);
            let rank = node.map(|n| settings.site_rank(&n.site));
            (rank, self.load(ctx, Role::Primary, row, c.node), c.node)
        });
        Some(Placement {
            primary,
            secondaries,
        })
    }

    /// Returns the usable nodes that have no replica of the shard.
    pub(super) fn free_nodes<'t>(&self, ctx: &StepContext<'t>, row: &ShardRow) -> Vec<&'t NodeRow> {
        let namespace = ctx.tables.namespace(row.namespace);
        let mut nodes = namespace.map_or_else(Vec::new, |it| self.usable(ctx, &it.settings));
        nodes.retain(|node| !row.has_replica(node.copy()));
        nodes
    }

    /// Returns the usable nodes on which a replica would make the spread more even.
    pub(super) fn nodes_in_missing_sites<'t>(
        &self,
        ctx: &StepContext<'t>,
        row: &ShardRow,
        spread: &Spread,
    ) -> Vec<&'t NodeRow> {
        let namespace = ctx.tables.namespace(row.namespace);
        let nodes = self.site_hosts.iter().filter_map(|id| ctx.tables.node(*id));
        let helps = |node: &&NodeRow| {
            spread.lacks(&node.site)
                && namespace.is_some_and(|it| it.settings.allows_site(&node.site))
                && (!row.has_replica(node.copy()) || row.leaving.contains(&node.copy()))
                && self.is_usable(ctx, node.id)
        };
        nodes.filter(helps).collect()
    }

    /// Replans all shards when a node becomes usable, because any shard may lack the node's site.
    pub(super) fn update_site_hosts(&mut self, ctx: &StepContext) {
        let mut nodes = Vec::from_iter(ctx.tables.nodes().filter(|n| self.is_usable(ctx, n.id)));
        if are_in_one_site(&nodes) {
            nodes.clear();
        }
        let is_new = |node: &&NodeRow| self.site_hosts.binary_search(&node.id).is_err();
        if nodes.iter().any(is_new) {
            self.dirty.extend(ctx.tables.shards().keys().copied());
        }
        self.site_hosts = nodes.iter().map(|node| node.id).collect();
    }

    /// Chooses one of `nodes` for one more replica. `spread` has the replicas that will stay. Returns `None` while the
    /// nodes of the best sites are busy, because a replica in another site would have to be copied again.
    pub(super) fn place_extra_replica(
        &self,
        ctx: &StepContext,
        row: &ShardRow,
        spread: &Spread,
        nodes: Vec<&NodeRow>,
    ) -> Option<ReplicaId> {
        let settings = &ctx.tables.namespace(row.namespace)?.settings;
        // Moves do not count, so that they never delay a repair.
        let is_busy = |n: &NodeRow| {
            let planned = self.shards.planned().get(Role::Copy, None, n.id);
            let joins = self.index.joining_at(n.id).saturating_add_signed(planned);
            !row.has_replica(n.copy())
                && joins >= ctx.settings.joins_max + self.moves.count_to(n.id)
        };
        let best = nodes.into_iter().min_by_key(|n| {
            (
                self.broken_link(row, n.copy()).is_some() || self.health.outages.is_suspect(n.id),
                spread.count(&n.site),
                // A leaving replica already has data.
                !row.has_replica(n.copy()),
                is_busy(n),
                settings.site_rank(&n.site),
                self.load(ctx, Role::Copy, row, n.id),
                n.id,
            )
        })?;
        (!is_busy(best)).then(|| best.copy())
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
            let count = self.index.counts.get(role, scope, node)
                + self.shards.planned().get(role, scope, node);
            let node = ctx.tables.node(node);
            node.map_or(0, |node| share(node, count - isize::from(has_role)))
        })
    }
}
