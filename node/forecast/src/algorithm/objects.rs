//! The objects in the stores of Understudy's own replicas.
//!
//! A log record includes the value that it replaces. So the objects exist before the load starts: otherwise a long run
//! would send more bytes per update than a short one. To bound the time and memory for that, the objects of a large data
//! set share keys. With transactions across shards they do not, because they would then share locks too.

use super::product::shard_id;
use crate::ids::Shard;
use crate::scenario::Load;
use crate::transaction::Transaction;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence};
use understudy_protocol::object::{LastWrite, Object, Value};
use understudy_protocol::request::{Op, Precondition};
use understudy_protocol::store::{Batch, Meta, StoreChange};

/// The number and the total size of the objects beyond which they share keys.
const KEYS_MAX: u64 = 100_000;
const BYTES_MAX: u64 = 32 << 20;
/// Very many shards or operations need more keys. Objects beyond this size are created by their first write.
const INITIAL_BYTES_MAX: u64 = 128 << 20;

/// The first value of a counter, and the amount of a transfer.
const BALANCE: i64 = 1_000_000;
const AMOUNT: i64 = 100;

#[derive(Debug)]
pub struct Objects {
    /// The number of keys. Key `k` belongs to the shard `k % shards`, and ends with `k` in four bytes.
    keys: usize,
    /// The prefix of each shard's keys. The replicas hash keys only for transactions across shards, so it is otherwise empty.
    tags: Vec<String>,
    /// `None` if the objects are counters.
    value: Option<Bytes>,
    /// The number of keys that exist at the start.
    initial: usize,
}

impl Objects {
    pub fn new(load: &Load) -> Objects {
        let size = load.value_bytes.max(1);
        let wanted = (BYTES_MAX / size).min(KEYS_MAX);
        // The operations of one transaction should rarely share a key.
        let per_shard = (wanted / load.shards).max(8 * load.operations - 7);
        let shared = load.objects.min(per_shard * load.shards);
        let (keys, tags) = match load.spans_shards() {
            true => (load.objects, tags(load.shards as u32)),
            false => (shared, vec![String::new(); load.shards as usize]),
        };
        Objects {
            keys: keys as usize,
            tags,
            value: (!load.counters).then(|| vec![b'v'; load.value_bytes as usize].into()),
            initial: match load.updates() > 0.0 {
                true => shared.min(INITIAL_BYTES_MAX / size) as usize,
                false => 0,
            },
        }
    }

    pub fn key(&self, object: u32) -> Bytes {
        let number = object as usize % self.keys;
        let tag = self.tags[number % self.tags.len()].as_bytes();
        [tag, &(number as u32).to_be_bytes()].concat().into()
    }

    /// Returns the first object with this key.
    pub fn object(key: &[u8]) -> u32 {
        u32::from_be_bytes(*key.last_chunk().expect("a key ends with its number"))
    }

    /// Returns the operations and the conditions of an update.
    pub fn content(&self, transaction: &Transaction) -> (Vec<Op>, Vec<Precondition>) {
        let mut conditions = Vec::new();
        let ops = transaction.operations.iter().map(|operation| {
            let (key, name) = (self.key(operation.object), Bytes::new());
            match (operation.writes, self.value.clone()) {
                (false, _) => Op::Get { key },
                (true, Some(value)) => Op::Put { key, value },
                (true, None) => {
                    let is_source = conditions.is_empty();
                    if is_source {
                        // The condition always holds, so that the load does not change during a run.
                        conditions.push(Precondition::AtLeast {
                            key: key.clone(),
                            name: name.clone(),
                            bound: i64::MIN,
                        });
                    }
                    Op::Add {
                        key,
                        name,
                        delta: if is_source { -AMOUNT } else { AMOUNT },
                        no_result: false,
                    }
                }
            }
        });
        (ops.collect(), conditions)
    }

    /// Returns the batch that creates the shard's objects in an empty store.
    pub fn initial(&self, shard: Shard) -> Batch {
        let last = LastWrite {
            pair: LogPosition::ZERO,
            request: RequestId {
                client: ClientId(0),
                sequence: Sequence(0),
            },
        };
        let mut object = Object::plain(self.value.clone().unwrap_or_default(), last);
        if self.value.is_none() {
            object.components[0].value = Value::Counter(BALANCE);
        }
        let put = |number: usize| StoreChange::PutObject {
            generation: 0,
            key: self.key(number as u32),
            object: Some(object.clone()),
        };
        let puts = (shard.0..self.initial).step_by(self.tags.len()).map(put);
        let meta = StoreChange::PutMeta(Box::new(Meta::empty()));
        Batch {
            shard: shard_id(shard),
            number: 1,
            changes: puts.chain([meta]).collect(),
        }
    }
}

/// Returns, for each shard, a tag that puts a key into that shard.
fn tags(shards: u32) -> Vec<String> {
    let mut found = BTreeMap::new();
    let mut candidates = (0..).map(|number: u64| format!("{{{number}}}"));
    while found.len() < shards as usize {
        let tag = candidates.next().expect("the numbers do not end");
        let shard = shard_index(tag.as_bytes(), shards);
        found.entry(shard).or_insert(tag);
    }
    found.into_values().collect()
}
