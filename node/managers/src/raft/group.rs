//! The interface of the manager group: start it, propose a command, read the tables, change the membership.
//!
//! Any manager accepts any call, and a follower forwards the call to the leader. Commands carry request ids and run once, so a retry after
//! a lost response is safe. A linearizable read fetches the leader's read index and waits until this manager has applied it.

use super::admission::Exclusion;
use super::bootstrap::{bootstrap, check_still_member, check_then_run_elections, found_alone};
use super::compaction::limit_log_bytes;
use super::data_dir::{self, Opened};
use super::describe::describe;
use super::event_log::log_group_changes;
use super::identity::Identity;
use super::inbox::{self, Event};
use super::leader_call::{
    self, Leader, LeaderRequest, LeaderResponse, ManagerChange, at_leader, forward,
};
use super::leadership::{CommandResult, Leadership};
use super::manager_list::list_newer_than;
use super::member::{Manager, Member, not_leader};
use super::membership::Changes;
use super::membership_repair::repair_membership;
use super::membership_steps::Reconfigurer;
use super::network::Links;
use super::outdated::OutdatedCheck;
use super::probe::Prober;
use super::round_trips::CHECK_INTERVAL;
use super::settings::GroupConfig;
use super::state_machine::{Raft, StateMachine, TablesView};
use super::sync_time;
use super::types::{ManagerNode, check_length};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::forward_request::Kind;
use understudy_proto::v1::{ManagerList, ManagersVersion};
use understudy_proto::{ClusterId, Revision};
use understudy_protocol::control::describe::{DescribeRequest, DescribeResponse};
use understudy_protocol::tables::recovery::{SeenTables, TablesVersion};
use understudy_protocol::tables::{Envelope, Tables};

/// The time that a group which failed to start gets to close its data directory.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for confirming the list of managers with the leader. A client tries the next manager after a second.
const LIST_TIMEOUT: Duration = Duration::from_millis(300);

/// A handle to the manager group. Clones share all state.
///
/// The handle dereferences to the local [`Member`], which has the operations that involve no other manager.
#[derive(Clone)]
pub struct Group {
    member: Arc<Member>,
    /// The check of this manager's tables against the versions that other processes have seen.
    pub(super) outdated: Arc<OutdatedCheck>,
    pub(super) prober: Prober,
    pub(super) leadership: Arc<Leadership>,
    /// The queue of membership changes.
    pub(super) changes: Arc<Changes>,
    calls: Arc<CallCounts>,
    recovered: watch::Sender<bool>,
    /// The inbox of the control task, set once when that task starts. The weak sender does not keep the task alive.
    control: Arc<OnceLock<mpsc::WeakSender<Event>>>,
}

impl Deref for Group {
    type Target = Member;

    fn deref(&self) -> &Member {
        &self.member
    }
}

/// The numbers of received calls, by kind.
#[derive(Debug, Default)]
pub struct CallCounts {
    pub append: AtomicU64,
    pub vote: AtomicU64,
    pub pre_vote: AtomicU64,
    pub transfer_leader: AtomicU64,
    pub snapshot: AtomicU64,
    pub forward: AtomicU64,
}

/// The reason why a manager cannot start.
#[derive(Debug)]
pub enum StartError {
    /// The process exits with status 3. The data directory is unchanged.
    DirUnusable(String),
    Config(String),
    /// An earlier run learned that this data directory is excluded from the group.
    Excluded(Exclusion),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartError::DirUnusable(why) => write!(f, "the data directory is unusable: {why}"),
            StartError::Config(why) => write!(f, "the manager's configuration: {why}"),
            StartError::Excluded(exclusion) => f.write_str(exclusion.why()),
        }
    }
}

impl std::error::Error for StartError {}

impl Group {
    /// Opens the data directory, rebuilds the tables, and joins or founds the group. The caller must serve the `Raft` service from now on.
    /// The tables must not be served before [`Group::recovered`].
    pub async fn start(config: GroupConfig) -> Result<Group, StartError> {
        let initial = &config.initial_managers;
        if !initial.is_empty() && !initial.contains_key(&config.id) {
            let id = config.id;
            return Err(StartError::Config(format!(
                "initial_managers does not name manager {id}"
            )));
        }
        config.raft.openraft().map_err(StartError::Config)?;
        let unusable = |error: std::io::Error| StartError::DirUnusable(error.to_string());
        let opened = data_dir::open(&config.dir).map_err(unusable)?;
        let raft = sync_time::settings_for(&config.raft, &config.dir.join("raft"));
        let raft = raft.map_err(unusable)?;
        let config = GroupConfig { raft, ..config };
        let raft_config = config.raft.openraft().map_err(StartError::Config)?;
        let lost = opened.has_lost_its_log(
            &config.dir,
            config.has_cluster,
            config.initial_managers.len(),
        );
        if lost.map_err(unusable)? {
            tracing::warn!(
                "raft: the managers' log is gone from this data directory: is a disk not mounted?"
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
        let timeout = config.raft.election_timeout_max;
        let links = Links::new(identity.clone(), config.connector.clone(), timeout);
        let last_index = log.last_index();
        let sizes = log.sizes();
        let machine = StateMachine::new(snapshots.clone()).with_log(sizes.clone());
        let view = machine.view();
        identity.admission().set_view(view.clone());
        let raft = Raft::new(config.id, raft_config, links.clone(), log, machine)
            .await
            .map_err(|error| StartError::DirUnusable(error.to_string()))?;
        let group = Group::new(Arc::new(Member {
            raft,
            view,
            links,
            identity,
            config,
            stopping: AtomicBool::new(false),
            calls_running: Default::default(),
            log_closed: Mutex::new(Some(log_closed)),
        }));
        group.raft.runtime_config().elect(false);
        if let Err(why) = found_alone(&group).await {
            // A retry must find the data directory closed.
            group.stop(CLOSE_TIMEOUT).await;
            return Err(StartError::DirUnusable(why));
        }
        tokio::spawn(check_then_run_elections(group.prober.clone()));
        tokio::spawn(group.clone().recover(last_index));
        tokio::spawn(group.clone().learn_cluster());
        tokio::spawn(bootstrap(group.prober.clone()));
        let steps = group.changes.steps.clone();
        tokio::spawn(repair_membership(steps, group.outdated.clone()));
        let (raft, settings) = (group.raft.clone(), group.config.raft.clone());
        tokio::spawn(limit_log_bytes(raft, settings, sizes, snapshots));
        tokio::spawn(group.clone().watch_round_trips());
        Ok(group)
    }

    fn new(member: Arc<Member>) -> Group {
        let outdated = Arc::new(OutdatedCheck::new(member.clone()));
        let prober = Prober {
            member: member.clone(),
            outdated: outdated.clone(),
        };
        let leadership = Arc::new(Leadership::new(member.clone(), outdated.clone()));
        let steps = Arc::new(Reconfigurer::new(prober.clone(), leadership.clone()));
        Group {
            member,
            outdated,
            prober,
            leadership,
            changes: Arc::new(Changes::new(steps)),
            calls: Arc::default(),
            recovered: watch::Sender::new(false),
            control: Arc::default(),
        }
    }

    /// Waits until the entries that the log held at the start are either committed and applied, or replaced.
    async fn recover(self, last_index: Option<u64>) {
        let mut metrics = self.raft.metrics();
        loop {
            let done = {
                let now = metrics.borrow_and_update();
                let committed = now.cluster_committed.map(|id| id.index);
                let applied = now.last_applied.map(|id| id.index);
                // A new leader may have replaced the end of the log with fewer entries.
                committed.is_some()
                    && committed >= last_index.min(now.last_log_index)
                    && applied >= committed
            };
            if done {
                self.recovered.send_replace(true);
                tokio::spawn(log_group_changes(self.member));
                return;
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Stores the cluster id as soon as the tables have one.
    async fn learn_cluster(self) {
        let mut revisions = self.view.revisions();
        loop {
            if let Some(cluster) = self.view.with(|tables| tables.cluster()) {
                if let Err(error) = self.identity.set_cluster(cluster) {
                    tracing::error!(%error, "raft: cannot store the cluster id");
                }
                return;
            }
            if revisions.changed().await.is_err() {
                return;
            }
        }
    }

    /// Compares the round trips with the settings until the group stops.
    async fn watch_round_trips(self) {
        let mut warned = BTreeMap::new();
        let failed = self.failed();
        tokio::pin!(failed);
        loop {
            tokio::select! {
                _ = &mut failed => return,
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            if self.leader().here {
                self.round_trips().compare(&self.config.raft, &mut warned);
            } else {
                warned.clear();
            }
        }
    }

    /// Becomes true once the tables have caught up with their state before the restart.
    pub fn recovered(&self) -> watch::Receiver<bool> {
        self.recovered.subscribe()
    }

    /// Returns the counts of the calls received from other managers.
    pub fn calls(&self) -> &CallCounts {
        &self.calls
    }

    /// Runs the command once, at the leader.
    ///
    /// A failure says whether the command may have run. A retry with the same request id is always safe.
    pub async fn propose(
        &self,
        envelope: Envelope,
        timeout: Duration,
    ) -> Result<CommandResult, Failure> {
        at_leader(self, timeout, |leader, left| {
            let envelope = envelope.clone();
            async move {
                match leader {
                    Leader::Here => self.leadership.propose(envelope, left).await,
                    Leader::At(node) => {
                        check_length(&envelope)?;
                        forward(self, &node, Kind::Command, &envelope, left).await
                    }
                }
            }
        })
        .await
    }

    /// Performs a linearizable read: the tables include every change that any manager acknowledged before this call.
    pub async fn read(&self, timeout: Duration) -> Result<TablesView, Failure> {
        leader_call::read(self, timeout).await
    }

    /// Returns a log index that covers every change acknowledged before this call.
    pub async fn committed(&self, timeout: Duration) -> Result<u64, Failure> {
        Ok(leader_call::read_index(self, timeout).await?.index)
    }

    /// Returns this manager's tables, which may be stale.
    pub fn stale(&self) -> Result<TablesView, Failure> {
        if !*self.recovered.borrow() {
            return Err(Failure::no(
                Reason::Starting,
                "this manager has not recovered its tables yet",
            ));
        }
        Ok(self.view.clone())
    }

    /// Sends a request that only the leader can handle to the leader.
    pub async fn ask_leader(
        &self,
        request: LeaderRequest,
        timeout: Duration,
    ) -> Result<LeaderResponse, Failure> {
        at_leader(self, timeout, |leader, left| {
            let request = request.clone();
            async move {
                match leader {
                    Leader::Here => self.respond_as_leader(request).await,
                    Leader::At(node) => forward(self, &node, Kind::Duty, &request, left).await,
                }
            }
        })
        .await
    }

    /// Handles the request, or fails unless this manager leads.
    pub(super) async fn respond_as_leader(
        &self,
        request: LeaderRequest,
    ) -> Result<LeaderResponse, Failure> {
        if !self.leader().here {
            return Err(not_leader(&"another manager leads, or there is no leader"));
        }
        if request == LeaderRequest::Silent {
            return Ok(LeaderResponse::Silent(self.silent_managers()));
        }
        if let LeaderRequest::Lacking { index } = request {
            return Ok(LeaderResponse::Silent(self.managers_without(index)));
        }
        if request == LeaderRequest::Certificates {
            return Ok(LeaderResponse::Certificates(
                self.tls()
                    .map(understudy_runtime::transport::expiring)
                    .unwrap_or_default(),
            ));
        }
        let control = self.control.get().and_then(mpsc::WeakSender::upgrade);
        let control =
            control.ok_or_else(|| Failure::no(Reason::Stopping, "this manager is stopping"))?;
        inbox::call(&control, request).await
    }

    pub(super) fn set_control(&self, control: mpsc::WeakSender<Event>) {
        if self.control.set(control).is_err() {
            unreachable!("a group has one control");
        }
    }

    /// Changes the membership, at the leader.
    pub(super) async fn change_managers(
        &self,
        change: ManagerChange,
        timeout: Duration,
    ) -> Result<(), Failure> {
        at_leader(self, timeout, |leader, left| {
            let change = change.clone();
            async move {
                match leader {
                    Leader::Here => self.changes.run(change, left).await,
                    Leader::At(node) => forward(self, &node, Kind::Membership, &change, left).await,
                }
            }
        })
        .await
    }

    /// Adds a manager that was started with an empty data directory and no `initial_managers`.
    pub async fn add_manager(
        &self,
        id: u64,
        node: ManagerNode,
        timeout: Duration,
    ) -> Result<(), Failure> {
        self.change_managers(ManagerChange::Add { id, node }, timeout)
            .await
    }

    /// Removes a manager. Its process may be stopped afterwards; its id is never used again.
    pub async fn remove_manager(&self, id: u64, timeout: Duration) -> Result<(), Failure> {
        self.change_managers(ManagerChange::Remove { id }, timeout)
            .await
    }

    /// Returns the managers as the leader knows them or, without a leader, as this manager does. Fails if this manager is excluded.
    pub async fn managers_now(&self, timeout: Duration) -> Result<Vec<Manager>, Failure> {
        if self.read(timeout.min(LIST_TIMEOUT)).await.is_err() {
            check_still_member(&self.prober).await;
        }
        match self.exclusion().borrow().clone() {
            Some(exclusion) => Err(Failure::no(Reason::Stopping, exclusion.why())),
            None => Ok(self.managers()),
        }
    }

    /// Returns the term in which this manager leads and may grant leases at this moment.
    pub async fn acknowledged(&self) -> Option<u64> {
        self.leadership.acknowledged().await
    }

    /// Transfers leadership to the most advanced voter that responds, and waits until another manager leads.
    pub async fn transfer_leadership(&self, timeout: Duration) -> Result<(), Failure> {
        self.leadership.transfer(timeout).await
    }

    /// Stops cleanly: transfers leadership if this manager leads, then stops.
    pub async fn transfer_and_stop(&self, timeout: Duration) {
        let end = Instant::now() + timeout;
        // The transfer gets half of the time. If it fails, the others hold an election.
        if let Err(failure) = self.transfer_leadership(timeout / 2).await {
            tracing::info!(%failure, "raft: stopping without a leadership transfer");
        }
        self.stop(end.saturating_duration_since(Instant::now()))
            .await;
    }

    /// Checks this manager's tables against the version that `peer` has seen. An error means that this manager must not
    /// act on its tables.
    pub async fn check_tables(&self, seen: SeenTables, peer: &str) -> Result<(), Failure> {
        self.outdated.check_tables(seen, peer).await
    }

    /// Like [`Group::check_tables`], for a process that reports only a revision, without the number of the managers'
    /// last recovery.
    pub async fn check_revision(&self, revision: Revision, peer: &str) -> Result<(), Failure> {
        let own = self.view.with(Tables::version);
        let newest = TablesVersion { revision, ..own };
        self.check_tables(newest.into(), peer).await
    }

    /// Handles a node that knows this manager as a member of another cluster. If the local cluster has no namespace yet, this manager
    /// founded it only because its data directory was lost, and is excluded.
    pub fn on_other_cluster(&self, cluster: ClusterId) {
        if self
            .view
            .with(|tables| tables.namespaces().next().is_none())
        {
            self.admission().wrong_cluster(cluster);
        }
    }

    /// Returns the version of the tables that the leader reports to nodes, or `None` unless this manager leads.
    pub fn leader_tables(&self) -> Option<SeenTables> {
        self.outdated.leader_tables()
    }

    /// Returns the list of voters if it is newer than `known`.
    pub fn list_newer_than(&self, known: ManagersVersion) -> Option<ManagerList> {
        list_newer_than(self, known)
    }

    /// Asks a data node for the state of one of its replicas. The error says why there is no response.
    pub async fn describe(
        &self,
        request: &DescribeRequest,
        timeout: Duration,
    ) -> Result<DescribeResponse, String> {
        describe(self, request, timeout).await
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group")
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}
