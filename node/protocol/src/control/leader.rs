//! The parts of the leader's in-memory state, and the order in which they process an input.
//!
//! None of this state is persisted. A new leader starts empty, and waits out any leases that it cannot know about.
//!
//! Only this file and `grant.rs` see all parts. A part can change its own fields, and the parts that it is passed as `&mut`.
//!
//! | part | holds | also changes |
//! |---|---|---|
//! | [`Facts`] | the term, the index of the tables, and the evidence about nodes and links. All other parts read them | |
//! | [`Shards`] | each shard's failover, hand-over, stall and proposal | `Dirty` |
//! | [`Dirty`] | the shards that need planning | |
//! | [`Health`] | the lagging and unreachable replicas | `Dirty`, the outages |
//! | [`Isolation`] | the probes before an isolated primary is replaced | `Shards`, a shard's health |
//! | [`SiteNodes`] | the nodes that can give a shard another site | `Dirty` |
//! | [`Moves`] | the replicas that are moving | `Shards`, `Dirty` |
//! | [`Balance`] | the progress of rebalancing, and the operator's choices of primaries | `Shards`, `Moves` |
//! | [`NearWriters`] | the sites from which updates come | `Shards` |
//! | [`ModeChanges`], [`Growths`] | the namespaces that are changing | `Shards` |
//! | [`Clock`] | the cluster time | |
//! | [`SessionActivity`] | the clients that were recently active | |
//! | [`ManagerLevels`] | the managers' feature levels | |
//! | [`Checkpoints`] | the log positions at recent safety checks | |

use super::balance::Balance;
use super::clock::{Clock, FollowedClock};
use super::controller::Input;
use super::dirty::Dirty;
use super::features::ManagerLevels;
use super::growth::Growths;
use super::health::Health;
use super::isolation::Isolation;
use super::mode_change::ModeChanges;
use super::moves::Moves;
use super::near_writers::NearWriters;
use super::placement::SiteNodes;
use super::plan::{Plan, Planned, expendable, fallback};
use super::safety::Checkpoints;
use super::sessions::SessionActivity;
use super::shards::Shards;
use super::step_context::{Facts, Step};
use super::term::Term;
use crate::tables::{RowOp, ShardRow};
use crate::time::Instant;
use understudy_proto::ids::ShardId;

#[derive(Debug, Default)]
pub(super) struct Leader {
    pub(super) facts: Facts,
    pub(super) shards: Shards,
    pub(super) dirty: Dirty,
    pub(super) health: Health,
    isolation: Isolation,
    site_nodes: SiteNodes,
    moves: Moves,
    balance: Balance,
    pub(super) near_writers: NearWriters,
    mode_changes: ModeChanges,
    growths: Growths,
    pub(super) clock: Clock,
    pub(super) sessions: SessionActivity,
    pub(super) levels: ManagerLevels,
    pub(super) checkpoints: Checkpoints,
}

impl Leader {
    pub(super) fn new(term: Term, followed: FollowedClock) -> Leader {
        Leader {
            facts: Facts {
                term,
                ..Facts::default()
            },
            clock: Clock::new(followed),
            ..Leader::default()
        }
    }

    pub(super) fn step(&mut self, step: &mut Step, input: Input) {
        let Facts { term, nodes, .. } = &mut self.facts;
        term.on_input(step, &input, nodes);
        let is_active = term.is_active();
        self.catch_up(step);
        if let Input::Heartbeat(request) = input {
            // Heartbeats have their own conditions for a response, in `may_grant`.
            self.on_heartbeat(step, request);
        } else if is_active {
            self.on_input(step, input);
        }
        if is_active {
            self.plan_dirty(step);
        }
    }

    fn on_input(&mut self, step: &mut Step, input: Input) {
        let ctx = &mut self.facts.context(step);
        match input {
            Input::OwnTermApplied { term } if term == ctx.term.number() => {
                self.moves.adopt(ctx, &self.shards);
            }
            Input::SealResponse(response) => {
                self.facts.nodes.on_seal_response(response.from, step.now);
                let ctx = &mut self.facts.context(step);
                self.shards.on_seal_response(ctx, response);
            }
            Input::HandOverResponse(response) => {
                let failed = self.shards.on_hand_over_response(ctx, response);
                self.on_hand_overs_failed(failed, step.now);
            }
            Input::ExitReport(report) => {
                // Begin the failovers right away. Their lease waits end once the report is in the tables.
                if let Some(process) = self.facts.exits.on_report(step, report) {
                    let ctx = &mut self.facts.context(step);
                    self.shards.fail_over_process(ctx, process);
                }
            }
            Input::TransferRequested { shard, target } => {
                self.balance.operator_chose(ctx.tables, shard, target.node);
                self.shards.start_hand_over(ctx, shard, target);
            }
            Input::ManagerLevels(levels) => self.levels.on_report(ctx, levels),
            Input::ManagerClocks(walls) => self.clock.on_manager_clocks(walls, ctx.now),
            Input::Tick { wall_ms } => self.on_tick(step, wall_ms),
            _ => {}
        }
    }

    /// Processes the changes of the tables. Must run before any decision.
    fn catch_up(&mut self, step: &mut Step) {
        let changes = self.facts.index.catch_up(step.tables);
        let ctx = &self.facts.context(step);
        for shard in changes.shards {
            let row = ctx.tables.shard(shard);
            self.dirty.insert(shard);
            self.balance.row_changed(shard, row);
            self.near_writers.row_changed(shard, row, ctx.now);
            self.mode_changes.on_row(ctx.tables, shard, ctx.now);
            self.growths.on_row(ctx.tables, row, &mut self.shards);
            self.shards.on_row(ctx, shard);
        }
        for row in changes.nodes.iter().filter_map(|id| step.tables.node(*id)) {
            self.facts.nodes.on_row(row, step.now);
            self.site_nodes.forget(row.id);
            self.balance.node_changed();
            self.moves.slow_down();
            self.dirty.insert_all(self.facts.index.shards_at(row.id));
            // Also replan the node's unassigned replicas.
            self.dirty.extend(self.facts.nodes.reported_shards(row.id));
        }
        if !changes.nodes.is_empty() {
            self.dirty.extend(self.shards.short());
        }
    }

    fn on_tick(&mut self, step: &mut Step, wall_ms: u64) {
        self.facts.nodes.update_states(step);
        self.drive_primaries(step);
        self.check_health(step);
        let ctx = &mut self.facts.context(step);
        self.shards.end_stalls(ctx, &self.health, &mut self.dirty);
        self.facts.exits.request_restarts(step, &self.facts.nodes);
        self.mark_due_shards(step);
        self.improve_placement(step);
        self.facts.term.lower_lease(step);
        self.facts.term.lower_election_timeout(step);
        self.sessions.renew(step);
        self.sessions.expire(step);
        self.clock.update(&mut self.facts.context(step), wall_ms);
        let longest = step.tables.settings().lease_longest;
        self.facts.nodes.forget_grants(longest, step.now);
    }

    /// Begins the failovers that are due, and continues all changes of primaries.
    fn drive_primaries(&mut self, step: &mut Step) {
        let ctx = &mut self.facts.context(step);
        self.shards.fail_over_lost_primaries(ctx);
        self.growths.drive(ctx, &mut self.shards);
        for shard in Vec::from_iter(self.shards.latched()) {
            self.shards.drive_failover(ctx, shard);
        }
        let failed = self.shards.drive_hand_overs(ctx);
        self.on_hand_overs_failed(failed, step.now);
    }

    fn on_hand_overs_failed(&mut self, shards: Vec<ShardId>, now: Instant) {
        for shard in shards {
            self.near_writers.on_hand_over_failed(shard, now);
            self.moves.on_hand_over_failed(shard, now);
        }
    }

    fn check_health(&mut self, step: &mut Step) {
        let Some(shards) = self.health.next_shards(step.tables, step.now) else {
            return;
        };
        for shard in shards {
            let ctx = &self.facts.context(step);
            let confirm_after = ctx.confirm_outage_after();
            if let Some(health) = self
                .health
                .check_shard(ctx, &self.shards, &mut self.dirty, shard)
            {
                for link in health.silent_links() {
                    self.facts.outages.observe(link, confirm_after, step.now);
                }
                let ctx = &mut self.facts.context(step);
                self.isolation.check(ctx, &mut self.shards, shard, health);
            }
        }
        let Facts { nodes, outages, .. } = &mut self.facts;
        self.health.end_pass(step, nodes, outages);
    }

    /// Marks for replanning the shards whose next change depends on time, not on an event.
    fn mark_due_shards(&mut self, step: &mut Step) {
        let ctx = &self.facts.context(step);
        for node in ctx.nodes.unavailable().filter(|it| ctx.is_abandoned(*it)) {
            self.dirty.insert_all(ctx.index.shards_at(node));
        }
        for process in ctx.index.primaries().filter(|it| ctx.is_emptying(it.node)) {
            self.dirty.insert_all(&ctx.index.led_by(process).shards);
        }
        self.dirty.extend(self.shards.short().take(1_024));
        let retry = ctx.settings.proposal_retry;
        self.dirty.extend(self.shards.stuck(ctx.now, retry));
    }

    /// Starts changes of mode, and moves replicas and primaries to better nodes.
    fn improve_placement(&mut self, step: &mut Step) {
        let (ctx, shards) = (&mut self.facts.context(step), &mut self.shards);
        self.mode_changes.drive(ctx, shards);
        self.site_nodes.update(ctx, &mut self.dirty);
        for end in self.moves.end(ctx, &mut self.dirty) {
            self.balance.on_move_ended(ctx.tables, end);
        }
        self.balance
            .rebalance(ctx, shards, &mut self.moves, &self.near_writers);
        if self.near_writers.expire(ctx) {
            self.balance.search_again();
        }
        self.near_writers.follow(ctx, shards);
    }

    fn plan_dirty(&mut self, step: &mut Step) {
        for _ in 0..step.settings.plans_per_step {
            let Some(shard) = self.dirty.pop() else {
                return;
            };
            match step.tables.shard(shard) {
                Some(row) if self.shards.is_latched(shard) => self.plan_latched(step, shard, row),
                Some(row) => self.plan(step, shard, row),
                None if step.tables.shard_is_deleted(shard) => {
                    let nodes = &mut self.facts.nodes;
                    let all = Vec::from_iter(nodes.reports_of(shard).map(|(replica, _)| replica));
                    nodes.release(shard, &all, step.tables.revision());
                }
                None => {}
            }
        }
    }

    fn plan_latched(&mut self, step: &mut Step, shard: ShardId, row: &ShardRow) {
        let ctx = &mut self.facts.context(step);
        self.shards.drive_failover(ctx, shard);
        if let Some(copy) = fallback(ctx, shard, row) {
            let leaving = true;
            let op = RowOp::AddJoining { copy, leaving };
            self.shards.propose_change(ctx, shard, row, op);
            self.facts.nodes.retain(shard, copy.node);
        }
    }

    fn plan(&mut self, step: &mut Step, shard: ShardId, row: &ShardRow) {
        let ctx = &mut self.facts.context(step);
        if self.shards.is_pending(ctx, shard, row) {
            return;
        }
        self.shards.clear_proposal(shard);
        let plan = Plan {
            ctx,
            shards: &mut self.shards,
            moves: &self.moves,
            health: &self.health,
            site_nodes: &self.site_nodes,
            writer_site: self.near_writers.writer_site(shard),
            shard,
            row,
        };
        match plan.next() {
            Some(Planned::Change(op)) => self.shards.propose_change(ctx, shard, row, op),
            Some(Planned::HandOver(target)) => self.shards.start_hand_over(ctx, shard, target),
            None => {}
        }
        let (replicas, revision) = (expendable(ctx, shard, row), ctx.tables.revision());
        self.facts.nodes.release(shard, &replicas, revision);
    }
}
