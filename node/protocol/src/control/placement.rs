//! Chooses nodes for replicas. Replicas are spread over sites, and over nodes by capacity. The least loaded of the
//! chosen nodes gets the primary.
//!
//! A shard that lacks a site gets an extra replica there. Once that replica is complete, `remove_surplus` removes one from the
//! site that has the most. Both steps are safe at any time, as in rebalancing. Each such repair makes the spread more even,
//! and rebalancing never makes it less even, so the repairs end.

use super::dirty::Dirty;
use super::load::Role;
use super::moves::Moves;
use super::shards::Shards;
use super::step_context::StepContext;
use crate::tables::sites::{Spread, are_in_one_site};
use crate::tables::{NamespaceSettings, NodeRow, RowOp, ShardRow};
use understudy_proto::ids::{NodeId, ProcessId, ReplicaId, ShardId};

/// The nodes that were usable at the last tick, in id order. Empty if they are all in one site.
#[derive(Debug, Default)]
pub(super) struct SiteNodes(Vec<NodeId>);

impl SiteNodes {
    /// Handles a change of the node's row. The node may have come back in another site.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.0.retain(|host| *host != node);
    }

    /// Returns the usable nodes on which a replica would make the spread more even.
    pub(super) fn in_missing_sites<'t>(
        &self,
        ctx: &StepContext<'t>,
        row: &ShardRow,
        spread: &Spread,
    ) -> Vec<&'t NodeRow> {
        let namespace = ctx.tables.namespace(row.namespace);
        let nodes = self.0.iter().filter_map(|id| ctx.tables.node(*id));
        let helps = |node: &&NodeRow| {
            spread.lacks(&node.site)
                && namespace.is_some_and(|it| it.settings.allows_site(&node.site))
                && (!row.has_replica(node.copy()) || row.leaving.contains(&node.copy()))
                && ctx.is_usable(node.id)
        };
        nodes.filter(helps).collect()
    }

    /// Replans all shards when a node becomes usable, because any shard may lack the node's site.
    pub(super) fn update(&mut self, ctx: &StepContext, dirty: &mut Dirty) {
        let mut nodes = Vec::from_iter(ctx.tables.nodes().filter(|n| ctx.is_usable(n.id)));
        if are_in_one_site(&nodes) {
            nodes.clear();
        }
        let is_new = |node: &&NodeRow| self.0.binary_search(&node.id).is_err();
        if nodes.iter().any(is_new) {
            dirty.extend(ctx.tables.shards().keys().copied());
        }
        self.0 = nodes.iter().map(|node| node.id).collect();
    }
}

/// Places all replicas of a new shard at once. With too few nodes, it waits briefly for more.
pub(super) fn first_placement(
    ctx: &StepContext,
    shards: &mut Shards,
    shard: ShardId,
    row: &ShardRow,
) -> Option<RowOp> {
    let settings = &ctx.tables.namespace(row.namespace)?.settings;
    let since = shards.mark_short(shard, ctx.now);
    let usable = usable(ctx, settings);
    let may_wait = ctx.now.since(since) < ctx.settings.placement_timeout;
    let too_few = usable.len() < settings.copies as usize;
    if usable.is_empty() || (too_few && may_wait) {
        return None;
    }
    choose_nodes(ctx, shards, row, settings, usable)
}

fn choose_nodes(
    ctx: &StepContext,
    shards: &Shards,
    row: &ShardRow,
    settings: &NamespaceSettings,
    mut usable: Vec<&NodeRow>,
) -> Option<RowOp> {
    let mut chosen: Vec<&NodeRow> = Vec::new();
    while chosen.len() < settings.copies as usize && !usable.is_empty() {
        let in_site = |n: &NodeRow| chosen.iter().filter(|c| c.site == n.site).count();
        let (best, _) = usable.iter().enumerate().min_by_key(|(_, n)| {
            (
                ctx.outages.is_suspect(n.id),
                in_site(n),
                settings.site_rank(&n.site),
                shards.load(ctx, Role::Copy, row, n.id),
                n.id,
            )
        })?;
        chosen.push(usable.remove(best));
    }
    let primary = chosen.iter().min_by_key(|n| {
        let rank = settings.site_rank(&n.site);
        let is_suspect = ctx.outages.is_suspect(n.id);
        (
            is_suspect,
            rank,
            shards.load(ctx, Role::Primary, row, n.id),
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
        (rank, shards.load(ctx, Role::Primary, row, c.node), c.node)
    });
    Some(RowOp::Place {
        primary,
        secondaries,
    })
}

/// Chooses one of `nodes` for one more replica. `spread` has the replicas that will stay. Returns `None` while the
/// nodes of the best sites are busy, because a replica in another site would have to be copied again.
pub(super) fn place_extra_replica(
    ctx: &StepContext,
    shards: &Shards,
    moves: &Moves,
    row: &ShardRow,
    spread: &Spread,
    nodes: Vec<&NodeRow>,
) -> Option<ReplicaId> {
    let settings = &ctx.tables.namespace(row.namespace)?.settings;
    // Moves do not count, so that they never delay a repair.
    let is_busy = |n: &NodeRow| {
        let planned = shards.planned().get(Role::Copy, None, n.id);
        let joins = ctx.index.joining_at(n.id).saturating_add_signed(planned);
        !row.has_replica(n.copy()) && joins >= ctx.settings.joins_max + moves.count_to(n.id)
    };
    let best = nodes.into_iter().min_by_key(|n| {
        (
            ctx.broken_link(row, n.copy()).is_some() || ctx.outages.is_suspect(n.id),
            spread.count(&n.site),
            // A leaving replica already has data.
            !row.has_replica(n.copy()),
            is_busy(n),
            settings.site_rank(&n.site),
            shards.load(ctx, Role::Copy, row, n.id),
            n.id,
        )
    })?;
    (!is_busy(best)).then(|| best.copy())
}

/// Returns the usable nodes that have no replica of the shard.
pub(super) fn free_nodes<'t>(ctx: &StepContext<'t>, row: &ShardRow) -> Vec<&'t NodeRow> {
    let namespace = ctx.tables.namespace(row.namespace);
    let mut nodes = namespace.map_or_else(Vec::new, |it| usable(ctx, &it.settings));
    nodes.retain(|node| !row.has_replica(node.copy()));
    nodes
}

fn usable<'t>(ctx: &StepContext<'t>, settings: &NamespaceSettings) -> Vec<&'t NodeRow> {
    let nodes = ctx.tables.nodes();
    nodes
        .filter(|n| ctx.is_usable(n.id) && settings.allows_site(&n.site))
        .collect()
}
