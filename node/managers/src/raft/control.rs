//! The control task: drives the protocol's [`Controller`], which manages nodes and shards, and executes its actions.
//!
//! One task processes node heartbeats, node responses, ticks and changes of the tables in sequence. Before the task passes heartbeats to
//! the controller, it checks that this manager may grant leases at this moment. If not, the heartbeats get no response, so that the nodes
//! try another manager. A follower rejects heartbeats and names the leader.

use super::dispatch::Dispatcher;
use super::features::poll_feature_levels;
use super::group::Group;
use super::inbox::{self, Event};
use super::leader_call::{LeaderRequest, LeaderResponse};
use super::leadership::LeaderStatus;
use openraft::async_runtime::WatchReceiver;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{ClusterId, NodeId, ProcessId};
use understudy_protocol::control::message::{HeartbeatRequest, HeartbeatResponse};
use understudy_protocol::control::{
    Action, ControlSettings, Controller, Input, SafetyQuery, SafetyScope, Warning,
};
use understudy_protocol::features::Feature;
use understudy_protocol::tables::access::GRANTS_FROM_FOUNDING;
use understudy_protocol::tables::{ClusterSettings, Command, SettingsChange, Tables};
use understudy_runtime::clock;

/// The capacity of the inbox. When it is full, callers get `OVERLOADED`.
const EVENTS_MAX: usize = 16_384;
/// The maximum number of events in one batch. A batch shares one check of the leader's lease.
const BATCH_EVENTS_MAX: usize = 1_024;
/// The leader's tick. Several ticks fit into the shortest heartbeat interval.
const TICK: Duration = Duration::from_millis(20);
/// The time after which founding is retried. Proposals can fail, and the controller does not repeat these.
const FOUNDING_RETRY: Duration = Duration::from_secs(2);
/// A follower's tick. A follower has no deadlines, and is woken when leadership changes.
const FOLLOWER_TICK: Duration = Duration::from_millis(200);

/// The settings of the control task.
#[derive(Clone, Debug, Default)]
pub struct ClusterControlSettings {
    pub control: ControlSettings,
    /// This manager's site. Nodes of the same site are reached at their inside address.
    pub site: String,
    /// The settings that the founding leader writes into the tables.
    pub founding: SettingsChange,
    /// Whether a cluster that this manager founds enforces access grants. All its members then have certificates.
    pub grants: bool,
}

/// A handle to the control task. The task ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct ClusterControl {
    events: mpsc::Sender<Event>,
}

impl ClusterControl {
    pub fn start(group: Group, settings: ClusterControlSettings) -> ClusterControl {
        let (events, inbox) = mpsc::channel(EVENTS_MAX);
        group.set_control(events.downgrade());
        let dispatcher = Dispatcher::new(group.clone(), settings.site, events.downgrade());
        tokio::spawn(poll_feature_levels(
            group.prober.clone(),
            events.downgrade(),
        ));
        let control = ControlSettings {
            election_timeout_max: in_micros(group.config.raft.election_timeout_max),
            ..settings.control
        };
        let worker = Worker {
            group,
            controller: Controller::new(control),
            leader_state: LeaderState::default(),
            dispatcher,
            waiting: BTreeMap::new(),
            founding: settings.founding,
            grants: settings.grants,
            founding_at: None,
        };
        tokio::spawn(worker.run(inbox));
        ClusterControl { events }
    }

    /// Handles a node's heartbeat. Fails if this manager leads but may not grant leases.
    pub async fn heartbeat(&self, request: HeartbeatRequest) -> Result<HeartbeatResponse, Failure> {
        let (response, responded) = oneshot::channel();
        let request = Box::new(request);
        inbox::send(&self.events, Event::Heartbeat { request, response })?;
        responded.await.map_err(|_| {
            let why = "this manager leads and no quorum acknowledges it at the moment";
            Failure::no(Reason::NoManager, why)
        })
    }
}

fn in_micros(duration: Duration) -> understudy_protocol::time::Duration {
    understudy_protocol::time::Duration(duration.as_micros() as u64)
}

/// The leadership state that the controller last received.
#[derive(Default, PartialEq)]
struct LeaderState {
    leading: Option<LeaderStatus>,
    leader: Option<u64>,
}

struct Worker {
    group: Group,
    controller: Controller,
    leader_state: LeaderState,
    dispatcher: Dispatcher,
    /// The heartbeats of the current batch, by process and sequence.
    waiting: BTreeMap<(ProcessId, u64), oneshot::Sender<HeartbeatResponse>>,
    /// The settings that are written to the tables when this manager founds the cluster.
    founding: SettingsChange,
    /// Whether a cluster that this manager founds enforces access grants.
    grants: bool,
    /// The time at which this leader last proposed to found the cluster.
    founding_at: Option<Instant>,
}

impl Worker {
    async fn run(mut self, mut inbox: mpsc::Receiver<Event>) {
        let mut leadership = self.group.raft.server_metrics();
        let mut tick = Instant::now();
        let mut revisions = self.group.view.revisions();
        let mut events = Vec::new();
        loop {
            tokio::select! {
                count = inbox.recv_many(&mut events, BATCH_EVENTS_MAX) => {
                    if count == 0 {
                        return;
                    }
                    self.on_events(std::mem::take(&mut events)).await;
                }
                () = sleep_until(tick) => {
                    self.on_tick().await;
                    let leads = self.leader_state.leading.is_some();
                    tick = Instant::now() + if leads { TICK } else { FOLLOWER_TICK };
                }
                // A follower's metrics change with every heartbeat. The full metrics, which `step` reads, may show a
                // new role a moment later.
                Ok(()) = leadership.changed() => if leadership.borrow_watched().state.is_leader() {
                    tick = tick.min(Instant::now() + TICK);
                },
                _ = revisions.changed() => self.step(vec![Input::TablesChanged]),
            }
        }
    }

    async fn on_tick(&mut self) {
        let mut inputs = Vec::new();
        // Heartbeats normally renew the confirmation by a quorum, but the controller needs it also if all nodes are silent.
        let soon = clock::now() + in_micros(TICK * 2);
        let (controller, view) = (&self.controller, &self.group.view);
        if controller.is_active() && !view.with(|tables| controller.may_grant(soon, tables)) {
            self.check_may_respond(&mut inputs).await;
        }
        let wall_ms = clock::unix_ms();
        inputs.push(Input::Tick { wall_ms });
        self.step(inputs);
        self.retry_founding();
    }

    async fn on_events(&mut self, events: Vec<Event>) {
        let mut inputs = Vec::new();
        let mut beats = Vec::new();
        let mut transfers = Vec::new();
        for event in events {
            match event {
                Event::Input(input) => inputs.push(*input),
                Event::Request {
                    request: LeaderRequest::Transfer { shard, target },
                    response,
                } => {
                    inputs.push(Input::TransferRequested { shard, target });
                    transfers.push(response);
                }
                Event::Request {
                    request: LeaderRequest::Safety(query),
                    response,
                } => {
                    // The caller may have timed out.
                    let _ = response.send(self.check_safety(query));
                }
                Event::Request { request, response } => {
                    // The caller may have timed out.
                    let _ = response.send(self.respond(request));
                }
                Event::Heartbeat { request, response } => {
                    self.waiting
                        .insert((request.process, request.sequence), response);
                    beats.push(Input::Heartbeat(*request));
                }
            }
        }
        if !beats.is_empty() && self.check_may_respond(&mut inputs).await {
            inputs.extend(beats);
        }
        self.step(inputs);
        for response in transfers {
            // The caller may have timed out.
            let _ = response.send(self.controller.is_active().then_some(LeaderResponse::Taken));
        }
        // Dropping the senders fails the pending heartbeats at once.
        self.waiting.clear();
    }

    /// Returns `None` if this manager has stepped down.
    fn check_safety(&mut self, query: SafetyQuery) -> Option<LeaderResponse> {
        let (controller, view) = (&mut self.controller, &self.group.view);
        let mut obstacles =
            view.with(|tables| controller.safety_obstacles(clock::now(), tables, query))?;
        if query.scope == SafetyScope::Cluster {
            let waited = Duration::from_micros(query.waited.0);
            obstacles.extend(self.group.manager_obstacles(waited));
        }
        Some(LeaderResponse::Safety(obstacles))
    }

    /// Responds to a request that only reads the controller's state. Returns `None` if this manager has stepped down.
    fn respond(&self, request: LeaderRequest) -> Option<LeaderResponse> {
        let (controller, view) = (&self.controller, &self.group.view);
        match request {
            LeaderRequest::Orphans => controller.orphans().map(LeaderResponse::Orphans),
            LeaderRequest::Distances => {
                let distances = self.group.round_trips().distances(&self.group.config.raft);
                Some(LeaderResponse::Distances(distances))
            }
            request => view.with(|tables| match request {
                LeaderRequest::Failover { shard } => {
                    let progress = controller.failover(clock::now(), tables, shard);
                    Some(LeaderResponse::Failover(progress))
                }
                LeaderRequest::Writers { namespace } => {
                    let rows = tables.namespaces();
                    let rows = rows.filter(|row| namespace.is_empty() || row.name == namespace);
                    let shards = rows.flat_map(|row| row.shard_ids());
                    controller.writers(shards).map(LeaderResponse::Writers)
                }
                LeaderRequest::Growths => {
                    let progress = tables.namespaces().filter_map(|it| {
                        Some((it.id, controller.growth(clock::now(), tables, it)?))
                    });
                    Some(LeaderResponse::Growths(progress.collect()))
                }
                LeaderRequest::Lags => controller.lags(tables).map(LeaderResponse::Lags),
                LeaderRequest::Degradations => controller
                    .degradations(clock::now(), tables)
                    .map(LeaderResponse::Degradations),
                LeaderRequest::NodeProblems => controller
                    .node_problems(clock::now(), tables)
                    .map(LeaderResponse::NodeProblems),
                LeaderRequest::Behind { revision } => controller
                    .behind(tables, revision)
                    .map(LeaderResponse::Behind),
                LeaderRequest::MembersKnow => controller
                    .member_levels(tables)
                    .map(LeaderResponse::MembersKnow),
                // The other requests are handled before they get here.
                _ => None,
            }),
        }
    }

    /// Returns whether heartbeats go to the controller. On a follower they always do, and the controller rejects them. On a leader they do
    /// only if a quorum acknowledges the leader, which is checked after the heartbeats arrived.
    async fn check_may_respond(&mut self, inputs: &mut Vec<Input>) -> bool {
        let checked_at = clock::now();
        let Some(leading) = self.group.leadership.status() else {
            return true;
        };
        let acknowledged = self.group.acknowledged().await == Some(leading.term);
        if acknowledged {
            inputs.push(Input::QuorumAcked { sent: checked_at });
        }
        acknowledged
    }

    /// Passes leadership changes and then the inputs to the controller, and executes the resulting actions.
    fn step(&mut self, inputs: Vec<Input>) {
        let changes = self.leadership_inputs();
        let mut actions = Vec::new();
        let controller = &mut self.controller;
        self.group.view.with(|tables| {
            for input in changes.into_iter().chain(inputs) {
                controller.step(clock::now(), tables, input, &mut actions);
            }
        });
        for action in actions {
            self.execute(action);
        }
    }

    fn leadership_inputs(&mut self) -> Vec<Input> {
        let now = LeaderState {
            leading: self.group.leadership.status(),
            leader: self.group.leader().leader,
        };
        let previous = std::mem::replace(&mut self.leader_state, now);
        if previous == self.leader_state {
            return Vec::new();
        }
        let Some(leading) = self.leader_state.leading else {
            let leader = self.leader_state.leader.map(NodeId);
            return vec![Input::SteppedDown { leader }];
        };
        let same_term = |old: &LeaderStatus| old.term == leading.term;
        let old = previous.leading.filter(same_term);
        let mut changes = Vec::new();
        let term = leading.term;
        if old.is_none() {
            tracing::info!(
                term,
                manager = self.group.id(),
                "raft: this manager became the leader"
            );
            changes.push(Input::Elected { term });
        }
        if leading.own_term_applied && !old.is_some_and(|old| old.own_term_applied) {
            changes.push(Input::OwnTermApplied { term });
            self.propose_initial_state();
        }
        if leading.closing && !old.is_some_and(|old| old.closing) {
            changes.push(Input::TransferringLeadership);
        }
        changes
    }

    fn retry_founding(&mut self) {
        let is_due = self
            .founding_at
            .is_some_and(|at| at.elapsed() > FOUNDING_RETRY);
        if !is_due {
            return;
        }
        let leads = self.leader_state.leading.as_ref();
        let leads = leads.is_some_and(|leading| leading.own_term_applied && !leading.closing);
        self.founding_at = None;
        if leads && self.group.view.with(|tables| tables.cluster().is_none()) {
            self.propose_initial_state();
        }
    }

    /// Founds the cluster if necessary, and raises the election timeout in the tables if this leader's is longer.
    fn propose_initial_state(&mut self) {
        let raft = self.group.raft_settings();
        let own = in_micros(raft.election_timeout_max);
        let (founded, settings) = self.group.view.with(|tables| {
            let founded = tables.cluster().is_some();
            (founded, tables.settings().clone())
        });
        let mut change = SettingsChange::default();
        if !founded {
            let grants = self.grants.then(|| Command::Bind {
                name: GRANTS_FROM_FOUNDING.to_string(),
                endpoints: vec!["on".to_string()],
                lease_ms: None,
                revision: None,
            });
            // Every version that supports TLS also supports grants, so the level can rise without waiting for other members.
            let (membership, has_access) = self.group.view.with(|tables| {
                (
                    tables.membership_revision(),
                    tables.may_use(Feature::Access),
                )
            });
            // The level is raised only if necessary, because a refusal would abort the founding.
            let raise_level = (self.grants && !has_access).then(|| Command::RaiseFeatureLevel {
                to: Feature::Access.level(),
                membership,
            });
            self.founding_at = Some(Instant::now());
            let cluster = ClusterId(rand::random());
            // `Found` comes last, so that no cluster exists without its access rules.
            let founding = grants.into_iter().chain(raise_level);
            let founding = founding.chain([Command::Found { cluster }]);
            self.dispatcher.propose_in_order(founding);
            change = self.founding.clone();
        }
        if settings.election_timeout_max < own {
            change.election_timeout_max = Some(own);
            // The tables reject a timeout that is too long for the lease, and leases would then be granted under the old timeout.
            let interval = change.heartbeat_interval;
            let settings = ClusterSettings {
                heartbeat_interval: interval.unwrap_or(settings.heartbeat_interval),
                lease_set: change.lease.or(settings.lease_set),
                ..settings
            };
            let min_lease = own.scale(2, 1) + settings.heartbeat_interval.scale(2, 1);
            if settings.lease() < min_lease {
                let lease_ms = min_lease.as_millis();
                tracing::warn!(
                    lease_ms,
                    "control: raising the nodes' lease to match the managers' longer election timeout"
                );
                change.lease = Some(min_lease);
            }
        }
        if change != SettingsChange::default() {
            self.dispatcher.propose(Command::SetSettings(change));
        }
    }

    fn execute(&mut self, action: Action) {
        match action {
            Action::RespondToHeartbeat(response) => {
                if let Some(waiting) = self.waiting.remove(&(response.process, response.sequence)) {
                    // The node may have timed out.
                    let _ = waiting.send(response);
                }
            }
            Action::Propose(command) => {
                if let Command::RaiseFeatureLevel { to, .. } = &command {
                    // Whether grants are enforced is decided when the feature level rises, so the cluster must be
                    // founded first. The controller proposes the level again later.
                    if self.group.view.with(|tables| tables.cluster().is_none()) {
                        return;
                    }
                    tracing::info!(%to, "control: all members have the new version, and the feature level has risen: older versions can no longer join");
                }
                let unbind = self.unbind_grants(&command);
                self.dispatcher
                    .propose_in_order(unbind.into_iter().chain([command]));
            }
            Action::Seal(request) => self.dispatcher.seal(request),
            Action::HandOver(request) => self.dispatcher.hand_over(request),
            Action::Warn(warning) => match warning {
                Warning::ClockSet { to_ms } => {
                    tracing::info!(
                        to = clock::utc(to_ms),
                        "control: set the cluster time by the nodes' wall clocks"
                    );
                    let commands = self.group.view.with(super::clock_starts::on_clock_set);
                    self.dispatcher.propose_in_order(commands);
                }
                Warning::StoreFailed { process } => {
                    tracing::warn!(%process, "control: a node's store accepts no writes; restart the node or replace its disk")
                }
                Warning::GrowthCancelled {
                    namespace,
                    node,
                    obstacle,
                } => {
                    tracing::warn!(?namespace, %node, ?obstacle, "control: cancelling a namespace's growth, because a node cannot continue it")
                }
            },
            Action::Restart(request) => self.dispatcher.restart(request),
        }
    }

    /// Returns a command that unbinds the name which enables grants, if `command` could enable them by mistake. Without TLS, grants would
    /// lock everybody out, and managers of an earlier version let any client bind that name.
    fn unbind_grants(&self, command: &Command) -> Option<Command> {
        let raises = matches!(command, Command::RaiseFeatureLevel { .. });
        let is_bound = |tables: &Tables| {
            let lacks_access = !tables.may_use(Feature::Access);
            lacks_access && tables.binding(GRANTS_FROM_FOUNDING).is_some()
        };
        let unwanted = raises && !self.grants && self.group.view.with(is_bound);
        unwanted.then(|| Command::Unbind {
            name: GRANTS_FROM_FOUNDING.to_string(),
            revision: None,
        })
    }
}
