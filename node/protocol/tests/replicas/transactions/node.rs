//! Test fixture: a process with one replica, its disk, its lease and its clocks.

use crate::replicas::process::{process, settings};
use std::collections::VecDeque;
use understudy_proto::limits::RECORD_BYTES_MAX;
use understudy_proto::{Epoch, ProcessId, ShardId};
use understudy_protocol::computed::BuiltIn;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::replicas::{Replicas, StepOutput};
use understudy_protocol::shard::effect::{Context, Effect, Input, Lease, Unbounded};
use understudy_protocol::shard::message::Message;
use understudy_protocol::shard::{Replica, Settings};
use understudy_protocol::store::StoreChange;
use understudy_protocol::testing::{KnownClients, MemoryStore};
use understudy_protocol::time::{ClusterTime, Duration, Instant};
use understudy_protocol::transaction::Layout;

pub const LAYOUT: Layout = Layout {
    first: ShardId(20),
    shards: 3,
};

/// Returns the time on the managers' clock.
pub fn cluster_ms(now: Instant) -> u64 {
    1_700_000_000_000 + now.0 / 1_000
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum State {
    Up,
    /// Messages from the shard's other replica stay in the inbox.
    CutOff,
    /// The node gets no ticks either.
    Down,
}

pub struct Environment {
    pub store: MemoryStore,
    pub has_lease: bool,
    /// The error of the wall clock.
    pub skew_ms: i64,
    pub has_cluster_time: bool,
}

impl Lease for Environment {
    fn holds(&self, _: ShardId, _: Epoch, _: Instant) -> bool {
        self.has_lease
    }

    fn cluster_time(&self, now: Instant) -> Option<ClusterTime> {
        self.has_cluster_time
            .then(|| ClusterTime::exactly(cluster_ms(now)))
    }
}

impl Environment {
    pub fn context<'a>(&'a self, now: Instant, clients: &'a KnownClients) -> Context<'a> {
        Context {
            now,
            wall_ms: cluster_ms(now).saturating_add_signed(self.skew_ms),
            stored: &self.store,
            lease: self,
            clients,
            pace: &Unbounded,
            functions: &BuiltIn,
        }
    }
}

pub struct Node {
    pub id: ProcessId,
    pub shard: ShardId,
    pub copies: Replicas,
    pub env: Environment,
    pub state: State,
    pub inbox: VecDeque<Message>,
    /// The size of the largest record on the disk.
    pub record_bytes_max: usize,
}

impl Node {
    pub fn new(number: u64, shard: ShardId, now: Instant) -> Node {
        let settings = Settings {
            log_bytes: 1 << 40,
            log_age: Duration::from_millis(1 << 40),
            delta_records_min: u64::MAX,
            ..settings()
        };
        let mut store = MemoryStore::new();
        store.feature_level = FeatureLevel::KNOWN;
        let id = process(number, 1);
        let mut copies = Replicas::new(id, settings);
        copies.open(shard, store.open_shard(shard).unwrap(), now);
        Node {
            id,
            shard,
            copies,
            env: Environment {
                store,
                has_lease: true,
                skew_ms: 0,
                has_cluster_time: true,
            },
            state: State::Up,
            inbox: VecDeque::new(),
            record_bytes_max: 0,
        }
    }

    pub fn replica(&self) -> &Replica {
        self.copies.get(self.shard).unwrap()
    }

    /// Steps the replica, and makes its batches durable at once. Returns the other effects.
    pub fn step(&mut self, now: Instant, clients: &KnownClients, input: Input) -> Vec<Effect> {
        let (mut next, mut effects) = (Some(input), Vec::new());
        while let Some(input) = next.take() {
            let (context, mut out) = (self.env.context(now, clients), StepOutput::default());
            self.copies.step(&context, self.shard, input, &mut out);
            for effect in out.effects {
                let Effect::Persist(batch) = effect else {
                    effects.push(effect);
                    continue;
                };
                for change in batch.expanded().iter() {
                    if let StoreChange::AppendRecord { record, .. } = change {
                        self.record_bytes_max = self.record_bytes_max.max(record.bytes.len());
                    }
                }
                assert!(self.record_bytes_max <= RECORD_BYTES_MAX);
                let number = batch.number;
                self.env.store.write(batch).unwrap();
                self.env.store.sync();
                next = Some(Input::Persisted { number });
            }
        }
        effects
    }
}
