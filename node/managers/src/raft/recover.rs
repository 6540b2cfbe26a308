//! Reads a manager's data directory after the loss of the majority, and writes the directory with which one manager starts a new group.
//!
//! The recovered tables are those of the last entry that the manager knew to be committed. Later entries may be from a deposed leader,
//! whose revisions and ids the next leader gave to other changes. Leaving them out is like using a slightly older directory, as any
//! follower may have, and the nodes' state makes up for it. Only the managers that these entries name are kept, because they may be running
//! and their ids are used up.
//!
//! The new group has its own id, so that it rejects managers of the old group. Its term is above every old term, so that nodes accept its
//! leader.

use super::codec;
use super::data_dir::{self, Opened};
use super::identity::{Identity, cluster_of};
use super::log::Log;
use super::probe::{ProbeResult, probe};
use super::snapshot::{self, Header, Snapshots};
use super::state_machine::StateMachine;
use super::types::{LogId, ManagerNode, Membership, SnapshotMeta, TypeConfig};
use openraft::RaftLogReader;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::type_config::alias::{LeaderIdOf, VoteOf};
use openraft::vote::{RaftLeaderId, RaftVote};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::raft_client::RaftClient;
use understudy_proto::v1::{GreetRequest, RaftRequest};
use understudy_protocol::tables::Tables;
use understudy_protocol::tables::recovery::Terms;
use understudy_runtime::connector::Connector;
use understudy_runtime::identity::Channel;

/// An upper bound for the elections that the lost managers held without this one.
const TERM_MARGIN: u64 = 1_000_000;
/// The number of entries in one read.
const READ_ENTRIES: u64 = 64;
/// The timeout for probing whether a manager runs.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The state in the data directory of one lost manager.
#[derive(Clone, Debug)]
pub struct LostManager {
    pub id: u64,
    pub tables: Tables,
    /// The Raft terms in which the tables were built.
    pub terms: Terms,
    /// The number of entries at the end of the log that are left out of the tables, because they were not known to be committed.
    pub uncommitted: u64,
    /// The last known membership, including this manager.
    pub managers: BTreeMap<u64, ManagerNode>,
    /// Every manager that was ever in the group.
    pub ever: BTreeSet<u64>,
    applied: LogId,
    term: u64,
    /// The group id and cluster id, as a call carries them.
    wire_ids: Vec<u8>,
    /// The directory id.
    dir: String,
}

impl LostManager {
    /// Stands for the managers of a cluster that has lost all their directories.
    pub fn without_directory(cluster: understudy_proto::ClusterId) -> LostManager {
        LostManager {
            id: 0,
            tables: Tables::just_founded(cluster),
            terms: Terms::default(),
            uncommitted: 0,
            managers: BTreeMap::new(),
            ever: BTreeSet::new(),
            // A log that ends at index 0 would count as that of a group that is not founded yet.
            applied: LogId::new(LeaderIdOf::<TypeConfig>::new(0, 0).to_committed(), 1),
            term: 0,
            wire_ids: Vec::new(),
            dir: String::new(),
        }
    }

    /// Reads the data directory of manager `id`. No process may be using it.
    pub async fn read(dir: &Path, id: u64) -> io::Result<LostManager> {
        let Opened {
            log,
            log_closed: closed,
            snapshots,
            ..
        } = data_dir::open(dir)?;
        let read = read(log, snapshots, id).await;
        // The directory must be unlocked for the next user.
        let _ = closed.await;
        read
    }

    /// Returns the managers of the cluster that are running, and so are not lost. One may have this manager's id, if the directory is a
    /// copy. `reported` adds managers that others know, by id and internal address, because an old directory may know none of the current
    /// ones.
    pub async fn find_running(
        &self,
        reported: BTreeSet<(u64, String)>,
        connector: &Connector,
    ) -> Vec<(u64, String)> {
        let known = self.managers.iter();
        let known = known.map(|(id, node)| (*id, node.internal_address.clone()));
        let all: BTreeSet<(u64, String)> = known.chain(reported).collect();
        let probes = all.into_iter().map(|(id, address)| async move {
            Some((self.running_at(id, &address, connector).await?, address))
        });
        let probes = futures::future::join_all(probes).await;
        Vec::from_iter(probes.into_iter().flatten().collect::<BTreeSet<_>>())
    }

    /// Returns the manager of this cluster that runs at the address of manager `id`. That may be a successor with another id.
    async fn running_at(&self, id: u64, address: &str, connector: &Connector) -> Option<u64> {
        let channel = connector
            .checked_channel(address, |endpoint| endpoint.connect_timeout(TIMEOUT))
            .ok()?;
        let greet_request = GreetRequest {
            cluster_id: self.wire_ids.clone().into(),
            manager: self.id,
            folder: self.dir.clone(),
            tables: None,
        };
        match probe(channel.clone(), greet_request, TIMEOUT).await {
            // The group id is ignored, because a recovered group is in the same cluster. A manager with an empty directory is in no
            // cluster.
            ProbeResult::Manager(greeting) => {
                let cluster = cluster_of(&greeting.cluster_id);
                (cluster.is_some() && cluster == self.tables.cluster()).then_some(greeting.manager)
            }
            ProbeResult::OlderManager => self.is_older_running(id, channel).await.then_some(id),
            _ => None,
        }
    }

    /// Sends a Raft call without a kind. The intended manager rejects the kind, and any other server rejects the call itself.
    async fn is_older_running(&self, id: u64, channel: Channel) -> bool {
        let request = RaftRequest {
            cluster_id: self.wire_ids.clone().into(),
            target: id,
            ..RaftRequest::default()
        };
        let mut client = RaftClient::new(channel);
        let response = tokio::time::timeout(TIMEOUT, client.call(request)).await;
        let Ok(Err(status)) = response else {
            return false;
        };
        let failure = Failure::from_status(&status);
        failure.is_some_and(|failure| failure.reason == Reason::FieldInvalid)
    }

    /// Makes the new manager's term exceed that of a leader that a node has seen. Repeated recoveries raise the term faster
    /// than the time rises.
    pub fn on_leader_seen(&mut self, term: u64) {
        self.term = self.term.max(term);
    }

    /// Writes a data directory in which manager `id` is the only member of the group.
    pub async fn write_new(
        &self,
        dir: &Path,
        id: u64,
        node: &ManagerNode,
        tables: &Tables,
    ) -> io::Result<()> {
        // This directory may predate an earlier recovery, whose leaders the running nodes have seen. The number of a recovery is a time in
        // milliseconds, and no group holds an election every millisecond.
        let term = self.term.max(tables.version().recovery) + TERM_MARGIN;
        let leader = LeaderIdOf::<TypeConfig>::new(term, id);
        let last = LogId::new(leader.to_committed(), self.applied.index);
        let managers = BTreeMap::from([(id, node.clone())]);
        let voters = vec![BTreeSet::from([id])];
        let members = openraft::Membership::new(voters, managers).map_err(io::Error::other)?;
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: Membership::new(Some(last), members),
        };
        let mut ever = self.ever.clone();
        ever.insert(id);
        let header = Header {
            meta: meta.clone(),
            ever,
            terms: Terms::default(),
        };
        let bytes = snapshot::encode(&header, tables)?;
        Snapshots::open(&dir.join("snapshot"))?.save(&meta, &bytes)?;

        let (mut log, closed) = Log::open(&dir.join("raft"))?;
        log.purge(last).await?;
        log.save_committed(Some(last)).await?;
        log.save_vote(&VoteOf::<TypeConfig>::from_leader_id(leader, false))
            .await?;
        let cluster = tables.cluster();
        let cluster = cluster.ok_or_else(|| codec::invalid("no cluster".to_string()))?;
        Identity::begin_group(&log, id, cluster)?;
        drop(log);
        let _ = closed.await;
        Ok(())
    }
}

async fn read(mut log: Log, snapshots: Snapshots, id: u64) -> io::Result<LostManager> {
    let identity = Identity::open(log.clone(), id, &BTreeMap::new())?;
    let (wire, dir_id) = (identity.to_wire(), identity.admission().dir_id());
    identity.close();
    drop(identity);
    let vote = log.read_vote().await?;
    let mut machine = StateMachine::new(snapshots.clone());
    if let Some((meta, bytes)) = snapshots.load()? {
        machine.install_snapshot(&meta, bytes).await?;
    }
    let committed = log.read_committed().await?;
    let committed_end = committed.map_or(0, |id| id.index + 1);
    apply_before(committed_end, &mut log, &mut machine).await?;
    let view = machine.view();
    let (tables, terms) = (view.with(Tables::clone), view.terms(Terms::clone));
    apply_before(u64::MAX, &mut log, &mut machine).await?;
    let (applied, members) = machine.applied_state().await?;
    let applied = applied.ok_or_else(|| {
        codec::invalid("the manager never was in a group: its log is empty".into())
    })?;
    let nodes = members.membership().nodes();
    Ok(LostManager {
        id,
        uncommitted: view.with(Tables::applied) - tables.applied(),
        terms,
        tables,
        managers: nodes.map(|(id, node)| (*id, node.clone())).collect(),
        ever: view.all_ids(),
        applied,
        // No entry has a later term than the vote, unless the vote was lost.
        term: vote.map_or(applied.leader_id.term, |vote| vote.leader_id().term()),
        wire_ids: wire,
        dir: dir_id,
    })
}

/// Applies the log entries before the index `end`.
async fn apply_before(end: u64, log: &mut Log, machine: &mut StateMachine) -> io::Result<()> {
    loop {
        let (applied, _) = machine.applied_state().await?;
        let next = applied.map_or(0, |id| id.index + 1);
        if next >= end {
            return Ok(());
        }
        let entries = log
            .try_get_log_entries(next..end.min(next + READ_ENTRIES))
            .await?;
        let Some(first) = entries.first() else {
            return Ok(());
        };
        if first.log_id.index != next {
            let why = format!("the log begins after entry {next}, and no snapshot has it");
            return Err(codec::invalid(why));
        }
        let entries = entries.into_iter().map(|entry| Ok((entry, None)));
        machine.apply(futures::stream::iter(entries)).await?;
    }
}
