//! Tests how the leader and the tables change a namespace between `lazy` and `in_sync`.

use super::*;
use crate::cluster_control::builders::{alter_namespace, in_sync_with_minimum, with_mode};
use ReplicationMode::{InSync, Lazy};

const ALL: [u64; 3] = [1, 2, 3];

fn alter(
    harness: &mut LeaderHarness,
    name: &str,
    mode: ReplicationMode,
) -> Result<CommandResponse, Refusal> {
    harness
        .apply(alter_namespace(name, with_mode(mode)))
        .response
}

/// Waits for the shard's hand-over, and lets the primary promise. Returns the end of its log.
fn promise(harness: &mut LeaderHarness, shard: ShardId) -> LogPosition {
    let mut requests = (0..1_000).flat_map(|_| handed_over(&harness.run(10, &ALL)));
    let hand_over = requests.find(|it| it.shard == shard).expect("a hand-over");
    let last = LogPosition::new(hand_over.epoch.0, 10 * hand_over.epoch.0);
    let from = harness.process(harness.primary(shard));
    let hand_overs = vec![(hand_over, HandOverOutcome::Promised { last })];
    harness.step(Input::HandOverResponse(HandOverResponse {
        from,
        hand_overs,
    }));
    last
}

/// Runs a hand-over of `S1` after which the two secondaries lack these numbers of records. Returns the secondaries.
fn hand_over(harness: &mut LeaderHarness, lags: [u64; 2]) -> Vec<ReplicaId> {
    let secondaries = harness.row(S1).secondaries.clone();
    let last = promise(harness, S1);
    for (replica, lag) in secondaries.iter().zip(lags) {
        harness.seal(
            replica.node.0,
            S1,
            LogPosition::new(last.epoch.0, last.version.0 - lag),
        );
    }
    secondaries
}

fn changing_to_in_sync() -> LeaderHarness {
    let mut harness = LeaderHarness::new();
    alter(&mut harness, "main", InSync).unwrap();
    harness
}

fn changing_to_lazy() -> LeaderHarness {
    let mut harness = changing_to_in_sync();
    hand_over(&mut harness, [0, 0]);
    alter(&mut harness, "main", Lazy).unwrap();
    harness
}

#[test]
fn the_primary_stays_and_only_caught_up_replicas_enter_the_in_sync_set() {
    let mut harness = changing_to_in_sync();
    let primary = harness.row(S1).primary.unwrap();
    let secondaries = hand_over(&mut harness, [0, 1]);
    let row = harness.row(S1);
    assert_eq!((row.primary, row.forced), (Some(primary), None));
    assert_eq!(row.in_sync, [primary.copy(), secondaries[0]].into());
    let namespace = harness.tables.namespace_by_name("main").unwrap();
    assert_eq!(harness.tables.shards_changing_mode(namespace), 1);
}

#[test]
fn a_shard_stays_lazy_until_enough_replicas_have_caught_up() {
    let mut harness = changing_to_in_sync();
    hand_over(&mut harness, [1, 1]);
    assert_eq!(harness.row(S1).mode(), Lazy);
    hand_over(&mut harness, [1, 0]);
    assert_eq!(harness.row(S1).mode(), InSync);
}

#[test]
fn no_writes_are_held_while_too_few_replicas_are_up() {
    let mut harness = LeaderHarness::new();
    let up = [harness.primary(S1), harness.primary(S2)];
    harness.run(3_000, &up);
    let command = alter_namespace("main", in_sync_with_minimum(3));
    harness.apply(command).response.unwrap();
    assert_eq!(handed_over(&harness.run(6_000, &up)), []);
    assert_ne!(handed_over(&harness.run(1_000, &ALL)), []);
}

#[test]
fn a_distant_replica_is_waited_for_and_a_silent_one_gets_an_open_cut() {
    let mut harness = changing_to_in_sync();
    let secondaries = harness.row(S1).secondaries.clone();
    let last = promise(&mut harness, S1);
    harness.run(600, &ALL);
    harness.seal(secondaries[0].node.0, S1, last);
    harness.run(600, &ALL);
    assert_eq!(harness.row(S1).mode(), InSync);
    assert!(harness.row(S1).is_in_open_cut(secondaries[1]));
}

#[test]
fn a_replica_that_lacks_in_sync_writes_is_no_lazy_candidate() {
    let mut harness = changing_to_lazy();
    let secondaries = hand_over(&mut harness, [0, 1]);
    let row = harness.row(S1);
    assert_eq!(
        (row.mode(), &row.secondaries[..]),
        (Lazy, &secondaries[..1])
    );
    assert_eq!(row.joining, [secondaries[1]].into());
}

#[test]
fn an_ordinary_failover_keeps_the_mode_and_a_new_leader_continues_the_change() {
    let mut harness = changing_to_lazy();
    harness.request_new_epoch(S1);
    for node in ALL {
        harness.seal(node, S1, LogPosition::new(2, 20));
    }
    assert_eq!(
        (harness.row(S1).epoch, harness.row(S1).mode()),
        (Epoch(3), InSync)
    );
    harness.elect();
    hand_over(&mut harness, [0, 0]);
    assert_eq!(harness.row(S1).mode(), Lazy);
}

#[test]
fn a_change_that_is_reverted_during_the_hand_over_has_no_effect() {
    let mut harness = changing_to_lazy();
    let last = promise(&mut harness, S1);
    alter(&mut harness, "main", InSync).unwrap();
    harness.seal_secondaries(S1, last);
    assert_eq!(
        (harness.row(S1).begun, harness.row(S1).in_sync.len()),
        (None, 3)
    );
}

#[test]
fn shards_change_a_few_at_a_time_and_failing_ones_starve_no_others() {
    let mut harness = LeaderHarness::new();
    harness.create("wide", 80, with_mode(Lazy));
    harness.run(100, &ALL);
    alter(&mut harness, "wide", InSync).unwrap();
    let mut shards_within = |ms| {
        let requests = handed_over(&harness.run(ms, &ALL));
        requests
            .iter()
            .map(|it| it.shard)
            .collect::<BTreeSet<_>>()
            .len()
    };
    assert_eq!((shards_within(500), shards_within(10_000)), (16, 80));
}

#[test]
fn an_unplaced_shard_changes_at_once() {
    let mut harness = LeaderHarness::empty(ControlSettings::default(), FeatureLevel::KNOWN);
    harness.create("main", 2, with_mode(Lazy));
    for mode in [InSync, Lazy] {
        alter(&mut harness, "main", mode).unwrap();
        assert_eq!(harness.row(S1).mode(), mode);
    }
}

#[test]
fn a_single_shard_can_go_back_to_lazy_only_until_it_is_in_sync() {
    let mut harness = LeaderHarness::new();
    harness.create("one", 1, with_mode(Lazy));
    harness.run(100, &ALL);
    for mode in [InSync, Lazy, InSync] {
        alter(&mut harness, "one", mode).unwrap();
    }
    let shard = S2.next();
    let last = promise(&mut harness, shard);
    harness.seal_secondaries(shard, last);
    assert!(alter(&mut harness, "one", Lazy).is_err());
}

#[test]
fn the_mode_is_fixed_while_the_cluster_has_older_members() {
    let mut harness = LeaderHarness::served(FeatureLevel::RELEASED);
    assert!(alter(&mut harness, "main", InSync).is_err());
}

#[test]
fn a_shard_keeps_its_minimum_of_replicas_until_it_is_lazy() {
    let mut harness = changing_to_lazy();
    let settings = NamespaceSettings {
        copies: 1,
        ..with_mode(Lazy)
    };
    harness
        .apply(alter_namespace("main", settings))
        .response
        .unwrap();
    harness.run(500, &ALL);
    assert_eq!(harness.row(S1).in_sync.len(), 2);
}
