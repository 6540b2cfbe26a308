//! Builds the keys and requests of the tests.
//!
//! Tests name keys like `b1`. The last character is the index of the shard, and keys sort like their names.

use super::node::LAYOUT;
use bytes::Bytes;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::{ClientId, NamespaceId, RequestId, Sequence};
use understudy_protocol::outcome::{OpResult, Outcome};
use understudy_protocol::request::{Op, Precondition, Request};

pub const NAMESPACE: NamespaceId = NamespaceId(1);

pub fn shard_of(name: &str) -> u32 {
    name[name.len() - 1..].parse().unwrap()
}

/// Returns the name, followed by a tag that puts the key into its shard.
pub fn key(name: &str) -> Bytes {
    let mut keys = (0..100).map(|tag| Bytes::from(format!("{name}{{{tag}}}")));
    keys.find(|key| shard_index(key, LAYOUT.shards) == shard_of(name))
        .unwrap()
}

pub fn add(name: &str, delta: i64) -> Op {
    let (key, name) = (key(name), Bytes::new());
    Op::Add {
        key,
        name,
        delta,
        no_result: false,
    }
}

pub fn add_no_result(name: &str, delta: i64) -> Op {
    let (key, name) = (key(name), Bytes::new());
    Op::Add {
        key,
        name,
        delta,
        no_result: true,
    }
}

pub fn get(name: &str) -> Op {
    Op::Get { key: key(name) }
}

pub fn delete(name: &str) -> Op {
    Op::Delete { key: key(name) }
}

pub fn put(name: &str, bytes: usize) -> Op {
    let (key, value) = (key(name), vec![b'v'; bytes].into());
    Op::Put { key, value }
}

pub fn at_least(name: &str, bound: i64) -> Precondition {
    let (key, name) = (key(name), Bytes::new());
    Precondition::AtLeast { key, name, bound }
}

pub fn id(sequence: u64) -> RequestId {
    RequestId {
        client: ClientId(9),
        sequence: Sequence(sequence),
    }
}

pub fn request(id: RequestId, ops: Vec<Op>, conditions: Vec<Precondition>) -> Request {
    Request::new(id, NAMESPACE, ops, conditions, Sequence(0))
}

/// Returns the outcome of additions with these results.
pub fn counters(values: &[i64]) -> Outcome {
    Outcome::Applied(values.iter().copied().map(OpResult::Counter).collect())
}
