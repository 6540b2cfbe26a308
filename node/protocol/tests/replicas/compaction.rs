//! Tests that a compaction trims the log of every replica, and removes nothing that a replica or a client still needs.

use crate::replicas::process::{Process, SHARD, assignment, process, put};
use understudy_proto::{ClientId, NodeId, RequestId, Sequence};
use understudy_protocol::policy::CompactionRule;
use understudy_protocol::request::Op;
use understudy_protocol::store::Stored;
use understudy_protocol::time::Duration;

/// A primary and a secondary, with puts at the versions 2 to 4, and a compaction of them at version 5.
fn compacted(expires_outcomes_of: fn(ClientId) -> bool) -> [Process; 2] {
    let mut both = [1, 2].map(|node| {
        let mut replica = Process::new(process(node, 1));
        replica.clients.log_retention.age = Some(Duration::from_millis(3_600_000));
        replica.clients.compaction_rule = Some(CompactionRule {
            key: b"compacted",
            first_kept: |object, _| Some(object?.last.pair.version),
            delay: Duration::from_millis(2_000),
            outcome_delay: Duration::from_millis(2_000),
            expires_outcomes_of,
        });
        replica.assign(assignment(1, 4, process(1, 1), &[process(2, 1).copy()]));
        replica
    });
    run_connected(&mut both, 1);
    for sequence in 1..=3 {
        both[0].write(SHARD, sequence, vec![put(10)]);
    }
    let (key, value) = ("compacted".into(), "".into());
    both[0].write(SHARD, 4, vec![Op::Put { key, value }]);
    both
}

fn run_connected([first, second]: &mut [Process; 2], seconds: u32) {
    for _ in 0..100 * seconds {
        first.pass_10_ms();
        second.pass_10_ms();
        first.deliver(NodeId(1), second);
        second.deliver(NodeId(2), first);
    }
}

fn bases(both: &[Process; 2]) -> [u64; 2] {
    both.each_ref()
        .map(|it| it.copies.get(SHARD).unwrap().log_view().base.version.0)
}

#[test]
fn a_trim_waits_for_the_delay_and_survives_a_failover() {
    let mut both = compacted(|_| false);
    run_connected(&mut both, 1);
    assert!(bases(&both).iter().all(|base| *base <= 1));
    for replica in &mut both {
        replica.assign(assignment(2, 5, process(2, 1), &[process(1, 1).copy()]));
    }
    run_connected(&mut both, 5);
    assert_eq!(bases(&both), [4, 4]);
}

#[test]
fn a_lagging_secondary_delays_the_trim() {
    let mut both = compacted(|_| false);
    for _ in 0..4 {
        both[0].pass_a_second();
        both[0].outbox.clear();
    }
    assert!(bases(&both)[0] <= 1);
    run_connected(&mut both, 5);
    assert_eq!(bases(&both), [4, 4]);
}

#[test]
fn a_compacted_request_does_not_run_again() {
    for (mut both, has_outcome) in [(compacted(|_| false), true), (compacted(|_| true), false)] {
        run_connected(&mut both, 5);
        let id = RequestId {
            client: ClientId(9),
            sequence: Sequence(2),
        };
        for replica in &both {
            let generation = replica.copies.get(SHARD).unwrap().log_view().generation;
            let entry = replica.store.dedup(SHARD, generation, id).unwrap();
            assert_eq!(entry.is_some(), has_outcome);
        }
        let batches = both[0].batches;
        both[0].write(SHARD, 2, vec![put(10)]);
        assert_eq!(both[0].batches, batches);
    }
}

#[test]
fn a_secondary_with_a_nearly_full_disk_has_the_log_trimmed() {
    let mut both = compacted(|_| false);
    both[0].clients.compaction_rule = None;
    for sequence in 5..10 {
        both[0].write(SHARD, sequence, vec![put(300_000)]);
        both[0].clients.log_retention.bytes = Some(1 << 30);
        run_connected(&mut both, 1);
    }
    assert!(bases(&both)[1] <= 1);
    both[0].sends_beacons = true;
    both[1].sends_beacons = true;
    both[1].store.disk_space = understudy_protocol::store::DiskSpace::Tight;
    run_connected(&mut both, 5);
    assert!(bases(&both)[1] >= 8);
}
