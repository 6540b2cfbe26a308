//! Rebalances replicas and primaries after failovers, and after nodes return or join, once the cluster has been stable
//! for a while. It works in *rounds*, each of which may start several replica moves and several hand-overs.
//!
//! A round evens out each namespace first, and then the totals of the nodes. `moves` limits the replicas in transfer. A
//! hand-over delays the requests of its shard, so a round hands over only a small fraction of the shards.
//!
//! # Why the invariants hold
//!
//! Rebalancing only chooses among changes that are safe at any time. It adds a joining replica, which has no duties, or it
//! requests an ordinary hand-over. The invariants concern single shards, and a shard has at most one move or hand-over at
//! a time, so concurrent moves add no new state of a shard. `remove_surplus` alone removes replicas, and only while enough
//! complete ones remain. A move only tells it which surplus replica to prefer. If that is the primary, an ordinary
//! hand-over comes first, as in a drain, and the choice is then made again.
//!
//! Rebalancing ends because a node's load includes the moves in progress. Each move makes a namespace more even, or makes
//! the totals more even and leaves the namespace as even as before. A primary may also return to a more preferred site,
//! from which rebalancing never moves it back. The numbers of primaries never cause a replica to move.

use super::load::{Counts, Role, Scope, share};
use super::moves::{MoveEnd, Moves};
use super::near_writers::NearWriters;
use super::shards::Shards;
use super::step_context::StepContext;
use crate::tables::sites::Spread;
use crate::tables::{Namespace, NodeRow, NodeState, ShardRow, Tables};
use crate::time::{Duration, Instant};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use understudy_proto::ids::{Epoch, NamespaceId, NodeId, ShardId};

/// A round starts one hand-over for this many shards in the cluster, rounded up.
const SHARDS_PER_HAND_OVER: usize = 64;
/// The maximum number of hand-overs that one round starts.
const HAND_OVERS_MAX: usize = 16;
/// After a round that leaves nothing in progress, the pause is longer by this factor.
const IDLE_PAUSE_FACTOR: u64 = 4;
/// The maximum number of shards that one search scans per pair of nodes. A later search continues with the rest.
const SCAN_MAX: usize = 1_024;
/// The maximum number of node pairs that one search considers.
const PAIRS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Balance {
    /// The time since which every node has been up and every shard has had all its replicas.
    stable_since: Option<Instant>,
    /// The earliest time of the next round.
    next_round: Instant,
    /// The end of the backoff after a failed hand-over. Another one would probably fail too, and each attempt blocks
    /// writes. Replica moves continue, because their own traffic may have caused the failure.
    no_hand_over_before: Instant,
    /// True if the last round could start nothing, and no shard row, node or move has changed since.
    exhausted: bool,
    /// The namespaces in which nothing can move, until one of their rows, a node or a move changes.
    even: BTreeSet<(Role, NamespaceId)>,
    /// The shard after which the next search starts.
    cursors: BTreeMap<(Role, Scope), ShardId>,
    chosen: BTreeMap<ShardId, BTreeMap<NodeId, Choice>>,
}

/// An operator's request to make a node the primary. The hand-over may fail, so a choice ends only when another node
/// becomes the primary.
#[derive(Debug)]
struct Choice {
    /// The shard's epoch before the hand-over.
    epoch: Epoch,
    /// The namespace's sites at that time. A later change of them overrides the choice.
    sites: Vec<String>,
}

impl Balance {
    /// Records the choice, and restarts the wait for a stable cluster.
    pub(super) fn operator_chose(&mut self, tables: &Tables, shard: ShardId, node: NodeId) {
        if let Some(row) = tables.shard(shard)
            && let Some(namespace) = tables.namespace(row.namespace)
        {
            let (epoch, sites) = (row.epoch, namespace.settings.sites.clone());
            self.chosen
                .entry(shard)
                .or_default()
                .insert(node, Choice { epoch, sites });
        }
        self.node_changed();
    }

    /// Returns whether an operator has moved the primary to this node outside the first site.
    fn is_pinned(&self, tables: &Tables, shard: ShardId, node: &NodeRow) -> bool {
        let choice = self.chosen.get(&shard).and_then(|it| it.get(&node.id));
        choice
            .zip(tables.shard(shard))
            .is_some_and(|(choice, row)| {
                let settings = tables.namespace(row.namespace).map(|it| &it.settings);
                row.primary.is_some_and(|it| it.node == node.id)
                    && settings
                        .is_some_and(|it| it.sites == choice.sites && it.site_rank(&node.site) > 0)
            })
    }

    pub(super) fn row_changed(&mut self, shard: ShardId, row: Option<&ShardRow>) {
        self.exhausted = false;
        let Some(row) = row else {
            // Forget the deleted namespace.
            self.cursors.clear();
            self.chosen.remove(&shard);
            return self.search_again();
        };
        if let Some(choices) = self.chosen.get_mut(&shard) {
            let primary = row.primary.map(|it| it.node);
            choices.retain(|node, it| it.epoch == row.epoch || primary == Some(*node));
        }
        for role in [Role::Copy, Role::Primary] {
            self.even.remove(&(role, row.namespace));
        }
    }

    /// Restarts the wait for a stable cluster.
    pub(super) fn node_changed(&mut self) {
        self.stable_since = None;
        self.search_again();
    }

    pub(super) fn search_again(&mut self) {
        self.exhausted = false;
        self.even.clear();
    }

    pub(super) fn on_move_ended(&mut self, tables: &Tables, end: MoveEnd) {
        match end {
            MoveEnd::Cancelled => self.node_changed(),
            MoveEnd::Settled(shard) => self.row_changed(shard, tables.shard(shard)),
        }
    }

    pub(super) fn rebalance(
        &mut self,
        ctx: &mut StepContext,
        shards: &mut Shards,
        moves: &mut Moves,
        near_writers: &NearWriters,
    ) {
        let (after, pause) = (ctx.settings.balance_after, ctx.settings.balance_pause);
        if after == Duration::ZERO {
            return;
        }
        if !is_stable(ctx, shards) {
            self.stable_since = None;
            return;
        }
        let since = *self.stable_since.get_or_insert(ctx.now);
        let backoffs = shards.all().filter_map(|(_, it)| it.no_hand_over_before);
        if backoffs.count() > 0 {
            self.no_hand_over_before = ctx.now + after;
        }
        let is_due = ctx.now.since(since) >= after && ctx.now >= self.next_round;
        // A replica that joins or leaves for another reason than rebalancing is a repair, which takes priority.
        if !is_due || self.exhausted || ctx.index.joining().any(|it| !moves.contains(it)) {
            return;
        }
        let joins = moves.room(ctx.settings.joins_max);
        let hand_overs = self.hand_overs_allowed(ctx, shards);
        // If hand-overs have to wait, a later round must search for them.
        self.exhausted = hand_overs > 0;
        for (role, room) in [(Role::Copy, joins), (Role::Primary, hand_overs)] {
            let mut round = Round {
                role,
                room,
                changes: moves.remaining(ctx.tables),
                balance: self,
                shards,
                moves,
                near_writers,
            };
            round.even_out(ctx);
        }
        let is_idle = moves.is_empty() && !is_changing_primaries(shards);
        let factor = if is_idle { IDLE_PAUSE_FACTOR } else { 1 };
        self.next_round = ctx.now + pause.scale(factor, 1);
    }

    /// Returns the number of hand-overs that a round may start now.
    fn hand_overs_allowed(&self, ctx: &StepContext, shards: &Shards) -> usize {
        if ctx.now < self.no_hand_over_before || is_changing_primaries(shards) {
            return 0;
        }
        let allowed = ctx.tables.shards().len().div_ceil(SHARDS_PER_HAND_OVER);
        allowed.clamp(1, HAND_OVERS_MAX)
    }
}

fn is_stable(ctx: &StepContext, shards: &Shards) -> bool {
    let healthy = |node: &NodeRow| match node.state {
        NodeState::Removed => true,
        // A lost store gets no replicas, whatever its node reports.
        _ if ctx.tables.is_lost(node.copy()) => true,
        _ => ctx.is_usable(node.id),
    };
    let is_short = shards.short().next().is_some();
    !is_short && !ctx.outages.any_current() && ctx.tables.nodes().all(healthy)
}

fn is_changing_primaries(shards: &Shards) -> bool {
    shards.handing_over().next().is_some() || shards.failing_over().next().is_some()
}

/// The state of one round for one role.
struct Round<'a> {
    role: Role,
    /// The number of moves or hand-overs that may still start.
    room: usize,
    /// The changes that are in progress, and that the tables do not show yet.
    changes: Counts,
    balance: &'a mut Balance,
    shards: &'a mut Shards,
    moves: &'a mut Moves,
    near_writers: &'a NearWriters,
}

/// A replica or a primary that a round has chosen to move.
struct Relocation<'t> {
    shard: ShardId,
    source: &'t NodeRow,
    target: &'t NodeRow,
}

impl Round<'_> {
    /// Starts up to `room` replica moves or hand-overs. Clears `exhausted` if a further round may find more.
    fn even_out(&mut self, ctx: &mut StepContext) {
        let role = self.role;
        let mut are_even = true;
        for namespace in ctx.tables.namespaces() {
            if self.room == 0 {
                return;
            }
            let is_always_even = namespace.shards == 1 && namespace.settings.sites.is_empty();
            if is_always_even || self.balance.even.contains(&(role, namespace.id)) {
                continue;
            }
            let room = self.room;
            if self.even_out_scope(ctx, Some(namespace)) {
                self.balance.even.insert((role, namespace.id));
            }
            are_even &= self.room == room && self.may_start(namespace.id);
        }
        if are_even {
            self.even_out_scope(ctx, None);
        }
    }

    /// Evens out one namespace, or the totals. Returns true if a complete search found nothing to move.
    fn even_out_scope(&mut self, ctx: &mut StepContext, namespace: Option<&Namespace>) -> bool {
        let (role, scope) = (self.role, namespace.map(|it| it.id));
        // The pairs of nodes for which this round has found no shard.
        let mut tried = BTreeSet::new();
        let mut is_even = true;
        while self.room > 0 && scope.is_none_or(|id| self.may_start(id)) {
            let mut last = None;
            let found = self.search(ctx, namespace, &mut tried, &mut last);
            if let Some(cursor) = found.as_ref().map(|it| it.shard).or(last) {
                self.balance.cursors.insert((role, scope), cursor);
                (self.balance.exhausted, is_even) = (false, false);
            }
            let Some(found) = found else {
                return is_even;
            };
            let (shard, source, target) = (found.shard, found.source, found.target);
            match role {
                Role::Copy => {
                    self.moves
                        .start(ctx, self.shards, shard, source.copy(), target.copy())
                }
                Role::Primary => self.shards.start_hand_over(ctx, shard, target.copy()),
            }
            let namespace = ctx.tables.shards()[&shard].namespace;
            self.changes.add(role, namespace, source.id, -1);
            self.changes.add(role, namespace, target.id, 1);
            self.room -= 1;
        }
        false
    }

    fn may_start(&self, namespace: NamespaceId) -> bool {
        self.role == Role::Primary || self.moves.has_room_in(namespace)
    }

    /// Returns the node's weighted load after the changes in progress, and after `change` more.
    fn load_after(&self, ctx: &StepContext, scope: Scope, node: &NodeRow, change: isize) -> isize {
        let count = ctx.index.counts().get(self.role, scope, node.id);
        share(
            node,
            count + self.changes.get(self.role, scope, node.id) + change,
        )
    }

    /// Returns pairs of an overloaded and an underloaded node, most uneven first. Nodes of equal capacity may differ by
    /// one within a namespace, and by two in their totals. A target at a more preferred site takes primaries at any load.
    fn uneven_pairs<'t>(
        &self,
        ctx: &StepContext<'t>,
        namespace: Option<&Namespace>,
    ) -> Vec<(&'t NodeRow, &'t NodeRow)> {
        let scope = namespace.map(|it| it.id);
        let is_allowed =
            |node: &NodeRow| namespace.is_none_or(|it| it.settings.allows_site(&node.site));
        let nodes = ctx.tables.nodes();
        let mut nodes = Vec::from_iter(nodes.filter(|n| ctx.is_usable(n.id) && is_allowed(n)));
        nodes.sort_by_cached_key(|node| [scope, None].map(|it| self.load_after(ctx, it, node, 0)));
        let tolerance = isize::from(scope.is_none());
        let mut pairs = Vec::new();
        for source in nodes.iter().rev() {
            let most = self.load_after(ctx, scope, source, -1);
            let rank = preference(self.role, namespace, source);
            let may_return = rank > 0 && most >= 0;
            for target in &nodes {
                let is_uneven = most > self.load_after(ctx, scope, target, tolerance);
                if !(is_uneven || may_return) || pairs.len() == PAIRS_MAX {
                    break;
                }
                let target_rank = preference(self.role, namespace, target);
                if target_rank < rank || (target_rank == rank && is_uneven) {
                    pairs.push((*source, *target));
                }
            }
        }
        pairs
    }

    /// Returns the next shard to move, with its source and its target. Skips the pairs of nodes in `tried`, and adds those
    /// for which it finds no shard. `last` is set as by `find_shard`.
    fn search<'t>(
        &self,
        ctx: &StepContext<'t>,
        namespace: Option<&Namespace>,
        tried: &mut BTreeSet<(NodeId, NodeId)>,
        last: &mut Option<ShardId>,
    ) -> Option<Relocation<'t>> {
        let role = self.role;
        let range = namespace.map_or(ShardId::ZERO..=ShardId(u64::MAX), Namespace::shard_range);
        let cursor = self.balance.cursors.get(&(role, namespace.map(|it| it.id)));
        let cursor = *cursor.unwrap_or(range.end());
        for (source, target) in self.uneven_pairs(ctx, namespace) {
            if tried.contains(&(source.id, target.id)) {
                continue;
            }
            let shards = match role {
                Role::Copy => ctx.index.shards_at(source.id),
                Role::Primary => &ctx.index.led_by(source.process()).shards,
            };
            let is_preferred =
                preference(role, namespace, target) < preference(role, namespace, source);
            let fits = |shard| {
                let id = ctx.tables.shards()[&shard].namespace;
                let keeps_even = self.load_after(ctx, Some(id), source, -1)
                    >= self.load_after(ctx, Some(id), target, 0);
                let is_busy = self.moves.contains(shard) || self.shards.of(shard).is_changing();
                (keeps_even || is_preferred)
                    && !is_busy
                    && !self.balance.is_pinned(ctx.tables, shard, source)
                    && self.may_start(id)
                    && match role {
                        Role::Copy => self.may_move(ctx, shard, source, target),
                        Role::Primary => self.may_lead(ctx, shard, source, target),
                    }
            };
            let mut found = find_shard(shards, &range, cursor, last, fits);
            if role == Role::Copy && found.is_some() {
                // A secondary moves without a hand-over.
                let is_cheap =
                    |shard| ctx.tables.shards()[&shard].is_secondary(source.copy()) && fits(shard);
                found = find_shard(shards, &range, cursor, last, is_cheap).or(found);
            }
            if let Some(shard) = found {
                return Some(Relocation {
                    shard,
                    source,
                    target,
                });
            }
            tried.insert((source.id, target.id));
        }
        None
    }

    fn may_move(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        source: &NodeRow,
        target: &NodeRow,
    ) -> bool {
        let row = &ctx.tables.shards()[&shard];
        let movable = is_settled(row) && row.has_replica(source.copy());
        let for_writers = self.near_writers.writer_site(shard) == Some(source.site.as_str());
        if !movable || row.has_replica(target.copy()) || (for_writers && source.site != target.site)
        {
            return false;
        }
        let Some(namespace) = ctx.tables.namespace(row.namespace) else {
            return false;
        };
        let settings = &namespace.settings;
        let rest = row.copies().filter(|replica| *replica != source.copy());
        let rest = Spread::of(ctx.tables, rest);
        settings.allows_site(&target.site)
            && rest.count(&target.site) <= rest.count(&source.site)
            && settings.site_rank(&target.site) <= settings.site_rank(&source.site)
    }

    /// Returns whether the shard's primary may move from `source` to `target`.
    fn may_lead(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        source: &NodeRow,
        target: &NodeRow,
    ) -> bool {
        let row = &ctx.tables.shards()[&shard];
        let rank = |site: &str| {
            let namespace = ctx.tables.namespace(row.namespace)?;
            Some(namespace.settings.site_rank(site))
        };
        let writer_site = self.near_writers.writer_site(shard);
        let leaves_writers =
            writer_site == Some(source.site.as_str()) && source.site != target.site;
        is_settled(row)
            && !leaves_writers
            && ctx.may_take_over(shard, target.copy())
            && rank(&target.site) <= rank(&source.site)
    }
}

/// Returns the rank of the node's site for the namespace's primaries; 0 is the best. Primaries that follow their writers
/// have no site to return to.
fn preference(role: Role, namespace: Option<&Namespace>, node: &NodeRow) -> usize {
    let namespace =
        namespace.filter(|it| role == Role::Primary && !it.settings.primary_near_writers);
    namespace.map_or(0, |it| it.settings.site_rank(&node.site))
}

/// Returns the first shard of `range` after `cursor` that satisfies `fits`. If the scan stops at its limit, `last` is set to the last
/// scanned shard.
fn find_shard(
    shards: &BTreeSet<ShardId>,
    range: &RangeInclusive<ShardId>,
    cursor: ShardId,
    last: &mut Option<ShardId>,
    fits: impl Fn(ShardId) -> bool,
) -> Option<ShardId> {
    let after = shards
        .range(cursor..=*range.end())
        .filter(|it| **it != cursor);
    let scanned = after.chain(shards.range(*range.start()..=cursor));
    for (count, shard) in (1..).zip(scanned.copied()) {
        if fits(shard) {
            return Some(shard);
        }
        if count == SCAN_MAX {
            last.get_or_insert(shard);
            break;
        }
    }
    None
}

/// Returns whether the shard has no failover, no joining replica, and no open cut (a failover whose orphans are still
/// unresolved).
fn is_settled(row: &ShardRow) -> bool {
    row.begun.is_none() && row.joining.is_empty() && row.open_cuts.is_empty()
}
