//! What the copies of one process may cost: bytes under way, deltas, and ticks at rest.

use crate::process::{Process, SHARD, process, put, row};
use understudy_proto::{CopyId, Epoch, LogPosition, ShardId};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::policy::ReplicationFormat;
use understudy_protocol::record::sent::SentRecord;
use understudy_protocol::request::Op;
use understudy_protocol::shard::effect::Input;
use understudy_protocol::shard::message::{Ack, Branch, BranchMode, Message, Pulse};
use understudy_protocol::time::Duration;

/// What is sent may be small; what the copy holds until its disk has it are records.
#[test]
fn the_credit_bounds_records_whatever_is_sent_of_them() {
    let (me, copy) = (process(1, 1), process(2, 1).copy());
    let mut primary = Process::new(me);
    primary.clients.replication_format = ReplicationFormat::Operation;
    primary.assign(row(1, 4, me, &[copy]));
    primary.write(SHARD, 1, vec![put(200_000)]);
    for sequence in 2..=30 {
        let get = Op::Get { key: "k".into() };
        primary.write(SHARD, sequence, vec![get]);
    }
    primary.subscribe(SHARD, copy, 1, false);
    let message = Message::Ack(Ack {
        epoch: Epoch(4),
        stream: 1,
        copy,
        position: LogPosition::new(4, 1),
        sent: primary.now,
        beacon: None,
        row: None,
    });
    let from = copy.node;
    primary.step(Input::Message { from, message });
    let short = |sent: &&SentRecord| matches!(sent, SentRecord::Operation(_));
    let shorts = primary.sent.iter().filter(short).count();
    assert!(shorts > 1, "{shorts} operations");
    assert!(primary.sent.len() < 10, "{} records", primary.sent.len());
}

/// Bounded for all copies that one driver steps: what a walk remembers is memory, and its steps are their time.
#[test]
fn deltas_of_other_shards_count_too() {
    let (me, joins) = (process(1, 1), process(2, 1).copy());
    let mut primary = Process::new(me);
    let with = |revision, joining: &[CopyId]| Assignment {
        joining: joining.to_vec(),
        ..row(revision, 4, me, &[process(3, 1).copy()])
    };
    let shards = [ShardId(7), ShardId(8)];
    for shard in shards {
        primary.assign_of(shard, with(1, &[joins]));
        for sequence in 1..=4 {
            primary.write(shard, sequence, vec![put(500)]);
        }
    }
    let delta_scans =
        |primary: &Process| shards.map(|shard| primary.copies.get(shard).unwrap().delta_scans());
    primary.subscribe(shards[0], joins, 1, true);
    primary.subscribe(shards[1], joins, 1, true);
    assert_eq!(
        delta_scans(&primary),
        [1, 0],
        "the other one is to ask again"
    );
    // The copy is named no more, so there is room.
    primary.assign_of(shards[0], with(2, &[]));
    primary.subscribe(shards[1], joins, 2, true);
    assert_eq!(delta_scans(&primary), [0, 1]);
}

#[test]
fn a_shard_that_rests_costs_its_primary_one_tick_for_each_pulse_and_a_copy_none() {
    let (me, other) = (process(1, 1), process(2, 1));
    let mut primary = Process::new(me);
    for shard in 1..=20 {
        // They begin at any time, and beat together all the same.
        primary.now = primary.now + Duration(7_300);
        primary.assign_of(ShardId(shard), row(1, 1, me, &[other.copy()]));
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

    let mut copy = Process::new(other);
    copy.assign(row(1, 1, me, &[other.copy()]));
    assert_eq!(copy.pass_a_second(), 100, "it waits for its primary");
    let streams = Message::Branch(Branch {
        epoch: Epoch(1),
        stream: copy.stream,
        cut: LogPosition::ZERO,
        mode: BranchMode::Records,
    });
    copy.step(Input::Message {
        from: me.node,
        message: streams,
    });
    copy.pass_a_second();
    assert_eq!(copy.pass_a_second(), 0);
    copy.reported();
    assert_eq!(copy.copies.next_tick(), None);
    let pulse = Message::Pulse(Pulse {
        epoch: Epoch(1),
        position: LogPosition::ZERO,
        base: LogPosition::ZERO,
        echo: None,
        commit: LogPosition::ZERO,
        stream: copy.stream,
        beacon: None,
        held_back_after: None,
    });
    copy.step(Input::Message {
        from: me.node,
        message: pulse,
    });
    assert!(
        copy.reported().is_empty(),
        "nothing is new for the managers"
    );
}
