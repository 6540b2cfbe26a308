//! Applies a sequence of faults to one real cluster under load: each manager is killed, each node is stopped, each node
//! is killed, a node that ran alone is killed, and then everything at once. At the end, every acknowledged write is
//! accounted for by request id.
//!
//! I7: the write is in its primary's log as acknowledged. If a primary of the shard was killed, it may instead have got
//! the same outcome on a retry, have been resubmitted (recorded again or as a conflict), or wait in that node's orphan
//! log.
//!
//! I8: no id is in a log twice, and the counters equal the number of increments in the log.

use crate::polling::{Polling, pause};
use crate::serving;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use tokio::task::JoinSet;
use tokio::time::sleep;
use understudy_client::{Client, Error, Namespace, Outcome, Written};
use understudy_devcluster::local_cluster::read_back::{Recorded, is_conflict, request_of};
use understudy_devcluster::local_cluster::{LocalCluster, Member, MemberRole};
use understudy_proto::failure::Applied;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::v1::cluster_client::ClusterClient;
use understudy_proto::v1::outcome::Status;
use understudy_proto::v1::{LogRecord, ShardInfo, StatusRequest, TransferShardRequest};
use understudy_proto::{LogPosition, RequestId};

const MANAGERS: u16 = 3;
const NODES: u16 = 3;
const SHARDS: u32 = 8;
const CLIENTS: u32 = 16;
const KEYS_PER_CLIENT: u64 = 6;
const NAMESPACE: &str = "accounts";
/// The pause between two requests of one client.
const PAUSE: Duration = Duration::from_millis(4);
/// The time for the cluster to serve or to recover. A slow machine needs a good part of it.
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn every_acknowledged_write_is_accounted_for_when_processes_are_killed() {
    let mut world = World::start().await;
    let load = Load::start(&world.client);
    load.wait_for_writes(200).await;

    let failed = load.errors();
    for member in world.names(MemberRole::Manager) {
        world.cluster.kill(&member).await.unwrap();
        load.wait_for_writes(200).await;
        world.restart(&member).await;
    }
    assert_eq!(load.errors(), failed, "a manager's end fails no write");
    // A node that is stopped cleanly hands its primaries over first.
    for member in world.names(MemberRole::Node) {
        let clean = world.cluster.stop_member(&member).await.unwrap();
        assert!(clean, "{member} ends cleanly");
        load.wait_for_writes(200).await;
        world.restart(&member).await;
        world.wait_healthy().await;
    }
    assert_eq!(load.errors(), failed, "a node's clean end fails no write");
    world.nothing_was_cut_off().await;

    for member in world.names(MemberRole::Node) {
        world.note_primaries_of(&member).await;
        world.cluster.kill(&member).await.unwrap();
        // Only clients of a new primary can finish this many writes.
        load.wait_for_writes(500).await;
        world.restart(&member).await;
        world.wait_healthy().await;
    }

    // One node continues alone and then dies too. The others return without the writes that it acknowledged meanwhile.
    let nodes = world.names(MemberRole::Node);
    let (alone, others) = nodes.split_first().unwrap();
    for other in others {
        world.note_primaries_of(other).await;
    }
    for other in others {
        world.cluster.kill(other).await.unwrap();
    }
    world.note_when_primary_of_all(alone).await;
    load.wait_for_writes(500).await;
    world.cluster.kill(alone).await.unwrap();
    for other in others {
        world.restart(other).await;
    }
    load.wait_for_writes(500).await;
    world.restart(alone).await;
    world.wait_healthy().await;

    let everyone = world.names_of_all();
    for member in &everyone {
        world.note_primaries_of(member).await;
    }
    for member in &everyone {
        world.cluster.kill(member).await.unwrap();
    }
    for member in &everyone {
        world.cluster.restart(member).unwrap();
    }
    world.cluster.wait_ready(TIMEOUT).await.unwrap();
    world.wait_healthy().await;
    load.wait_for_writes(200).await;

    let mut entries = load.stop().await;
    settle(&mut entries).await;
    let (faults, held) = world.judge(&entries).await;
    let cut_off = entries
        .iter()
        .filter(|entry| held.was_cut_off(entry))
        .count();
    println!(
        "{} requests, {} acknowledged, {cut_off} of them cut off and brought back; {} records",
        entries.len(),
        entries
            .iter()
            .filter(|entry| !entry.answers.is_empty())
            .count(),
        held.log.len(),
    );
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(
        cut_off > 0,
        "the primary that was alone acknowledged something"
    );
    world.no_orphan_is_left().await;
    world.every_manager_counts_the_orphans().await;
    world.every_manager_moves_a_shard().await;
    assert_eq!(world.cluster.stop().await, Vec::<String>::new());
}

struct World {
    cluster: LocalCluster,
    client: Client,
    /// The shards whose primary was killed, each with that primary's node.
    lost: BTreeSet<(u32, u64)>,
    _dir: tempfile::TempDir,
}

impl World {
    async fn start() -> World {
        let (cluster, dir, client) = serving::cluster(MANAGERS, NODES, NAMESPACE, SHARDS).await;
        World {
            cluster,
            client,
            lost: BTreeSet::new(),
            _dir: dir,
        }
    }

    fn names(&self, role: MemberRole) -> Vec<String> {
        serving::names(&self.cluster, role)
    }

    fn names_of_all(&self) -> Vec<String> {
        let mut names = self.names(MemberRole::Manager);
        names.extend(self.names(MemberRole::Node));
        names
    }

    async fn restart(&mut self, member: &str) {
        self.cluster.restart(member).unwrap();
        let ready = self.cluster.wait_member_ready(member, TIMEOUT);
        ready.await.unwrap();
    }

    async fn wait_healthy(&self) {
        serving::until_healthy(&self.client, NODES, TIMEOUT).await;
    }

    /// Records the member's primaries. Call this only when no failover is in progress, so that they stay there until
    /// the kill.
    async fn note_primaries_of(&mut self, member: &str) {
        let primaries = self.primaries_of(member).await;
        self.lost.extend(primaries);
    }

    /// Waits until the failovers of all shards to this node are over.
    async fn note_when_primary_of_all(&mut self, member: &str) {
        let polling = Polling::every_ms(50, TIMEOUT);
        while self.primaries_of(member).await.len() < SHARDS as usize {
            pause!(polling, "{member} takes over all shards");
        }
        self.note_primaries_of(member).await;
    }

    /// Returns the shards whose primary is this member, each with its node id. A manager has none.
    async fn primaries_of(&self, member: &str) -> Vec<(u32, u64)> {
        let internal = self.cluster.member(member).unwrap().ports.internal;
        let nodes = self.client.cluster().nodes().await.unwrap().nodes;
        let address = format!("127.0.0.1:{internal}");
        let Some(node) = nodes.iter().find(|node| node.internal_address == address) else {
            return Vec::new();
        };
        let shards = self.client.cluster().shards(Some(NAMESPACE)).await.unwrap();
        let of_node = shards.shards.iter().filter(|row| row.primary == node.node);
        of_node.map(|row| (row.index, node.node)).collect()
    }

    async fn recorded(&self) -> Recorded {
        let namespace = self.client.namespace(NAMESPACE);
        Recorded::read(&namespace, SHARDS).await.unwrap()
    }

    /// Asserts that there are no orphans and that none was resubmitted, because no primary was killed.
    async fn nothing_was_cut_off(&self) {
        let recorded = self.recorded().await;
        assert_eq!(recorded.orphans.len(), 0);
        let back = |record: &&LogRecord| !record.earlier.is_empty() || is_conflict(record);
        assert_eq!(recorded.log.iter().filter(back).count(), 0);
    }

    /// Waits until all orphans are resubmitted, which must happen because all nodes run.
    async fn no_orphan_is_left(&self) {
        let polling = Polling::every_ms(100, TIMEOUT);
        loop {
            let left = self.recorded().await.orphans.len();
            if left == 0 {
                return;
            }
            pause!(polling, "{left} orphans are left");
        }
    }

    /// Only the leader knows the orphans, but every manager must report the same count.
    async fn every_manager_counts_the_orphans(&self) {
        let listed = self.recorded().await.orphans.len() as u64;
        for manager in self.managers() {
            let polling = Polling::every_ms(50, TIMEOUT);
            let request = || StatusRequest { stale: false };
            loop {
                let mut client = ClusterClient::connect(manager.clone()).await.unwrap();
                let counted = client.status(request()).await.unwrap().into_inner().orphans;
                if counted == Some(listed) {
                    break;
                }
                pause!(polling, "{manager} counts {counted:?} of {listed} orphans");
            }
        }
    }

    async fn every_manager_moves_a_shard(&self) {
        for manager in self.managers() {
            let mut client = ClusterClient::connect(manager.clone()).await.unwrap();
            let request = TransferShardRequest {
                namespace: NAMESPACE.to_string(),
                shard: 0,
                target_node: 0,
            };
            let before = self.shard(0).await;
            let moved = client.transfer_shard(request).await.unwrap().into_inner();
            assert!(moved.epoch > before.epoch, "{manager} moved the shard");
            assert_ne!(moved.primary, before.primary, "{manager} moved the shard");
        }
    }

    async fn shard(&self, index: u32) -> ShardInfo {
        let shards = serving::shards(&self.client, NAMESPACE).await;
        let found = shards.into_iter().find(|shard| shard.index == index);
        found.unwrap()
    }

    /// Returns the managers' endpoints.
    fn managers(&self) -> Vec<String> {
        let members = self.cluster.members().iter();
        let managers = members.filter(|member| member.role == MemberRole::Manager);
        managers.map(Member::endpoint).collect()
    }

    /// Returns the violations. A restarted node may still be moving its tail into its orphan log, so the check is
    /// retried.
    async fn judge(&self, entries: &[Entry]) -> (Vec<String>, FinalState) {
        let began = Instant::now();
        loop {
            let held = FinalState::of(self.recorded().await, self.counters().await);
            let faults = held.faults(entries, &self.lost);
            if faults.is_empty() || began.elapsed() > TIMEOUT {
                return (faults, held);
            }
            sleep(Duration::from_millis(500)).await;
        }
    }

    async fn counters(&self) -> BTreeMap<String, i64> {
        let namespace = self.client.namespace(NAMESPACE);
        let mut objects = pin!(namespace.scan().objects());
        let mut counters = BTreeMap::new();
        while let Some(object) = objects.next().await {
            let object = object.unwrap();
            let key = String::from_utf8(object.key.to_vec()).unwrap();
            counters.insert(key, object.counter("n").unwrap_or(0));
        }
        counters
    }
}

/// One request, and the responses that its client got.
struct Entry {
    namespace: Namespace,
    id: RequestId,
    key: String,
    answers: Vec<(LogPosition, Status)>,
    /// The last call failed, and the request may have run.
    unknown: bool,
    /// A call failed with the guarantee that the request did not run.
    not_run: bool,
}

impl Entry {
    /// Sends one increment. Every fifth request requires an absent object, and so fails once the object exists.
    async fn send(&mut self) {
        let write = self.namespace.transaction().request_id(self.id);
        let write = write.add(self.key.clone(), "n", 1);
        let write = match self.id.sequence.0 % 5 {
            0 => write.if_absent(self.key.clone()),
            _ => write,
        };
        let response = write.send().await;
        self.note(response);
    }

    fn note(&mut self, response: Result<Written, Error>) {
        match response {
            Ok(written) => {
                let status = match written.outcome {
                    Outcome::Applied(_) => Status::Applied,
                    Outcome::ConditionFailed { .. } => Status::ConditionFailed,
                    Outcome::Failed { .. } => Status::Failed,
                };
                self.answers.push((written.pair, status));
                self.unknown = false;
            }
            Err(error) => {
                self.unknown = error.applied() == Applied::Unknown;
                self.not_run = !self.unknown;
            }
        }
    }

    fn shard(&self) -> u32 {
        shard_index(self.key.as_bytes(), SHARDS)
    }
}

/// Clients that write until they are stopped.
struct Load {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    errors: Arc<AtomicU64>,
    running: JoinSet<Vec<Entry>>,
}

impl Load {
    fn start(client: &Client) -> Load {
        let mut load = Load {
            stop: Arc::default(),
            acknowledged: Arc::default(),
            errors: Arc::default(),
            running: JoinSet::new(),
        };
        for number in 0..CLIENTS {
            let namespace = client.new_session().namespace(NAMESPACE);
            let stop = load.stop.clone();
            let acknowledged = load.acknowledged.clone();
            let errors = load.errors.clone();
            load.running.spawn(async move {
                let mut entries = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let id = namespace.session().next_request_id();
                    let mut entry = Entry {
                        key: format!("{number}/{}", id.sequence.0 % KEYS_PER_CLIENT),
                        namespace: namespace.clone(),
                        id,
                        answers: Vec::new(),
                        unknown: false,
                        not_run: false,
                    };
                    entry.send().await;
                    let count = match entry.answers.is_empty() {
                        true => &errors,
                        false => &acknowledged,
                    };
                    count.fetch_add(1, Ordering::Relaxed);
                    entries.push(entry);
                    sleep(PAUSE).await;
                }
                entries
            });
        }
        load
    }

    fn errors(&self) -> u64 {
        self.errors.load(Ordering::Relaxed)
    }

    /// Waits until `count` more requests are acknowledged.
    async fn wait_for_writes(&self, count: u64) {
        let until = self.acknowledged.load(Ordering::Relaxed) + count;
        let polling = Polling::every_ms(10, TIMEOUT);
        while self.acknowledged.load(Ordering::Relaxed) < until {
            pause!(polling, "the writes have stopped");
        }
    }

    async fn stop(mut self) -> Vec<Entry> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Vec::new();
        while let Some(entries) = self.running.join_next().await {
            all.extend(entries.unwrap());
        }
        all
    }
}

/// Retries, under the same id, every request whose outcome is unknown.
async fn settle(entries: &mut [Entry]) {
    for entry in entries.iter_mut().filter(|entry| entry.unknown) {
        entry.send().await;
        assert!(
            !entry.unknown,
            "{} stays unknown in a healthy cluster",
            entry.id
        );
    }
}

/// The cluster's final state.
struct FinalState {
    log: HashMap<RequestId, Vec<(LogPosition, Status)>>,
    /// The earlier positions of requests that a failover undid and that were resubmitted: recorded again, or as a
    /// conflict.
    resubmitted: HashMap<RequestId, Vec<(LogPosition, Status)>>,
    /// Each orphan with the node that keeps it.
    orphans: HashMap<RequestId, Vec<(LogPosition, Status, u64)>>,
    /// Increments in the log, by key.
    increments: BTreeMap<String, i64>,
    counters: BTreeMap<String, i64>,
}

impl FinalState {
    fn of(recorded: Recorded, counters: BTreeMap<String, i64>) -> FinalState {
        let mut held = FinalState {
            log: HashMap::new(),
            resubmitted: HashMap::new(),
            orphans: HashMap::new(),
            increments: BTreeMap::new(),
            counters,
        };
        for record in &recorded.log {
            let Some((id, position, status)) = outcome_of(record) else {
                continue;
            };
            let before = record
                .earlier
                .iter()
                .map(|position| (position_of(position), status));
            held.resubmitted.entry(id).or_default().extend(before);
            if is_conflict(record) {
                continue;
            }
            held.log.entry(id).or_default().push((position, status));
            if status == Status::Applied {
                for change in &record.changes {
                    let key = String::from_utf8(change.key.to_vec()).unwrap();
                    *held.increments.entry(key).or_default() += 1;
                }
            }
        }
        for orphan in &recorded.orphans {
            if let Some((id, position, status)) = orphan.record.as_ref().and_then(outcome_of) {
                let found = held.orphans.entry(id).or_default();
                found.push((position, status, orphan.node));
            }
        }
        held
    }

    fn resubmitted_from(&self, entry: &Entry) -> &[(LogPosition, Status)] {
        self.resubmitted.get(&entry.id).map_or(&[], Vec::as_slice)
    }

    /// Returns whether a failover undid a write that was acknowledged to the client.
    fn was_cut_off(&self, entry: &Entry) -> bool {
        let logged = self.log.get(&entry.id).map_or(&[][..], Vec::as_slice);
        entry
            .answers
            .iter()
            .any(|response| !logged.contains(response))
    }

    fn faults(&self, entries: &[Entry], lost: &BTreeSet<(u32, u64)>) -> Vec<String> {
        let mut faults = Vec::new();
        for entry in entries {
            let logged = self.log.get(&entry.id).map_or(&[][..], Vec::as_slice);
            if logged.len() > 1 {
                faults.push(format!("I8: {} is in the log as {logged:?}", entry.id));
            }
            if entry.not_run && entry.answers.is_empty() && !logged.is_empty() {
                faults.push(format!(
                    "{} ran although its client got an error saying that it did not",
                    entry.id
                ));
            }
            for response in &entry.answers {
                // If a retry after a failover had the same outcome, the orphan added nothing.
                let failed_over = lost.iter().any(|(shard, _)| *shard == entry.shard());
                let same = logged.iter().any(|(position, status)| {
                    *status == response.1 && (failed_over || *position == response.0)
                });
                if same || self.resubmitted_from(entry).contains(response) {
                    continue;
                }
                let orphans = self.orphans.get(&entry.id).into_iter().flatten();
                let kept = orphans
                    .filter(|(position, status, _)| (*position, *status) == *response)
                    .any(|(_, _, node)| lost.contains(&(entry.shard(), *node)));
                if !kept {
                    faults.push(format!(
                        "I7: {} in shard {} was acknowledged as {response:?}; the log has {logged:?}, orphan logs {:?}",
                        entry.id,
                        entry.shard(),
                        self.orphans.get(&entry.id)
                    ));
                }
            }
        }
        if self.counters != self.increments {
            faults.push(format!(
                "I8: the counters are {:?}, the log increments {:?}",
                self.counters, self.increments
            ));
        }
        faults
    }
}

fn outcome_of(record: &LogRecord) -> Option<(RequestId, LogPosition, Status)> {
    let id = request_of(record)?;
    let position = position_of(record.pair.as_ref()?);
    Some((id, position, record.outcome.as_ref()?.status()))
}

fn position_of(position: &understudy_proto::v1::Pair) -> LogPosition {
    LogPosition::new(position.epoch, position.version)
}
