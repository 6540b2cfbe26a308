//! Tests when the leader confirms that the next node may be taken down.

use super::*;
use crate::cluster_control::builders::{alter_namespace, in_sync_with_minimum};
use understudy_protocol::control::SafetyScope::{Cluster, Established, Resuming, Returning};
use understudy_protocol::control::{SafetyQuery, SafetyScope};

const ALL: [u64; 3] = [1, 2, 3];
const LONG_MS: u64 = 60_000;

/// Returns a cluster with one shard, whose primary is node 1 and whose replicas all end at version 10.
fn replicated(nodes: u64, settings: NamespaceSettings) -> LeaderHarness {
    let mut harness = LeaderHarness::empty(ControlSettings::default(), FeatureLevel::KNOWN);
    let nodes: Vec<u64> = (1..=nodes).collect();
    nodes.iter().for_each(|n| harness.register(*n));
    harness.elect();
    harness.run(100, &nodes);
    harness.create("main", 1, settings);
    harness.run(100, &nodes);
    assert_eq!(
        (harness.primary(S1), harness.secondaries(S1)),
        (1, vec![2, 3])
    );
    for n in ALL {
        send(&mut harness, n, at(10));
    }
    assert!(passes(&mut harness, Cluster, LONG_MS));
    harness
}

fn at(version: u64) -> ReplicaReport {
    ReplicaReport {
        shard: S1,
        present: true,
        last: LogPosition::new(1, version),
        promised: Epoch(1),
        followed: Epoch(1),
        orphans: 0,
        damaged: false,
        transfer_batches: 0,
        split: None,
    }
}

fn send(harness: &mut LeaderHarness, n: u64, report: ReplicaReport) {
    let mut request = harness.heartbeat(n);
    request.reports = vec![report];
    harness.send(request);
}

fn passes(harness: &mut LeaderHarness, scope: SafetyScope, waited_ms: u64) -> bool {
    let waited = Duration::from_millis(waited_ms);
    let query = SafetyQuery {
        scope,
        waited,
        joins_only_new: false,
    };
    let obstacles = harness
        .controller
        .safety_obstacles(harness.now, &harness.tables, query);
    obstacles.unwrap().is_empty()
}

/// Returns the nodes that pass in this scope.
fn passing(harness: &mut LeaderHarness, scope: fn(ProcessId) -> SafetyScope) -> Vec<u64> {
    let mut processes: Vec<_> = harness.tables.nodes().map(NodeRow::process).collect();
    processes.retain(|process| passes(harness, scope(*process), LONG_MS));
    processes.iter().map(|process| process.node.0).collect()
}

#[test]
fn a_dead_node_fails_the_cluster_but_no_other_node() {
    for (dead, alive) in [(1, [2, 3]), (3, [1, 2])] {
        let mut harness = replicated(3, in_sync_with_minimum(2));
        harness.run(100, &alive);
        assert!(
            !passes(&mut harness, Cluster, 100),
            "node {dead} is not suspect yet"
        );
        harness.run(2_000, &alive);
        assert!(!passes(&mut harness, Cluster, LONG_MS));
        assert_eq!(passing(&mut harness, Established), alive);
    }
}

#[test]
fn an_empty_node_waits_for_the_rebuild_wherever_it_happens() {
    let mut harness = replicated(4, NamespaceSettings::default());
    let replace_after = harness.tables.settings().replace_after.as_millis();
    harness.run(replace_after + 3_000, &[1, 2, 4]);
    let replica = harness.process(4).copy();
    assert!(harness.row(S1).joining.contains(&replica));
    assert_eq!(passing(&mut harness, Established), [1, 2, 4]);
    assert_eq!(passing(&mut harness, Resuming), [1, 2, 4]);
    harness.register_as(Registration {
        name: "n3".to_string(),
        store: StoreId(33),
        launch: LaunchId("empty".to_string()),
        ..Registration::default()
    });
    harness.run(100, &[1, 2, 3, 4]);
    let empty = harness.process(3);
    assert!(!harness.row(S1).has_replica(empty.copy()));
    send(&mut harness, 4, at(10));
    assert!(!passes(&mut harness, Returning(empty), LONG_MS));
    let mut request = harness.heartbeat(1);
    let revision = harness.row(S1).revision;
    request.asks = vec![crate::cluster_control::builders::complete_request(
        S1,
        Epoch(1),
        revision,
        replica,
    )];
    harness.send(request);
    assert!(passes(&mut harness, Returning(empty), LONG_MS));
}

#[test]
fn a_lazy_replica_needs_the_writes_from_before_the_wait_but_not_the_newest() {
    let mut harness = replicated(3, NamespaceSettings::default());
    assert!(
        !passes(&mut harness, Cluster, 500),
        "reports may be outstanding"
    );
    send(&mut harness, 1, at(100));
    send(&mut harness, 2, at(100));
    send(&mut harness, 3, at(99));
    harness.run(1_200, &ALL);
    assert!(!passes(&mut harness, Cluster, 1_200));
    harness.run(1_200, &ALL);
    send(&mut harness, 1, at(200));
    assert!(!passes(&mut harness, Cluster, 2_400));
    send(&mut harness, 3, at(100));
    assert!(passes(&mut harness, Cluster, 2_400));
    harness.run(20_000, &ALL);
    assert!(
        !passes(&mut harness, Cluster, 22_400),
        "the checkpoints have expired"
    );
}

#[test]
fn a_replica_outside_the_in_sync_set_fails_its_own_node() {
    let mut harness = replicated(3, in_sync_with_minimum(2));
    let (revision, replica) = (harness.row(S1).revision, harness.process(3).copy());
    let mut request = harness.heartbeat(1);
    request.asks = vec![crate::cluster_control::builders::drop_request(
        S1,
        Epoch(1),
        revision,
        replica,
    )];
    harness.send(request);
    assert_eq!(passing(&mut harness, Established), [1, 2]);
    assert!(passing(&mut harness, Returning).is_empty());
}

#[test]
fn a_damaged_or_unreconciled_replica_does_not_count() {
    let reports = [
        ReplicaReport {
            damaged: true,
            ..at(10)
        },
        ReplicaReport {
            orphans: 1,
            ..at(10)
        },
        ReplicaReport {
            followed: Epoch::ZERO,
            ..at(10)
        },
    ];
    for report in reports {
        let mut harness = replicated(3, NamespaceSettings::default());
        send(&mut harness, 3, report);
        assert!(passing(&mut harness, Returning).is_empty(), "{report:?}");
    }
}

#[test]
fn with_fewer_nodes_than_replicas_the_nodes_pass_and_the_cluster_does_not() {
    let mut harness = replicated(3, NamespaceSettings::default());
    let settings = NamespaceSettings {
        copies: 5,
        ..NamespaceSettings::default()
    };
    harness.apply(alter_namespace("main", settings));
    assert_eq!(passing(&mut harness, Returning), ALL);
    assert!(!passes(&mut harness, Cluster, LONG_MS));
}

#[test]
fn a_new_leader_confirms_nothing_until_it_has_heard_all_nodes_that_are_up() {
    let mut harness = replicated(3, NamespaceSettings::default());
    harness.elect();
    for n in ALL {
        assert!(
            passing(&mut harness, Returning).is_empty(),
            "before node {n}"
        );
        send(&mut harness, n, at(10));
    }
    assert_eq!(passing(&mut harness, Returning), ALL);
    harness.run(2_000, &[1, 2]);
    assert_eq!(passing(&mut harness, Returning), [1, 2]);
}

#[test]
fn orphans_outside_the_complete_replicas_are_an_obstacle() {
    let mut harness = replicated(4, NamespaceSettings::default());
    send(
        &mut harness,
        4,
        ReplicaReport {
            orphans: 1,
            ..at(10)
        },
    );
    assert!(!passes(&mut harness, Cluster, LONG_MS));
    assert!(passing(&mut harness, Returning).is_empty());
    assert_eq!(passing(&mut harness, Resuming), ALL);
    send(&mut harness, 4, at(10));
    assert!(passes(&mut harness, Cluster, LONG_MS));
}

#[test]
fn demoted_replicas_fail_their_nodes_when_one_complete_replica_is_left() {
    let mut harness = replicated(3, NamespaceSettings::default());
    for n in [2, 3] {
        let mut request = harness.heartbeat(1);
        request.asks = vec![AssignmentRequest::MarkJoining {
            shard: S1,
            epoch: Epoch(1),
            revision: harness.row(S1).revision,
            copy: harness.process(n).copy(),
        }];
        harness.send(request);
    }
    assert_eq!(passing(&mut harness, Established), [1]);

    // A restore leaves the same row, but with replicas that the nodes never had.
    let (process, waited) = (harness.process(2), Duration::from_millis(2_000));
    for (scope, passes) in [(Established(process), true), (Returning(process), false)] {
        let query = SafetyQuery {
            scope,
            waited,
            joins_only_new: true,
        };
        let obstacles = harness
            .controller
            .safety_obstacles(harness.now, &harness.tables, query);
        assert_eq!(obstacles.unwrap().is_empty(), passes);
    }

    // The row now has one replica more than it needs, as during a move.
    let settings = NamespaceSettings {
        copies: 2,
        ..NamespaceSettings::default()
    };
    harness.apply(alter_namespace("main", settings));
    assert_eq!(harness.row(S1).copies().count(), 3);
    assert_ne!(passing(&mut harness, Established), ALL);
}

#[test]
fn a_node_that_was_away_waits_only_for_its_own_replicas() {
    let mut harness = replicated(3, NamespaceSettings::default());
    harness.run(20_000, &ALL);
    send(&mut harness, 1, at(100));
    send(&mut harness, 2, at(100));
    assert_eq!(passing(&mut harness, Resuming), [1, 2]);
}

#[test]
fn a_shard_without_a_primary_fails_only_starting_nodes_in_its_row() {
    let mut harness = replicated(4, NamespaceSettings::default());
    harness.run(2_000, &[3, 4]);
    assert_eq!(passing(&mut harness, Returning), [4]);
    assert_eq!(passing(&mut harness, Resuming), [3, 4]);
}
