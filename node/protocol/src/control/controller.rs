//! The entry point of the leader's control logic. It processes one input at a time, against the locally applied tables.
//!
//! Every manager has a controller from startup. The controller only rejects heartbeats until the manager is elected,
//! and drops all its state when the manager steps down. Inputs may be late, duplicated and reordered.

use super::clock::FollowedClock;
use super::features::MemberLevels;
use super::growth::{GrowthProgress, growth_progress};
use super::health::Degradation;
use super::lag::{Lags, lags};
use super::leader::Leader;
use super::message::{
    ExitReport, FailoverProgress, HandOverRequest, HandOverResponse, HeartbeatOutcome,
    HeartbeatRefusal, HeartbeatRequest, HeartbeatResponse, ReplicaReport, RestartRequest,
    SealRequest, SealResponse, SplitObstacle,
};
use super::node_problems::NodeProblems;
use super::promotion::Promotion;
use super::safety::SafetyQuery;
use super::stale_nodes::nodes_behind;
use super::step_context::{Step, StepContext};
use super::term::Term;
use crate::features::FeatureLevel;
use crate::tables::{Command, Namespace, Tables};
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::ids::{NodeId, ProcessId, ReplicaId, Revision, ShardId};

/// The leader's timing and rate limits. None of them affects safety.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlSettings {
    /// This manager's maximum election timeout. Waits use the longer of this and the value in the tables; grants use
    /// the shorter.
    pub election_timeout_max: Duration,
    /// The time after which a proposal without effect is repeated.
    pub proposal_retry: Duration,
    /// The time after which a seal or hand-over request without a response is resent.
    pub request_retry: Duration,
    /// The maximum time for which a primary may block requests during a hand-over.
    pub hand_over_limit: Duration,
    /// The maximum number of concurrent hand-overs from one process.
    pub hand_overs_max: usize,
    /// The time after which an in_sync shard fails over if it commits nothing although enough replicas are up.
    pub stall_max: Duration,
    /// A link between two nodes that is silent for this long, and for two leases at least, counts as broken.
    pub degraded_after: Duration,
    /// A lazy primary that reaches no replica for this long, and for three leases at least, is replaced.
    pub isolation_max: Duration,
    /// The maximum number of replicas that join one node concurrently. First placements are exempt. Also the
    /// maximum number of replicas that rebalancing moves concurrently in the cluster.
    pub joins_max: usize,
    /// The time that a first placement waits for more nodes if there are too few.
    pub placement_timeout: Duration,
    /// The interval at which the tables' clock is raised.
    pub clock_interval: Duration,
    /// A wall clock that differs from the cluster time by more than this counts as wrong.
    pub clock_skew_limit: Duration,
    /// The interval at which session activity is written to the tables.
    pub renewal_interval: Duration,
    /// The maximum number of shards that are planned in one step.
    pub plans_per_step: usize,
    /// The time after which the leader requests the restart of a process that is down or cannot write. The interval
    /// doubles with each request.
    pub restart_after: Duration,
    /// After this many exits and restarts, the replicas of a node that is down are replaced without waiting.
    pub restarts_max: u32,
    /// A node's exit count is reset after this long without another exit.
    pub exits_reset_after: Duration,
    /// Rebalancing starts after all nodes have been up and all shards complete for this long. Zero disables it.
    pub balance_after: Duration,
    /// The minimum time between two rounds of rebalancing.
    pub balance_pause: Duration,
    /// For primaries that follow their writers: the minimum percentage of all updates that must come from the target
    /// site.
    pub near_writers_share: u32,
    /// The percentage points by which the target site must exceed the primary's site.
    pub near_writers_margin: u32,
    /// The time for which a site must have met both conditions before the primary moves there.
    pub near_writers_after: Duration,
    /// The minimum time between any change of a shard's primary and a move towards its writers.
    pub near_writers_cooldown: Duration,
}

impl Default for ControlSettings {
    fn default() -> ControlSettings {
        let ms = Duration::from_millis;
        ControlSettings {
            election_timeout_max: ms(300),
            proposal_retry: ms(500),
            request_retry: ms(200),
            hand_over_limit: ms(1_000),
            hand_overs_max: 256,
            stall_max: ms(5_000),
            degraded_after: ms(2_000),
            isolation_max: ms(5_000),
            joins_max: 16,
            placement_timeout: ms(1_000),
            clock_interval: ms(1_000),
            clock_skew_limit: ms(10_000),
            renewal_interval: ms(5_000),
            plans_per_step: 4_096,
            restart_after: ms(2_000),
            restarts_max: 5,
            exits_reset_after: ms(60_000),
            balance_after: ms(60_000),
            balance_pause: ms(250),
            near_writers_share: 50,
            near_writers_margin: 20,
            near_writers_after: ms(60_000),
            near_writers_cooldown: ms(300_000),
        }
    }
}

/// An event that the controller processes.
#[derive(Clone, Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "the largest variant is also the most frequent one"
)]
pub enum Input {
    /// This manager won the election for `term`. The waits for earlier leaders' leases start now.
    Elected {
        term: u64,
    },
    /// The first entry of this leader's term has been applied to the given tables.
    OwnTermApplied {
        term: u64,
    },
    /// A quorum acknowledged an append that this leader sent at `sent`. A single voter passes the current time. The leader
    /// detects failures only while it gets this input at least once per election timeout.
    QuorumAcked {
        sent: Instant,
    },
    /// Leadership is about to be transferred. The controller stops responding until it is elected again.
    TransferringLeadership,
    /// This manager is no longer the leader. `leader` is the new one, if known.
    SteppedDown {
        leader: Option<NodeId>,
    },
    Heartbeat(HeartbeatRequest),
    SealResponse(SealResponse),
    HandOverResponse(HandOverResponse),
    ExitReport(ExitReport),
    /// The operator requested that `target` become the primary.
    TransferRequested {
        shard: ShardId,
        target: ReplicaId,
    },
    /// The feature level that each manager, including this one, has just reported. `None` if it did not respond.
    ManagerLevels(BTreeMap<NodeId, Option<FeatureLevel>>),
    /// The wall clock that each responding manager has just reported. Only for display.
    ManagerClocks(Vec<(NodeId, u64)>),
    TablesChanged,
    /// A timer tick with this machine's wall clock, several times per heartbeat interval.
    Tick {
        wall_ms: u64,
    },
}

/// An action for the driver. Actions must be carried out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Propose the command under a request id that the driver chooses. The proposal may fail or be lost; the controller
    /// repeats it if it is still needed.
    Propose(Command),
    /// Respond to the heartbeat with the given process and sequence.
    RespondToHeartbeat(HeartbeatResponse),
    Seal(SealRequest),
    HandOver(HandOverRequest),
    Warn(Warning),
    /// Send the request to the agent that it names. The controller repeats a request that had no effect.
    Restart(RestartRequest),
}

/// A condition to report to the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// The cluster time was set by the nodes' wall clocks.
    ClockSet { to_ms: u64 },
    /// The process's store no longer accepts writes. It needs a restart or a new disk.
    StoreFailed { process: ProcessId },
    /// The leader cancels the namespace's growth, because a replica on the node cannot continue it.
    GrowthCancelled {
        namespace: String,
        node: NodeId,
        obstacle: SplitObstacle,
    },
}

/// The control logic of one manager.
#[derive(Debug)]
pub struct Controller {
    settings: ControlSettings,
    role: Role,
    clock: FollowedClock,
}

#[derive(Debug)]
enum Role {
    Following { leader: Option<NodeId> },
    Leading(Box<Leader>),
}

impl Controller {
    pub fn new(settings: ControlSettings) -> Controller {
        Controller {
            settings,
            role: Role::Following { leader: None },
            clock: FollowedClock::default(),
        }
    }

    /// Returns whether this manager is the leader and ready to make decisions. Until then it accepts no requests.
    pub fn is_active(&self) -> bool {
        self.leader().is_some_and(|it| it.facts.term.is_active())
    }

    /// Returns the number of orphan records that each node has reported, or `None` if this manager is not the leader.
    pub fn orphans(&self) -> Option<BTreeMap<NodeId, u64>> {
        Some(self.leader()?.facts.nodes.orphans())
    }

    /// Returns the problems that the nodes report, or `None` if this manager is not the leader.
    pub fn node_problems(&self, now: Instant, tables: &Tables) -> Option<NodeProblems> {
        self.query(now, tables, |leader, ctx| {
            leader.clock.problems(ctx).with_reported(tables, ctx.nodes)
        })
    }

    /// Returns each site's share of the updates, in thousandths, for those `shards` whose primary follows its writers
    /// and has reported recently. Returns `None` if this manager is not the leader.
    pub fn writers(
        &self,
        shards: impl Iterator<Item = ShardId>,
    ) -> Option<BTreeMap<ShardId, BTreeMap<String, u32>>> {
        let leader = self.leader()?;
        let shares = shards.filter_map(|shard| leader.near_writers.shares(shard));
        Some(
            shares
                .map(|shares| (shares.shard, shares.sites.clone()))
                .collect(),
        )
    }

    /// Returns how far replicas lag behind their primaries, or `None` if this manager is not the leader.
    pub fn lags(&self, tables: &Tables) -> Option<Lags> {
        Some(lags(&self.leader()?.facts.nodes, tables))
    }

    /// Returns the replicas to which replication makes no progress although their nodes are up, or `None` if this
    /// manager is not the leader.
    pub fn degradations(&self, now: Instant, tables: &Tables) -> Option<Vec<Degradation>> {
        self.query(now, tables, |leader, ctx| leader.health.degradations(ctx))
    }

    /// Returns the progress of the namespace's growth, or `None` if there is none or this manager is not the leader.
    pub fn growth(
        &self,
        now: Instant,
        tables: &Tables,
        namespace: &Namespace,
    ) -> Option<GrowthProgress> {
        namespace.growth?;
        self.query(now, tables, |leader, ctx| {
            growth_progress(ctx, &leader.shards, namespace)
        })
    }

    /// Returns the feature level that each member supports, or `None` if this manager is not the leader.
    pub fn member_levels(&self, tables: &Tables) -> Option<MemberLevels> {
        let Leader { levels, facts, .. } = self.leader()?;
        Some(levels.members(tables, &facts.nodes, &facts.index))
    }

    /// Returns the nodes that may still use tables older than `revision`, or `None` if this manager is not the leader.
    pub fn behind(&self, tables: &Tables, revision: Revision) -> Option<Vec<NodeId>> {
        Some(nodes_behind(&self.leader()?.facts.nodes, tables, revision))
    }

    /// Returns the obstacles to taking a node down, or `None` unless this manager is the active leader.
    pub fn safety_obstacles(
        &mut self,
        now: Instant,
        tables: &Tables,
        query: SafetyQuery,
    ) -> Option<Vec<String>> {
        let Role::Leading(leader) = &mut self.role else {
            return None;
        };
        let mut step = Step::new(now, tables, &self.settings);
        let (ctx, checkpoints) = (leader.facts.context(&mut step), &mut leader.checkpoints);
        let obstacles =
            || checkpoints.safety_obstacles(&ctx, &leader.shards, &leader.health, query);
        ctx.term.is_active().then(obstacles)
    }

    /// Processes one input. `tables` are this manager's tables, and must be at least as new as in the previous call.
    pub fn step(&mut self, now: Instant, tables: &Tables, input: Input, out: &mut Vec<Action>) {
        self.clock
            .observe(tables, self.settings.clock_interval, now);
        match &input {
            Input::Elected { term } => self.on_elected(now, *term),
            Input::SteppedDown { leader } => self.role = Role::Following { leader: *leader },
            _ => {}
        }
        match &mut self.role {
            Role::Following { leader } => refuse(input, *leader, out),
            Role::Leading(leader) => {
                let mut step = Step::new(now, tables, &self.settings);
                leader.step(&mut step, input);
                step.finish(leader.facts.term.number(), out);
            }
        }
    }

    fn on_elected(&mut self, now: Instant, term: u64) {
        if self.leader().is_none_or(|it| it.facts.term.number() < term) {
            let term = Term::new(term, self.settings.election_timeout_max, now);
            self.role = Role::Leading(Box::new(Leader::new(term, self.clock)));
        }
    }

    /// Returns whether this manager is the leader and may grant leases at `now`.
    pub fn may_grant(&self, now: Instant, tables: &Tables) -> bool {
        self.leader()
            .is_some_and(|it| it.facts.term.may_grant(now, tables))
    }

    /// Returns the latest report that this leader has received about the replica.
    pub fn report(&self, shard: ShardId, replica: ReplicaId) -> Option<&ReplicaReport> {
        self.leader()?.facts.nodes.report(shard, replica)
    }

    /// Returns the progress of the shard's failover, or `None` if none is in progress or this manager is not the
    /// leader.
    pub fn failover(
        &self,
        now: Instant,
        tables: &Tables,
        shard: ShardId,
    ) -> Option<FailoverProgress> {
        self.query(now, tables, |leader, ctx| {
            Promotion::of(ctx, &leader.shards, shard).map(|it| it.progress())
        })?
    }

    /// Returns the shards for which this leader has a failover in progress. They get no leases.
    pub fn latched(&self) -> Vec<ShardId> {
        self.leader()
            .map_or_else(Vec::new, |it| it.shards.latched().collect())
    }

    fn leader(&self) -> Option<&Leader> {
        match &self.role {
            Role::Leading(leader) => Some(leader),
            Role::Following { .. } => None,
        }
    }

    /// Reads the leader's state outside a step. Returns `None` if this manager is not the leader.
    fn query<T>(
        &self,
        now: Instant,
        tables: &Tables,
        read: impl FnOnce(&Leader, &StepContext) -> T,
    ) -> Option<T> {
        let (leader, mut step) = (self.leader()?, Step::new(now, tables, &self.settings));
        Some(read(leader, &leader.facts.context(&mut step)))
    }
}

fn refuse(input: Input, leader: Option<NodeId>, out: &mut Vec<Action>) {
    if let Input::Heartbeat(request) = input {
        out.push(Action::RespondToHeartbeat(HeartbeatResponse {
            process: request.process,
            sequence: request.sequence,
            outcome: HeartbeatOutcome::Refused(HeartbeatRefusal::NotLeading { leader }),
        }));
    }
}
