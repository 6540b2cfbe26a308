//! Tests the resource bounds for the replicas of one process: bytes in flight, delta scans, and idle ticks.

use crate::replicas::process::{Process, SHARD, assignment, process, put};
use understudy_proto::{Epoch, LogPosition, ReplicaId, ShardId};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::policy::ReplicationFormat;
use understudy_protocol::record::replication_format::SentRecord;
use understudy_protocol::request::Op;
use understudy_protocol::shard::effect::Input;
use understudy_protocol::shard::message::{Ack, Branch, BranchMode, Message, Pulse};
use understudy_protocol::time::Duration;

/// An operation may be small on the wire, but the replica holds the full record until it is on disk.
#[test]
fn credit_counts_full_record_size_even_if_operations_are_sent() {
    let (me, replica) = (process(1, 1), process(2, 1).copy());
    let mut primary = Process::new(me);
    primary.clients.replication_format = ReplicationFormat::Operation;
    primary.assign(assignment(1, 4, me, &[replica]));
    primary.write(SHARD, 1, vec![put(200_000)]);
    for sequence in 2..=30 {
        let get = Op::Get { key: "k".into() };
        primary.write(SHARD, sequence, vec![get]);
    }
    primary.subscribe(SHARD, replica, 1, false);
    let message = Message::Ack(Ack {
        low_space: false,
        epoch: Epoch(4),
        stream: 1,
        copy: replica,
        position: LogPosition::new(4, 1),
        sent: primary.now,
        beacon: None,
        revision: None,
    });
    let from = replica.node;
    primary.step(Input::Message { from, message });
    let is_operation = |sent: &&SentRecord| matches!(sent, SentRecord::Operation(_));
    let operations = primary.sent.iter().filter(is_operation).count();
    assert!(operations > 1, "{operations} operations");
    assert!(primary.sent.len() < 10, "{} records", primary.sent.len());
}

/// The limit covers all replicas of one driver, because each scan uses memory and takes time from the other replicas.
#[test]
fn delta_scan_limit_is_shared_between_shards() {
    let (me, joiner) = (process(1, 1), process(2, 1).copy());
    let mut primary = Process::new(me);
    let with = |revision, joining: &[ReplicaId]| Assignment {
        joining: joining.to_vec(),
        ..assignment(revision, 4, me, &[process(3, 1).copy()])
    };
    let shards = [ShardId(7), ShardId(8)];
    for shard in shards {
        primary.assign_of(shard, with(1, &[joiner]));
        for sequence in 1..=4 {
            primary.write(shard, sequence, vec![put(500)]);
        }
    }
    let delta_scans = |primary: &Process| {
        shards.map(|shard| primary.copies.get(shard).unwrap().load().delta_scans)
    };
    primary.subscribe(shards[0], joiner, 1, true);
    primary.subscribe(shards[1], joiner, 1, true);
    assert_eq!(
        delta_scans(&primary),
        [1, 0],
        "the second subscriber has to retry"
    );
    // The assignment no longer names the replica, which frees its scan slot.
    primary.assign_of(shards[0], with(2, &[]));
    primary.subscribe(shards[1], joiner, 2, true);
    assert_eq!(delta_scans(&primary), [0, 1]);
}

#[test]
fn idle_shard_costs_the_primary_one_tick_per_pulse_and_a_secondary_none() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut primary = Process::new(me);
    for shard in 1..=20 {
        // The shards start at different times, but their heartbeats (pulses) are aligned.
        primary.now = primary.now + Duration(7_300);
        primary.assign_of(ShardId(shard), assignment(1, 1, me, &[other.copy()]));
    }
    primary.pass_a_second();
    primary.pulses = 0;
    assert_eq!(primary.pass_a_second(), 20 * 10);
    assert_eq!(primary.pulses, 20 * 10);
    primary.reported();
    assert_eq!(
        primary.copies.next_tick(),
        Some(primary.now.next_beat(Duration::from_millis(100)))
    );

    let mut replica = Process::new(other);
    replica.assign(assignment(1, 1, me, &[other.copy()]));
    assert_eq!(replica.pass_a_second(), 100, "it waits for its primary");
    let branch = Message::Branch(Branch {
        epoch: Epoch(1),
        stream: replica.stream,
        cut: LogPosition::ZERO,
        mode: BranchMode::Records,
    });
    replica.step(Input::Message {
        from: me.node,
        message: branch,
    });
    replica.pass_a_second();
    assert_eq!(replica.pass_a_second(), 0);
    replica.reported();
    assert_eq!(replica.copies.next_tick(), None);
    let pulse = Message::Pulse(Pulse {
        epoch: Epoch(1),
        position: LogPosition::ZERO,
        base: LogPosition::ZERO,
        echo: None,
        commit: LogPosition::ZERO,
        stream: replica.stream,
        beacon: None,
        held_back_after: None,
    });
    replica.step(Input::Message {
        from: me.node,
        message: pulse,
    });
    assert!(
        replica.reported().is_empty(),
        "nothing is new for the managers"
    );
}
