//! The manager group as the rest of the node sees it: propose a command, read the tables, change the managers, stop.
//!
//! Any manager takes any call: one that does not lead passes it to the leader. Commands bear request ids and run once,
//! so looking for the leader again after a lost answer is safe. Linearizable reads ask the leader for its read index and
//! wait until this manager has applied it.

use super::admission::{Exclusion, Participation};
use super::bootstrap::{bootstrap, found_group};
use super::compaction::limit_log_bytes;
use super::control::WeakClusterControl;
use super::folder::{self, Opened};
use super::heartbeat::send_heartbeats;
use super::identity::Identity;
use super::leader_call::{LeaderCall, LeaderRequest, LeaderResponse, ManagerChange};
use super::leadership::by_a_round;
use super::membership::Changes;
use super::membership_repair::repair_membership;
use super::network::Links;
use super::outdated::Doubts;
use super::server::CallCounts;
use super::settings::{GroupConfig, RaftSettings};
use super::state_machine::{StateMachine, TablesView};
use super::sync_time;
use super::types::{LogId, ManagerNode, Membership, Proposal, Raft, TypeConfig};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::{Linearizer, ReadLogId};
use parking_lot::Mutex;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use understudy_ports::identity::{MemberId, OwnId, ServerId};
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_protocol::tables::{Answer, Envelope, Refusal};

/// How long to wait before the leader is looked for again when nothing else tells.
const LOOK_AGAIN: Duration = Duration::from_millis(50);
/// How long a group that did not form may take to let go of its folder.
const CLOSED_WITHIN: Duration = Duration::from_secs(5);

/// This manager's membership in the group; clones share it.
#[derive(Clone)]
pub struct Group {
    inner: Arc<Inner>,
}

struct Inner {
    raft: Raft,
    view: TablesView,
    links: Links,
    identity: Arc<Identity>,
    calls: CallCounts,
    config: GroupConfig,
    recovered: watch::Sender<bool>,
    /// In this term and before it no heartbeat is answered: leadership is, or was, being handed over.
    closed_term: AtomicU64,
    /// It was told to stop, which takes a moment.
    stops: AtomicBool,
    /// How long the machine had been suspended when a quorum last confirmed this leader after that, in microseconds.
    suspended_seen: AtomicU64,
    log_closed: Mutex<Option<oneshot::Receiver<()>>>,
    /// What this manager does for the nodes while it leads; set once, when that begins.
    control: OnceLock<WeakClusterControl>,
    changes: Changes,
    doubts: Doubts,
    /// Drawn at the start.
    process: u64,
}

/// Why a manager does not start.
#[derive(Debug)]
pub enum StartError {
    /// The process ends with status 3; nothing was changed in the folder.
    FolderUnusable(String),
    Config(String),
    /// It cannot take part with this folder any more, as it learned in an earlier run.
    Excluded(Exclusion),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartError::FolderUnusable(why) => write!(f, "the data folder is unusable: {why}"),
            StartError::Config(why) => write!(f, "the manager's configuration: {why}"),
            StartError::Excluded(exclusion) => f.write_str(exclusion.why()),
        }
    }
}

impl std::error::Error for StartError {}

impl Group {
    /// Opens the folder, rebuilds the tables, and joins or forms the group. The `Raft` service has to be served from
    /// now on; nothing is answered from the tables before [`Group::recovered`].
    pub async fn start(config: GroupConfig) -> Result<Group, StartError> {
        let initial = &config.initial_managers;
        if !initial.is_empty() && !initial.contains_key(&config.id) {
            let id = config.id;
            return Err(StartError::Config(format!(
                "initial_managers does not name manager {id}"
            )));
        }
        config.raft.openraft().map_err(StartError::Config)?;
        let unusable = |error: std::io::Error| StartError::FolderUnusable(error.to_string());
        let opened = folder::open(&config.folder).map_err(unusable)?;
        let raft = sync_time::settings_for(&config.raft, &config.folder.join("raft"));
        let raft = raft.map_err(unusable)?;
        let config = GroupConfig { raft, ..config };
        let raft_config = config.raft.openraft().map_err(StartError::Config)?;
        let lost = opened.has_lost_its_log(
            &config.folder,
            config.has_cluster,
            config.initial_managers.len(),
        );
        if lost.map_err(unusable)? {
            tracing::warn!(
                "the managers' log is gone from this data folder: is a disk not mounted?"
            );
            Identity::begin_without_log(&opened.log, config.id).map_err(unusable)?;
        }
        let Opened {
            log,
            log_closed,
            snapshots,
            ..
        } = opened;
        let identity = Identity::open(log.clone(), config.id, &config.initial_managers);
        let identity = identity.map_err(unusable)?;
        if let Some(exclusion) = identity.admission().exclusion().borrow().clone() {
            return Err(StartError::Excluded(exclusion));
        }
        let identity = Arc::new(identity);
        let limit = config.raft.election_timeout_max;
        let links = Links::new(identity.clone(), config.connector.clone(), limit);
        let tail = log.last_index();
        let sizes = log.sizes();
        let machine = StateMachine::new(snapshots.clone());
        let view = machine.view();
        identity.admission().look_at(view.clone());
        let raft = Raft::new(config.id, raft_config, links.clone(), log, machine)
            .await
            .map_err(|error| StartError::FolderUnusable(error.to_string()))?;
        let group = Group {
            inner: Arc::new(Inner {
                raft,
                view,
                links,
                identity,
                calls: CallCounts::default(),
                config,
                recovered: watch::Sender::new(false),
                closed_term: AtomicU64::new(0),
                stops: AtomicBool::new(false),
                suspended_seen: AtomicU64::new(understudy_ports::clock::suspended().0),
                log_closed: Mutex::new(Some(log_closed)),
                control: OnceLock::new(),
                changes: Changes::default(),
                doubts: Doubts::default(),
                process: rand::random(),
            }),
        };
        group.raft().runtime_config().elect(false);
        if let Err(error) = group.found_alone().await {
            // Whoever tries again finds the folder closed.
            group.stop(CLOSED_WITHIN).await;
            return Err(error);
        }
        tokio::spawn(group.clone().look_around());
        tokio::spawn(group.clone().recover(tail));
        tokio::spawn(group.clone().learn_cluster());
        tokio::spawn(bootstrap(group.clone()));
        tokio::spawn(repair_membership(group.clone()));
        tokio::spawn(send_heartbeats(group.clone()));
        tokio::spawn(limit_log_bytes(group.clone(), sizes, snapshots));
        tokio::spawn(group.clone().watch_round_trips());
        Ok(group)
    }

    /// Founds the group where nobody else has to be asked: this manager did it before, or is the only initial one.
    async fn found_alone(&self) -> Result<(), StartError> {
        let first = match self.identity().admission().part() {
            Participation::None => self.inner.config.initial_managers.len() == 1,
            Participation::Founder => !self.inner.config.initial_managers.is_empty(),
            Participation::Late | Participation::Member => false,
        };
        match first {
            true => found_group(self).await,
            false => Ok(()),
        }
    }

    /// Waits until what this log held at the start is known to be committed or replaced, and is applied.
    async fn recover(self, tail: Option<u64>) {
        let mut metrics = self.inner.raft.metrics();
        loop {
            let done = {
                let now = metrics.borrow_and_update();
                let committed = now.cluster_committed.map(|id| id.index);
                let applied = now.last_applied.map(|id| id.index);
                // The tail may have been replaced by a shorter one.
                committed.is_some()
                    && committed >= tail.min(now.last_log_index)
                    && applied >= committed
            };
            if done {
                self.inner.recovered.send_replace(true);
                return;
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Keeps the cluster's id when the tables name it.
    async fn learn_cluster(self) {
        let mut revisions = self.inner.view.revisions();
        loop {
            if let Some(cluster) = self.inner.view.look(|tables| tables.cluster()) {
                if let Err(error) = self.inner.identity.founded(cluster) {
                    tracing::error!(%error, "the cluster's id was not kept");
                }
                return;
            }
            if revisions.changed().await.is_err() {
                return;
            }
        }
    }

    pub fn id(&self) -> u64 {
        self.inner.config.id
    }

    /// The ids by which the ports of this manager check requests.
    pub fn own_id(&self) -> OwnId {
        let (identity, member) = (self.inner.identity.clone(), MemberId::Manager(self.id()));
        OwnId::new(move || ServerId::new(identity.cluster(), member))
    }

    /// `None` until this manager has learned which cluster it belongs to.
    pub fn cluster(&self) -> Option<understudy_proto::ClusterId> {
        self.inner.identity.cluster()
    }

    /// Raft's timing in this manager's own file, or what its disk needs.
    pub fn raft_settings(&self) -> &RaftSettings {
        &self.inner.config.raft
    }

    /// Wakes, and says true, once the tables are what they were before the restart.
    pub fn recovered(&self) -> watch::Receiver<bool> {
        self.inner.recovered.subscribe()
    }

    /// Calls of other managers so far.
    pub fn calls(&self) -> &CallCounts {
        &self.inner.calls
    }

    pub(super) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    pub(super) fn links(&self) -> &Links {
        &self.inner.links
    }

    pub(super) fn config(&self) -> &GroupConfig {
        &self.inner.config
    }

    pub(super) fn changes(&self) -> &Changes {
        &self.inner.changes
    }

    pub(super) fn process(&self) -> u64 {
        self.inner.process
    }

    pub(super) fn doubts(&self) -> &Doubts {
        &self.inner.doubts
    }

    /// Tells when it is certain that this manager cannot take part any more.
    pub fn exclusion(&self) -> watch::Receiver<Option<Exclusion>> {
        self.identity().admission().exclusion()
    }

    /// What a manager that does not take part yet waits for; empty: nothing.
    pub fn waiting(&self) -> watch::Receiver<String> {
        self.identity().admission().waiting()
    }

    pub(super) fn stops(&self) -> &AtomicBool {
        &self.inner.stops
    }

    pub(super) fn closed_term(&self) -> &AtomicU64 {
        &self.inner.closed_term
    }

    pub(super) fn suspended_seen(&self) -> &AtomicU64 {
        &self.inner.suspended_seen
    }

    pub(super) fn log_closed(&self) -> Option<oneshot::Receiver<()>> {
        self.inner.log_closed.lock().take()
    }

    /// The tables as this manager has them, to look at without any promise how old they are.
    pub(super) fn view(&self) -> &TablesView {
        &self.inner.view
    }
}

/// What a command came to, when it certainly ran.
pub type Answered = Result<Answer, Refusal>;

/// Commands and reads.
impl Group {
    /// Runs the command once, wherever the leader is.
    ///
    /// A failure says whether it may have run; asking again under the same request id is safe in any case.
    pub async fn propose(&self, envelope: Envelope, limit: Duration) -> Result<Answered, Failure> {
        self.at_the_leader(limit, |leader, left| {
            let envelope = envelope.clone();
            async move {
                match leader {
                    Leader::Here => self.propose_here(envelope, left).await,
                    Leader::At(node) => LeaderCall::command(self, &node, &envelope, left).await,
                }
            }
        })
        .await
    }

    /// The tables with everything that was acknowledged, by any manager, before this call.
    pub async fn read(&self, limit: Duration) -> Result<TablesView, Failure> {
        let end = Instant::now() + limit;
        let index = self.read_index(limit).await?;
        let left = end.saturating_duration_since(Instant::now());
        let wait = Linearizer::new(self.id(), ReadLogId::from_log_id(index), None);
        match wait.try_await_ready(self.raft(), Some(left)).await {
            Ok(Ok(_)) => Ok(self.inner.view.clone()),
            Ok(Err(_)) => Err(Failure::no(
                Reason::DeadlinePassed,
                "this manager is behind the leader",
            )),
            Err(error) => Err(stopped(&error)),
        }
    }

    /// Where the log stands that has everything that was acknowledged before this call.
    pub async fn committed(&self, limit: Duration) -> Result<u64, Failure> {
        Ok(self.read_index(limit).await?.index)
    }

    async fn read_index(&self, limit: Duration) -> Result<LogId, Failure> {
        let index = self.at_the_leader(limit, |leader, left| async move {
            match leader {
                Leader::Here => self.read_index_here(left).await,
                Leader::At(node) => LeaderCall::read_index(self, &node, left).await,
            }
        });
        // A read changes nothing.
        index.await.map_err(|failure| Failure {
            applied: Applied::No,
            ..failure
        })
    }

    /// The tables as this manager has them, which may be old.
    pub fn stale(&self) -> Result<TablesView, Failure> {
        if !*self.inner.recovered.borrow() {
            return Err(Failure::no(
                Reason::Starting,
                "this manager has not recovered its tables yet",
            ));
        }
        Ok(self.inner.view.clone())
    }

    /// Calls `ask` with the leader until it gives an answer that is not about who leads, or time is over.
    async fn at_the_leader<T, Asked>(
        &self,
        limit: Duration,
        ask: impl Fn(Leader, Duration) -> Asked,
    ) -> Result<T, Failure>
    where
        Asked: Future<Output = Result<T, Failure>>,
    {
        let end = Instant::now() + limit;
        let mut applied = Applied::No;
        loop {
            let leader = self
                .find_leader(end)
                .await
                .map_err(|failure| Failure { applied, ..failure })?;
            let left = end.saturating_duration_since(Instant::now());
            let failure = match ask(leader, left).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            if failure.applied == Applied::Unknown {
                applied = Applied::Unknown;
            }
            let elsewhere = matches!(
                failure.reason,
                Reason::NotLeader | Reason::NoManager | Reason::PeerUnreachable | Reason::Stopping
            );
            let late = Instant::now() + LOOK_AGAIN >= end;
            if late && failure.reason == Reason::NotLeader {
                return Err(Failure::new(
                    Reason::NoManager,
                    applied,
                    "the managers agreed on no leader in time",
                ));
            }
            if late || !elsewhere || self.has_stopped() {
                return Err(Failure { applied, ..failure });
            }
            self.news_within(LOOK_AGAIN).await;
        }
    }

    async fn find_leader(&self, end: Instant) -> Result<Leader, Failure> {
        loop {
            if let Some(leader) = self.known_leader() {
                return Ok(leader);
            }
            if self.has_stopped() {
                return Err(Failure::no(Reason::Stopping, "this manager is stopping"));
            }
            if Instant::now() >= end {
                return Err(Failure::no(
                    Reason::NoManager,
                    "the managers have no leader at the moment",
                ));
            }
            self.news_within(end - Instant::now()).await;
        }
    }

    /// As Raft has it now, with the entry that it comes from.
    pub(super) fn membership(&self) -> Arc<Membership> {
        let metrics = self.raft().metrics();
        metrics.borrow_watched().membership_config.clone()
    }

    fn known_leader(&self) -> Option<Leader> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let id = metrics.current_leader?;
        if id == self.id() {
            return Some(Leader::Here);
        }
        metrics
            .membership_config
            .membership()
            .get_node(&id)
            .cloned()
            .map(Leader::At)
    }

    /// Waits for news of Raft, a short time at most: news may have come just before.
    pub(super) async fn news_within(&self, limit: Duration) {
        let mut metrics = self.raft().metrics();
        metrics.borrow_and_update();
        let _ = tokio::time::timeout(limit.min(LOOK_AGAIN), metrics.changed()).await;
    }
}

/// Where the leader is.
enum Leader {
    Here,
    At(ManagerNode),
}

/// What only the leader can do.
impl Group {
    pub(super) async fn propose_here(
        &self,
        envelope: Envelope,
        limit: Duration,
    ) -> Result<Answered, Failure> {
        self.clear_doubts().await?;
        let writing = self.raft().client_write(Proposal::new(envelope)?);
        let written = match tokio::time::timeout(limit, writing).await {
            Ok(written) => written,
            Err(_) => {
                let why = "the managers did not agree in time";
                return Err(Failure::unknown(Reason::DeadlinePassed, why));
            }
        };
        match written {
            Ok(response) => response.data.0.ok_or_else(|| {
                Failure::unknown(
                    Reason::Internal,
                    "a command was answered as if it were none",
                )
            }),
            Err(RaftError::Fatal(error)) => Err(stopped(&error)),
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => Err(
                Failure::unknown(Reason::NotLeader, "leadership changed under the command"),
            ),
            Err(RaftError::APIError(error)) => Err(not_leader(&error)),
        }
    }

    pub(super) async fn read_index_here(&self, limit: Duration) -> Result<LogId, Failure> {
        let asked = tokio::time::timeout(limit, self.raft().get_read_linearizer(by_a_round(limit)));
        match asked.await {
            Ok(Ok(linearizer)) => Ok(*linearizer.read_log_id().log_id()),
            Ok(Err(RaftError::Fatal(error))) => Err(stopped(&error)),
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(error)))) => {
                Err(Failure::no(Reason::NoManager, error.to_string()))
            }
            Ok(Err(RaftError::APIError(error))) => Err(not_leader(&error)),
            Err(_) => Err(Failure::no(
                Reason::NoManager,
                "no quorum of managers answered in time",
            )),
        }
    }

    /// What only the leader knows of the nodes, or does with them, wherever the leader is.
    pub async fn ask_leader(
        &self,
        question: LeaderRequest,
        limit: Duration,
    ) -> Result<LeaderResponse, Failure> {
        self.at_the_leader(limit, |leader, left| {
            let question = question.clone();
            async move {
                match leader {
                    Leader::Here => self.answer_as_leader(question).await,
                    Leader::At(node) => LeaderCall::control(self, &node, &question, left).await,
                }
            }
        })
        .await
    }

    /// Refused unless this manager leads.
    pub(super) async fn answer_as_leader(
        &self,
        question: LeaderRequest,
    ) -> Result<LeaderResponse, Failure> {
        if !self.leader().here {
            return Err(not_leader(&"another one does, or none"));
        }
        if question == LeaderRequest::Silent {
            return Ok(LeaderResponse::Silent(self.silent_managers()));
        }
        if let LeaderRequest::Lacking { index } = question {
            return Ok(LeaderResponse::Silent(self.managers_without(index)));
        }
        if question == LeaderRequest::Certificates {
            return Ok(LeaderResponse::Certificates(
                self.config().connector.ending(),
            ));
        }
        let control = self
            .inner
            .control
            .get()
            .and_then(WeakClusterControl::upgrade);
        let control =
            control.ok_or_else(|| Failure::no(Reason::Stopping, "this manager is stopping"))?;
        control.answer(question).await
    }

    pub(super) fn set_control(&self, control: WeakClusterControl) {
        if self.inner.control.set(control).is_err() {
            unreachable!("a group has one control");
        }
    }

    /// Changes the managers, wherever the leader is.
    pub(super) async fn change_managers(
        &self,
        change: ManagerChange,
        limit: Duration,
    ) -> Result<(), Failure> {
        self.at_the_leader(limit, |leader, left| {
            let change = change.clone();
            async move {
                match leader {
                    Leader::Here => self.change_managers_here(change, left).await,
                    Leader::At(node) => {
                        LeaderCall::change_managers(self, &node, &change, left).await
                    }
                }
            }
        })
        .await
    }
}

pub(super) fn not_leader(error: &impl fmt::Display) -> Failure {
    Failure::no(
        Reason::NotLeader,
        format!("this manager does not lead: {error}"),
    )
}

pub(super) fn stopped(error: &openraft::errors::Fatal<TypeConfig>) -> Failure {
    let reason = match error {
        openraft::errors::Fatal::StorageError(_) => Reason::StorageFailed,
        _ => Reason::Stopping,
    };
    Failure::unknown(reason, format!("this manager's group has stopped: {error}"))
}

impl Group {
    pub(super) fn identity(&self) -> &Arc<Identity> {
        &self.inner.identity
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group")
            .field("config", &self.inner.config)
            .finish_non_exhaustive()
    }
}
