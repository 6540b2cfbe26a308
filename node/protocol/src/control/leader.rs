//! What a leader knows beyond the tables, and the order in which it looks at an input.
//!
//! All of it is soft: a new leader starts empty and waits out what it cannot know.

use super::balance::Balance;
use super::clock::Clock;
use super::controller::{ControlSettings, Input};
use super::health::Health;
use super::near_writers::NearWriters;
use super::nodes::Nodes;
use super::plan::Dirty;
use super::shard_index::ShardIndex;
use super::shards::{Proposed, Shards};
use super::standstill::Standstill;
use super::turn::Turn;
use crate::detector::Liveness;
use crate::features::FeatureLevel;
use crate::tables::{Command, NodeRow, NodeState, RowOp, ShardRow, Tables};
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::ids::{NodeId, Revision, ShardId};

#[derive(Debug)]
pub(super) struct Leader {
    term: u64,
    pub(super) elected_at: Instant,
    own_term_applied: bool,
    quorum_sent: Option<Instant>,
    transferring: bool,
    pub(super) index: ShardIndex,
    pub(super) nodes: Nodes,
    pub(super) shards: Shards,
    pub(super) dirty: Dirty,
    pub(super) clock: Clock,
    lease_seen: Option<(Revision, Instant)>,
    pub(super) balance: Balance,
    pub(super) near_writers: NearWriters,
    pub(super) health: Health,
    /// As they said last; `None`: no answer.
    pub(super) managers_know: BTreeMap<NodeId, Option<FeatureLevel>>,
}

impl Leader {
    pub(super) fn new(term: u64, now: Instant) -> Leader {
        Leader {
            term,
            elected_at: now,
            own_term_applied: false,
            quorum_sent: None,
            transferring: false,
            index: ShardIndex::default(),
            nodes: Nodes::default(),
            shards: Shards::default(),
            dirty: Dirty::default(),
            clock: Clock::default(),
            lease_seen: None,
            balance: Balance::default(),
            near_writers: NearWriters::default(),
            health: Health::default(),
            managers_know: BTreeMap::new(),
        }
    }

    pub(super) fn term(&self) -> u64 {
        self.term
    }

    pub(super) fn step(&mut self, turn: &mut Turn, input: Input) {
        match &input {
            Input::OwnTermApplied { term } if *term == self.term => self.own_term_applied = true,
            Input::QuorumAcked { sent } => {
                let sent = (*sent).min(turn.now);
                self.quorum_sent = self.quorum_sent.max(Some(sent));
            }
            Input::TransferringLeadership => self.transferring = true,
            _ => {}
        }
        self.catch_up(turn);
        if let Input::Heartbeat(request) = input {
            // Answered or not answered: grants have their own conditions.
            self.on_heartbeat(turn, request);
        } else if self.acts() {
            self.on_input(turn, input);
        }
        if self.acts() {
            self.plan_dirty(turn);
        }
    }

    fn on_input(&mut self, turn: &mut Turn, input: Input) {
        match input {
            Input::SealAnswer(answer) => self.on_seal_answer(turn, answer),
            Input::HandOverAnswer(answer) => self.on_hand_over_answer(turn, answer),
            Input::ExitReport(report) => self.on_exit_report(turn, report),
            Input::TransferWanted { shard, target } => self.start_hand_over(turn, shard, target),
            Input::ManagersKnow(levels) => self.on_managers_know(turn, levels),
            Input::Tick { wall_ms } => self.on_tick(turn, wall_ms),
            _ => {}
        }
    }

    /// Before it applied its own term's first entry the tables may be old; while it transfers it starts nothing.
    pub(super) fn acts(&self) -> bool {
        self.own_term_applied && !self.transferring
    }

    pub(super) fn may_grant(&self, now: Instant, tables: &Tables, own: &ControlSettings) -> bool {
        let window = tables
            .settings()
            .election_timeout_max
            .min(own.election_timeout_max);
        let fresh = self.quorum_sent.is_some_and(|s| now.since(s) < window);
        self.own_term_applied && fresh && !self.transferring
    }

    /// Takes in what the tables say now, before anything is decided.
    fn catch_up(&mut self, turn: &mut Turn) {
        let news = self.index.catch_up(turn.tables);
        for shard in news.shards {
            self.dirty.insert(shard);
            self.on_row(turn, shard);
        }
        for node in &news.nodes {
            self.on_node(turn, *node);
        }
        if !news.nodes.is_empty() {
            self.dirty.extend(self.shards.short());
        }
    }

    fn on_row(&mut self, turn: &mut Turn, shard: ShardId) {
        self.balance.row_changed();
        let row = turn.tables.shard(shard);
        self.near_writers.row_changed(shard, row, turn.now);
        let revision = row.map(|e| e.revision);
        let made = |proposed: &mut Proposed| Some(proposed.revision) != revision;
        self.shards.change(shard, |it| {
            it.proposed.take_if(made);
            it.standstill = Standstill::follow(it.standstill, row, turn.now);
        });
        self.follow_row(turn, shard, row);
    }

    fn on_node(&mut self, turn: &mut Turn, node: NodeId) {
        let Some(row) = turn.tables.node(node) else {
            return;
        };
        self.nodes.follow(row, turn.now);
        self.balance.node_changed();
        let shards = self.index.copies.get(&node).into_iter().flatten();
        self.dirty.extend(shards.copied());
        // And the copies there that no row names.
        let status = self.nodes.status(node).into_iter();
        let reports = status.flat_map(|status| status.reports());
        self.dirty.extend(reports.map(|report| report.shard));
    }

    fn on_tick(&mut self, turn: &mut Turn, wall_ms: u64) {
        self.judge_nodes(turn);
        self.begin_for_lost_primaries(turn);
        let shards: Vec<ShardId> = self.latched().collect();
        for shard in shards {
            self.drive_failover(turn, shard);
        }
        self.drive_hand_overs(turn);
        self.check_health(turn);
        self.end_standstills(turn);
        self.ask_agents(turn);
        self.look_again(turn);
        self.balance(turn);
        self.follow_writers(turn);
        self.lower_lease(turn);
        self.keep_clock(turn, wall_ms);
        let longest = turn.tables.settings().lease_longest;
        self.nodes.forget_answers(longest, turn.now);
    }

    /// What waits for time to pass and not for a change.
    fn look_again(&mut self, turn: &mut Turn) {
        let away = self.nodes.away();
        let given_up = away.filter(|node| self.is_given_up(turn, *node));
        let given_up: Vec<NodeId> = given_up.collect();
        for node in given_up {
            let shards = self.index.copies.get(&node).into_iter().flatten();
            self.dirty.extend(shards.copied());
        }
        for (process, primaries) in &self.index.primaries {
            if self.is_emptying(turn.tables, process.node) {
                self.dirty.extend(primaries.shards.iter().copied());
            }
        }
        self.dirty.extend(self.shards.short().take(1_024));
        let again = turn.settings.propose_again;
        let stuck = |proposed: &Proposed| turn.now.since(proposed.at) >= again;
        let stuck = self
            .shards
            .all()
            .filter(|(_, it)| it.proposed.as_ref().is_some_and(stuck));
        self.dirty.extend(stuck.map(|(shard, _)| shard));
    }

    fn judge_nodes(&mut self, turn: &mut Turn) {
        for node in turn.tables.nodes() {
            let wanted = match (self.liveness(turn, node.id), node.state) {
                (_, NodeState::Removed) => continue,
                (_, NodeState::Down) if node.ended >= node.incarnation => continue,
                (Liveness::Down, _) => NodeState::Down,
                (Liveness::Suspect, NodeState::Up | NodeState::Draining) => NodeState::Suspect,
                (Liveness::Alive, _) if self.nodes.status(node.id).is_some() => node.alive_state(),
                _ => continue,
            };
            if wanted != node.state {
                self.propose_node_state(turn, node, wanted);
            }
        }
    }

    pub(super) fn liveness(&self, turn: &Turn, node: NodeId) -> Liveness {
        self.nodes.liveness(node, turn.now, turn.tables.settings())
    }

    pub(super) fn propose_node_state(&mut self, turn: &mut Turn, row: &NodeRow, state: NodeState) {
        let again = turn.settings.propose_again;
        if self.nodes.propose(row, turn.now, again) {
            let (node, revision) = (row.id, row.revision);
            turn.propose(Command::SetNodeState {
                node,
                revision,
                state,
            });
        }
    }

    /// A shorter lease is waited out only when every longer one, also of a predecessor, has certainly passed.
    fn lower_lease(&mut self, turn: &mut Turn) {
        let s = turn.tables.settings();
        if s.lease_longest == s.lease() {
            self.lease_seen = None;
            return;
        }
        let seen = match self.lease_seen {
            Some((revision, at)) if revision == s.revision => at,
            _ => turn.now,
        };
        let granted = seen.max(self.elected_at + self.election_timeout(turn));
        if turn.now < granted + s.lease_longest {
            self.lease_seen = Some((s.revision, seen));
            return;
        }
        // Asked again only after another such wait: rare enough to need no further bookkeeping.
        self.lease_seen = Some((s.revision, turn.now));
        turn.propose(Command::LowerLeaseLongest {
            revision: s.revision,
            to: s.lease(),
        });
    }

    pub(super) fn election_timeout(&self, turn: &Turn) -> Duration {
        let own = turn.settings.election_timeout_max;
        turn.tables.settings().election_timeout_max.max(own)
    }

    /// Whether a proposal about that row is still under way.
    pub(super) fn is_pending(&self, turn: &Turn, shard: ShardId, row: &ShardRow) -> bool {
        let again = turn.settings.propose_again;
        let proposed = self.shards.of(shard).proposed.as_ref();
        proposed.is_some_and(|p| p.revision == row.revision && turn.now.since(p.at) < again)
    }

    /// A proposal without effect is given up: what is still wanted is proposed anew.
    pub(super) fn settle(&mut self, shard: ShardId) {
        self.shards.change(shard, |it| it.proposed = None);
    }

    /// Proposes one change of a row, unless one is under way.
    pub(super) fn change(&mut self, turn: &mut Turn, shard: ShardId, row: &ShardRow, op: RowOp) {
        if self.is_pending(turn, shard, row) {
            return;
        }
        let revision = row.revision;
        let proposed = Proposed::new(revision, turn.now, &op);
        self.shards.change(shard, |it| it.proposed = Some(proposed));
        turn.change(shard, revision, op);
    }
}
