//! The leader's in-memory state, and the order in which it processes an input.
//!
//! None of this state is persisted. A new leader starts empty, and waits out any leases that it cannot know about.

use super::balance::Balance;
use super::clock::{Clock, FollowedClock};
use super::controller::{ControlSettings, Input};
use super::growth::Growths;
use super::health::Health;
use super::mode_change::ModeChanges;
use super::moves::Moves;
use super::near_writers::NearWriters;
use super::nodes::Nodes;
use super::plan::Dirty;
use super::process_status::ProcessStatus;
use super::safety::Checkpoints;
use super::sessions::SessionActivity;
use super::shard_index::ShardIndex;
use super::shards::{Proposed, Shards};
use super::stall::Stall;
use super::step_context::StepContext;
use crate::detector::Liveness;
use crate::features::{Feature, FeatureLevel};
use crate::tables::SettingsChange;
use crate::tables::{Command, NodeRow, NodeState, RowOp, ShardRow, Tables};
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::ids::{NodeId, Revision, ShardId};

#[derive(Debug)]
pub(super) struct Leader {
    term: u64,
    pub(super) elected_at: Instant,
    own_term_applied: bool,
    /// The send time of the latest Raft message that a quorum acknowledged.
    quorum_sent: Option<Instant>,
    /// The end of the last period that `exclude_own_outage` has excluded.
    excluded_until: Instant,
    transferring: bool,
    pub(super) index: ShardIndex,
    pub(super) nodes: Nodes,
    pub(super) shards: Shards,
    pub(super) dirty: Dirty,
    pub(super) checkpoints: Checkpoints,
    pub(super) clock: Clock,
    pub(super) sessions: SessionActivity,
    /// By how many milliseconds each manager's wall clock was last ahead of the cluster time.
    pub(super) manager_clocks: BTreeMap<NodeId, i64>,
    /// The revision of the settings, and the time since which `lower_lease` has waited under it.
    lease_wait: Option<(Revision, Instant)>,
    /// The time of the last proposal to lower the election timeout.
    lowered_timeout_at: Instant,
    pub(super) balance: Balance,
    pub(super) moves: Moves,
    /// The nodes that were usable at the last tick, in id order. Empty if they are all in one site.
    pub(super) site_hosts: Vec<NodeId>,
    pub(super) near_writers: NearWriters,
    pub(super) mode_changes: ModeChanges,
    pub(super) growths: Growths,
    pub(super) health: Health,
    /// The feature level that each manager last reported. `None` if it did not respond.
    pub(super) manager_levels: BTreeMap<NodeId, Option<FeatureLevel>>,
}

impl Leader {
    pub(super) fn new(term: u64, followed: FollowedClock, now: Instant) -> Leader {
        Leader {
            term,
            elected_at: now,
            own_term_applied: false,
            quorum_sent: None,
            excluded_until: now,
            transferring: false,
            index: ShardIndex::default(),
            nodes: Nodes::default(),
            shards: Shards::default(),
            dirty: Dirty::default(),
            checkpoints: Checkpoints::default(),
            clock: Clock::new(followed),
            sessions: SessionActivity::default(),
            manager_clocks: BTreeMap::new(),
            lease_wait: None,
            lowered_timeout_at: Instant::ZERO,
            balance: Balance::default(),
            moves: Moves::default(),
            site_hosts: Vec::new(),
            near_writers: NearWriters::default(),
            mode_changes: ModeChanges::default(),
            growths: Growths::default(),
            health: Health::default(),
            manager_levels: BTreeMap::new(),
        }
    }

    pub(super) fn term(&self) -> u64 {
        self.term
    }

    pub(super) fn step(&mut self, ctx: &mut StepContext, input: Input) {
        match &input {
            Input::OwnTermApplied { term } if *term == self.term => self.own_term_applied = true,
            Input::QuorumAcked { sent } => {
                let sent = (*sent).min(ctx.now);
                self.exclude_own_outage(ctx, sent);
                self.quorum_sent = self.quorum_sent.max(Some(sent));
            }
            Input::TransferringLeadership => self.transferring = true,
            _ => {}
        }
        self.exclude_own_outage(ctx, ctx.now);
        self.catch_up(ctx);
        if let Input::Heartbeat(request) = input {
            // Heartbeats have their own conditions for a response, in `may_grant`.
            self.on_heartbeat(ctx, request);
        } else if self.is_active() {
            self.on_input(ctx, input);
        }
        if self.is_active() {
            self.plan_dirty(ctx);
        }
    }

    fn on_input(&mut self, ctx: &mut StepContext, input: Input) {
        match input {
            Input::OwnTermApplied { term } if term == self.term => self.adopt_moves(ctx),
            Input::SealResponse(response) => self.on_seal_response(ctx, response),
            Input::HandOverResponse(response) => self.on_hand_over_response(ctx, response),
            Input::ExitReport(report) => self.on_exit_report(ctx, report),
            Input::TransferRequested { shard, target } => {
                self.balance.operator_chose(ctx.tables, shard, target.node);
                self.start_hand_over(ctx, shard, target);
            }
            Input::ManagerLevels(levels) => self.on_manager_levels(ctx, levels),
            Input::ManagerClocks(walls) => self.manager_clocks = self.clock_offsets(walls, ctx.now),
            Input::Tick { wall_ms } => self.on_tick(ctx, wall_ms),
            _ => {}
        }
    }

    /// Returns whether the leader may make decisions. Its tables may be stale until it has applied its term's first
    /// entry, and it starts nothing during a leadership transfer.
    pub(super) fn is_active(&self) -> bool {
        self.own_term_applied && !self.transferring
    }

    /// Returns whether the leader may grant leases. A quorum must have confirmed it within the last election timeout.
    pub(super) fn may_grant(&self, now: Instant, tables: &Tables, own: &ControlSettings) -> bool {
        self.is_active() && now < self.confirmed_until(tables, own)
    }

    /// Returns the time at which the last confirmation by a quorum expires.
    fn confirmed_until(&self, tables: &Tables, own: &ControlSettings) -> Instant {
        let window = tables
            .settings()
            .election_timeout_max
            .min(own.election_timeout_max);
        self.quorum_sent.map_or(Instant::ZERO, |sent| sent + window)
    }

    /// A leader that is paused or has no quorum accepts no heartbeats, so that time does not count as the nodes' silence.
    /// Otherwise the leader would fail over every shard when it resumes. This can only delay a failover, and the waits for
    /// leases do not use the failure detector, so no invariant is affected.
    fn exclude_own_outage(&mut self, ctx: &StepContext, until: Instant) {
        let confirmed_until = self.confirmed_until(ctx.tables, ctx.settings);
        let from = confirmed_until.max(self.excluded_until);
        if from < until {
            self.nodes.on_leader_unavailable(from, until);
            self.excluded_until = until;
        }
    }

    /// Processes the changes of the tables. Must run before any decision.
    fn catch_up(&mut self, ctx: &mut StepContext) {
        let changes = self.index.catch_up(ctx.tables);
        for shard in changes.shards {
            self.dirty.insert(shard);
            self.on_row(ctx, shard);
        }
        for node in &changes.nodes {
            self.on_node(ctx, *node);
        }
        if !changes.nodes.is_empty() {
            self.dirty.extend(self.shards.short());
        }
    }

    fn on_row(&mut self, ctx: &mut StepContext, shard: ShardId) {
        let row = ctx.tables.shard(shard);
        self.balance.row_changed(shard, row);
        self.near_writers.row_changed(shard, row, ctx.now);
        self.mode_changes.on_row(ctx.tables, shard, ctx.now);
        self.growths.on_row(ctx.tables, row);
        let revision = row.map(|e| e.revision);
        let outdated = |proposed: &mut Proposed| Some(proposed.revision) != revision;
        self.shards.change(shard, |it| {
            it.proposed.take_if(outdated);
            it.stall = Stall::update(it.stall, row, ctx.now);
        });
        self.sync_latch(ctx, shard, row);
    }

    fn on_node(&mut self, ctx: &mut StepContext, node: NodeId) {
        let Some(row) = ctx.tables.node(node) else {
            return;
        };
        self.nodes.on_row(row, ctx.now);
        // The node may have come back in another site.
        self.site_hosts.retain(|host| *host != node);
        self.balance.node_changed();
        self.moves.slow_down();
        let shards = self.index.copies.get(&node).into_iter().flatten();
        self.dirty.extend(shards.copied());
        // Also replan the node's unassigned replicas.
        let status = self.nodes.status(node).into_iter();
        let reports = status.flat_map(|status| status.reports());
        self.dirty.extend(reports.map(|report| report.shard));
    }

    fn on_tick(&mut self, ctx: &mut StepContext, wall_ms: u64) {
        self.update_node_states(ctx);
        self.fail_over_lost_primaries(ctx);
        self.drive_growths(ctx);
        let shards: Vec<ShardId> = self.latched().collect();
        for shard in shards {
            self.drive_failover(ctx, shard);
        }
        self.drive_hand_overs(ctx);
        self.check_health(ctx);
        self.end_stalls(ctx);
        self.request_restarts(ctx);
        self.mark_due_shards(ctx);
        self.change_modes(ctx);
        self.update_site_hosts(ctx);
        self.end_moves(ctx);
        self.balance(ctx);
        self.follow_writers(ctx);
        self.lower_lease(ctx);
        self.lower_election_timeout(ctx);
        self.renew_sessions(ctx);
        self.expire_sessions(ctx);
        self.update_clock(ctx, wall_ms);
        let longest = ctx.tables.settings().lease_longest;
        self.nodes.forget_grants(longest, ctx.now);
    }

    /// Marks for replanning the shards whose next change depends on time, not on an event.
    fn mark_due_shards(&mut self, ctx: &mut StepContext) {
        let unavailable = self.nodes.unavailable();
        let abandoned = unavailable.filter(|node| self.is_abandoned(ctx, *node));
        let abandoned: Vec<NodeId> = abandoned.collect();
        for node in abandoned {
            let shards = self.index.copies.get(&node).into_iter().flatten();
            self.dirty.extend(shards.copied());
        }
        for (process, primaries) in &self.index.primaries {
            if self.is_emptying(ctx.tables, process.node) {
                self.dirty.extend(primaries.shards.iter().copied());
            }
        }
        self.dirty.extend(self.shards.short().take(1_024));
        let retry = ctx.settings.proposal_retry;
        let stuck = |proposed: &Proposed| ctx.now.since(proposed.at) >= retry;
        let stuck = self
            .shards
            .all()
            .filter(|(_, it)| it.proposed.as_ref().is_some_and(stuck));
        self.dirty.extend(stuck.map(|(shard, _)| shard));
    }

    fn update_node_states(&mut self, ctx: &mut StepContext) {
        for node in ctx.tables.nodes() {
            let target = match (self.liveness(ctx, node.id), node.state) {
                (_, NodeState::Removed) => continue,
                (_, NodeState::Down) if node.ended >= node.incarnation => continue,
                (Liveness::Down, _) => NodeState::Down,
                (Liveness::Suspect, NodeState::Up | NodeState::Draining) => NodeState::Suspect,
                (Liveness::Alive, _) if self.nodes.status(node.id).is_some() => node.alive_state(),
                _ => continue,
            };
            if target != node.state {
                self.propose_node_state(ctx, node, target);
            }
        }
    }

    /// Returns the node's last report, unless the node is down or has restarted since.
    pub(super) fn running_status(&self, node: &NodeRow) -> Option<&ProcessStatus> {
        let runs = !matches!(node.state, NodeState::Down | NodeState::Removed);
        self.nodes
            .status(node.id)
            .filter(|it| runs && it.process() == node.process())
    }

    pub(super) fn liveness(&self, ctx: &StepContext, node: NodeId) -> Liveness {
        self.nodes.liveness(node, ctx.now, ctx.tables.settings())
    }

    pub(super) fn propose_node_state(
        &mut self,
        ctx: &mut StepContext,
        row: &NodeRow,
        state: NodeState,
    ) {
        let retry = ctx.settings.proposal_retry;
        if self.nodes.try_propose(row, ctx.now, retry) {
            let (node, revision) = (row.id, row.revision);
            ctx.propose(Command::SetNodeState {
                node,
                revision,
                state,
            });
        }
    }

    /// Lowers the lease length that failovers wait for, but only after every longer lease has expired, including those
    /// of earlier leaders.
    fn lower_lease(&mut self, ctx: &mut StepContext) {
        let s = ctx.tables.settings();
        if s.lease_longest == s.lease() {
            self.lease_wait = None;
            return;
        }
        let wait_start = match self.lease_wait {
            Some((revision, at)) if revision == s.revision => at,
            _ => ctx.now,
        };
        let last_grant = wait_start.max(self.elected_at + self.election_timeout(ctx));
        if ctx.now < last_grant + s.lease_longest {
            self.lease_wait = Some((s.revision, wait_start));
            return;
        }
        // The proposal is repeated only after another full wait. This is rare enough to need no further bookkeeping.
        self.lease_wait = Some((s.revision, ctx.now));
        ctx.propose(Command::LowerLeaseLongest {
            revision: s.revision,
            to: s.lease(),
        });
    }

    /// Lowers the timeout in the tables to this leader's own, so that the operator can shorten the lease again.
    ///
    /// A successor assumes that earlier leaders granted leases for at most that timeout after its election. This leader
    /// keeps to its own timeout (`may_grant`), and the leases of all leaders before it have ended by now. So the assumption holds.
    fn lower_election_timeout(&mut self, ctx: &mut StepContext) {
        let (settings, own) = (ctx.tables.settings(), ctx.settings.election_timeout_max);
        let since = self.lowered_timeout_at.max(self.elected_at);
        if own < settings.election_timeout_max
            && ctx.tables.may_use(Feature::LowerElectionTimeout)
            && ctx.now.since(since)
                >= (settings.election_timeout_max + settings.lease_longest).scale(2, 1)
        {
            self.lowered_timeout_at = ctx.now;
            ctx.propose(Command::SetSettings(SettingsChange {
                election_timeout_max: Some(own),
                ..SettingsChange::default()
            }));
        }
    }

    pub(super) fn election_timeout(&self, ctx: &StepContext) -> Duration {
        let own = ctx.settings.election_timeout_max;
        ctx.tables.settings().election_timeout_max.max(own)
    }

    /// Returns whether a proposal for this row is still in flight.
    pub(super) fn is_pending(&self, ctx: &StepContext, shard: ShardId, row: &ShardRow) -> bool {
        let retry = ctx.settings.proposal_retry;
        let proposed = self.shards.of(shard).proposed.as_ref();
        proposed.is_some_and(|p| p.revision == row.revision && ctx.now.since(p.at) < retry)
    }

    /// Forgets a proposal that had no effect. The change is proposed again if it is still needed.
    pub(super) fn clear_proposal(&mut self, shard: ShardId) {
        self.shards.change(shard, |it| it.proposed = None);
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
        self.shards.change(shard, |it| it.proposed = Some(proposed));
        ctx.change(shard, revision, op);
    }
}
