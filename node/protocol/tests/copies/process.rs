//! A process with copies and a disk, and the rows and requests that the tests give it.

use std::collections::VecDeque;
use understudy_proto::{
    ClientId, CopyId, Epoch, Incarnation, LogPosition, NamespaceId, NodeId, ProcessId, RequestId,
    Revision, Sequence, ShardId, StoreId,
};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::computed::BuiltIn;
use understudy_protocol::copies::{Copies, Notice, StepOutput};
use understudy_protocol::record::sent::SentRecord;
use understudy_protocol::request::{Op, Request};
use understudy_protocol::shard::Settings;
use understudy_protocol::shard::effect::{
    self, Bulk, Caller, Context, Effect, InTransit, Input, Lease, Pace,
};
use understudy_protocol::shard::message::{Message, Subscribe};
use understudy_protocol::store::Stored;
use understudy_protocol::testing::{KnownClients, LimitedLink, MemoryStore};
use understudy_protocol::time::{Duration, Instant};

pub const SHARD: ShardId = ShardId(7);

/// A lease that always holds.
struct Always {
    sends_beacons: bool,
}

impl Lease for Always {
    fn holds(&self, _: ShardId, _: Epoch, _: Instant) -> bool {
        true
    }

    fn beacon(&self, _: Instant) -> Option<Duration> {
        self.sends_beacons.then_some(Duration::from_millis(1_000))
    }
}

/// Only the link limits what is sent.
struct LinkPace<'a>(Option<&'a LimitedLink>);

impl Pace for LinkPace<'_> {
    fn may_copy(&self, _: Instant) -> bool {
        true
    }

    fn copied(&self, _: u64, _: Instant) {}

    fn has_room(&self, _: NodeId, bulk: Bulk) -> bool {
        self.0.is_none_or(|link| link.queue.has_room(bulk))
    }

    fn in_transit(&self, _: NodeId, shard: ShardId) -> Option<InTransit> {
        self.0?.queue.in_transit(shard)
    }
}

/// A process with its disk, on which all is durable at once.
pub struct Process {
    pub copies: Copies,
    pub store: MemoryStore,
    pub now: Instant,
    pub batches: usize,
    pub clients: KnownClients,
    /// Records that were sent, of any form.
    pub sent: Vec<SentRecord>,
    pub pulses: usize,
    /// Of the newest subscription.
    pub stream: u64,
    /// All that was sent, and to whom, until somebody takes it.
    pub outbox: VecDeque<(NodeId, ShardId, Message)>,
    /// The link to its only peer. If there is one, it gets all messages in place of the outbox, and pulses have beacons.
    pub link: Option<LimitedLink>,
    /// What came of its ticks.
    pub notices: Vec<Notice>,
}

pub fn process(node: u64, incarnation: u64) -> ProcessId {
    ProcessId {
        node: NodeId(node),
        store: StoreId(u128::from(node)),
        incarnation: Incarnation(incarnation),
    }
}

pub fn row(revision: u64, epoch: u64, primary: ProcessId, secondaries: &[CopyId]) -> Assignment {
    Assignment {
        revision: Revision(revision),
        epoch: Epoch(epoch),
        primary: Some(primary),
        secondaries: secondaries.to_vec(),
        joining: Vec::new(),
        leaving: Vec::new(),
        oldest_open_cut: None,
        open_cut_lists_me: false,
        in_sync: None,
        witnesses: Default::default(),
        forced: None,
        deleted: false,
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
        Process {
            copies: Copies::new(id, settings),
            store: MemoryStore::new(),
            now: Instant(1_000_000),
            batches: 0,
            clients: KnownClients::default(),
            sent: Vec::new(),
            pulses: 0,
            stream: 0,
            outbox: VecDeque::new(),
            link: None,
            notices: Vec::new(),
        }
    }

    pub fn assign(&mut self, row: Assignment) -> Vec<Notice> {
        self.assign_of(SHARD, row)
    }

    pub fn assign_of(&mut self, shard: ShardId, row: Assignment) -> Vec<Notice> {
        if self.copies.lacks(shard, &row) {
            let saved = self.store.open_shard(shard).unwrap();
            self.copies.open(shard, saved, self.now);
        }
        self.step_of(shard, Input::Assignment(row))
    }

    pub fn step(&mut self, input: Input) -> Vec<Notice> {
        self.step_of(SHARD, input)
    }

    pub fn step_of(&mut self, shard: ShardId, input: Input) -> Vec<Notice> {
        let context = Context {
            now: self.now,
            wall_ms: 0,
            stored: &self.store,
            lease: &Always {
                sends_beacons: self.link.is_some(),
            },
            clients: &self.clients,
            pace: &LinkPace(self.link.as_ref()),
            functions: &BuiltIn,
        };
        let mut out = StepOutput::default();
        self.copies.step(&context, shard, input, &mut out);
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
            } else if let Effect::Persist(batch) = effect {
                let number = batch.number;
                self.batches += 1;
                self.store.write(batch).unwrap();
                self.store.sync();
                notices.extend(self.step_of(shard, Input::Persisted { number }));
            }
        }
        notices
    }

    /// Lets a second pass as a thread does. The ticks that copies wanted in it.
    pub fn pass_a_second(&mut self) -> usize {
        (0..100).map(|_| self.pass_10_ms()).sum()
    }

    pub fn pass_10_ms(&mut self) -> usize {
        self.now = self.now + Duration::from_millis(10);
        self.tick()
    }

    /// Lets a shorter time pass. Ticks still come every 10 ms.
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

    pub fn reported(&mut self) -> Vec<bool> {
        let mut notices = Vec::new();
        self.copies.reports(&mut notices);
        let present = |notice: &Notice| match notice {
            Notice::Report(report) => Some(report.present),
            _ => None,
        };
        notices.iter().filter_map(present).collect()
    }

    /// A request of the same client each time.
    pub fn write(&mut self, shard: ShardId, sequence: u64, ops: Vec<Op>) {
        let id = RequestId {
            client: ClientId(9),
            sequence: Sequence(sequence),
        };
        let request = Request::new(id, NamespaceId(1), ops, vec![], Sequence(0));
        self.step_of(
            shard,
            Input::Write(effect::Write {
                caller: Caller(sequence),
                request,
                copies: 0,
                deadline: self.now + Duration::from_millis(8_000),
                consent: None,
            }),
        );
    }

    /// A copy whose log ends with the epoch's start subscribes.
    pub fn subscribe(&mut self, shard: ShardId, copy: CopyId, stream: u64, delta: bool) {
        let start = LogPosition::new(4, 1);
        let generation = self.copies.get(shard).unwrap().log_view().generation;
        let record = self.store.record(shard, generation, start.version);
        let message = Message::Subscribe(Subscribe {
            epoch: Epoch(4),
            stream,
            copy,
            position: start,
            checksum: record.unwrap().unwrap().checksum,
            epoch_starts: vec![start],
            credit: 500_000,
            copying: None,
            base: LogPosition::ZERO,
            delta_since: delta.then_some(start),
            whole: false,
            waits_for_held_back: true,
        });
        let from = copy.node;
        self.step_of(shard, Input::Message { from, message });
    }
}

pub fn put(value: usize) -> Op {
    Op::Put {
        key: "k".into(),
        value: vec![b'v'; value].into(),
    }
}
