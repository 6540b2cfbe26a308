//! Tests that a mass expiry proceeds in small steps, at a limited rate, and in all shards at once.

use crate::replicas::process::{Process, SHARD, assignment, process};
use understudy_proto::ShardId;
use understudy_proto::failure::Reason;
use understudy_protocol::request::Op;
use understudy_protocol::time::{Duration, Instant};

const EXPIRES_AT_MS: u64 = 5_000;

/// Returns the primary of these shards, in each of which this many objects have just become due.
fn with_due_objects(shards: &[ShardId], objects: u64, value_bytes: usize) -> Process {
    let me = process(1, 1);
    let mut primary = Process::new(me);
    for &shard in shards {
        primary.assign_of(shard, assignment(1, 4, me, &[]));
        for number in 1..=objects {
            let key = bytes::Bytes::from(format!("k{number}"));
            let put = Op::Put {
                key: key.clone(),
                value: vec![0; value_bytes].into(),
            };
            let expire = Op::Expire {
                key,
                after_ms: 0,
                at_ms: EXPIRES_AT_MS,
                only_if_unset: false,
            };
            primary.write(shard, number, vec![put, expire]);
        }
    }
    primary.pass_a_second();
    primary.pass_a_second();
    primary.wall_ms = EXPIRES_AT_MS;
    // The requests continue until the test says otherwise.
    primary.last_request = primary.now + Duration::from_millis(3_600_000);
    let has_begun = (0..200).any(|_| primary.pass_10_ms() > 0 && !primary.expired.is_empty());
    assert!(has_begun);
    primary
}

fn deleted(primary: &Process) -> usize {
    primary.expired.iter().map(|(_, objects)| objects).sum()
}

#[test]
fn a_mass_expiry_yields_to_requests_and_serves_all_shards() {
    let shards = [1, 2, 3, 4].map(ShardId);
    let mut primary = with_due_objects(&shards, 1_200, 10);
    for _ in 0..100 {
        let before = deleted(&primary);
        primary.pass_10_ms();
        assert!(deleted(&primary) - before <= 32);
    }
    assert!((1_200..=1_600).contains(&deleted(&primary)));
    for shard in shards {
        let sweeps = primary.expired.iter().filter(|(of, _)| *of == shard);
        assert!(sweeps.count() >= 8);
    }
    primary.last_request = Instant::ZERO;
    primary.pass_a_second();
    assert_eq!(deleted(&primary), 4_800);
    assert!(primary.expired.iter().all(|(_, objects)| *objects <= 32));
}

#[test]
fn large_objects_count_by_their_size() {
    let mut primary = with_due_objects(&[SHARD], 300, 40_000);
    primary.pass_a_second();
    assert!((50..=200).contains(&deleted(&primary)));
    assert!(primary.expired.iter().all(|(_, objects)| *objects <= 3));
}

#[test]
fn a_request_that_names_many_large_due_objects_deletes_them_over_several_attempts() {
    let mut primary = with_due_objects(&[SHARD], 40, 900_000);
    let delete = |number| Op::Delete {
        key: format!("k{number}").into(),
    };
    for attempt in 1.. {
        let before = deleted(&primary);
        primary.write(SHARD, 100, (1..=40).map(delete).collect());
        assert!(deleted(&primary) - before <= 12 && attempt <= 5);
        match primary.reply.take().unwrap() {
            Ok(_) => break,
            Err(failure) => assert_eq!(failure.reason, Reason::Overloaded),
        }
    }
    assert_eq!(deleted(&primary), 40);
}

#[test]
fn sweeps_keep_up_with_a_steady_load_of_large_objects() {
    let mut primary = with_due_objects(&[SHARD], 1, 10);
    for round in 0..10 {
        let ops = (0..100).flat_map(|number| {
            let key = bytes::Bytes::from(format!("{round}-{number}"));
            let expire = Op::Expire {
                key: key.clone(),
                after_ms: 0,
                at_ms: EXPIRES_AT_MS,
                only_if_unset: false,
            };
            let value = vec![0; 40_000].into();
            [Op::Put { key, value }, expire]
        });
        primary.write(SHARD, 2 + round, ops.collect());
        for _ in 0..10 {
            primary.pass_10_ms();
        }
    }
    assert!(deleted(&primary) > 900, "{}", deleted(&primary));
}

#[test]
fn sweeps_overlap_up_to_a_limit_while_their_records_are_not_durable() {
    let mut primary = with_due_objects(&[SHARD], 1_500, 10);
    primary.expired.clear();
    primary.is_disk_stalled = true;
    primary.pass_a_second();
    primary.pass_a_second();
    assert!((800..=1_032).contains(&deleted(&primary)));
}

#[test]
fn a_shard_that_waits_for_its_turn_deletes_an_object_every_second() {
    // The turns of these shards take more than four seconds.
    let shards = Vec::from_iter((1..=200).map(ShardId));
    let mut primary = with_due_objects(&shards, 32, 10);
    primary.pass_a_second();
    primary.pass_a_second();
    for shard in shards {
        assert!(primary.expired.iter().any(|(of, _)| *of == shard));
    }
    assert!(deleted(&primary) < 4_000);
}
