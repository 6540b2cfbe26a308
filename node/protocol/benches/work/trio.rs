//! Three replicas of one shard, driven as nodes would drive them but without real disk writes, so that only the core is
//! measured.
//!
//! A round works as under load: all pending writes, one disk write, the responses, and replication to both secondaries.

use bytes::Bytes;
use understudy_proto::{
    ClientId, Epoch, Incarnation, NamespaceId, NodeId, ProcessId, RequestId, Revision, Sequence,
    ShardId, StoreId,
};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::computed::BuiltIn;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::request::{Op, Request};
use understudy_protocol::shard::effect::{Caller, Context, Effect, Input, Lease, Unbounded, Write};
use understudy_protocol::shard::message::Message;
use understudy_protocol::shard::{Replica, Settings};
use understudy_protocol::testing::{KnownClients, MemoryStore};
use understudy_protocol::time::{Duration, Instant};

const SHARD: ShardId = ShardId(1);
const NAMESPACE: NamespaceId = NamespaceId(1);
/// A round takes about 2 ms, and a node ticks every 10 ms.
pub const ROUNDS_PER_TICK: u64 = 5;
const VALUE: [u8; 256] = [b'v'; 256];

struct AlwaysValid;

impl Lease for AlwaysValid {
    fn holds(&self, _: ShardId, _: Epoch, _: Instant) -> bool {
        true
    }
}

/// One replica with its environment.
struct Member {
    id: ProcessId,
    replica: Replica,
    disk: MemoryStore,
    clients: KnownClients,
    effects: Vec<Effect>,
}

/// The effects of a member's steps that remain to be carried out.
#[derive(Default)]
struct Pending {
    persist: Option<u64>,
    sent: Vec<(NodeId, Message)>,
    answered: usize,
}

impl Member {
    fn new(node: u64, now: Instant) -> Member {
        let id = ProcessId {
            node: NodeId(node),
            store: StoreId(u128::from(node)),
            incarnation: Incarnation(1),
        };
        let settings = Settings {
            interval: Duration::from_millis(100),
            log_bytes: 1 << 40,
            log_age: Duration::from_millis(1 << 40),
            delta_records_min: 1 << 40,
            delta_scans_max: 1,
            buffers_records: true,
            steps: Default::default(),
        };
        let mut disk = MemoryStore::new();
        disk.feature_level = FeatureLevel::KNOWN;
        let saved = disk.open_shard(SHARD).expect("an empty disk opens");
        Member {
            id,
            replica: Replica::open(SHARD, id, saved, settings, now),
            disk,
            clients: KnownClients::default(),
            effects: Vec::new(),
        }
    }

    fn step(&mut self, now: Instant, input: Input, pending: &mut Pending) {
        let context = Context {
            now,
            wall_ms: now.0 / 1_000,
            stored: &self.disk,
            lease: &AlwaysValid,
            clients: &self.clients,
            pace: &Unbounded,
            functions: &BuiltIn,
        };
        self.replica.step(&context, input, &mut self.effects);
        for effect in self.effects.drain(..) {
            match effect {
                Effect::Persist(batch) => pending.persist = Some(batch.number),
                Effect::Send { to, message } => pending.sent.push((to, message)),
                Effect::Reply { response, .. } => {
                    response.expect("a write is answered");
                    pending.answered += 1;
                }
                _ => {}
            }
        }
    }
}

/// A primary and its two secondaries.
pub struct Trio {
    members: Vec<Member>,
    now: Instant,
    sequence: u64,
}

impl Trio {
    pub fn new() -> Trio {
        let now = Instant(1_000_000);
        let members: Vec<Member> = (1..=3).map(|node| Member::new(node, now)).collect();
        let assignment = Assignment {
            revision: Revision(1),
            epoch: Epoch(1),
            primary: Some(members[0].id),
            secondaries: members[1..].iter().map(|m| m.id.copy()).collect(),
            deleted: false,
            children: None,
            is_heir: false,
            ..Assignment::for_deleted(Revision(1))
        };
        let mut trio = Trio {
            members,
            now,
            sequence: 0,
        };
        for member in 0..3 {
            trio.drive(
                member,
                vec![Input::Assignment(Box::new(assignment.clone()))],
            );
        }
        // The secondaries subscribed before the primary served, and retry after a timeout.
        for _ in 0..100 {
            trio.tick();
        }
        trio
    }

    fn tick(&mut self) {
        self.now = Instant(self.now.0 + 10_000);
        for member in 0..3 {
            self.drive(member, vec![Input::Tick]);
        }
    }

    /// Makes `writes` clients put one new object each, and returns the number of responses.
    pub fn round(&mut self, writes: usize) -> usize {
        self.sequence += 1;
        self.now = Instant(self.now.0 + 100);
        let requests = (1..=writes as u128).map(|client| self.put(client));
        let requests = requests.collect();
        let answered = self.drive(0, requests);
        if self.sequence.is_multiple_of(ROUNDS_PER_TICK) {
            self.tick();
        }
        answered
    }

    /// Lets the secondaries write the records that they have buffered.
    pub fn settle(&mut self) {
        self.tick();
        self.tick();
    }

    /// Whether both secondaries have caught up with the primary.
    pub fn is_caught_up(&self) -> bool {
        let end = self.members[0].replica.report().durable;
        let rest = &mut self.members.iter();
        rest.all(|member| member.replica.report().durable == end)
    }

    fn put(&self, client: u128) -> Input {
        let id = RequestId {
            client: ClientId(client),
            sequence: Sequence(self.sequence),
        };
        let key = Bytes::from(format!("key-{client:06}-{:010}", self.sequence));
        let value = Bytes::from_static(&VALUE);
        let answered = Sequence(self.sequence - 1);
        let request = Request::new(
            id,
            NAMESPACE,
            vec![Op::Put { key, value }],
            Vec::new(),
            answered,
        );
        Input::Write(Write {
            caller: Caller(self.sequence),
            request,
            copies: 0,
            deadline: Instant(u64::MAX),
            consent: None,
        })
    }

    /// Steps a member with the inputs, completes its disk write, and delivers its messages recursively. Returns the
    /// number of responses.
    fn drive(&mut self, member: usize, inputs: Vec<Input>) -> usize {
        let mut pending = Pending::default();
        for input in inputs {
            self.members[member].step(self.now, input, &mut pending);
        }
        while let Some(number) = pending.persist.take() {
            self.members[member].step(self.now, Input::Persisted { number }, &mut pending);
        }
        let from = self.members[member].id.node;
        let mut answered = pending.answered;
        for (to, message) in pending.sent {
            let to = to.0 as usize - 1;
            answered += self.drive(to, vec![Input::Message { from, message }]);
        }
        answered
    }
}
