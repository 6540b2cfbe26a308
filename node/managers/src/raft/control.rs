//! What the leading manager does for the nodes: drives the protocol's [`Controller`] and carries out what it decides.
//!
//! One task takes heartbeats, answers of nodes, ticks and changes of the tables in turn. Before it gives heartbeats to
//! the controller it asks the group whether this manager may grant at this moment; when not, they stay unanswered, so
//! that nodes ask another manager. A manager that does not lead refuses them and says who does.

use super::dispatch::Dispatcher;
use super::features::ask_feature_levels;
use super::group::{Group, not_leader};
use super::leader_call::{Distance, LeaderRequest, LeaderResponse};
use super::leadership::Leadership;
use openraft::async_runtime::WatchReceiver;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use understudy_ports::clock;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{ClusterId, CopyId, NodeId, ProcessId, Revision, ShardId};
use understudy_protocol::control::message::{HeartbeatAnswer, HeartbeatRequest};
use understudy_protocol::control::{
    Action, ControlSettings, Controller, Degradation, FailoverProgress, Input, Lags, MembersKnow,
};
use understudy_protocol::features::Feature;
use understudy_protocol::tables::access::GRANTS_FROM_FOUNDING;
use understudy_protocol::tables::{ClusterSettings, Command, SettingsChange, Tables};

/// What waits for the task; beyond it callers are told `OVERLOADED`.
const EVENTS_MAX: usize = 16_384;
/// Taken at once: they share one question to the group.
const EVENTS_PER_TURN: usize = 1_024;
/// Of a leader: several times in the shortest heartbeat interval.
const TICK: Duration = Duration::from_millis(20);
/// After so long the cluster is founded again, if it is not yet: proposals may fail, and nothing else repeats these.
const FOUND_AGAIN: Duration = Duration::from_secs(2);
/// Of a manager that does not lead: it has nothing to do in time, and is woken when that may have changed.
const REST: Duration = Duration::from_millis(200);

/// How this manager leads the cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterControlSettings {
    pub control: ControlSettings,
    /// This manager's site: nodes of the same are reached by their inside address.
    pub site: String,
    /// What the leader that founds the cluster writes into the tables.
    pub founding: SettingsChange,
    /// A cluster that this manager founds goes by grants: everybody in it has a certificate.
    pub grants: bool,
}

/// Where heartbeats and reports go; clones share the task, which ends with the last of them.
#[derive(Clone, Debug)]
pub struct ClusterControl {
    events: mpsc::Sender<Event>,
}

/// Does not keep the task alive.
#[derive(Debug)]
pub(super) struct WeakClusterControl(mpsc::WeakSender<Event>);

impl WeakClusterControl {
    pub(super) fn upgrade(&self) -> Option<ClusterControl> {
        let events = self.0.upgrade()?;
        Some(ClusterControl { events })
    }
}

#[derive(Debug)]
pub(super) enum Event {
    Beat {
        request: Box<HeartbeatRequest>,
        answer: oneshot::Sender<HeartbeatAnswer>,
    },
    Tell(Box<Input>),
    /// Answered with whether the leader took it.
    Transfer {
        shard: ShardId,
        target: CopyId,
        answer: oneshot::Sender<bool>,
    },
    Orphans(oneshot::Sender<Option<BTreeMap<NodeId, u64>>>),
    Failover {
        shard: ShardId,
        answer: oneshot::Sender<Option<FailoverProgress>>,
    },
    Writers {
        namespace: String,
        answer: oneshot::Sender<Option<Sites>>,
    },
    Distances(oneshot::Sender<BTreeMap<u64, Distance>>),
    Lags(oneshot::Sender<Option<Lags>>),
    Degradations(oneshot::Sender<Option<Vec<Degradation>>>),
    MembersKnow(oneshot::Sender<Option<MembersKnow>>),
    Behind {
        revision: Revision,
        answer: oneshot::Sender<Option<Vec<NodeId>>>,
    },
}

/// By shard and site, in thousandths.
type Sites = BTreeMap<ShardId, BTreeMap<String, u32>>;

impl ClusterControl {
    pub fn start(group: Group, settings: ClusterControlSettings) -> ClusterControl {
        let (events, inbox) = mpsc::channel(EVENTS_MAX);
        group.set_control(WeakClusterControl(events.downgrade()));
        let dispatcher = Dispatcher::new(group.clone(), settings.site, events.downgrade());
        tokio::spawn(ask_feature_levels(group.clone(), events.downgrade()));
        let control = ControlSettings {
            election_timeout_max: in_micros(group.config().raft.election_timeout_max),
            ..settings.control
        };
        let worker = Worker {
            group,
            controller: Controller::new(control),
            known: LeaderState::default(),
            dispatcher,
            waiting: BTreeMap::new(),
            founding: settings.founding,
            grants: settings.grants,
            founds: None,
        };
        tokio::spawn(worker.run(inbox));
        ClusterControl { events }
    }

    /// The answer to a node's heartbeat. No answer: this manager leads and may not grant.
    pub async fn heartbeat(&self, request: HeartbeatRequest) -> Result<HeartbeatAnswer, Failure> {
        let (answer, answered) = oneshot::channel();
        let request = Box::new(request);
        self.send(Event::Beat { request, answer })?;
        answered.await.map_err(|_| {
            let why = "this manager leads and no quorum acknowledges it at the moment";
            Failure::no(Reason::NoManager, why)
        })
    }

    /// Has an effect at the leader only.
    pub(super) async fn answer(&self, question: LeaderRequest) -> Result<LeaderResponse, Failure> {
        match question {
            LeaderRequest::Silent | LeaderRequest::Lacking { .. } | LeaderRequest::Certificates => {
                Err(not_leader(&"the group itself answers that"))
            }
            LeaderRequest::Transfer { shard, target } => {
                let (answer, answered) = oneshot::channel();
                self.send(Event::Transfer {
                    shard,
                    target,
                    answer,
                })?;
                match answered.await {
                    Ok(true) => Ok(LeaderResponse::Taken),
                    _ => Err(not_leader(&"it takes over, or steps down")),
                }
            }
            LeaderRequest::Orphans => {
                let (answer, answered) = oneshot::channel();
                self.send(Event::Orphans(answer))?;
                let orphans = answered.await.ok().flatten();
                let orphans = orphans.ok_or_else(|| not_leader(&"it stepped down"))?;
                Ok(LeaderResponse::Orphans(orphans))
            }
            LeaderRequest::Exit(report) => {
                self.send(Event::Tell(Box::new(Input::ExitReport(report))))?;
                Ok(LeaderResponse::Taken)
            }
            LeaderRequest::Failover { shard } => {
                let (answer, answered) = oneshot::channel();
                self.send(Event::Failover { shard, answer })?;
                let progress = answered.await.map_err(|_| not_leader(&"it stops"))?;
                Ok(LeaderResponse::Failover(progress))
            }
            LeaderRequest::Writers { namespace } => {
                let (answer, answered) = oneshot::channel();
                self.send(Event::Writers { namespace, answer })?;
                let writers = answered.await.ok().flatten();
                let writers = writers.ok_or_else(|| not_leader(&"it stepped down"))?;
                Ok(LeaderResponse::Writers(writers))
            }
            LeaderRequest::Distances => {
                let (answer, answered) = oneshot::channel();
                self.send(Event::Distances(answer))?;
                let distances = answered.await.map_err(|_| not_leader(&"it stops"))?;
                Ok(LeaderResponse::Distances(distances))
            }
            LeaderRequest::Lags => {
                let (answer, answered) = oneshot::channel();
                self.send(Event::Lags(answer))?;
                let lags = answered.await.ok().flatten();
                let lags = lags.ok_or_else(|| not_leader(&"it stepped down"))?;
                Ok(LeaderResponse::Lags(lags))
            }
            LeaderRequest::Degradations => {
                let (answer, answered) = oneshot::channel();
                self.send(Event::Degradations(answer))?;
                let found = answered.await.ok().flatten();
                let found = found.ok_or_else(|| not_leader(&"it stepped down"))?;
                Ok(LeaderResponse::Degradations(found))
            }
            LeaderRequest::Behind { revision } => {
                let (answer, answered) = oneshot::channel();
                self.send(Event::Behind { revision, answer })?;
                let behind = answered.await.ok().flatten();
                let behind = behind.ok_or_else(|| not_leader(&"it stepped down"))?;
                Ok(LeaderResponse::Behind(behind))
            }
            LeaderRequest::MembersKnow => {
                let (answer, answered) = oneshot::channel();
                self.send(Event::MembersKnow(answer))?;
                let known = answered.await.ok().flatten();
                let known = known.ok_or_else(|| not_leader(&"it stepped down"))?;
                Ok(LeaderResponse::MembersKnow(known))
            }
        }
    }

    fn send(&self, event: Event) -> Result<(), Failure> {
        self.events.try_send(event).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => {
                Failure::no(Reason::Overloaded, "too many heartbeats and reports wait")
            }
            mpsc::error::TrySendError::Closed(_) => {
                Failure::no(Reason::Stopping, "this manager is stopping")
            }
        })
    }
}

fn in_micros(length: Duration) -> understudy_protocol::time::Duration {
    understudy_protocol::time::Duration(length.as_micros() as u64)
}

/// What the controller was told of who leads.
#[derive(Default, PartialEq)]
struct LeaderState {
    leading: Option<Leadership>,
    leader: Option<u64>,
}

struct Worker {
    group: Group,
    controller: Controller,
    known: LeaderState,
    dispatcher: Dispatcher,
    /// Heartbeats of this turn, by process and sequence.
    waiting: BTreeMap<(ProcessId, u64), oneshot::Sender<HeartbeatAnswer>>,
    founding: SettingsChange,
    /// As in the settings.
    grants: bool,
    /// When this leader last proposed to found the cluster.
    founds: Option<Instant>,
}

impl Worker {
    async fn run(mut self, mut inbox: mpsc::Receiver<Event>) {
        let mut leadership = self.group.raft().server_metrics();
        let mut tick = Instant::now();
        let mut revisions = self.group.view().revisions();
        let mut events = Vec::new();
        loop {
            tokio::select! {
                count = inbox.recv_many(&mut events, EVENTS_PER_TURN) => {
                    if count == 0 {
                        return;
                    }
                    self.on_events(std::mem::take(&mut events)).await;
                }
                () = sleep_until(tick) => {
                    self.step(vec![Input::Tick { wall_ms: clock::unix_ms() }]);
                    self.found_again();
                    let leads = self.known.leading.is_some();
                    tick = Instant::now() + if leads { TICK } else { REST };
                }
                // Whoever asks may hear of it a moment later than this.
                Ok(()) = leadership.changed() => tick = tick.min(Instant::now() + TICK),
                _ = revisions.changed() => self.step(vec![Input::TablesChanged]),
            }
        }
    }

    async fn on_events(&mut self, events: Vec<Event>) {
        let mut inputs = Vec::new();
        let mut beats = Vec::new();
        let mut transfers = Vec::new();
        for event in events {
            match event {
                Event::Tell(input) => inputs.push(*input),
                Event::Transfer {
                    shard,
                    target,
                    answer,
                } => {
                    inputs.push(Input::TransferWanted { shard, target });
                    transfers.push(answer);
                }
                Event::Orphans(answer) => {
                    // Who asked may have given up meanwhile.
                    let _ = answer.send(self.controller.orphans());
                }
                Event::Failover { shard, answer } => {
                    let controller = &self.controller;
                    let look = |tables: &Tables| controller.failover(clock::now(), tables, shard);
                    let _ = answer.send(self.group.view().look(look));
                }
                Event::Writers { namespace, answer } => {
                    let look = |tables: &Tables| {
                        let rows = tables.namespaces();
                        let rows = rows.filter(|row| namespace.is_empty() || row.name == namespace);
                        self.controller
                            .writers(rows.flat_map(|row| row.shard_ids()))
                    };
                    let _ = answer.send(self.group.view().look(look));
                }
                Event::Distances(answer) => {
                    let _ = answer.send(self.group.distances());
                }
                Event::Lags(answer) => {
                    let look = |tables: &Tables| self.controller.lags(tables);
                    let _ = answer.send(self.group.view().look(look));
                }
                Event::Degradations(answer) => {
                    let look = |tables: &Tables| self.controller.degradations(clock::now(), tables);
                    let _ = answer.send(self.group.view().look(look));
                }
                Event::Behind { revision, answer } => {
                    let look = |tables: &Tables| self.controller.behind(tables, revision);
                    let _ = answer.send(self.group.view().look(look));
                }
                Event::MembersKnow(answer) => {
                    let look = |tables: &Tables| self.controller.members_know(tables);
                    let _ = answer.send(self.group.view().look(look));
                }
                Event::Beat { request, answer } => {
                    self.waiting
                        .insert((request.process, request.sequence), answer);
                    beats.push(Input::Heartbeat(*request));
                }
            }
        }
        if !beats.is_empty() && self.may_answer(&mut inputs).await {
            inputs.extend(beats);
        }
        self.step(inputs);
        for answer in transfers {
            // Who asked may have given up meanwhile.
            let _ = answer.send(self.controller.acts());
        }
        // Who was not answered is told so at once, by the dropped sender.
        self.waiting.clear();
    }

    /// Whether heartbeats go to the controller: always on a follower, which refuses them; on a leader only while a
    /// quorum acknowledges it, asked after they arrived.
    async fn may_answer(&mut self, inputs: &mut Vec<Input>) -> bool {
        let before = clock::now();
        let Some(leading) = self.group.leadership() else {
            return true;
        };
        let acknowledged = self.group.acknowledged().await == Some(leading.term);
        if acknowledged {
            inputs.push(Input::QuorumAcked { sent: before });
        }
        acknowledged
    }

    /// Tells the controller who leads, then the inputs, and carries out what comes of it.
    fn step(&mut self, inputs: Vec<Input>) {
        let news = self.leadership_news();
        let mut actions = Vec::new();
        let controller = &mut self.controller;
        self.group.view().look(|tables| {
            for input in news.into_iter().chain(inputs) {
                controller.step(clock::now(), tables, input, &mut actions);
            }
        });
        for action in actions {
            self.carry_out(action);
        }
    }

    fn leadership_news(&mut self) -> Vec<Input> {
        let now = LeaderState {
            leading: self.group.leadership(),
            leader: self.group.leader().leader,
        };
        let before = std::mem::replace(&mut self.known, now);
        if before == self.known {
            return Vec::new();
        }
        let Some(leading) = self.known.leading else {
            let leader = self.known.leader.map(NodeId);
            return vec![Input::SteppedDown { leader }];
        };
        let same_term = |old: &Leadership| old.term == leading.term;
        let old = before.leading.filter(same_term);
        let mut news = Vec::new();
        let term = leading.term;
        if old.is_none() {
            tracing::info!(term, manager = self.group.id(), "this manager leads");
            news.push(Input::Elected { term });
        }
        if leading.own_term_applied && !old.is_some_and(|old| old.own_term_applied) {
            news.push(Input::OwnTermApplied { term });
            self.found_and_settle();
        }
        if leading.closing && !old.is_some_and(|old| old.closing) {
            news.push(Input::TransferringLeadership);
        }
        news
    }

    fn found_again(&mut self) {
        let is_due = self.founds.is_some_and(|at| at.elapsed() > FOUND_AGAIN);
        if !is_due {
            return;
        }
        let leads = self.known.leading.as_ref();
        let leads = leads.is_some_and(|leading| leading.own_term_applied && !leading.closing);
        self.founds = None;
        if leads && self.group.view().look(|tables| tables.cluster().is_none()) {
            self.found_and_settle();
        }
    }

    /// What the first leader of a cluster, and one with a longer election timeout, writes into the tables.
    fn found_and_settle(&mut self) {
        let raft = self.group.raft_settings();
        let own = in_micros(raft.election_timeout_max);
        let (founded, settings) = self.group.view().look(|tables| {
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
            // Every version that speaks TLS knows grants, so nobody is waited for.
            let (membership, knows) = self.group.view().look(|tables| {
                (
                    tables.membership_revision(),
                    tables.may_use(Feature::Access),
                )
            });
            // A refusal would end the founding.
            let knows_grants = (self.grants && !knows).then(|| Command::RaiseFeatureLevel {
                to: Feature::Access.level(),
                membership,
            });
            self.founds = Some(Instant::now());
            let cluster = ClusterId(rand::random());
            // In this order: no cluster is founded without what it is to go by.
            let founding = grants.into_iter().chain(knows_grants);
            let founding = founding.chain([Command::Found { cluster }]);
            self.dispatcher.propose_in_order(founding);
            change = self.founding.clone();
        }
        if settings.election_timeout_max < own {
            change.election_timeout_max = Some(own);
            // The tables refuse a timeout that is too long for the lease, and then grants would go by the old one.
            let interval = change.heartbeat_interval;
            let settings = ClusterSettings {
                heartbeat_interval: interval.unwrap_or(settings.heartbeat_interval),
                lease_set: change.lease.or(settings.lease_set),
                ..settings
            };
            let least = own.scale(2, 1) + settings.heartbeat_interval.scale(2, 1);
            if settings.lease() < least {
                let lease_ms = least.as_millis();
                tracing::warn!(
                    lease_ms,
                    "the longer election timeout of the managers raises the nodes' lease"
                );
                change.lease = Some(least);
            }
        }
        if change != SettingsChange::default() {
            self.dispatcher.propose(Command::SetSettings(change));
        }
    }

    fn carry_out(&mut self, action: Action) {
        match action {
            Action::AnswerHeartbeat(answer) => {
                if let Some(waiting) = self.waiting.remove(&(answer.process, answer.sequence)) {
                    // The node may have given up meanwhile.
                    let _ = waiting.send(answer);
                }
            }
            Action::Propose(command) => {
                if let Command::RaiseFeatureLevel { to, .. } = &command {
                    // Grants begin with a level, and have to be wanted before it. It is proposed again.
                    if self.group.view().look(|tables| tables.cluster().is_none()) {
                        return;
                    }
                    tracing::info!(%to, "all members have the new version, and the feature level has risen: older versions can no longer take part");
                }
                let first = self.without_grants(&command);
                self.dispatcher
                    .propose_in_order(first.into_iter().chain([command]));
            }
            Action::Seal(request) => self.dispatcher.seal(request),
            Action::HandOver(request) => self.dispatcher.hand_over(request),
            Action::Warn(warning) => tracing::warn!(?warning, "the leading manager"),
            Action::Restart(request) => self.dispatcher.restart(request),
        }
    }

    /// Grants may begin with that level. Where plain text is spoken they would keep everybody out; and managers of an earlier version
    /// let any client bind the name by which they do.
    fn without_grants(&self, command: &Command) -> Option<Command> {
        let raises = matches!(command, Command::RaiseFeatureLevel { .. });
        let is_bound = |tables: &Tables| {
            let begins = !tables.may_use(Feature::Access);
            begins && tables.binding(GRANTS_FROM_FOUNDING).is_some()
        };
        let unwanted = raises && !self.grants && self.group.view().look(is_bound);
        unwanted.then(|| Command::Unbind {
            name: GRANTS_FROM_FOUNDING.to_string(),
            revision: None,
        })
    }
}
