//! Tests that small writes to large objects take a limited amount of memory, at primaries and at followers.

use crate::replicas::process::{Process, SHARD, assignment, process, settings};
use understudy_proto::failure::{Applied, Reason};
use understudy_proto::{
    ClientId, Epoch, LogPosition, NamespaceId, NodeId, RequestId, Sequence, ShardId,
};
use understudy_protocol::assignment::{Assignment, InSyncSet};
use understudy_protocol::object::Object;
use understudy_protocol::request::{Op, Request};
use understudy_protocol::shard::effect::{Caller, Freshness, HandOver, Input, Read, Seal, Write};
use understudy_protocol::shard::{Settings, Steps};
use understudy_protocol::store::Stored;
use understudy_protocol::time::Duration;

const VALUE: usize = 10_000;
const KEYS: u64 = 100;
const STEP: usize = 4 * VALUE;
const PENDING: usize = 100 * VALUE;

/// The processes of nodes 1 and 2.
struct Pair {
    first: Process,
    second: Process,
    sequence: u64,
}

impl Pair {
    fn new() -> Pair {
        let settings = Settings {
            log_bytes: 64 << 20,
            log_age: Duration::from_millis(3_600_000),
            delta_records_min: u64::MAX,
            buffers_records: true,
            steps: Steps {
                object_bytes: STEP,
                pending_bytes: PENDING,
                ..Steps::default()
            },
            ..settings()
        };
        Pair {
            first: Process::with(process(1, 1), settings.clone()),
            second: Process::with(process(2, 1), settings),
            sequence: 0,
        }
    }

    /// Makes node 1 the shard's primary, and gives both nodes the large objects. `members` is the in-sync set.
    fn fill(&mut self, shard: ShardId, members: Option<&[u64]>) {
        let assignment = Assignment {
            in_sync: members.map(|members| InSyncSet {
                members: members
                    .iter()
                    .map(|node| process(*node, 1).copy())
                    .collect(),
                eligible: Default::default(),
                min: 1,
            }),
            ..assignment(1, 4, process(1, 1), &[process(2, 1).copy()])
        };
        self.first.assign_of(shard, assignment.clone());
        self.second.assign_of(shard, assignment);
        self.exchange(2);
        for number in 0..KEYS {
            let (key, value) = (number.to_string().into(), vec![b'v'; VALUE].into());
            assert!(self.write(shard, Op::Put { key, value }));
            self.exchange(1);
        }
    }

    /// Returns whether the primary accepted the write.
    fn write(&mut self, shard: ShardId, op: Op) -> bool {
        self.sequence += 1;
        self.first.write(shard, self.sequence, vec![op]);
        let Some(Err(failure)) = self.first.reply.take() else {
            return true;
        };
        assert_eq!(
            (failure.reason, failure.applied),
            (Reason::Overloaded, Applied::No)
        );
        false
    }

    /// Appends a byte to each object, and returns the number of accepted writes.
    fn append_to_all(&mut self, shard: ShardId) -> usize {
        let append = |number: u64| Op::Append {
            key: number.to_string().into(),
            name: "".into(),
            data: "x".into(),
        };
        (0..KEYS)
            .filter(|number| self.write(shard, append(*number)))
            .count()
    }

    fn exchange(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.first.deliver(NodeId(1), &mut self.second);
            self.second.deliver(NodeId(2), &mut self.first);
            self.first.pass_10_ms();
            self.second.pass_10_ms();
        }
    }
}

fn objects(process: &Process) -> Vec<Option<Object>> {
    let generation = process.copies.get(SHARD).unwrap().log_view().generation;
    let read = |number: u64| {
        process
            .store
            .object(SHARD, generation, number.to_string().as_bytes())
    };
    (0..KEYS).map(|number| read(number).unwrap()).collect()
}

#[test]
fn shards_behind_a_stalled_follower_share_the_limit_and_recover() {
    let mut pair = Pair::new();
    let shards = [1, 2, 3, 4, 5, 6, 7, 8].map(ShardId);
    for shard in shards {
        pair.fill(shard, Some(&[1, 2]));
    }
    pair.exchange(2);
    let accepted = shards.map(|shard| pair.append_to_all(shard));
    // Each append holds the old and the new value. The first shard gets half of the limit, and every shard one write.
    assert!((20..=26).contains(&accepted[0]), "{accepted:?}");
    assert!(accepted.iter().all(|count| *count > 0), "{accepted:?}");
    let total: usize = accepted.iter().sum();
    assert!(
        total <= PENDING / (2 * VALUE) + shards.len(),
        "{accepted:?}"
    );
    pair.exchange(5);
    assert_eq!(pair.append_to_all(shards[7]), accepted[0]);
}

#[test]
fn a_follower_catches_up_in_steps() {
    for members in [None, Some(&[1][..])] {
        let mut pair = Pair::new();
        pair.fill(SHARD, members);
        pair.exchange(2);
        // Node 2 is left out for a while, so that no commit waits for it.
        let replica = pair.first.copies.get(SHARD).unwrap();
        let mut assignment = replica.assignment().unwrap().clone();
        let secondaries = std::mem::take(&mut assignment.secondaries);
        assignment.revision.0 += 1;
        pair.first.assign(assignment.clone());
        assert_eq!(pair.append_to_all(SHARD), KEYS as usize);
        assignment.secondaries = secondaries;
        assignment.revision.0 += 1;
        pair.first.assign(assignment.clone());
        pair.second.assign(assignment);
        pair.exchange(100);
        assert_eq!(objects(&pair.second), objects(&pair.first));
        let largest = pair.second.step_bytes_max;
        assert!(
            largest < STEP + 2 * VALUE,
            "{largest} bytes with {members:?}"
        );
    }
}

#[test]
fn a_follower_keeps_records_while_its_writer_is_full() {
    let mut pair = Pair::new();
    pair.fill(SHARD, None);
    pair.exchange(2);
    let (batches, stream) = (pair.second.batches, pair.second.stream);
    pair.second.is_writer_full = true;
    pair.append_to_all(SHARD);
    pair.exchange(50);
    assert_eq!(pair.second.batches, batches);
    pair.second.is_writer_full = false;
    pair.exchange(2);
    assert_eq!(objects(&pair.second), objects(&pair.first));
    assert_eq!(pair.second.stream, stream, "no record was sent twice");
}

#[test]
fn an_old_primary_undoes_its_records_in_steps() {
    let mut pair = Pair::new();
    pair.fill(SHARD, None);
    pair.exchange(2);
    pair.append_to_all(SHARD);
    pair.first.outbox.clear();
    let failover = assignment(2, 5, process(2, 1), &[process(1, 1).copy()]);
    pair.second.assign(failover.clone());
    pair.first.assign(failover);
    pair.first.is_writer_full = true;
    pair.exchange(20);
    assert_eq!(pair.first.copies.get(SHARD).unwrap().report().orphans, 0);
    pair.first.is_writer_full = false;
    pair.first.pass_10_ms();
    assert!(pair.first.copies.get(SHARD).unwrap().report().orphans > 0);
    pair.exchange(300);
    let lengths: Vec<_> = objects(&pair.second)
        .iter()
        .flatten()
        .map(Object::size)
        .collect();
    assert_eq!(lengths, [VALUE + 1; KEYS as usize]);
    assert_eq!(objects(&pair.first), objects(&pair.second));
    let largest = pair.first.step_bytes_max;
    assert!(largest < STEP + 2 * VALUE, "{largest} bytes");
}

#[test]
fn the_writes_of_a_failed_hand_over_run_only_up_to_the_limit() {
    let mut pair = Pair::new();
    pair.fill(SHARD, None);
    pair.append_to_all(SHARD);
    pair.first.step(Input::Seal(Seal {
        caller: Caller(0),
        epoch: Epoch(5),
        hand_over: Some(HandOver {
            to: process(2, 1).copy(),
            deadline: pair.first.now + Duration::from_millis(100),
        }),
        grace: None,
    }));
    assert_eq!(pair.append_to_all(SHARD), KEYS as usize);
    pair.first.pass_a_second();
    let largest = pair.first.step_bytes_max;
    assert!(
        (PENDING / 4..=PENDING / 2).contains(&largest),
        "{largest} bytes"
    );
}

#[test]
fn outcomes_that_wait_for_a_stalled_follower_count_towards_the_limit() {
    let mut pair = Pair::new();
    pair.fill(SHARD, None);
    let mut accepted = 0;
    for sequence in (1_000..).take(200).map(Sequence) {
        let client = ClientId(9);
        let (id, get) = (RequestId { client, sequence }, Op::Get { key: "0".into() });
        pair.first.step(Input::Write(Write {
            caller: Caller(sequence.0),
            request: Request::new(id, NamespaceId(1), vec![get], vec![], Sequence(0)),
            copies: 1,
            deadline: pair.first.now + Duration::from_millis(8_000),
            consent: None,
        }));
        accepted += usize::from(pair.first.reply.take().is_none());
    }
    assert_eq!(accepted, PENDING / 2 / VALUE);
    pair.exchange(5);
    assert_eq!(
        pair.first.copies.get(SHARD).unwrap().load().pending_bytes,
        0
    );
}

#[test]
fn reads_that_have_waited_are_served_in_steps() {
    let mut pair = Pair::new();
    pair.fill(SHARD, None);
    pair.exchange(2);
    // The log has the epoch's first record and the puts.
    let next = LogPosition::new(4, KEYS + 2);
    for number in 0..KEYS {
        pair.second.step(Input::Read(Read {
            range: None,
            caller: Caller(number),
            keys: vec![number.to_string().into()],
            freshness: Freshness::Session(vec![next]),
            deadline: pair.second.now + Duration::from_millis(8_000),
        }));
    }
    assert_eq!(pair.second.reads, 0);
    pair.write(
        SHARD,
        Op::Delete {
            key: "other".into(),
        },
    );
    pair.first.deliver(NodeId(1), &mut pair.second);
    assert!(
        (1..=STEP / VALUE).contains(&pair.second.reads),
        "{}",
        pair.second.reads
    );
    pair.exchange(30);
    assert_eq!(pair.second.reads, KEYS as usize);
}

#[test]
fn a_full_writer_does_not_hold_up_a_failover() {
    let mut pair = Pair::new();
    pair.fill(SHARD, Some(&[1, 2]));
    pair.first.is_writer_full = true;
    let failover = Assignment {
        in_sync: pair
            .first
            .copies
            .get(SHARD)
            .unwrap()
            .assignment()
            .unwrap()
            .in_sync
            .clone(),
        ..assignment(2, 5, process(2, 1), &[process(1, 1).copy()])
    };
    pair.second.assign(failover.clone());
    pair.first.assign(failover);
    pair.exchange(5);
    let committed = pair.second.copies.get(SHARD).unwrap().committed();
    assert_eq!(committed.unwrap().epoch, Epoch(5));
}
