//! Seeded property tests that compare the decoder and the encoders with prost.

use super::*;
use bytes::Bytes;
use prost::Message;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use understudy_proto::v1::{self, op, stream_answer, stream_item::Kind};
use understudy_proto::{ClientId, LogPosition, NodeId, RequestId, Sequence, ShardId};
use understudy_protocol::dedup::Fate;
use understudy_protocol::object::{Component, LastWrite, Object, Value};
use understudy_protocol::outcome::{OpResult, Outcome};
use understudy_protocol::shard::ShardReadResponse;
use understudy_protocol::shard::effect::{DurabilityLevel, WriteResponse};
use understudy_protocol::time::Duration;
use understudy_protocol::ttl;

struct Generator(ChaCha8Rng);

impl Generator {
    fn new(seed: u64) -> Generator {
        Generator(ChaCha8Rng::seed_from_u64(seed))
    }

    fn below(&mut self, end: usize) -> usize {
        self.0.random_range(0..end)
    }

    fn flag(&mut self) -> bool {
        self.0.random()
    }

    /// Returns 0 or a number of any width.
    fn number(&mut self) -> u64 {
        let shift = self.below(80) as u32;
        self.0.random::<u64>().checked_shr(shift).unwrap_or(0)
    }

    fn bytes(&mut self, len_max: usize) -> Bytes {
        let len = self.below(len_max + 1) >> self.below(8);
        (0..len).map(|at| (at * 7 + len) as u8).collect()
    }

    fn name(&mut self) -> String {
        ["", "a", "shop", "größe"][self.below(4)].repeat(1 + self.below(50) / 49 * 300)
    }

    fn list<T>(&mut self, len_max: usize, mut element: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let len = self.below(len_max + 1);
        (0..len).map(|_| element(self)).collect()
    }

    fn pair(&mut self) -> v1::Pair {
        let (epoch, version) = (self.number(), self.number());
        v1::Pair { epoch, version }
    }

    fn position(&mut self) -> LogPosition {
        crate::to_log_position(Some(self.pair()))
    }

    fn op(&mut self) -> v1::Op {
        let (key, value) = (self.bytes(20), self.bytes(300));
        let kind = match self.below(5) {
            0 => None,
            1 => Some(op::Kind::Delete(op::Delete { key })),
            _ => Some(op::Kind::Put(op::Put { key, value })),
        };
        v1::Op { kind }
    }

    /// Returns a write. Only an uncommon write has the fields that are left to prost.
    fn execute(&mut self, is_uncommon: bool) -> v1::ExecuteRequest {
        let common = v1::ExecuteRequest {
            request_id: self.flag().then(|| v1::RequestId {
                client_id: self.bytes(16),
                sequence: self.number(),
            }),
            namespace: self.name(),
            shard: self.flag().then(|| self.number() as u32),
            ops: self.list(5, Self::op),
            preconditions: self.list(1, |random| v1::Precondition {
                key: random.bytes(20),
                kind: Some(v1::precondition::Kind::Pair(random.pair())),
            }),
            copies: self.number() as u32,
            deadline_ms: self.number() as u32,
            answered_upto: self.number(),
            refuse_forwarding: self.flag(),
            site: self.name(),
            ..Default::default()
        };
        if !is_uncommon {
            return common;
        }
        v1::ExecuteRequest {
            resolves: self.flag().then(Default::default),
            consent_ms: self.number() as u32,
            consent_willing: self.flag(),
            call: self.flag().then(Default::default),
            idempotency_key: self.bytes(20),
            wait: self.flag(),
            ..common
        }
    }

    fn read(&mut self) -> v1::ReadRequest {
        v1::ReadRequest {
            namespace: self.name(),
            keys: self.list(5, |random| random.bytes(200)),
            level: self.number() as i32,
            shard: self.flag().then(|| self.number() as u32),
            token: self.flag().then(|| self.pair()),
            staleness_ms: self.number() as u32,
            deadline_ms: self.number() as u32,
            refuse_forwarding: self.flag(),
            earlier_tokens: self.list(2, Self::pair),
            site: self.name(),
        }
    }

    fn request(&mut self, is_uncommon: bool) -> Vec<u8> {
        let items_max = [1, 1, 3, 20][self.below(4)];
        let items = self.list(items_max, |random| v1::StreamItem {
            tag: random.number(),
            kind: match random.below(5) {
                0 if is_uncommon => None,
                0 | 1 => Some(Kind::Read(random.read())),
                _ => Some(Kind::Execute(random.execute(is_uncommon))),
            },
        });
        let sent_us = self.number();
        v1::StreamRequest { items, sent_us }.encode_to_vec()
    }

    fn mutate(&mut self, message: &mut Vec<u8>) {
        let at = self.below(message.len() + 1);
        let (byte, bit) = (self.0.random(), self.below(8));
        match (self.below(8), message.get_mut(at)) {
            (0..3, Some(old)) => *old ^= 1 << bit,
            // A key of another field, which may repeat a field or have the wrong wire type.
            (3..5, Some(old)) => *old = byte & 0x7a,
            (5, Some(_)) => message.truncate(at),
            (6, _) => drop(message.splice(at..at, vec![0xff; 3 + bit])),
            _ => message.insert(at, byte),
        }
    }

    fn origin(&mut self) -> Origin {
        Origin {
            tag: self.number(),
            shard: ShardId(self.number()),
            node: NodeId(self.number()),
        }
    }

    fn object(&mut self) -> Object {
        let value_max = [150, 150, 20_000, 200_000][self.below(4)];
        let mut components = self.list(3, |random| Component {
            name: random.bytes(10),
            value: match random.below(4) {
                0 => Value::Counter(random.number() as i64),
                _ => Value::Data(random.bytes(value_max)),
            },
            pair: random.position(),
        });
        if self.flag() {
            components.push(ttl::component(self.number(), self.position()));
        }
        let request = RequestId {
            client: ClientId(1),
            sequence: Sequence(1),
        };
        let pair = self.position();
        let last = LastWrite { pair, request };
        Object { last, components }
    }
}

fn assert_equals_prost(batch: &mut RequestBatch, message: Vec<u8>) {
    let message = Bytes::from(message);
    let actual = batch.decode(&message).map(|()| v1::StreamRequest {
        items: batch.items().to_vec(),
        sent_us: batch.sent_us(),
    });
    assert_eq!(actual, Message::decode(message.clone()), "{message:?}");
    drop(actual);
    batch.clear();
    assert!(message.is_empty() || message.is_unique(), "{message:?}");
}

#[test]
fn requests_decode_like_prost_whatever_the_batch_held_before() {
    let (mut random, mut batch) = (Generator::new(1), RequestBatch::default());
    for _ in 0..3_000 {
        let is_uncommon = random.below(4) == 0;
        let message = random.request(is_uncommon);
        let common = RequestBatch::default().decode_common(&message.clone().into());
        assert!(is_uncommon || common.is_some());
        assert_equals_prost(&mut batch, message);
    }
}

#[test]
fn mutated_requests_decode_or_fail_like_prost() {
    let (mut random, mut batch) = (Generator::new(2), RequestBatch::default());
    for _ in 0..1_500 {
        let valid = random.request(false);
        for _ in 0..10 {
            let mut message = valid.clone();
            for _ in 0..=random.below(2) {
                random.mutate(&mut message);
            }
            assert_equals_prost(&mut batch, message);
        }
    }
}

#[test]
fn repeated_fields_are_merged_like_prost() {
    let field = |number: u8, content: Vec<u8>| {
        let mut out = vec![bytes_key(number)];
        prost::encode_length_delimiter(content.len(), &mut out).unwrap();
        [out, content].concat()
    };
    let (mut random, mut batch) = (Generator::new(3), RequestBatch::default());
    for _ in 0..1_000 {
        let kinds = random.list(2, |random| match random.below(3) {
            0 => field(3, random.list(2, |r| r.read().encode_to_vec()).concat()),
            1 => field(
                2,
                random
                    .list(2, |r| r.execute(false).encode_to_vec())
                    .concat(),
            ),
            _ => field(
                2,
                field(4, random.list(2, |r| r.op().encode_to_vec()).concat()),
            ),
        });
        assert_equals_prost(&mut batch, field(1, kinds.concat()));
    }
}

/// Checks that `encode` appends what prost produces, or nothing. Returns whether it appended the response.
fn encodes_like_prost(
    tag: u64,
    kind: stream_answer::Kind,
    encode: impl FnOnce(&mut Vec<u8>) -> bool,
) -> bool {
    let (mut actual, mut expected) = (vec![7], vec![7]);
    let is_encoded = encode(&mut actual);
    if is_encoded {
        let kind = Some(kind);
        let responses = vec![v1::StreamAnswer { tag, kind }];
        v1::StreamResponse { answers: responses }
            .encode(&mut expected)
            .unwrap();
    }
    assert_eq!(actual, expected);
    assert!(actual.len() <= DIRECT_BYTES_MAX);
    is_encoded
}

#[test]
fn responses_to_writes_encode_like_prost() {
    let (mut random, mut encoded) = (Generator::new(4), 0);
    for _ in 0..2_000 {
        let results_max = [1, 1, 30, 700][random.below(4)];
        let results = random.list(results_max, |random| match random.below(400) {
            0..20 => OpResult::Object(None),
            20..100 => OpResult::Counter(random.number() as i64),
            100..200 => OpResult::Length(random.number()),
            _ => OpResult::Existed(random.flag()),
        });
        let levels = [
            DurabilityLevel::Primary,
            DurabilityLevel::Copies,
            DurabilityLevel::InSync,
        ];
        let response = WriteResponse {
            outcome: match random.below(10) {
                0 => Outcome::ConditionFailed(1),
                _ => Outcome::Applied(results.into_iter().collect()),
            },
            pair: random.position(),
            duplicate: random.flag(),
            copies_durable: random.number() as u32,
            fate: [Fate::InConflict, Fate::Discarded]
                .into_iter()
                .nth(random.below(20))
                .unwrap_or(Fate::InEffect),
            level: levels[random.below(3)],
            recorded: true,
        };
        let origin = random.origin();
        let expected = crate::execute_response(response.clone(), &[], origin.shard, origin.node);
        let kind = stream_answer::Kind::Executed(expected);
        let encode = |out: &mut Vec<u8>| encode_executed(out, origin, &response);
        encoded += usize::from(encodes_like_prost(origin.tag, kind, encode));
    }
    assert!((1_000..2_000).contains(&encoded), "{encoded}");
}

#[test]
fn responses_to_reads_encode_like_prost() {
    let (mut random, mut encoded) = (Generator::new(5), 0);
    let ttl_ms = |at_ms: u64| at_ms.is_multiple_of(2).then_some(at_ms / 4);
    for _ in 0..2_000 {
        let keys = random.list(4, |random| random.bytes(200));
        let objects = keys.iter();
        let response = ShardReadResponse {
            objects: (objects.map(|_| (random.below(4) > 0).then(|| random.object()))).collect(),
            token: random.position(),
            age: random.flag().then(|| Duration(random.number())),
        };
        let origin = random.origin();
        let mut expected = crate::read_response(response.clone(), &keys, origin.shard, origin.node);
        for object in expected.objects.iter_mut().flat_map(|it| &mut it.object) {
            object.ttl_ms = object.expires_at_ms.and_then(ttl_ms);
        }
        let kind = stream_answer::Kind::Read(expected);
        let encode = |out: &mut Vec<u8>| encode_read(out, origin, &keys, &response, ttl_ms);
        encoded += usize::from(encodes_like_prost(origin.tag, kind, encode));
    }
    assert!((1_000..2_000).contains(&encoded), "{encoded}");
}
