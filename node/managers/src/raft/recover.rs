//! A manager's folder after the majority was lost: what it holds, and the contents with which one manager begins a new group.
//!
//! The tables are those of the last entry that this manager knew to be committed. Later entries may be a deposed leader's, whose revisions
//! and ids the next one gave to other changes. To leave them out is to have a folder that is a moment older, as any follower's may be:
//! what the nodes followed makes up for it. Only the managers that they name count, since these may run, and their ids are spent.
//!
//! The new group has an id of its own, so that no manager of the old one is heard, and a term above every old one, so that nodes take the
//! word of its leader.

use super::codec;
use super::folder::{self, Opened};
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
use understudy_ports::connector::Connector;
use understudy_ports::identity::Channel;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::raft_client::RaftClient;
use understudy_proto::v1::{GreetRequest, RaftRequest};
use understudy_protocol::tables::Tables;
use understudy_protocol::tables::recovery::Terms;

/// Elections that the lost managers may have held beyond what this one saw.
const TERMS: u64 = 1_000_000;
/// Entries that are read at once.
const ENTRIES: u64 = 64;
/// For a manager that is asked whether it runs.
const LIMIT: Duration = Duration::from_secs(1);

/// What one manager had.
#[derive(Clone, Debug)]
pub struct LostManager {
    pub id: u64,
    pub tables: Tables,
    /// Entries at the end of its log that are not in the tables, because it did not know them to be committed.
    pub uncommitted: u64,
    /// The managers as it knew them, itself included.
    pub managers: BTreeMap<u64, ManagerNode>,
    /// Every manager that was ever in the group.
    pub ever: BTreeSet<u64>,
    applied: LogId,
    term: u64,
    wire: Vec<u8>,
    /// The id of the folder.
    folder: String,
}

impl LostManager {
    /// Reads the folder of manager `id`, which no process uses.
    pub async fn read(folder: &Path, id: u64) -> io::Result<LostManager> {
        let Opened {
            log,
            log_closed: closed,
            snapshots,
            ..
        } = folder::open(folder)?;
        let read = read(log, snapshots, id).await;
        // The next who opens the folder has to find it free.
        let _ = closed.await;
        read
    }

    /// Managers of the cluster that run: they are not lost. Also under the id of this one, whose folder then is a copy.
    /// `heard`: those that others know, by id and internal address; an old folder may know none of today's.
    pub async fn that_run(
        &self,
        heard: BTreeSet<(u64, String)>,
        connector: &Connector,
    ) -> Vec<(u64, String)> {
        let known = self.managers.iter();
        let known = known.map(|(id, node)| (*id, node.internal_address.clone()));
        let all: BTreeSet<(u64, String)> = known.chain(heard).collect();
        let asked = all.into_iter().map(|(id, address)| async move {
            let runs = self.runs(id, &address, connector).await;
            runs.then_some((id, address))
        });
        let asked = futures::future::join_all(asked).await;
        asked.into_iter().flatten().collect()
    }

    async fn runs(&self, id: u64, address: &str, connector: &Connector) -> bool {
        let Ok(channel) =
            connector.checked_channel(address, |endpoint| endpoint.connect_timeout(LIMIT))
        else {
            return false;
        };
        let greet_request = GreetRequest {
            cluster_id: self.wire.clone().into(),
            manager: self.id,
            folder: self.folder.clone(),
            tables: None,
        };
        match probe(channel.clone(), greet_request, LIMIT).await {
            // Of whatever group: one that was begun anew is of the same cluster. One with an empty folder is of none.
            ProbeResult::Manager(met) => {
                let cluster = cluster_of(&met.cluster_id);
                met.manager == id && cluster.is_some() && cluster == self.tables.cluster()
            }
            ProbeResult::OlderManager => self.older_runs(id, channel).await,
            _ => false,
        }
    }

    /// A call of no kind: whoever is that manager refuses the kind, everybody else the call.
    async fn older_runs(&self, id: u64, channel: Channel) -> bool {
        let request = RaftRequest {
            cluster_id: self.wire.clone().into(),
            target: id,
            ..RaftRequest::default()
        };
        let mut client = RaftClient::new(channel);
        let answer = tokio::time::timeout(LIMIT, client.call(request)).await;
        let Ok(Err(status)) = answer else {
            return false;
        };
        let failure = Failure::from_status(&status);
        failure.is_some_and(|failure| failure.reason == Reason::FieldInvalid)
    }

    /// Writes the contents of a folder with which manager `id` alone is the group.
    pub async fn write_new(
        &self,
        place: &Path,
        id: u64,
        node: &ManagerNode,
        tables: &Tables,
    ) -> io::Result<()> {
        // The managers may have been recovered before, and this folder is older than that. Nodes that run have heard of those leaders. The
        // number of a recovery is a time in milliseconds, and nobody elects a leader in each.
        let term = self.term.max(tables.version().recovery) + TERMS;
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
        Snapshots::open(&place.join("snapshot"))?.save(&meta, &bytes)?;

        let (mut log, closed) = Log::open(&place.join("raft"))?;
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
    let (wire, of_folder) = (identity.to_wire(), identity.admission().folder());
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
    let tables = view.look(Tables::clone);
    apply_before(u64::MAX, &mut log, &mut machine).await?;
    let (applied, members) = machine.applied_state().await?;
    let applied = applied.ok_or_else(|| {
        codec::invalid("the manager never was in a group: its log is empty".into())
    })?;
    let nodes = members.membership().nodes();
    Ok(LostManager {
        id,
        uncommitted: view.look(Tables::applied) - tables.applied(),
        tables,
        managers: nodes.map(|(id, node)| (*id, node.clone())).collect(),
        ever: view.ever(),
        applied,
        // No entry is of a later term than the vote, where that is not lost.
        term: vote.map_or(applied.leader_id.term, |vote| vote.leader_id().term()),
        wire,
        folder: of_folder,
    })
}

/// Applies what the log has before the index `end`.
async fn apply_before(end: u64, log: &mut Log, machine: &mut StateMachine) -> io::Result<()> {
    loop {
        let (applied, _) = machine.applied_state().await?;
        let next = applied.map_or(0, |id| id.index + 1);
        if next >= end {
            return Ok(());
        }
        let entries = log
            .try_get_log_entries(next..end.min(next + ENTRIES))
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
