//! How a leader changes the members of the group, step by step.
//!
//! Whoever votes counts, so a manager votes only when it is the one that was meant, belongs to this cluster, has the log, and
//! answers at this moment; one that does not get there is taken back. And nobody is removed whose loss leaves no majority
//! that answers. All of it runs in a task of the leader's (`membership`), or finishes what an earlier leader left (`membership_repair`).
//!
//! A new manager votes when it lacks at most 64 log entries. If it makes no progress for 30 s, the leader removes it again, and it can be
//! added once more with the same folder.

use super::group::{Group, not_leader, stopped};
use super::leader_call::ManagerChange;
use super::membership::Manager;
use super::probe::{ProbeResult, probe};
use super::types::{ManagerNode, TypeConfig};
use futures::future::join_all;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_ports::clock;
use understudy_ports::wire::manager_calls::{FOLDER_BINDINGS, MANAGER_BINDINGS};
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::v1::RaftRequest;
use understudy_proto::v1::raft_client::RaftClient;
use understudy_proto::{ClientId, RequestId, Sequence};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::{Command, Envelope, Tables};

/// A manager that is added may have been started a moment ago.
const START_LIMIT: Duration = Duration::from_secs(5);
const ANSWER_LIMIT: Duration = Duration::from_secs(1);
/// For what needs a majority and nothing else.
const MAJORITY_LIMIT: Duration = Duration::from_secs(5);
/// A learner has caught up when it lacks no more entries than one message to it carries.
const NEAR: u64 = 64;

/// How far a learner is.
struct LearnerProgress {
    matched: Option<u64>,
    last: u64,
    near: bool,
}

impl Group {
    pub(super) async fn make_change(&self, change: &ManagerChange) -> Result<(), Failure> {
        let _turn = self.changes().turn().await;
        self.leave_joint().await?;
        self.bind_folders().await?;
        match change {
            ManagerChange::Add { id, node } => self.add(*id, node).await,
            ManagerChange::Remove { id } => self.remove(*id).await,
        }
    }

    /// Finishes a change of voters that somebody began: as long as two configurations hold, each needs its majority.
    pub(super) async fn leave_joint(&self) -> Result<(), Failure> {
        // What an earlier leader wrote is committed then.
        self.read(MAJORITY_LIMIT).await?;
        self.hand_over_if_leaving().await?;
        let members = self.membership();
        if members.membership().get_joint_config().len() < 2 {
            return Ok(());
        }
        tracing::info!("finishing a change of the managers that was left half done");
        let nothing_more = ChangeMembers::AddVoterIds(BTreeSet::new());
        self.written(self.raft().change_membership(nothing_more, false))
            .await
    }

    /// While a manager is being removed it may be elected. It does not finish that itself: it would lead a group that it is not in, and
    /// that refuses it.
    async fn hand_over_if_leaving(&self) -> Result<(), Failure> {
        let members = self.membership();
        let next = members.membership().get_joint_config().last();
        if next.is_none_or(|voters| voters.contains(&self.id())) {
            return Ok(());
        }
        tracing::info!("this manager is being removed: another one has to lead");
        self.transfer_leadership(MAJORITY_LIMIT).await?;
        Err(not_leader(&"it is being removed"))
    }

    async fn add(&self, id: u64, node: &ManagerNode) -> Result<(), Failure> {
        // Whoever did not want it before does now.
        self.changes().gives_up(id);
        match self.managers().into_iter().find(|known| known.id == id) {
            Some(known) if known.node != *node => return self.change_address(&known, node).await,
            Some(known) if known.voter => return Ok(()),
            Some(_) => return self.promote_learner(id).await,
            None if id == 0 => return Err(Failure::field("id", "a manager's id is at least 1")),
            None => {}
        }
        let used = self.view().ever().contains(&id);
        let folder_before = self.identity().admission().folder_of(id);
        // One that was taken back before it voted keeps its folder, and may try again with that.
        let refused = used && folder_before.is_empty();
        let folder = match refused {
            true => String::new(),
            false => self.verify_manager(id, node).await?,
        };
        if refused || (used && folder != folder_before) {
            let why =
                format!("manager {id} was removed: its id is never used again, choose another");
            return Err(Failure::no(Reason::NotAllowed, why));
        }
        self.bind_folder(id, folder).await?;
        let learner = self.raft().add_learner(id, node.clone(), false);
        self.written(learner).await?;
        self.promote_learner(id).await
    }

    /// A manager of the group that is reached elsewhere since: it answers there, with the folder that the group knows.
    async fn change_address(&self, known: &Manager, node: &ManagerNode) -> Result<(), Failure> {
        let id = known.id;
        let folder = self.verify_manager(id, node).await?;
        if folder.is_empty() || folder != self.identity().admission().folder_of(id) {
            let at = &known.node.internal_address;
            let why = format!("manager {id} is at {at}, and has another data folder there");
            return Err(Failure::no(Reason::AlreadyExists, why));
        }
        let moved = ChangeMembers::SetNodes(BTreeMap::from([(id, node.clone())]));
        self.written(self.raft().change_membership(moved, false))
            .await?;
        if id == self.id() {
            return Ok(());
        }
        // openraft goes on calling it where it was for as long as this manager leads.
        self.transfer_leadership(MAJORITY_LIMIT).await?;
        let why = "this manager has handed leadership over";
        Err(Failure::no(Reason::NotLeader, why))
    }

    /// Makes sure that this manager answers at its addresses and belongs to nobody else. Gives the id of its folder, empty when it
    /// is of a version that has none.
    async fn verify_manager(&self, id: u64, node: &ManagerNode) -> Result<String, Failure> {
        let at = &node.internal_address;
        let end = Instant::now() + START_LIMIT;
        let found = loop {
            match self.greet_at(at).await? {
                ProbeResult::Unreachable(_) if Instant::now() < end => {
                    sleep(ANSWER_LIMIT / 10).await
                }
                found => break found,
            }
        };
        let folder = match found {
            ProbeResult::Manager(met) if met.manager != id => {
                let other = met.manager;
                return refuse(format!("manager {other} answers at {at}, not manager {id}"));
            }
            ProbeResult::Manager(met)
                if !met.cluster_id.is_empty()
                    && self.identity().check(&met.cluster_id).is_err() =>
            {
                return refuse(format!(
                    "manager {id} at {at} is of another cluster, or was started with initial_managers: start it with an empty \
                     folder and without them"
                ));
            }
            ProbeResult::Manager(met) => {
                self.check_knows(id, FeatureLevel::told(met.feature_level))?;
                met.folder
            }
            ProbeResult::OlderManager => {
                self.ask_older(id, at).await?;
                self.check_knows(id, FeatureLevel::RELEASED)?;
                String::new()
            }
            found @ ProbeResult::Unreachable(_) => {
                return refuse(format!(
                    "{found} at {at}: start manager {id} first, or correct the internal address"
                ));
            }
            found => {
                return refuse(format!(
                    "{found} at {at}, and not the internal port of manager {id}"
                ));
            }
        };
        self.check_public(id, &node.public_address).await?;
        Ok(folder)
    }

    /// One that knows less than the log holds could not apply it.
    fn check_knows(&self, id: u64, knows: FeatureLevel) -> Result<(), Failure> {
        let level = self.view().look(Tables::feature_level);
        match knows >= level {
            true => Ok(()),
            false => refuse(format!(
                "manager {id} is of a version that knows feature level {knows}, and the cluster has risen to {level}, from which there \
                 is no way back: install the version of the other managers there"
            )),
        }
    }

    async fn greet_at(&self, address: &str) -> Result<ProbeResult, Failure> {
        let channel = self.links().once(address);
        let channel = channel.map_err(|why| Failure::field("internal_address", why))?;
        Ok(probe(channel, self.greet_request(), ANSWER_LIMIT).await)
    }

    /// A version that does not say who it is refuses a call for another manager or of another cluster.
    async fn ask_older(&self, id: u64, at: &str) -> Result<(), Failure> {
        let channel = self.links().once(at);
        let channel = channel.map_err(|why| Failure::field("internal_address", why))?;
        // Of no kind, so that it does nothing.
        let call = RaftRequest {
            cluster_id: self.identity().to_wire().into(),
            target: id,
            ..RaftRequest::default()
        };
        let mut client = RaftClient::new(channel);
        let answer = tokio::time::timeout(ANSWER_LIMIT, client.call(call)).await;
        let failure = answer.ok().and_then(Result::err);
        let failure = failure.and_then(|status| Failure::from_status(&status));
        match failure {
            Some(failure) if failure.reason == Reason::FieldInvalid => Ok(()),
            Some(failure) => refuse(format!("at {at}: {}", failure.message)),
            None => refuse(format!("at {at}: no answer in time")),
        }
    }

    /// Only clients have to reach that address, so silence is no reason to refuse it.
    async fn check_public(&self, id: u64, at: &str) -> Result<(), Failure> {
        if at.is_empty() {
            return Ok(());
        }
        match self.greet_at(at).await? {
            ProbeResult::ManagersPublicPort => Ok(()),
            found @ ProbeResult::Unreachable(_) => {
                tracing::warn!(
                    "{found} at {at}, the public address of manager {id}: clients will need it"
                );
                Ok(())
            }
            found => refuse(format!(
                "{found} at {at}, and not the public port of manager {id}"
            )),
        }
    }

    /// Waits until the learner has the log, and makes it a voter. One that does not get on is taken back.
    pub(super) async fn promote_learner(&self, id: u64) -> Result<(), Failure> {
        let stalled_after = self.changes().stalled_after();
        let (mut most, mut since) = ((None, self.links().parts_sent()), Instant::now());
        loop {
            // It takes no entry before it is let in, and may not have answered when it was asked for its folder.
            if self.identity().admission().folder_of(id).is_empty() {
                self.bind_folders().await?;
            }
            self.take_in_again().await?;
            let now = self.progress(id)?;
            let got = (now.matched, self.links().parts_sent());
            if got > most {
                (most, since) = (got, Instant::now());
            }
            // At once before it counts: with it, the majority may need it.
            if now.near && self.answers(id).await {
                break;
            }
            let unwanted = self.changes().gives_up(id);
            if unwanted || since.elapsed() > stalled_after {
                let gone = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
                self.written(self.raft().change_membership(gone, false))
                    .await?;
                let (at, last) = (self.address_of(id), now.last);
                let has = now
                    .matched
                    .map_or("nothing".to_string(), |index| format!("{index}"));
                return refuse(match unwanted {
                    true => format!("manager {id} was to be removed before it had caught up"),
                    false => format!(
                        "manager {id} at {at} did not catch up (it has {has} of {last} entries) and was taken back: look at its \
                         log and at the connection, and add it again"
                    ),
                });
            }
            self.news_within(ANSWER_LIMIT).await;
        }
        let voter = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        self.written(self.raft().change_membership(voter, false))
            .await
    }

    /// At the address that the group has at this moment: what was written just now openraft may show a moment later.
    async fn answers(&self, id: u64) -> bool {
        let members = self.membership();
        let Some(node) = members.membership().get_node(&id) else {
            return false;
        };
        matches!(
            self.probe_manager(id, node, ANSWER_LIMIT).await,
            ProbeResult::Manager(_) | ProbeResult::OlderManager
        )
    }

    fn address_of(&self, id: u64) -> String {
        let members = self.membership();
        let node = members.membership().get_node(&id);
        node.map_or_else(String::new, |node| node.internal_address.clone())
    }

    fn progress(&self, id: u64) -> Result<LearnerProgress, Failure> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref();
        let replication = replication.ok_or_else(|| not_leader(&"another one does, or none"))?;
        let matched = replication.get(&id).copied().flatten().map(|id| id.index);
        let last = metrics.last_log_index.unwrap_or(0);
        let joined = metrics.membership_config.log_id().map_or(0, |id| id.index);
        let near = matched.is_some_and(|index| index >= joined && index + NEAR >= last);
        Ok(LearnerProgress {
            matched,
            last,
            near,
        })
    }

    async fn remove(&self, id: u64) -> Result<(), Failure> {
        self.changes().gives_up(id);
        let managers = self.managers();
        let Some(manager) = managers.iter().find(|manager| manager.id == id) else {
            self.unbind(format!("{FOLDER_BINDINGS}{id}")).await?;
            self.unbind(format!("{MANAGER_BINDINGS}{id}")).await?;
            // A retry of a removal succeeds.
            if self.view().ever().contains(&id) {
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
        if id == self.id() {
            self.transfer_leadership(MAJORITY_LIMIT).await?;
            let why = "this manager has handed leadership over";
            return Err(Failure::no(Reason::NotLeader, why));
        }
        if manager.voter {
            self.keep_a_majority(id).await?;
        }
        // First: whom no folder is bound for, and who is no member, was removed (`probe`).
        self.unbind(format!("{FOLDER_BINDINGS}{id}")).await?;
        let gone = BTreeSet::from([id]);
        let removed = match manager.voter {
            true => ChangeMembers::RemoveVoters(gone),
            false => ChangeMembers::RemoveNodes(gone),
        };
        self.written(self.raft().change_membership(removed, false))
            .await?;
        self.unbind(format!("{MANAGER_BINDINGS}{id}")).await
    }

    /// Refuses to remove a voter when too few of the others answer: nothing could be changed any more.
    async fn keep_a_majority(&self, without: u64) -> Result<(), Failure> {
        let managers = self.managers().into_iter();
        let left: Vec<_> = managers
            .filter(|manager| manager.voter && manager.id != without)
            .collect();
        let others = left.iter().filter(|manager| manager.id != self.id());
        let asked = others.map(|manager| {
            let answer = self.probe_manager(manager.id, &manager.node, ANSWER_LIMIT);
            let (id, at) = (manager.id, manager.node.internal_address.clone());
            let bound = self.identity().admission().folder_of(id);
            async move {
                let is_silent = match answer.await {
                    // It needs a majority of others to be let in.
                    ProbeResult::Manager(met) => !bound.is_empty() && met.folder != bound,
                    found => matches!(found, ProbeResult::Unreachable(_)),
                };
                is_silent.then(|| format!("{id} at {at}"))
            }
        });
        let silent: Vec<String> = join_all(asked).await.into_iter().flatten().collect();
        if left.len() - silent.len() > left.len() / 2 {
            return Ok(());
        }
        let silent = silent.join(", ");
        refuse(format!(
            "without manager {without} there is no majority, because these managers do not answer: {silent}. Start them, or remove \
             them first"
        ))
    }

    /// Says in the tables with which folder that manager is in the group.
    pub(super) async fn bind_folder(&self, id: u64, folder: String) -> Result<(), Failure> {
        if folder.is_empty() || self.identity().admission().folder_of(id) == folder {
            return Ok(());
        }
        let command = Command::Bind {
            name: format!("{FOLDER_BINDINGS}{id}"),
            endpoints: vec![folder],
            lease_ms: None,
            revision: None,
        };
        self.run(command).await
    }

    async fn unbind(&self, name: String) -> Result<(), Failure> {
        if self.view().look(|tables| tables.binding(&name).is_none()) {
            return Ok(());
        }
        let revision = None;
        self.run(Command::Unbind { name, revision }).await
    }

    async fn run(&self, command: Command) -> Result<(), Failure> {
        let drawn = ClientId::from_parts(clock::unix_ms(), rand::random());
        let id = RequestId {
            // This machine's clock may be behind one that ran ahead.
            client: self.view().look(|tables| tables.id_of_server(drawn)),
            sequence: Sequence(1),
        };
        match self
            .propose_here(Envelope { id, command }, MAJORITY_LIMIT)
            .await?
        {
            Ok(_) => Ok(()),
            // What somebody else has unbound meanwhile.
            Err(understudy_protocol::tables::Refusal::NotFound { .. }) => Ok(()),
            Err(refusal) => Err(refusal.into()),
        }
    }

    pub(super) async fn written<T>(
        &self,
        writing: impl Future<Output = Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>>,
    ) -> Result<(), Failure> {
        match writing.await {
            Ok(_) => Ok(()),
            Err(RaftError::Fatal(error)) => Err(stopped(&error)),
            Err(RaftError::APIError(error)) => Err(refused(&error)),
        }
    }
}

fn refuse<T>(why: String) -> Result<T, Failure> {
    Err(Failure::no(Reason::NotAllowed, why))
}

fn refused(error: &ClientWriteError<TypeConfig>) -> Failure {
    match error {
        ClientWriteError::ForwardToLeader(error) => not_leader(error),
        ClientWriteError::LogEntryDiscarded(error) => Failure {
            applied: Applied::Unknown,
            ..not_leader(error)
        },
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)) => {
            let why = "another change of the managers is under way; ask again";
            Failure::no(Reason::Overloaded, why)
        }
        other => Failure::no(Reason::NotAllowed, other.to_string()),
    }
}
