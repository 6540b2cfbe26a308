//! Test fixture: a process with replicas and an in-memory disk, and builders for assignments and requests.

use std::cell::RefCell;
use std::collections::VecDeque;
use understudy_proto::{
    ClientId, Epoch, Incarnation, LogPosition, NamespaceId, NodeId, ProcessId, ReplicaId,
    RequestId, Revision, Sequence, ShardId, StoreId,
};
use understudy_protocol::assignment::{Assignment, InSyncSet};
use understudy_protocol::computed::BuiltIn;
use understudy_protocol::expiry_pace::ExpiryPace;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::record::replication_format::SentRecord;
use understudy_protocol::replicas::{Notice, Replicas, StepOutput};
use understudy_protocol::request::{Op, Request};
use understudy_protocol::shard::Settings;
use understudy_protocol::shard::effect::{
    self, Bulk, Caller, Context, Effect, InTransit, Input, Lease, Pace,
};
use understudy_protocol::shard::message::{Message, Subscribe};
use understudy_protocol::store::{StoreChange, Stored};
use understudy_protocol::testing::{KnownClients, LimitedLink, MemoryStore};
use understudy_protocol::time::{ClusterTime, Duration, Instant};

pub const SHARD: ShardId = ShardId(7);

/// A lease that always holds.
struct AlwaysLease {
    sends_beacons: bool,
    time_ms: u64,
}

impl Lease for AlwaysLease {
    fn holds(&self, _: ShardId, _: Epoch, _: Instant) -> bool {
        true
    }

    fn cluster_time(&self, _: Instant) -> Option<ClusterTime> {
        Some(ClusterTime::exactly(self.time_ms))
    }

    fn beacon_lease(&self, _: Instant) -> Option<Duration> {
        self.sends_beacons.then_some(Duration::from_millis(1_000))
    }
}

/// A `Pace` in which only the link limits sending, and the memory if the process is short of it.
struct LinkPace<'a> {
    link: Option<&'a LimitedLink>,
    is_short_of_memory: bool,
    is_writer_full: bool,
    is_copy_rate_reached: bool,
    expiry: &'a RefCell<ExpiryPace>,
    last_request: Instant,
}

impl Pace for LinkPace<'_> {
    fn may_send_chunk(&self, _: Instant) -> bool {
        !self.is_copy_rate_reached
    }

    fn on_chunk_sent(&self, _: u64, _: Instant) {}

    fn book_expiries(&self, objects: usize, now: Instant) -> Instant {
        self.expiry
            .borrow_mut()
            .book(objects, now, self.last_request)
    }

    fn has_capacity(&self, _: NodeId, bulk: Bulk) -> bool {
        self.link.is_none_or(|link| link.queue.has_room(bulk))
    }

    fn is_queue_full(&self, _: NodeId) -> bool {
        self.is_short_of_memory
    }

    fn is_writer_full(&self) -> bool {
        self.is_writer_full
    }

    fn cached_log_bytes(&self) -> u64 {
        if self.is_short_of_memory { 0 } else { u64::MAX }
    }

    fn in_transit(&self, _: NodeId, shard: ShardId) -> Option<InTransit> {
        self.link?.queue.in_transit(shard)
    }
}

/// A process with a disk on which every write is durable at once.
pub struct Process {
    pub copies: Replicas,
    pub store: MemoryStore,
    pub now: Instant,
    pub wall_ms: u64,
    /// Whether the send queues count as full, and no durable record is cached.
    pub is_short_of_memory: bool,
    pub is_writer_full: bool,
    pub is_copy_rate_reached: bool,
    /// The largest size of the objects that one step wrote.
    pub step_bytes_max: usize,
    pub sends_beacons: bool,
    /// Whether batches are dropped instead of written.
    pub is_disk_stalled: bool,
    expiry_pace: RefCell<ExpiryPace>,
    /// The time of the last request to which expiry yields.
    pub last_request: Instant,
    /// The number of objects in each record that deleted due objects.
    pub expired: Vec<(ShardId, usize)>,
    /// The number of batches written to the store.
    pub batches: usize,
    pub clients: KnownClients,
    /// Records that were sent, of any form.
    pub sent: Vec<SentRecord>,
    pub pulses: usize,
    /// The number of reads that were served.
    pub reads: usize,
    /// The stream number of the newest subscription.
    pub stream: u64,
    /// All sent messages with their destinations, until the test takes them.
    pub outbox: VecDeque<(NodeId, ShardId, Message)>,
    /// The link to the only peer. If set, it gets all messages instead of the outbox, and replication heartbeats
    /// (pulses) carry lease requests (beacons).
    pub link: Option<LimitedLink>,
    /// The notices that ticks produced.
    pub notices: Vec<Notice>,
    /// The response to the last write.
    pub reply: Option<Result<effect::WriteResponse, understudy_proto::failure::Failure>>,
}

pub fn process(node: u64, incarnation: u64) -> ProcessId {
    ProcessId {
        node: NodeId(node),
        store: StoreId(u128::from(node)),
        incarnation: Incarnation(incarnation),
    }
}

pub fn assignment(
    revision: u64,
    epoch: u64,
    primary: ProcessId,
    secondaries: &[ReplicaId],
) -> Assignment {
    Assignment {
        revision: Revision(revision),
        epoch: Epoch(epoch),
        primary: Some(primary),
        secondaries: secondaries.to_vec(),
        joining: Vec::new(),
        leaving: Vec::new(),
        oldest_open_cut: None,
        own_cuts: Vec::new(),
        in_sync: None,
        witnesses: Default::default(),
        forced: None,
        deleted: false,
        children: None,
        is_heir: false,
    }
}

/// Returns the set of the primary and all secondaries, of which one is enough.
pub fn in_sync_set(row: &Assignment) -> InSyncSet {
    let primary = row.primary.map(|it| it.copy());
    InSyncSet {
        members: row.secondaries.iter().copied().chain(primary).collect(),
        eligible: Default::default(),
        min: 1,
    }
}

pub fn settings() -> Settings {
    Settings {
        interval: Duration::from_millis(100),
        log_bytes: 1 << 20,
        delta_records_min: 2,
        delta_scans_max: 1,
        buffers_records: false,
        steps: Default::default(),
        log_age: Duration::from_millis(1_000),
    }
}

impl Process {
    pub fn new(id: ProcessId) -> Process {
        Process::with(id, settings())
    }

    pub fn with(id: ProcessId, settings: Settings) -> Process {
        let mut store = MemoryStore::new();
        store.feature_level = FeatureLevel::KNOWN;
        Process {
            copies: Replicas::new(id, settings),
            store,
            now: Instant(1_000_000),
            wall_ms: 0,
            is_short_of_memory: false,
            is_writer_full: false,
            is_copy_rate_reached: false,
            step_bytes_max: 0,
            sends_beacons: false,
            is_disk_stalled: false,
            expiry_pace: RefCell::default(),
            last_request: Instant::ZERO,
            expired: Vec::new(),
            batches: 0,
            clients: KnownClients::default(),
            sent: Vec::new(),
            pulses: 0,
            reads: 0,
            stream: 0,
            outbox: VecDeque::new(),
            link: None,
            notices: Vec::new(),
            reply: None,
        }
    }

    pub fn assign(&mut self, assignment: Assignment) -> Vec<Notice> {
        self.assign_of(SHARD, assignment)
    }

    pub fn assign_of(&mut self, shard: ShardId, assignment: Assignment) -> Vec<Notice> {
        if self.copies.must_open(shard, &assignment) {
            let saved = self.store.open_shard(shard).unwrap();
            self.copies.open(shard, saved, self.now);
        }
        self.step_of(shard, Input::Assignment(Box::new(assignment)))
    }

    pub fn step(&mut self, input: Input) -> Vec<Notice> {
        self.step_of(SHARD, input)
    }

    pub fn step_of(&mut self, shard: ShardId, input: Input) -> Vec<Notice> {
        let context = Context {
            now: self.now,
            wall_ms: self.wall_ms,
            stored: &self.store,
            lease: &AlwaysLease {
                sends_beacons: self.sends_beacons || self.link.is_some(),
                time_ms: self.wall_ms,
            },
            clients: &self.clients,
            pace: &LinkPace {
                link: self.link.as_ref(),
                is_short_of_memory: self.is_short_of_memory,
                is_writer_full: self.is_writer_full,
                is_copy_rate_reached: self.is_copy_rate_reached,
                expiry: &self.expiry_pace,
                last_request: self.last_request,
            },
            functions: &BuiltIn,
        };
        let mut out = StepOutput::default();
        self.copies.step(&context, shard, input, &mut out);
        let step_bytes = out.effects.iter().map(object_bytes).sum();
        self.step_bytes_max = self.step_bytes_max.max(step_bytes);
        let mut notices = out.notices;
        for effect in out.effects {
            if let Effect::Send { to, message } = effect {
                match &message {
                    Message::Records(records) => self.sent.extend(records.records.clone()),
                    Message::Pulse(_) => self.pulses += 1,
                    Message::Subscribe(subscribe) => self.stream = subscribe.stream,
                    _ => {}
                }
                match &mut self.link {
                    Some(link) => link.send(shard, message),
                    None => self.outbox.push_back((to, shard, message)),
                }
            } else if let Effect::Reply { response, .. } = effect {
                self.reply = Some(response);
            } else if let Effect::Read {
                response: Ok(_), ..
            } = effect
            {
                self.reads += 1;
            } else if let Effect::Expired(objects) = effect {
                self.expired.push((shard, objects));
            } else if let Effect::Persist(batch) = effect
                && !self.is_disk_stalled
            {
                let number = batch.number;
                self.batches += 1;
                self.store.write(batch).unwrap();
                self.store.sync();
                notices.extend(self.step_of(shard, Input::Persisted { number }));
            }
        }
        notices
    }

    /// Passes the sent messages to another process. `from` is this process's node.
    pub fn deliver(&mut self, from: NodeId, to: &mut Process) {
        for (_, shard, message) in self.outbox.drain(..) {
            to.step_of(shard, Input::Message { from, message });
        }
    }

    /// Advances time by a second, as a data thread would. Returns the number of ticks that were due.
    pub fn pass_a_second(&mut self) -> usize {
        (0..100).map(|_| self.pass_10_ms()).sum()
    }

    pub fn pass_10_ms(&mut self) -> usize {
        self.now = self.now + Duration::from_millis(10);
        self.tick()
    }

    /// Advances time by less than a tick. Ticks still come every 10 ms.
    pub fn pass(&mut self, time: Duration) {
        let next_tick = self.now.next_beat(Duration::from_millis(10));
        self.now = self.now + time;
        if self.now >= next_tick {
            self.tick();
        }
    }

    fn tick(&mut self) -> usize {
        let due = self.copies.take_due(self.now);
        for shard in &due {
            let notices = self.step_of(*shard, Input::Tick);
            self.notices.extend(notices);
        }
        due.len()
    }

    pub fn log_bytes(&self, shard: ShardId) -> u64 {
        let generation = self.copies.get(shard).unwrap().log_view().generation;
        let records = self.store.records(shard, generation, 1.into(), usize::MAX);
        let sizes = records.unwrap().into_iter().map(|r| r.bytes.len() as u64);
        sizes.sum()
    }

    /// Takes the pending replica reports, and returns for each whether the replica is present.
    pub fn reported(&mut self) -> Vec<bool> {
        let mut notices = Vec::new();
        self.copies.take_reports(&mut notices);
        let present = |notice: &Notice| match notice {
            Notice::Report(report) => Some(report.present),
            _ => None,
        };
        notices.iter().filter_map(present).collect()
    }

    /// Submits a write. All writes come from the same client.
    pub fn write(&mut self, shard: ShardId, sequence: u64, ops: Vec<Op>) {
        let id = RequestId {
            client: ClientId(9),
            sequence: Sequence(sequence),
        };
        let request = Request::new(id, NamespaceId(1), ops, vec![], Sequence(0));
        self.submit(shard, request);
    }

    pub fn submit(&mut self, shard: ShardId, request: Request) {
        self.step_of(
            shard,
            Input::Write(effect::Write {
                caller: Caller(request.id.sequence.0),
                request,
                copies: 0,
                deadline: self.now + Duration::from_millis(8_000),
                consent: None,
            }),
        );
    }

    /// Subscribes a replica whose log ends with the epoch-start record.
    pub fn subscribe(&mut self, shard: ShardId, replica: ReplicaId, stream: u64, delta: bool) {
        let start = LogPosition::new(4, 1);
        let generation = self.copies.get(shard).unwrap().log_view().generation;
        let record = self.store.record(shard, generation, start.version);
        let message = Message::Subscribe(Box::new(Subscribe {
            epoch: Epoch(4),
            stream,
            copy: replica,
            position: start,
            checksum: record.unwrap().unwrap().checksum,
            epoch_starts: vec![start],
            credit: 500_000,
            copying: None,
            base: LogPosition::ZERO,
            delta_since: delta.then_some(start),
            whole: false,
            knows_flow_control: true,
        }));
        let from = replica.node;
        self.step_of(shard, Input::Message { from, message });
    }
}

fn object_bytes(effect: &Effect) -> usize {
    let Effect::Persist(batch) = effect else {
        return 0;
    };
    let sizes = batch.changes.iter().map(|change| match change {
        StoreChange::PutObject { object, .. } => object.as_ref().map_or(0, |it| it.size()),
        _ => 0,
    });
    sizes.sum()
}

pub fn put(value: usize) -> Op {
    Op::Put {
        key: "k".into(),
        value: vec![b'v'; value].into(),
    }
}
