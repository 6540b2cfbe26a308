//! Copies that made room for others while their nodes were away: they stay until those are complete.

use super::*;
use understudy_protocol::tables::recovery::recover;

/// A node was away for so long that a fourth one joins in its place. Now it is back, and says what it has.
fn with_a_copy_that_was_replaced() -> (LeaderHarness, u64) {
    let mut harness = LeaderHarness::new();
    harness.register(4);
    harness.pass(100, &[1, 2, 3, 4]);
    let old = harness.others(S1)[0];
    let copy = harness.process(old).copy();
    let row = harness.entry(S1).clone();
    harness.ask(
        S1,
        Ask::MarkJoining {
            shard: S1,
            epoch: row.epoch,
            revision: row.revision,
            copy,
        },
    );
    let others: Vec<u64> = (1..=4).filter(|n| *n != old).collect();
    harness.pass(32_000, &others);
    let row = harness.entry(S1);
    let successor = harness.process(4).copy();
    assert!(row.joining.iter().eq([&successor]), "{row:?}");
    harness.pass(100, &[1, 2, 3, 4]);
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
fn a_copy_that_was_replaced_stays_until_its_successor_is_complete() {
    let (mut harness, old) = with_a_copy_that_was_replaced();
    assert!(!harness.may_delete(old, Condition::Serving));
    let row = harness.entry(S1).clone();
    harness.ask(
        S1,
        Ask::Complete {
            shard: S1,
            epoch: row.epoch,
            revision: row.revision,
            copy: harness.process(4).copy(),
        },
    );
    assert!(harness.may_delete(old, Condition::Serving));
}

/// Else two shards could wait for each other's room.
#[test]
fn a_copy_that_was_replaced_goes_where_the_disk_is_full() {
    let (mut harness, old) = with_a_copy_that_was_replaced();
    harness.may_delete(old, Condition::StoreUnwell);
    assert!(harness.may_delete(old, Condition::StoreUnwell));
}

/// A namespace is made for a site that has no node. The managers are recovered from a folder of that time, and nobody answers who knows
/// that a person corrected it. Then n1 starts with a copy and a full disk. Since its start it has followed nobody.
#[test]
fn no_copy_goes_of_a_shard_that_a_recovery_left_to_be_placed() {
    let mut harness = LeaderHarness::empty(ControlSettings::default(), FeatureLevel::KNOWN);
    let cluster = ClusterId(7);
    harness.apply(Command::Found { cluster });
    (1..=3).for_each(|n| harness.register(n));
    harness.apply(Command::CreateNamespace {
        name: "main".to_string(),
        shards: 1,
        settings: NamespaceSettings {
            sites: vec!["ue".to_string()],
            ..NamespaceSettings::default()
        },
    });
    let recovered = recover(harness.tables.clone(), &[], "managers", 1_795_365_000_000);
    harness.tables = recovered.unwrap().tables;
    harness.register(1);
    harness.lead();
    harness.pass(100, &[1]);
    harness.report(1, S1, Epoch::ZERO, Epoch(1), 0);
    assert_eq!(harness.entry(S1).epoch, Epoch::ZERO);
    harness.may_delete(1, Condition::StoreUnwell);
    assert!(!harness.may_delete(1, Condition::StoreUnwell));
}
