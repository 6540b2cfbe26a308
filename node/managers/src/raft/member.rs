//! This manager as a member of the Raft group: its Raft instance, and the operations that need no other part of the module.
//!
//! openraft does not end the process when it stops after an error. [`Member::failed`] reports the error to the caller.

use super::admission::{Admission, Exclusion};
use super::identity::Identity;
use super::network::Links;
use super::round_trips::RoundTrips;
use super::settings::{GroupConfig, RaftSettings};
use super::state_machine::{Raft, TablesView};
use super::types::{LogId, ManagerNode, Membership, TypeConfig};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{Fatal, LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::Linearizer;
use openraft::{Instant as _, LinearizerOption};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{RwLock, oneshot, watch};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::GreetRequest;
use understudy_protocol::tables::Tables;
use understudy_runtime::identity::{MemberId, OwnId, ServerId};
use understudy_runtime::tls::Tls;
use understudy_wire::manager_calls::{MANAGER_BINDINGS, from_seen_tables};

/// The longest wait before Raft's state is checked again.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time that openraft gets to report why it stopped, after the state machine's task has ended.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);
const TABLES_PANICKED: &str = "the tables' task has panicked";

/// This manager's view of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderView {
    pub term: u64,
    /// `None` if no leader is known.
    pub leader: Option<u64>,
    /// Whether this manager believes that it leads. This is not sufficient for granting a lease.
    pub here: bool,
}

/// One manager as the group knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manager {
    pub id: u64,
    pub name: String,
    pub node: ManagerNode,
    pub voter: bool,
    pub leader: bool,
    /// The last log index known to be replicated to the manager. Only a leader knows it.
    pub matched: Option<u64>,
}

/// The local Raft instance, with its tables, connections and identity.
pub struct Member {
    pub(super) raft: Raft,
    pub(super) view: TablesView,
    pub(super) links: Links,
    pub(super) identity: Arc<Identity>,
    pub(super) config: GroupConfig,
    /// Set when a stop is requested. Raft takes a moment to shut down.
    pub(super) stopping: AtomicBool,
    /// Each call of another manager holds a read lock. openraft logs an error for a call that its shutdown interrupts.
    pub(super) calls_running: RwLock<()>,
    /// Resolves when the log's database is closed.
    pub(super) log_closed: Mutex<Option<oneshot::Receiver<()>>>,
}

impl Member {
    pub fn id(&self) -> u64 {
        self.config.id
    }

    /// The ids by which the ports of this manager check requests.
    pub fn own_id(&self) -> OwnId {
        let (identity, member) = (self.identity.clone(), MemberId::Manager(self.id()));
        OwnId::new(move || ServerId::new(identity.cluster(), member))
    }

    /// Returns `None` until this manager has learned its cluster id.
    pub fn cluster(&self) -> Option<understudy_proto::ClusterId> {
        self.identity.cluster()
    }

    /// Returns `None` if this manager has no certificate.
    pub fn tls(&self) -> Option<&Tls> {
        self.config.connector.tls()
    }

    /// Returns the Raft timing in use: the configured one, or a slower one if the disk needs it.
    pub fn raft_settings(&self) -> &RaftSettings {
        &self.config.raft
    }

    /// Reports when this manager is permanently excluded from the group.
    pub fn exclusion(&self) -> watch::Receiver<Option<Exclusion>> {
        self.admission().exclusion()
    }

    /// Reports what this manager is waiting for before it can join the group. The text is empty if it is not waiting.
    pub fn waiting(&self) -> watch::Receiver<String> {
        self.admission().waiting()
    }

    pub(super) fn admission(&self) -> &Admission {
        self.identity.admission()
    }

    /// Returns Raft's effective membership, with the id of the log entry that set it.
    pub(super) fn membership(&self) -> Arc<Membership> {
        let metrics = self.raft.metrics();
        metrics.borrow_watched().membership_config.clone()
    }

    /// Returns this manager's view of the leader, which is stale on a partitioned manager.
    pub fn leader(&self) -> LeaderView {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        LeaderView {
            term: metrics.current_term,
            leader: metrics.current_leader,
            here: metrics.state.is_leader() && metrics.current_leader == Some(self.id()),
        }
    }

    /// Returns the leader, unless it has been silent for longer than an election takes and so may have been replaced.
    pub fn live_leader(&self) -> Option<u64> {
        let view = self.leader();
        let timeout = self.config.raft.election_timeout_max * 3;
        let silent_for = self.admission().leader_silent_for();
        let is_live = view.here || silent_for.is_some_and(|duration| duration <= timeout);
        view.leader.filter(|_| is_live)
    }

    /// Returns this manager's data directory.
    pub fn data_dir(&self) -> &std::path::Path {
        &self.config.dir
    }

    /// Returns the managers that have not responded for several heartbeats. Only a leader knows of any.
    pub fn silent_managers(&self) -> Vec<u64> {
        let timeout = self.config.raft.election_timeout_max * 3;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let acks = metrics.heartbeat.iter().flatten();
        let silent = acks.filter(|(id, at)| {
            let silent = match at {
                Some(at) => at.elapsed() > timeout,
                None => true,
            };
            silent && **id != self.id()
        });
        silent.map(|(id, _)| *id).collect()
    }

    /// Returns the managers that may lack that entry, or that are out of contact with this leader and so may not have applied it.
    pub(super) fn managers_without(&self, index: u64) -> Vec<u64> {
        let silent = self.silent_managers();
        let others = self.managers().into_iter();
        let others = others.filter(|manager| manager.id != self.id());
        let lacking =
            others.filter(|manager| manager.matched < Some(index) || silent.contains(&manager.id));
        lacking.map(|manager| manager.id).collect()
    }

    /// Returns the managers in the local membership.
    pub fn managers(&self) -> Vec<Manager> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let matched = |id: &u64| metrics.replication.as_ref()?.get(id)?.map(|id| id.index);
        // The list of initial managers may have only internal addresses. Each manager publishes its public address as a binding.
        let bound = |id: &u64| {
            let name = format!("{MANAGER_BINDINGS}{id}");
            self.view
                .with(|tables| tables.binding(&name)?.endpoints.first().cloned())
        };
        let with_public = |id: &u64, node: &ManagerNode| match node.public_address.as_str() {
            "" => ManagerNode {
                public_address: bound(id).unwrap_or_default(),
                ..node.clone()
            },
            _ => node.clone(),
        };
        let manager = |(id, node): (&u64, &ManagerNode)| Manager {
            id: *id,
            name: self.name_of(*id),
            node: with_public(id, node),
            voter: voters.contains(id),
            leader: metrics.current_leader == Some(*id),
            matched: matched(id),
        };
        membership.nodes().map(manager).collect()
    }

    /// Returns whether this manager found its id itself, instead of having it configured.
    pub fn has_discovered_id(&self) -> bool {
        !self.config.discovered_through.is_empty()
    }

    /// Waits until this manager has applied a membership in which it fully counts. During the joint configuration that adds this manager,
    /// the earlier voters still need a majority of their own.
    pub async fn wait_until_voter(&self) {
        let is_voter = || {
            let (applied, _) = self.view.members();
            let sets = applied.membership().get_joint_config();
            !sets.is_empty() && sets.iter().all(|voters| voters.contains(&self.id()))
        };
        while !is_voter() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub fn name_of(&self, id: u64) -> String {
        self.view.with(|tables| tables.manager_name(id))
    }

    /// Names a manager in a message for people.
    pub fn describe_manager(&self, id: u64) -> String {
        self.view.with(|tables| tables.describe_manager(id))
    }

    /// Returns the round trips that this manager measures while it leads.
    pub fn round_trips(&self) -> RoundTrips {
        self.links.round_trips().clone()
    }

    pub(super) fn greet_request(&self) -> GreetRequest {
        GreetRequest {
            cluster_id: self.identity.to_wire().into(),
            manager: self.id(),
            folder: self.admission().dir_id(),
            tables: from_seen_tables(self.view.with(Tables::version).into()),
        }
    }

    /// Returns a warning if the disk has become too slow for the settings with which this manager started.
    pub fn slow_disk(&self) -> Option<String> {
        let shortest = self.identity.shortest_sync()?;
        self.raft_settings().for_disk(shortest)?;
        Some(format!(
            "a sync of its disk takes {} ms, so elections may not end: put its data directory on a faster, dedicated disk. A restart \
             raises its election timeout",
            shortest.as_millis()
        ))
    }

    pub(super) async fn read_index_here(&self, timeout: Duration) -> Result<LogId, Failure> {
        let read = tokio::time::timeout(
            timeout,
            self.raft.get_read_linearizer(by_quorum_round(timeout)),
        );
        match read.await {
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

    /// Waits until this manager has applied the log up to `index`.
    pub(super) async fn wait_applied(
        &self,
        index: LogId,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let wait = Linearizer::new(self.id(), index, None, None);
        let waited = wait.try_await_ready(&self.raft, Some(timeout));
        match waited.await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => {
                let why = "this manager did not apply the committed log in time";
                Err(Failure::no(Reason::DeadlinePassed, why))
            }
            Err(error) => Err(stopped(&error)),
        }
    }

    /// Waits briefly for a change of Raft's metrics. The wait is capped, because the change may have happened just before the call.
    pub(super) async fn wait_for_change(&self, timeout: Duration) {
        let mut metrics = self.raft.metrics();
        metrics.borrow_and_update();
        let _ = tokio::time::timeout(timeout.min(POLL_INTERVAL), metrics.changed()).await;
    }

    /// Waits until Raft has stopped, after a disk error, a panic or a stop request, and returns the reason. Raft does not restart in this
    /// process.
    pub async fn failed(&self) -> String {
        // The server metrics change less often than the full metrics. Their channel also closes with Raft's task, which publishes the
        // reason first.
        let mut server = self.raft.server_metrics();
        let stopped = async {
            while server.changed().await.is_ok() {}
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            match &metrics.running_state {
                // openraft gives no cause if it finds the state machine's task gone.
                Err(Fatal::Stopped) if !self.stopping.load(Ordering::Relaxed) => {
                    TABLES_PANICKED.to_string()
                }
                Err(why) => why.to_string(),
                Ok(()) => "its task has panicked".to_string(),
            }
        };
        tokio::pin!(stopped);
        tokio::select! {
            why = &mut stopped => return why,
            () = self.view.state_machine_ended() => {}
        }
        // openraft reports an error of the state machine, but would notice a panic there only with the next entry.
        let reason = tokio::time::timeout(REASON_TIMEOUT, stopped).await;
        reason.unwrap_or_else(|_| TABLES_PANICKED.to_string())
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.check_running().is_err()
    }

    /// Fails, with the reason, if Raft has stopped or is stopping.
    pub(super) fn check_running(&self) -> Result<(), Failure> {
        if self.stopping.load(Ordering::Relaxed) {
            let why = "this manager is stopping; try another manager";
            return Err(Failure::unknown(Reason::Stopping, why));
        }
        let metrics = self.raft.metrics();
        let running = &metrics.borrow_watched().running_state;
        running.as_ref().map_err(stopped).copied()
    }

    /// Stops without a leadership transfer. On return the data directory can be opened again, unless the timeout expired.
    pub async fn stop(&self, timeout: Duration) {
        self.stopping.store(true, Ordering::Relaxed);
        let grace = timeout.min(self.config.raft.election_timeout_max);
        let _ = tokio::time::timeout(grace, self.calls_running.write()).await;
        // Acknowledged entries are durable, and unacknowledged ones may be lost.
        let _ = tokio::time::timeout(timeout, self.raft.shutdown()).await;
        self.identity.close();
        let closed = self.log_closed.lock().take();
        if let Some(closed) = closed {
            let _ = tokio::time::timeout(timeout, closed).await;
        }
    }
}

/// Requires a quorum to acknowledge a heartbeat that is sent after this call.
pub(super) fn by_quorum_round(within: Duration) -> LinearizerOption {
    LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(within)
}

pub(super) fn not_leader(error: &impl fmt::Display) -> Failure {
    Failure::no(
        Reason::NotLeader,
        format!("this manager does not lead: {error}"),
    )
}

pub(super) fn stopped(error: &Fatal<TypeConfig>) -> Failure {
    let reason = match error {
        Fatal::StorageError(_) => Reason::StorageFailed,
        _ => Reason::Stopping,
    };
    Failure::unknown(
        reason,
        format!("this manager's Raft instance has stopped: {error}"),
    )
}
