//! Groups of managers in one process, over loopback: elections, crashes, snapshots, changes of members, reads.

use super::{TIMEOUT, bind, copy_dir, envelope};
use crate::raft::codec;
use crate::raft::server::dispatch;
use crate::raft::types::{LogId, TypeConfig};
use crate::raft::{Exclusion, Group, GroupConfig, ManagerNode, RaftServer, RaftSettings};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{TransferLeaderRequest, TransferLeaderResponse};
use openraft::vote::RaftLeaderId;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use understudy_proto::ClusterId;
use understudy_proto::failure::Reason;
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::v1::RaftRequest;
use understudy_proto::v1::raft_request::Kind;
use understudy_proto::v1::raft_server::RaftServer as RaftService;
use understudy_protocol::tables::{Command, CommandResponse, Envelope, Tables};
use understudy_runtime::connector::Connector;
use understudy_wire::manager_calls::MANAGER_BINDINGS;

/// A manager with its server on a loopback port.
pub(super) struct RunningManager {
    pub(super) group: Group,
    shutdown: oneshot::Sender<()>,
    server: JoinHandle<()>,
}

impl RunningManager {
    pub(super) async fn start(config: GroupConfig, listener: TcpListener) -> RunningManager {
        let group = Group::start(config).await.unwrap();
        let service = RaftService::new(RaftServer::new(group.clone()))
            .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX);
        let (shutdown, until_shut) = oneshot::channel::<()>();
        let serving = Server::builder()
            .add_service(service)
            .serve_with_incoming_shutdown(TcpIncoming::from(listener), async {
                drop(until_shut.await)
            });
        let server = tokio::spawn(async move { serving.await.unwrap() });
        RunningManager {
            group,
            shutdown,
            server,
        }
    }

    /// Stops the manager without a leadership transfer.
    pub(super) async fn kill(self) {
        self.group.stop(TIMEOUT).await;
        drop(self.shutdown);
        drop(self.group);
        let _ = tokio::time::timeout(TIMEOUT, self.server).await;
    }
}

/// Managers 1 to n, with their data directories and addresses.
pub(super) struct Cluster {
    pub(super) dirs: BTreeMap<u64, Arc<TempDir>>,
    initial: BTreeMap<u64, ManagerNode>,
    addresses: BTreeMap<u64, String>,
    pub(super) running: BTreeMap<u64, RunningManager>,
    pub(super) raft: RaftSettings,
    connector: Connector,
}

impl Cluster {
    pub(super) async fn start(size: u64) -> Cluster {
        Cluster::start_with(size, RaftSettings::default()).await
    }

    pub(super) async fn start_with(size: u64, raft: RaftSettings) -> Cluster {
        Cluster::start_via(size, raft, Connector::plain()).await
    }

    pub(super) async fn start_via(size: u64, raft: RaftSettings, connector: Connector) -> Cluster {
        let mut cluster = Cluster {
            dirs: BTreeMap::new(),
            initial: BTreeMap::new(),
            addresses: BTreeMap::new(),
            running: BTreeMap::new(),
            raft,
            connector,
        };
        let mut listeners = Vec::new();
        for id in 1..=size {
            let listener = cluster.prepare(id).await;
            cluster.make_initial(id);
            listeners.push((id, listener));
        }
        for (id, listener) in listeners {
            cluster.run(id, listener).await;
        }
        if size == 1 {
            cluster.found_cluster().await;
        }
        cluster
    }

    /// Founds the cluster as its first leader would. Until then a sole initial manager rejects all calls.
    async fn found_cluster(&self) {
        let cluster = ClusterId(rand::random());
        let found = envelope(1_000_000, Command::Found { cluster });
        commit(self.group(self.leader().await), found).await;
    }

    /// Gives the manager a new address.
    async fn listen(&mut self, id: u64) -> TcpListener {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        self.addresses.insert(id, address);
        listener
    }

    /// Creates a data directory and a port for one more manager.
    pub(super) async fn prepare(&mut self, id: u64) -> TcpListener {
        let listener = self.listen(id).await;
        self.dirs.insert(id, Arc::new(tempfile::tempdir().unwrap()));
        listener
    }

    pub(super) fn make_initial(&mut self, id: u64) {
        let node = self.node(id);
        self.initial.insert(id, node);
    }

    pub(super) fn node(&self, id: u64) -> ManagerNode {
        ManagerNode {
            internal_address: self.addresses[&id].clone(),
            public_address: format!("public-{id}:7420"),
        }
    }

    pub(super) fn config(&self, id: u64, dir: &Path) -> GroupConfig {
        let member = self.initial.contains_key(&id);
        GroupConfig {
            id,
            dir: dir.to_path_buf(),
            discovered_through: Default::default(),
            has_cluster: false,
            initial_managers: if member {
                self.initial.clone()
            } else {
                BTreeMap::new()
            },
            internal_address: self.addresses[&id].clone(),
            raft: self.raft.clone(),
            connector: self.connector.clone(),
        }
    }

    pub(super) async fn run(&mut self, id: u64, listener: TcpListener) {
        let config = self.config(id, self.dirs[&id].path());
        self.running
            .insert(id, RunningManager::start(config, listener).await);
    }

    /// Starts one more manager, which waits to be added.
    pub(super) async fn start_new(&mut self, id: u64) {
        let listener = self.prepare(id).await;
        self.run(id, listener).await;
    }

    /// Adds the manager `id` through the manager `at`.
    pub(super) async fn add(&self, at: u64, id: u64, node: ManagerNode) {
        self.group(at).add_manager(id, node, TIMEOUT).await.unwrap();
    }

    pub(super) async fn restart(&mut self, id: u64) {
        let listener = TcpListener::bind(&self.addresses[&id]).await.unwrap();
        self.run(id, listener).await;
    }

    /// Restarts the manager at an address that the group does not know.
    pub(super) async fn restart_elsewhere(&mut self, id: u64) {
        let listener = self.listen(id).await;
        self.run(id, listener).await;
    }

    /// Restarts all managers at new addresses, which their configurations list.
    pub(super) async fn restart_all_elsewhere(&mut self) {
        let ids: Vec<u64> = self.dirs.keys().copied().collect();
        let mut listeners = Vec::new();
        for id in ids {
            let listener = self.listen(id).await;
            self.make_initial(id);
            listeners.push((id, listener));
        }
        for (id, listener) in listeners {
            self.run(id, listener).await;
        }
    }

    pub(super) async fn kill(&mut self, id: u64) {
        self.running.remove(&id).unwrap().kill().await;
    }

    pub(super) fn group(&self, id: u64) -> &Group {
        &self.running[&id].group
    }

    /// The manager that leads and that a quorum acknowledges.
    pub(super) async fn leader(&self) -> u64 {
        let start = Instant::now();
        loop {
            for (id, running) in &self.running {
                if running.group.acknowledged().await.is_some() {
                    return *id;
                }
            }
            assert!(start.elapsed() < TIMEOUT, "no leader");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub(super) fn other_than(&self, id: u64) -> u64 {
        *self.running.keys().find(|other| **other != id).unwrap()
    }

    /// Writes the binding `n{sequence}` through the manager `at`.
    pub(super) async fn put(&self, at: u64, sequence: u64) {
        let name = format!("n{sequence}");
        let response = self
            .group(at)
            .propose(bind(sequence, &name, "e"), TIMEOUT)
            .await
            .unwrap();
        assert!(
            matches!(response, Ok(CommandResponse::Done { .. })),
            "{response:?}"
        );
    }

    /// Whether a linearizable read at the manager `at` finds the binding that `put` wrote.
    pub(super) async fn has(&self, at: u64, sequence: u64) -> bool {
        let view = self.group(at).read(TIMEOUT).await.unwrap();
        view.with(|tables| tables.binding(&format!("n{sequence}")).is_some())
    }
}

/// Proposes a command that must succeed.
pub(super) async fn commit(group: &Group, command: Envelope) {
    group.propose(command, TIMEOUT).await.unwrap().unwrap();
}

pub(super) fn exclusion(cluster: &Cluster, id: u64) -> Option<Exclusion> {
    cluster.group(id).exclusion().borrow().clone()
}

pub(super) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < TIMEOUT, "{what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_voter_leads_and_restarts_with_all_that_was_acknowledged() {
    let mut cluster = Cluster::start(1).await;
    cluster.put(1, 1).await;
    assert!(cluster.has(1, 1).await);
    let first = cluster.group(1).acknowledged().await.unwrap();
    cluster.kill(1).await;
    cluster.restart(1).await;
    assert!(cluster.has(1, 1).await);
    assert_eq!(cluster.leader().await, 1);
    assert!(
        cluster.group(1).acknowledged().await.unwrap() > first,
        "a new start, a new term"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_at_any_moment_loses_nothing_acknowledged() {
    let cluster = Cluster::start(1).await;
    let mut copies = Vec::new();
    for sequence in 1..=60 {
        cluster.put(1, sequence).await;
        if sequence % 12 == 0 {
            let group = cluster.group(1).clone();
            let more = tokio::spawn(async move {
                for later in 0..20 {
                    let id = 1_000 * sequence + later;
                    commit(&group, bind(id, "later", &format!("{id}"))).await;
                }
            });
            let copy = tempfile::tempdir().unwrap();
            copy_dir(cluster.dirs[&1].path(), copy.path());
            copies.push((sequence, copy));
            more.await.unwrap();
        }
    }
    for (sequence, copy) in copies {
        let group = Group::start(cluster.config(1, copy.path())).await.unwrap();
        let view = group.read(TIMEOUT).await.unwrap();
        let all =
            view.with(|tables| (1..=sequence).all(|n| tables.binding(&format!("n{n}")).is_some()));
        assert!(all, "the copy made after {sequence}");
        group.stop(TIMEOUT).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_managers_continue_without_their_leader_and_take_it_back() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.put(cluster.other_than(leader), 1).await;
    cluster.kill(leader).await;
    let second = cluster.leader().await;
    assert_ne!(second, leader);
    cluster.put(second, 2).await;
    cluster.restart(leader).await;
    assert!(cluster.has(leader, 1).await && cluster.has(leader, 2).await);
    let recovered = cluster.group(leader).recovered();
    until("the tables are recovered", || *recovered.borrow()).await;
    assert!(cluster.group(leader).stale().is_ok());
    let pre_votes = |id: &u64| cluster.group(*id).calls().pre_vote.load(Ordering::Relaxed);
    assert!(
        cluster.running.keys().map(pre_votes).sum::<u64>() > 0,
        "Pre-Vote is on"
    );
}

/// A lone manager cannot know whether its log is committed, so it serves nothing.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_answered_before_the_tables_are_recovered() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.put(leader, 1).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for other in &others {
        cluster.kill(*other).await;
    }
    let limit = Duration::from_millis(100);
    let alone = cluster.group(leader).propose(bind(2, "n2", "e"), limit);
    assert!(alone.await.is_err(), "no quorum");
    cluster.kill(leader).await;

    cluster.restart(leader).await;
    for _ in 0..20 {
        let refused = cluster.group(leader).stale().map(drop).unwrap_err();
        assert_eq!(refused.reason, Reason::Starting);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for other in others {
        cluster.restart(other).await;
    }
    let recovered = cluster.group(leader).recovered();
    until("the tables are recovered", || *recovered.borrow()).await;
    let view = cluster.group(leader).stale().unwrap();
    assert!(view.with(|tables| tables.binding("n1").is_some()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_minority_acknowledges_nothing() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for id in [1, 2, 3] {
        if id != leader {
            cluster.kill(id).await;
        }
    }
    let alone = cluster.group(leader).clone();
    let start = Instant::now();
    while alone.acknowledged().await.is_some() {
        assert!(
            start.elapsed() < TIMEOUT,
            "a leader without a quorum may grant nothing"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let read = alone.read(Duration::from_millis(500)).await;
    assert_eq!(
        read.err().map(|failure| failure.reason),
        Some(Reason::NoManager)
    );
    let written = alone
        .propose(bind(1, "a", "e"), Duration::from_millis(500))
        .await;
    assert_eq!(
        written.err().map(|failure| failure.reason),
        Some(Reason::NoManager)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_reads_what_was_just_acknowledged() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for sequence in 1..=50 {
        cluster.put(leader, sequence).await;
        for id in [1, 2, 3] {
            assert!(cluster.has(id, sequence).await, "{sequence} at {id}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_runs_once_whichever_manager_gets_the_retry() {
    let cluster = Cluster::start(3).await;
    // The leader writes these bindings by itself after the founding.
    let dirs = |tables: &Tables| tables.bindings("understudy/folders").count();
    let leader = cluster.leader().await;
    until("the managers' directories are bound", || {
        cluster.group(leader).view.with(dirs) == 3
    })
    .await;
    let propose = |id| cluster.group(id).propose(bind(1, "a", "e"), TIMEOUT);
    let revision_at = async |id: u64| {
        let view = cluster.group(id).read(TIMEOUT).await.unwrap();
        view.with(|tables| tables.revision())
    };
    let first = propose(1).await.unwrap();
    let revision = revision_at(1).await;
    for id in [1, 2, 3] {
        assert_eq!(propose(id).await.unwrap(), first);
    }
    assert_eq!(revision_at(2).await, revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_of_few_large_entries_is_compacted_by_its_bytes() {
    let raft = RaftSettings {
        snapshot_every_bytes: 16 * 1_024,
        log_kept_bytes: 4 * 1_024,
        ..RaftSettings::default()
    };
    let mut cluster = Cluster::start_with(1, raft).await;
    let log_length = |group: &Group| {
        let metrics = group.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.last_log_index.unwrap() - metrics.purged.map_or(0, |id| id.index)
    };
    // The second round counts entries that were written before a restart.
    for round in [100, 200] {
        for sequence in round..round + 40 {
            let large = bind(sequence, "name", &"e".repeat(1_000));
            commit(cluster.group(1), large).await;
        }
        until("the log is short", || log_length(cluster.group(1)) < 20).await;
        cluster.put(1, round + 50).await;
        cluster.kill(1).await;
        cluster.restart(1).await;
        assert!(cluster.has(1, round + 50).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_far_behind_gets_a_snapshot() {
    let raft = RaftSettings {
        snapshot_every: 40,
        log_kept: 5,
        ..RaftSettings::default()
    };
    let mut cluster = Cluster::start_with(3, raft).await;
    let leader = cluster.leader().await;
    let behind = cluster.other_than(leader);
    cluster.put(leader, 1).await;
    cluster.kill(behind).await;
    for sequence in 2..=200 {
        cluster.put(leader, sequence).await;
    }
    cluster.restart(behind).await;
    assert!(cluster.has(behind, 200).await && cluster.has(behind, 2).await);
    assert!(
        cluster
            .group(behind)
            .calls()
            .snapshot
            .load(Ordering::Relaxed)
            > 0
    );

    cluster.kill(behind).await;
    cluster.restart(behind).await;
    assert!(
        cluster.has(behind, 2).await,
        "from its own snapshot and log"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn managers_are_added_and_removed_and_an_id_is_never_used_again() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.put(leader, 1).await;
    cluster.start_new(4).await;
    let node = cluster.node(4);
    let follower_id = cluster.other_than(leader);
    cluster.add(follower_id, 4, node.clone()).await;
    cluster.add(follower_id, 4, node.clone()).await;
    assert!(cluster.has(4, 1).await);

    let leader = cluster.leader().await;
    let name = format!("{MANAGER_BINDINGS}{leader}");
    let announced = bind(9, &name, "127.0.0.1:7420");
    commit(cluster.group(leader), announced).await;
    cluster
        .group(4)
        .remove_manager(leader, TIMEOUT)
        .await
        .unwrap();
    cluster.kill(leader).await;
    let second = cluster.leader().await;
    cluster.put(second, 2).await;
    let left: Vec<u64> = cluster
        .group(second)
        .managers()
        .into_iter()
        .map(|manager| manager.id)
        .collect();
    assert_eq!(left.len(), 3, "{left:?}");
    assert!(!left.contains(&leader));
    let view = cluster.group(second).read(TIMEOUT).await.unwrap();
    assert!(view.with(|tables| tables.binding(&name).is_none()));
    let follower = cluster.group(cluster.other_than(second));
    follower.remove_manager(leader, TIMEOUT).await.unwrap();
    for unknown in [0, 99] {
        let refused = follower.remove_manager(unknown, TIMEOUT).await.unwrap_err();
        assert_eq!(refused.reason, Reason::NotFound, "{refused}");
    }
    let again = cluster
        .group(second)
        .add_manager(leader, cluster.node(leader), TIMEOUT)
        .await;
    assert_eq!(
        again.map_err(|failure| failure.reason),
        Err(Reason::NotAllowed)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clean_stop_hands_leadership_over() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader).clone();
    let term = group.acknowledged().await.unwrap();
    group.transfer_leadership(TIMEOUT).await.unwrap();
    assert_eq!(
        group.acknowledged().await,
        None,
        "grants nothing until elected again"
    );
    let second = cluster.leader().await;
    assert_ne!(second, leader);
    assert!(cluster.group(second).acknowledged().await.unwrap() > term);
    assert!(
        cluster
            .group(second)
            .calls()
            .transfer_leader
            .load(Ordering::Relaxed)
            > 0
    );

    let stopping = cluster.running.remove(&second).unwrap();
    stopping
        .group
        .transfer_and_stop(Duration::from_secs(5))
        .await;
    // openraft would log a call to a stopped instance as an error.
    let offered = RaftRequest {
        kind: Kind::TransferLeader.into(),
        ..RaftRequest::default()
    };
    let refused = dispatch(&stopping.group, offered).await.unwrap_err();
    assert!(refused.message().contains("is stopping"), "{refused}");
    let third = cluster.leader().await;
    cluster.put(third, 1).await;
    stopping.kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_lets_a_running_call_finish() {
    let raft = RaftSettings {
        election_timeout_max: TIMEOUT,
        ..RaftSettings::default()
    };
    let cluster = Cluster::start_with(1, raft).await;
    let group = cluster.group(cluster.leader().await);
    // The call waits for the minimum election timeout, because the entry never arrives.
    let vote = group.raft.metrics().borrow_watched().vote;
    let missing = LogId::new(vote.leader_id.to_committed(), 1_000_000);
    let offer = TransferLeaderRequest::<TypeConfig>::new(vote, 1, Some(missing));
    let request = RaftRequest {
        kind: Kind::TransferLeader.into(),
        payload: codec::encode_bytes(&offer).unwrap(),
        ..RaftRequest::default()
    };
    let (response, ()) = tokio::join!(biased; dispatch(group, request), group.stop(TIMEOUT));
    let response: TransferLeaderResponse<TypeConfig> = codec::decode(&response.unwrap()).unwrap();
    assert!(response.is_err(), "the entry is missing");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_is_alone_leads_again_at_once_however_long_its_timeouts_are() {
    let raft = RaftSettings {
        election_timeout_min: 2 * TIMEOUT,
        election_timeout_max: 4 * TIMEOUT,
        ..RaftSettings::default()
    };
    let mut cluster = Cluster::start_with(1, raft).await;
    cluster.kill(1).await;
    cluster.restart(1).await;
    assert_eq!(cluster.leader().await, 1);
}
