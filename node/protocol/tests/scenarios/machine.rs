//! One machine of a scenario: a disk whose syncs the scenario controls, and the process on it, if one runs.

use bytes::Bytes;
use std::cell::RefCell;
use std::collections::VecDeque;
use understudy_proto::failure::Failure;
use understudy_proto::{
    Epoch, Incarnation, NodeId, ProcessId, ReplicaId, RequestId, ShardId, StoreId,
};
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::pace::SnapshotPace;
use understudy_protocol::shard::effect::{Context, Effect, Input, Lease};
use understudy_protocol::shard::{ReadLevel, Replica, Settings, ShardReadResponse};
use understudy_protocol::store::Batch;
use understudy_protocol::testing::{KnownClients, MemoryStore, TestFunctions};
use understudy_protocol::time::{ClusterTime, Duration, Instant};

/// The only shard in any scenario.
pub const SHARD: ShardId = ShardId(1);

/// The wall-clock time at which every scenario begins (2026-01-01). Only the age of logs depends on it.
const WALL_MS: u64 = 1_767_225_600_000;

const CLUSTER_MS: u64 = 10_000;

pub struct Machine {
    pub node: NodeId,
    pub store: MemoryStore,
    pub replica: Option<Replica>,
    incarnation: u64,
    /// Batches that are written but not yet durable, oldest first.
    pub unsynced: VecDeque<Batch>,
    /// The number of the newest durable batch that has not been reported to the replica.
    pub unreported: Option<u64>,
    pub lease: GrantedLease,
    /// The process's view of client sessions and of the namespace's settings.
    pub clients: KnownClients,
    /// The rate limit for sending snapshots.
    pub pace: RefCell<SnapshotPace>,
}

/// The lease that the scenario gave this process.
#[derive(Default)]
pub struct GrantedLease {
    pub epoch: Option<Epoch>,
    pub until: Option<Instant>,
    /// The duration in this process's lease requests (beacons). With `None`, it neither sends nor responds to them.
    pub beacon: Option<Duration>,
    pub clock: KnownClock,
}

/// The process's reading of the managers' clock, which shows `CLUSTER_MS` when a scenario begins.
#[derive(Default)]
pub struct KnownClock {
    pub is_unknown: bool,
    /// The distance of the earliest and the latest bound from the true time.
    pub behind_ms: u64,
    pub ahead_ms: u64,
}

impl Lease for GrantedLease {
    fn holds(&self, _: ShardId, epoch: Epoch, now: Instant) -> bool {
        self.epoch == Some(epoch) && self.until.is_none_or(|until| now < until)
    }

    fn beacon_lease(&self, _: Instant) -> Option<Duration> {
        self.beacon
    }

    fn cluster_time(&self, now: Instant) -> Option<ClusterTime> {
        let ms = CLUSTER_MS + now.0 / 1_000;
        (!self.clock.is_unknown).then_some(ClusterTime {
            earliest_ms: ms - self.clock.behind_ms,
            latest_ms: ms + self.clock.ahead_ms,
        })
    }
}

impl Machine {
    /// Returns the generation of the replica's live contents.
    pub fn generation(&self) -> Result<u32, String> {
        let replica = self
            .replica
            .as_ref()
            .ok_or_else(|| format!("n{} does not run", self.node))?;
        Ok(replica.log_view().generation)
    }

    pub fn new(node: NodeId) -> Machine {
        Machine {
            node,
            store: MemoryStore::new(),
            replica: None,
            incarnation: 0,
            unsynced: VecDeque::new(),
            unreported: None,
            lease: GrantedLease::default(),
            clients: KnownClients::default(),
            pace: RefCell::new(SnapshotPace::new(0, Instant::ZERO)),
        }
    }

    pub fn copy(&self) -> ReplicaId {
        self.process().copy()
    }

    /// The process that runs, or ran last.
    pub fn process(&self) -> ProcessId {
        ProcessId {
            node: self.node,
            store: StoreId(u128::from(self.node.0)),
            incarnation: Incarnation(self.incarnation),
        }
    }

    pub fn start(&mut self, settings: Settings, now: Instant) -> Result<(), String> {
        if self.replica.is_some() {
            return Err(format!("n{} runs", self.node));
        }
        self.incarnation += 1;
        let saved = self
            .store
            .open_shard(SHARD)
            .map_err(|error| error.to_string())?;
        self.replica = Some(Replica::open(SHARD, self.process(), saved, settings, now));
        Ok(())
    }

    /// Kills the process, and discards all batches that are not durable.
    pub fn crash(&mut self) {
        self.replica = None;
        self.lease = GrantedLease::default();
        self.unreported = None;
        self.unsynced.clear();
        self.store.crash(0);
    }

    /// The oldest unsynced batch becomes durable.
    pub fn sync_one(&mut self) -> Option<Batch> {
        let batch = self.unsynced.pop_front()?;
        self.store.sync_upto(1);
        self.unreported = Some(batch.number);
        Some(batch)
    }

    pub fn step(&mut self, now: Instant, input: Input) -> Result<Vec<Effect>, String> {
        let mut effects = Vec::new();
        let context = context(now, &self.store, &self.lease, &self.clients, &self.pace);
        let down = || format!("n{} is down", self.node);
        self.replica
            .as_mut()
            .ok_or_else(down)?
            .step(&context, input, &mut effects);
        Ok(effects)
    }

    pub fn read(
        &self,
        now: Instant,
        keys: &[Bytes],
        level: ReadLevel,
    ) -> Result<Result<ShardReadResponse, Failure>, String> {
        let context = context(now, &self.store, &self.lease, &self.clients, &self.pace);
        let down = || format!("n{} is down", self.node);
        Ok(self
            .replica
            .as_ref()
            .ok_or_else(down)?
            .read(&context, keys, level))
    }

    pub fn has_due_object(&self, now: Instant, response: &ShardReadResponse) -> bool {
        let context = context(now, &self.store, &self.lease, &self.clients, &self.pace);
        self.replica
            .as_ref()
            .is_some_and(|it| it.has_due_object(&context, response))
    }

    /// Returns an upper bound on the replica's staleness, or `None` if that is unknown.
    pub fn age(&self, now: Instant) -> Option<Duration> {
        let context = context(now, &self.store, &self.lease, &self.clients, &self.pace);
        self.replica.as_ref()?.age(&context)
    }

    /// Looks up a request's outcome. Returns its dedup entry, and whether a missing entry may have expired.
    pub fn find(&self, now: Instant, id: RequestId) -> Result<(Option<DedupEntry>, bool), String> {
        let context = context(now, &self.store, &self.lease, &self.clients, &self.pace);
        let down = || format!("n{} is down", self.node);
        let replica = self.replica.as_ref().ok_or_else(down)?;
        let entry = replica.durable_dedup(&context, id);
        let result = entry.and_then(|entry| Ok((entry, replica.may_have_expired(&context, id)?)));
        result.map_err(|error| error.to_string())
    }

    /// Returns the epoch in which the replica is primary, if it holds a lease for that epoch.
    pub fn leased_epoch(&self, now: Instant) -> Option<Epoch> {
        let replica = self.replica.as_ref()?;
        let epoch = replica.primary_epoch()?;
        let has_lease = self.lease.holds(SHARD, epoch, now) || replica.has_witness_lease(now);
        has_lease.then_some(epoch)
    }
}

fn context<'a>(
    now: Instant,
    store: &'a MemoryStore,
    lease: &'a GrantedLease,
    clients: &'a KnownClients,
    pace: &'a RefCell<SnapshotPace>,
) -> Context<'a> {
    Context {
        now,
        wall_ms: WALL_MS + now.0 / 1_000,
        stored: store,
        lease,
        clients,
        pace,
        functions: &TestFunctions,
    }
}
