//! The steps by which a leader adds and removes managers.
//!
//! Every voter affects the quorum. So a manager becomes a voter only if it is the intended one, belongs to this cluster, has caught up, and
//! responds at that moment. A voter is not removed if the remaining voters would lack a responding majority. The steps run for an
//! operator's request (`membership`), or to finish the work of an earlier leader (`membership_repair`).
//!
//! A learner has caught up when it lacks at most 64 log entries. If it makes no progress for 30 s, the leader removes
//! it again, and it can be added once more with the same data directory.
//!
//! Each data directory has a random id. The leader *binds* that id to the manager's id in the tables, which admits the
//! directory to the group.

use super::candidate::{PROBE_TIMEOUT, refuse, verify_manager};
use super::leader_call::read;
use super::leadership::Leadership;
use super::member::{Manager, Member, not_leader, stopped};
use super::probe::{ProbeResult, Prober};
use super::rollback::awaiting_readmission;
use super::types::{ManagerNode, TypeConfig};
use futures::future::join_all;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::{ClientId, RequestId, Sequence};
use understudy_protocol::tables::{Command, Envelope};
use understudy_runtime::clock;
use understudy_wire::manager_calls::{DIR_BINDINGS, MANAGER_BINDINGS, NAME_BINDINGS};

/// The timeout of a step that needs only a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// A learner has caught up when it lacks no more entries than one message to it carries.
const LAG_MAX: u64 = 64;
/// The timeout of a probe for the id of a data directory.
const DIR_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The replication progress of a learner.
struct LearnerProgress {
    matched: Option<u64>,
    last: u64,
    caught_up: bool,
}

/// Carries out membership changes at the leader.
pub(super) struct Reconfigurer {
    pub(super) member: Arc<Member>,
    prober: Prober,
    leadership: Arc<Leadership>,
    /// Held during every membership change, also by `membership_repair`.
    pub(super) lock: tokio::sync::Mutex<()>,
    /// The id of a manager whose addition is cancelled, or 0.
    cancelled: AtomicU64,
    /// A learner that receives no further log entry for this time is removed again.
    stall_timeout: Mutex<Duration>,
}

impl Reconfigurer {
    pub(super) fn new(prober: Prober, leadership: Arc<Leadership>) -> Reconfigurer {
        Reconfigurer {
            member: prober.member.clone(),
            prober,
            leadership,
            lock: tokio::sync::Mutex::default(),
            cancelled: AtomicU64::new(0),
            stall_timeout: Mutex::new(Duration::from_secs(30)),
        }
    }

    #[cfg(test)]
    pub(super) fn set_stall_timeout(&self, timeout: Duration) {
        *self.stall_timeout.lock() = timeout;
    }

    /// Cancels the addition of the manager, if one is in progress.
    pub(super) fn cancel_add(&self, id: u64) {
        self.cancelled.store(id, Ordering::SeqCst);
    }

    /// Returns whether the addition of the manager was cancelled, and clears the cancellation.
    fn take_cancelled(&self, id: u64) -> bool {
        self.cancelled
            .compare_exchange(id, 0, Ordering::SeqCst, Ordering::SeqCst)
            .is_ok()
    }

    /// Completes a joint configuration. While it is in effect, each of its two sets of voters needs a majority.
    pub(super) async fn leave_joint(&self) -> Result<(), Failure> {
        // After this read, the entries of earlier leaders are committed.
        read(&self.member, QUORUM_TIMEOUT).await?;
        self.hand_over_if_leaving().await?;
        let members = self.member.membership();
        if members.membership().get_joint_config().len() < 2 {
            return Ok(());
        }
        tracing::info!("membership: completing an interrupted change");
        let nothing_more = ChangeMembers::AddVoterIds(BTreeSet::new());
        self.change_membership(nothing_more).await
    }

    /// A manager can be elected while it is being removed. It transfers leadership, because it must not lead a group that it is not in.
    async fn hand_over_if_leaving(&self) -> Result<(), Failure> {
        let members = self.member.membership();
        let next = members.membership().get_joint_config().last();
        if next.is_none_or(|voters| voters.contains(&self.member.id())) {
            return Ok(());
        }
        tracing::info!("membership: this leader is being removed; transferring leadership");
        self.leadership.transfer(QUORUM_TIMEOUT).await?;
        Err(not_leader(&"it is being removed"))
    }

    pub(super) async fn add(&self, id: u64, node: &ManagerNode) -> Result<(), Failure> {
        // A new request overrides an earlier cancellation.
        self.take_cancelled(id);
        match self
            .member
            .managers()
            .into_iter()
            .find(|existing| existing.id == id)
        {
            Some(existing) if existing.node != *node => {
                return self.change_address(&existing, node).await;
            }
            Some(existing) if existing.voter => return Ok(()),
            Some(_) => return self.promote_learner(id).await,
            None if id == 0 => return Err(Failure::field("id", "a manager's id is at least 1")),
            None => {}
        }
        let used = self.member.view.all_ids().contains(&id);
        let old_dir_id = self.member.admission().bound_dir_id(id);
        // A learner that was removed before it voted keeps its binding, and may try again with the same directory.
        let was_removed = used && old_dir_id.is_empty();
        let dir = match was_removed {
            true => String::new(),
            false => verify_manager(&self.member, id, node).await?,
        };
        if was_removed || (used && dir != old_dir_id) {
            let why =
                format!("manager {id} was removed: its id is never used again, choose another");
            return Err(Failure::no(Reason::NotAllowed, why));
        }
        self.bind_dir(id, dir).await?;
        let learner = self.member.raft.add_learner(id, node.clone(), false);
        let written = learner.await.map_err(to_failure)?;
        self.wait_until_visible(written.log_id.index).await;
        self.promote_learner(id).await
    }

    /// Changes a member's address. The member must respond at the new address with its bound directory id.
    async fn change_address(&self, existing: &Manager, node: &ManagerNode) -> Result<(), Failure> {
        let id = existing.id;
        let dir = verify_manager(&self.member, id, node).await?;
        if dir.is_empty() || dir != self.member.admission().bound_dir_id(id) {
            let at = &existing.node.internal_address;
            let why = format!("manager {id} is at {at}, and has another data directory there");
            return Err(Failure::no(Reason::AlreadyExists, why));
        }
        let moved = ChangeMembers::SetNodes(BTreeMap::from([(id, node.clone())]));
        self.change_membership(moved).await
    }

    /// Waits until the learner has caught up, and promotes it to voter. Removes a learner that stalls.
    pub(super) async fn promote_learner(&self, id: u64) -> Result<(), Failure> {
        let stall_timeout = *self.stall_timeout.lock();
        let (mut best, mut since) = ((None, self.member.links.parts_sent()), Instant::now());
        loop {
            // The learner accepts no entry before it is admitted, and may have missed the earlier probe for its directory id.
            if self.member.admission().bound_dir_id(id).is_empty() {
                self.bind_dirs().await?;
            }
            self.readmit().await?;
            let state = self.progress(id)?;
            let current = (state.matched, self.member.links.parts_sent());
            if current > best {
                (best, since) = (current, Instant::now());
            }
            // The learner is probed right before its promotion, because the quorum may need it afterwards.
            if state.caught_up && self.responds(id).await {
                break;
            }
            let cancelled = self.take_cancelled(id);
            if cancelled || since.elapsed() > stall_timeout {
                let gone = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
                let (at, last) = (self.address_of(id), state.last);
                self.change_membership(gone).await?;
                let has = state
                    .matched
                    .map_or("nothing".to_string(), |index| format!("{index}"));
                return refuse(match cancelled {
                    true => format!("manager {id} was to be removed before it had caught up"),
                    false => format!(
                        "manager {id} at {at} did not catch up (it has {has} of {last} entries) and was removed again: check its log \
                         and the connection, then add it again"
                    ),
                });
            }
            self.member.wait_for_change(PROBE_TIMEOUT).await;
        }
        let voter = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        self.change_membership(voter).await
    }

    /// Probes the manager at its current address.
    pub(super) async fn responds(&self, id: u64) -> bool {
        let members = self.member.membership();
        let Some(node) = members.membership().get_node(&id) else {
            return false;
        };
        matches!(
            self.prober.probe_manager(id, node, PROBE_TIMEOUT).await,
            ProbeResult::Manager(_) | ProbeResult::OlderManager
        )
    }

    fn address_of(&self, id: u64) -> String {
        let members = self.member.membership();
        let node = members.membership().get_node(&id);
        node.map_or_else(String::new, |node| node.internal_address.clone())
    }

    fn progress(&self, id: u64) -> Result<LearnerProgress, Failure> {
        let metrics = self.member.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref();
        let replication = replication
            .ok_or_else(|| not_leader(&"another manager leads, or there is no leader"))?;
        let matched = replication.get(&id).copied().flatten().map(|id| id.index);
        let last = metrics.last_log_index.unwrap_or(0);
        let joined = metrics.membership_config.log_id().map_or(0, |id| id.index);
        let caught_up = matched.is_some_and(|index| index >= joined && index + LAG_MAX >= last);
        Ok(LearnerProgress {
            matched,
            last,
            caught_up,
        })
    }

    pub(super) async fn remove(&self, id: u64) -> Result<(), Failure> {
        self.take_cancelled(id);
        let managers = self.member.managers();
        let Some(manager) = managers.iter().find(|manager| manager.id == id) else {
            self.unbind(format!("{DIR_BINDINGS}{id}")).await?;
            self.unbind(format!("{MANAGER_BINDINGS}{id}")).await?;
            self.unbind(format!("{NAME_BINDINGS}{id}")).await?;
            // A retry of a removal succeeds.
            if self.member.view.all_ids().contains(&id) {
                return Ok(());
            }
            let why = format!(
                "there is no manager {id}, and there never was: `understudy cluster managers list` shows the ids"
            );
            return Err(Failure::no(Reason::NotFound, why));
        };
        if manager.voter && managers.iter().filter(|manager| manager.voter).count() == 1 {
            return refuse("the last manager cannot be removed".to_string());
        }
        if manager.voter {
            self.check_quorum(id).await?;
        }
        if id == self.member.id() {
            self.leadership.transfer(QUORUM_TIMEOUT).await?;
            let why = "this manager has handed leadership over";
            return Err(Failure::no(Reason::NotLeader, why));
        }
        // The binding goes first, because `probe` reports a manager as removed if it is neither bound nor a member.
        self.unbind(format!("{DIR_BINDINGS}{id}")).await?;
        let gone = BTreeSet::from([id]);
        let removed = match manager.voter {
            true => ChangeMembers::RemoveVoters(gone),
            false => ChangeMembers::RemoveNodes(gone),
        };
        self.change_membership(removed).await?;
        self.unbind(format!("{NAME_BINDINGS}{id}")).await?;
        self.unbind(format!("{MANAGER_BINDINGS}{id}")).await
    }

    /// Refuses to remove a voter if too few of the others respond, because the group could then commit nothing.
    async fn check_quorum(&self, without: u64) -> Result<(), Failure> {
        let managers = self.member.managers().into_iter();
        let left: Vec<_> = managers
            .filter(|manager| manager.voter && manager.id != without)
            .collect();
        let others = left.iter().filter(|manager| manager.id != self.member.id());
        let probing = others.map(|manager| {
            let response = self
                .prober
                .probe_manager(manager.id, &manager.node, PROBE_TIMEOUT);
            let (id, at) = (manager.id, manager.node.internal_address.clone());
            let bound = self.member.admission().bound_dir_id(id);
            async move {
                let is_silent = match response.await {
                    // A manager with another directory id does not count: its readmission needs a majority of the others.
                    ProbeResult::Manager(greeting) => !bound.is_empty() && greeting.folder != bound,
                    other => matches!(other, ProbeResult::Unreachable(_)),
                };
                is_silent.then(|| format!("{id} at {at}"))
            }
        });
        let silent: Vec<String> = join_all(probing).await.into_iter().flatten().collect();
        if left.len() - silent.len() > left.len() / 2 {
            return Ok(());
        }
        let silent = silent.join(", ");
        refuse(format!(
            "without manager {without} there is no majority, because these managers do not answer: {silent}. Start them, or remove \
             them first"
        ))
    }

    /// Binds the directory ids of all managers that respond. The caller must hold the lock, because a manager without a binding may be in
    /// the middle of its removal.
    pub(super) async fn bind_dirs(&self) -> Result<(), Failure> {
        self.readmit().await?;
        for manager in self.member.managers() {
            if self.member.admission().bound_dir_id(manager.id).is_empty() {
                let dir = self.probe_dir_id(&manager).await;
                self.bind_dir(manager.id, dir).await?;
            }
        }
        Ok(())
    }

    /// Binds the new directory ids of rolled-back managers, which readmits them (`rollback`). The caller must hold the
    /// lock.
    async fn readmit(&self) -> Result<(), Failure> {
        for (id, dir) in awaiting_readmission(&self.member) {
            tracing::warn!(
                manager = id,
                "membership: readmitting a manager whose data directory was rolled back; it votes when it has caught up"
            );
            self.bind_dir(id, dir).await?;
        }
        Ok(())
    }

    /// Returns an empty string if no manager of this cluster responds, or if its version has no directory ids.
    async fn probe_dir_id(&self, manager: &Manager) -> String {
        if manager.id == self.member.id() {
            return self.member.admission().dir_id();
        }
        let probing = self
            .prober
            .probe_manager(manager.id, &manager.node, DIR_PROBE_TIMEOUT);
        let ProbeResult::Manager(greeting) = probing.await else {
            return String::new();
        };
        // A manager that waits to be added has no cluster id yet. A voter without one has lost what it acknowledged.
        let is_joining = greeting.cluster_id.is_empty() && !manager.voter;
        match is_joining || self.member.identity.check(&greeting.cluster_id).is_ok() {
            true => greeting.folder,
            false => String::new(),
        }
    }

    /// Binds the directory id to the manager in the tables.
    async fn bind_dir(&self, id: u64, dir: String) -> Result<(), Failure> {
        if dir.is_empty() || self.member.admission().bound_dir_id(id) == dir {
            return Ok(());
        }
        self.bind(format!("{DIR_BINDINGS}{id}"), dir).await
    }

    pub(super) async fn bind(&self, name: String, value: String) -> Result<(), Failure> {
        let command = Command::Bind {
            name,
            endpoints: vec![value],
            lease_ms: None,
            revision: None,
        };
        self.run(command).await
    }

    async fn unbind(&self, name: String) -> Result<(), Failure> {
        if self
            .member
            .view
            .with(|tables| tables.binding(&name).is_none())
        {
            return Ok(());
        }
        let revision = None;
        self.run(Command::Unbind { name, revision }).await
    }

    async fn run(&self, command: Command) -> Result<(), Failure> {
        let random_id = ClientId::from_parts(clock::unix_ms(), rand::random());
        let id = RequestId {
            // This machine's clock may be behind the tables' clock.
            client: self
                .member
                .view
                .with(|tables| tables.id_of_server(random_id)),
            sequence: Sequence(1),
        };
        match self
            .leadership
            .propose(Envelope { id, command }, QUORUM_TIMEOUT)
            .await?
        {
            Ok(_) => Ok(()),
            // The name was unbound concurrently.
            Err(understudy_protocol::tables::Refusal::NotFound { .. }) => Ok(()),
            Err(refusal) => Err(refusal.into()),
        }
    }

    /// Proposes the membership change and waits until it is committed and visible.
    pub(super) async fn change_membership(
        &self,
        change: ChangeMembers<u64, ManagerNode>,
    ) -> Result<(), Failure> {
        let result = self.member.raft.change_membership(change, false).await;
        let written = result.map_err(to_failure)?;
        self.wait_until_visible(written.log_id.index).await;
        Ok(())
    }

    /// Waits until openraft's metrics show the membership entry at `index`. The next step and the list of managers read
    /// those metrics, which openraft may update only after its response.
    async fn wait_until_visible(&self, index: u64) {
        let wait = self.member.raft.wait(Some(QUORUM_TIMEOUT));
        let visible = wait.metrics(
            |metrics| {
                metrics
                    .membership_config
                    .log_id()
                    .is_some_and(|id| id.index >= index)
            },
            "a committed membership",
        );
        // The change is committed even if this manager stops first.
        let _ = visible.await;
    }
}

fn to_failure(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Failure {
    let error = match &error {
        RaftError::Fatal(error) => return stopped(error),
        RaftError::APIError(error) => error,
    };
    match error {
        ClientWriteError::ForwardToLeader(error) => not_leader(error),
        ClientWriteError::LogEntryDiscarded(error) => Failure {
            applied: Applied::Unknown,
            ..not_leader(error)
        },
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)) => {
            let why = "another membership change is in progress; retry";
            Failure::no(Reason::Overloaded, why)
        }
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::UncommittedLeaderLog(_)) => {
            let why = "the new leader has not committed an entry yet; retry";
            Failure::no(Reason::Overloaded, why)
        }
        other => Failure::no(Reason::NotAllowed, other.to_string()),
    }
}
