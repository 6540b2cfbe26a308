//! Tests a live node whose store was declared lost: it blocks nothing, is notified, and can be readmitted.

use super::*;
use crate::cluster_control::builders::force_promotion;

impl LeaderHarness {
    /// Partitions the node that has no primary, declares its store lost, and heals the partition.
    fn with_a_lost_node_that_lives() -> (LeaderHarness, u64) {
        let mut harness = LeaderHarness::new();
        let primaries = [harness.primary(S1), harness.primary(S2)];
        let cut_off = (1..=3).find(|n| !primaries.contains(n)).unwrap();
        let others: Vec<u64> = (1..=3).filter(|n| *n != cut_off).collect();
        for n in &others {
            harness.report(*n, S1, Epoch(1), Epoch(1), 0);
            harness.report(*n, S2, Epoch(1), Epoch(1), 0);
        }
        harness.run(2_000, &others);
        let node = harness.tables.node(NodeId(cut_off)).unwrap();
        assert_eq!(node.state, NodeState::Down);
        let replica = node.copy();
        let declared = harness.apply(Command::DeclareStoreLost { copy: replica });
        declared.response.unwrap();
        harness.run(1_000, &others);
        assert!(!harness.row(S1).has_replica(replica) && !harness.row(S2).has_replica(replica));
        // The partition heals. The process never exited, so it does not register again.
        harness.run(1_000, &[1, 2, 3]);
        (harness, cut_off)
    }

    fn is_notified_as_lost(&mut self, n: u64) -> bool {
        match self.beat(n) {
            Some(HeartbeatOutcome::Taken(taken)) => taken.store_lost,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn lost_node_does_not_block_placing_a_new_namespace() {
    let (mut harness, lost) = LeaderHarness::with_a_lost_node_that_lives();
    assert!(harness.is_notified_as_lost(lost));
    assert!(
        (1..=3)
            .filter(|n| harness.is_notified_as_lost(*n))
            .eq([lost])
    );
    harness.create("later", 1, NamespaceSettings::default());
    harness.run(5_000, &[1, 2, 3]);
    assert_eq!(harness.row(ShardId(3)).epoch, Epoch(1));
    assert!(!harness.secondaries(ShardId(3)).contains(&lost));
}

#[test]
fn lost_node_does_not_block_a_third_replica() {
    let (mut harness, lost) = LeaderHarness::with_a_lost_node_that_lives();
    harness.register(4);
    harness.run(5_000, &[1, 2, 3, 4]);
    for shard in [S1, S2] {
        let replicas: Vec<u64> = harness
            .row(shard)
            .copies()
            .map(|replica| replica.node.0)
            .collect();
        assert!(
            replicas.contains(&4) && !replicas.contains(&lost),
            "{replicas:?}"
        );
    }
}

#[test]
fn a_primary_that_was_declared_lost_and_lives_loses_its_shards() {
    let mut harness = LeaderHarness::new();
    let lost = harness.primary(S1);
    let others: Vec<u64> = (1..=3).filter(|n| *n != lost).collect();
    harness.run(2_000, &others);
    let replica = harness.process(lost).copy();
    let declared = harness.apply(Command::DeclareStoreLost { copy: replica });
    declared.response.unwrap();
    harness.elect();
    harness.run(3_000, &[1, 2, 3]);
    for n in &others {
        harness.seal(*n, S1, LogPosition::new(1, 5));
    }
    harness.run(1_000, &[1, 2, 3]);
    assert_ne!(harness.primary(S1), lost);
    let row = harness.row(S1);
    assert!(
        !row.has_replica(replica) && !row.is_in_open_cut(replica),
        "{row:?}"
    );
}

#[test]
fn readmitted_store_rejoins_to_resubmit_its_orphans() {
    let (mut harness, lost) = LeaderHarness::with_a_lost_node_that_lives();
    harness.report(lost, S1, Epoch(1), Epoch(1), 3);
    let replica = harness.process(lost).copy();
    assert!(
        !harness.row(S1).has_replica(replica),
        "it is asked for nothing while it is lost"
    );
    harness.apply(Command::TakeStoreBack { copy: replica });
    harness.run(1_000, &[1, 2, 3]);
    assert!(!harness.is_notified_as_lost(lost));
    assert!(harness.row(S1).joining.contains(&replica));
}

/// All complete replicas are gone. Forces the promotion of an unassigned replica that reports having followed epoch
/// `followed`.
fn promote_leftover(mut harness: LeaderHarness, left: u64, up: &[u64], followed: Epoch) {
    let replica = harness.process(left).copy();
    harness.run(3_000, up);
    harness.apply(Command::TakeStoreBack { copy: replica });
    harness.run(100, up);
    let forced = Forced {
        copy: replica,
        least: LogPosition::new(1, 5),
        // The witnesses of the old primary are gone too.
        stopped: harness.row(S1).primary,
    };
    let choose = |harness: &mut LeaderHarness| {
        let revision = harness.row(S1).revision;
        let shard = S1;
        let choice = force_promotion(shard, revision, forced);
        harness.apply(choice).response
    };
    assert!(
        choose(&mut harness).is_err(),
        "it did not say that it has one"
    );
    harness.report(left, S1, followed, Epoch(1), 0);
    choose(&mut harness).unwrap();
    harness.run(100, up);
    harness.seal(left, S1, forced.least);
    assert_eq!(harness.primary(S1), left);
}

#[test]
fn replaced_replica_can_be_promoted_when_all_others_are_gone() {
    let (harness, left) = LeaderHarness::with_a_lost_node_that_lives();
    promote_leftover(harness, left, &[left], Epoch::ZERO);
}

/// The replica's process is still alive, and followed the last primary.
#[test]
fn replica_without_orphans_can_be_promoted_when_all_others_are_gone() {
    let (harness, left) = LeaderHarness::with_a_lost_node_that_lives();
    promote_leftover(harness, left, &[left], Epoch(1));
}

/// The replacement is still joining, so it has no complete data.
#[test]
fn replaced_replica_can_be_promoted_while_its_successor_joins() {
    let (mut harness, left) = LeaderHarness::with_a_lost_node_that_lives();
    harness.register(4);
    harness.run(1_000, &[1, 2, 3, 4]);
    let successor = harness.process(4).copy();
    assert!(harness.row(S1).joining.contains(&successor));
    promote_leftover(harness, left, &[left, 4], Epoch::ZERO);
}
