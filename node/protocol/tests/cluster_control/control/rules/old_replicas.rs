//! Tests replicas that were replaced while their nodes were away. They are kept until their replacements are complete.

use super::*;
use crate::cluster_control::builders::complete_request;
use understudy_protocol::tables::recovery::recover;

/// A node was away for so long that a fourth node is joining in its place. Now the node is back and has reported its
/// replica.
fn with_a_replica_that_was_replaced() -> (LeaderHarness, u64) {
    let mut harness = LeaderHarness::new();
    harness.register(4);
    harness.run(100, &[1, 2, 3, 4]);
    let old = harness.secondaries(S1)[0];
    let replica = harness.process(old).copy();
    let row = harness.row(S1).clone();
    harness.send_request(
        S1,
        AssignmentRequest::MarkJoining {
            shard: S1,
            epoch: row.epoch,
            revision: row.revision,
            copy: replica,
        },
    );
    let others: Vec<u64> = (1..=4).filter(|n| *n != old).collect();
    harness.run(32_000, &others);
    let row = harness.row(S1);
    let successor = harness.process(4).copy();
    assert!(row.joining.iter().eq([&successor]), "{row:?}");
    harness.run(100, &[1, 2, 3, 4]);
    harness.report(old, S1, Epoch(1), Epoch(1), 0);
    (harness, old)
}

impl LeaderHarness {
    fn may_delete(&mut self, n: u64, condition: Condition) -> bool {
        let mut request = self.heartbeat(n);
        request.condition = condition;
        let Some(HeartbeatOutcome::Taken(taken)) = self.send(request) else {
            panic!("no answer");
        };
        taken.deletable.iter().any(|(shard, _)| *shard == S1)
    }
}

#[test]
fn a_replica_that_was_replaced_stays_until_its_successor_is_complete() {
    let (mut harness, old) = with_a_replica_that_was_replaced();
    assert!(!harness.may_delete(old, Condition::Serving));
    let row = harness.row(S1).clone();
    harness.send_request(
        S1,
        complete_request(S1, row.epoch, row.revision, harness.process(4).copy()),
    );
    assert!(harness.may_delete(old, Condition::Serving));
}

/// Otherwise two shards could each wait for the disk space of the other.
#[test]
fn replaced_replica_is_deleted_if_its_disk_is_full() {
    let (mut harness, old) = with_a_replica_that_was_replaced();
    harness.may_delete(old, Condition::StoreUnwell);
    assert!(harness.may_delete(old, Condition::StoreUnwell));
}

/// A namespace is created for a site without nodes. The managers are recovered from a directory of that time, and no
/// responding node knows that the operator corrected the site. Then n1 starts with a replica and a full disk, and has
/// followed no primary.
#[test]
fn no_replica_is_deleted_of_a_shard_that_a_recovery_left_unplaced() {
    let mut harness = LeaderHarness::empty(ControlSettings::default(), FeatureLevel::KNOWN);
    let cluster = ClusterId(7);
    harness.apply(Command::Found { cluster });
    (1..=3).for_each(|n| harness.register(n));
    let settings = NamespaceSettings {
        sites: vec!["ue".to_string()],
        ..NamespaceSettings::default()
    };
    harness.create("main", 1, settings);
    let recovered = recover(harness.tables.clone(), &[], "managers", 1_795_365_000_000);
    harness.tables = recovered.unwrap().tables;
    harness.register(1);
    harness.elect();
    harness.run(100, &[1]);
    harness.report(1, S1, Epoch::ZERO, Epoch(1), 0);
    assert_eq!(harness.row(S1).epoch, Epoch::ZERO);
    harness.may_delete(1, Condition::StoreUnwell);
    assert!(!harness.may_delete(1, Condition::StoreUnwell));
}
