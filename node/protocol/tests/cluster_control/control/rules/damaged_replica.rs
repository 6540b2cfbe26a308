//! Tests the rebuilding of corrupt replicas: never all at once, and never one that may have unique data.

use super::assignment_requests::{IN_SYNC, drop_in_sync};
use super::*;
use crate::cluster_control::builders::complete_request;

impl LeaderHarness {
    /// Sends a node's report on its replica of the first shard.
    fn report_state(&mut self, n: u64, damaged: bool, followed: Epoch, orphans: u64) {
        self.report_state_of(S1, n, damaged, followed, orphans);
    }

    fn report_state_of(
        &mut self,
        shard: ShardId,
        n: u64,
        damaged: bool,
        followed: Epoch,
        orphans: u64,
    ) {
        let mut request = self.heartbeat(n);
        request.reports = vec![ReplicaReport {
            shard,
            present: true,
            last: LogPosition::new(1, 1),
            promised: followed,
            followed,
            orphans,
            damaged,
            transfer_batches: 0,
            split: None,
        }];
        self.send(request);
        self.step(Input::TablesChanged);
    }

    /// The primary requests that a silent replica be dropped from the in-sync set.
    fn drop_from_set(&mut self, replica: ReplicaId) {
        let row = self.row(IN_SYNC);
        let request = drop_in_sync(row.epoch, row.revision, replica);
        self.send_request(IN_SYNC, request);
    }

    fn joining(&self) -> Vec<u64> {
        let joining = self.row(S1).joining.iter();
        joining.map(|replica| replica.node.0).collect()
    }
}

#[test]
fn corrupt_replicas_are_rebuilt_one_at_a_time_from_a_healthy_primary() {
    let mut harness = LeaderHarness::new();
    let (primary, others) = (harness.primary(S1), harness.secondaries(S1));
    harness.report_state(primary, true, Epoch(1), 0);
    for other in &others {
        harness.report_state(*other, true, Epoch(1), 0);
    }
    assert!(harness.joining().is_empty(), "nobody could fill them");
    harness.report_state(primary, false, Epoch(1), 0);
    let first = harness.joining();
    assert_eq!(first.len(), 1, "the other one is kept meanwhile");

    harness.report_state(first[0], false, Epoch(1), 0);
    let request = complete_request(
        S1,
        Epoch(1),
        Revision::ZERO,
        harness.process(first[0]).copy(),
    );
    harness.send_request(S1, request);
    let second = harness.joining();
    assert!(second.len() == 1 && second != first, "{second:?}");
}

/// If the primary is gone, a joining replica could not take over.
#[test]
fn a_damaged_replica_stays_a_secondary_while_its_primary_is_suspected() {
    let mut harness = LeaderHarness::new();
    let (primary, others) = (harness.primary(S1), harness.secondaries(S1));
    harness.report_state(primary, false, Epoch(1), 0);
    harness.run(700, &others);
    harness.report_state(others[0], true, Epoch(1), 0);
    assert!(harness.row(S1).begun.is_none());
    assert!(harness.joining().is_empty(), "the primary's report is old");
    harness.run(50, &[1, 2, 3]);
    assert_eq!(harness.joining(), [others[0]]);
}

#[test]
fn corrupt_replica_resubmits_its_orphans_before_it_is_rebuilt() {
    let mut harness = LeaderHarness::new();
    let (primary, other) = (harness.primary(S1), harness.secondaries(S1)[0]);
    harness.report_state(primary, false, Epoch(1), 0);
    harness.report_state(other, true, Epoch::ZERO, 0);
    assert!(harness.joining().is_empty(), "nobody knows what it has");
    harness.report_state(other, true, Epoch(1), 3);
    assert!(harness.joining().is_empty(), "it has orphans");
    harness.report_state(other, true, Epoch(1), 0);
    assert_eq!(harness.joining(), [other]);
}

/// Without the corrupt member nothing would commit, and the third replica will return.
#[test]
fn a_damaged_member_stays_while_the_set_needs_it() {
    let mut harness = LeaderHarness::with_in_sync();
    let (primary, others) = (harness.primary(IN_SYNC), harness.secondaries(IN_SYNC));
    let [away, damaged] = [others[0], others[1]].map(|n| harness.process(n).copy());
    harness.drop_from_set(away);
    harness.report_state_of(IN_SYNC, primary, false, Epoch(1), 0);
    harness.report_state_of(IN_SYNC, damaged.node.0, true, Epoch(1), 0);
    // The primary found an object that differs.
    let row = harness.row(IN_SYNC).clone();
    harness.send_request(
        IN_SYNC,
        AssignmentRequest::MarkJoining {
            shard: IN_SYNC,
            epoch: row.epoch,
            revision: row.revision,
            copy: damaged,
        },
    );
    assert_eq!(harness.row(IN_SYNC).in_sync.len(), 2);
    assert!(harness.row(IN_SYNC).in_sync.contains(&damaged));

    harness.send_request(
        IN_SYNC,
        AssignmentRequest::AddInSync {
            shard: IN_SYNC,
            epoch: row.epoch,
            revision: row.revision,
            copy: away,
        },
    );
    harness.step(Input::TablesChanged);
    assert!(harness.row(IN_SYNC).joining.contains(&damaged));
}

/// If no other replica can enter the set, the corrupt one is rebuilt, and writes wait meanwhile.
#[test]
fn corrupt_member_is_rebuilt_if_no_other_can_enter_the_set() {
    let mut harness = LeaderHarness::with_in_sync();
    let primary = harness.primary(IN_SYNC);
    let damaged = harness.secondaries(IN_SYNC)[0];
    let name = "in_sync".to_string();
    let change = NamespaceChange {
        min_in_sync: Some(3),
        ..NamespaceChange::default()
    };
    harness.apply(Command::ChangeNamespace { name, change });
    harness.report_state_of(IN_SYNC, primary, false, Epoch(1), 0);
    harness.report_state_of(IN_SYNC, damaged, true, Epoch(1), 0);
    let replica = harness.process(damaged).copy();
    assert!(harness.row(IN_SYNC).joining.contains(&replica));
}

/// The replica fails on every record, so nothing commits with it, and the third replica may never return.
#[test]
fn corrupt_replica_that_stays_out_of_the_set_is_rebuilt() {
    let mut harness = LeaderHarness::with_in_sync();
    let (primary, others) = (harness.primary(IN_SYNC), harness.secondaries(IN_SYNC));
    let [away, damaged] = [others[0], others[1]].map(|n| harness.process(n).copy());
    harness.drop_from_set(away);
    harness.report_state_of(IN_SYNC, primary, false, Epoch(1), 0);
    harness.report_state_of(IN_SYNC, damaged.node.0, true, Epoch(1), 0);
    harness.drop_from_set(damaged);
    let alive = [primary, damaged.node.0];
    harness.run(4_500, &alive);
    let row = harness.row(IN_SYNC);
    assert!(
        row.eligible.contains(&damaged) && row.joining.is_empty(),
        "it may have been silent for a moment, and enters again: {row:?}"
    );
    harness.run(1_000, &alive);
    assert!(harness.row(IN_SYNC).joining.contains(&damaged));
    assert_eq!(harness.row(IN_SYNC).epoch, Epoch(1));
}

/// A primary reports following its own epoch only once the epoch's start is committed, which needs the corrupt replica
/// replaced.
#[test]
fn corrupt_replica_is_rebuilt_from_a_primary_that_has_committed_nothing() {
    let mut harness = LeaderHarness::with_in_sync();
    let (primary, others) = (harness.primary(IN_SYNC), harness.secondaries(IN_SYNC));
    let [away, damaged] = [others[0], others[1]].map(|n| harness.process(n).copy());
    harness.drop_from_set(away);
    harness.drop_from_set(damaged);
    harness.register(primary);
    let alive = [primary, damaged.node.0];
    harness.run(100, &alive);
    harness.seal(primary, IN_SYNC, LogPosition::new(1, 3));
    harness.run(200, &alive);
    assert_eq!(harness.row(IN_SYNC).epoch, Epoch(2));
    harness.report_state_of(IN_SYNC, damaged.node.0, true, Epoch(2), 0);
    let joins_after = |harness: &mut LeaderHarness, last: LogPosition| {
        let mut request = harness.heartbeat(primary);
        request.reports = vec![ReplicaReport {
            shard: IN_SYNC,
            present: true,
            last,
            promised: last.epoch,
            followed: Epoch::ZERO,
            orphans: 0,
            damaged: false,
            transfer_batches: 0,
            split: None,
        }];
        harness.send(request);
        harness.run(6_000, &alive);
        harness.row(IN_SYNC).joining.contains(&damaged)
    };
    assert!(
        !joins_after(&mut harness, LogPosition::new(1, 3)),
        "it has not begun its epoch"
    );
    assert!(joins_after(&mut harness, LogPosition::new(2, 4)));
}

/// The corrupt replica stayed in the set, so it is sealed first when the primary restarts. Its extra records were never
/// acknowledged.
#[test]
fn a_sound_replica_is_promoted_before_a_damaged_one() {
    for (damaged, version) in [(0, 5), (1, 5), (0, 6)] {
        let mut harness = LeaderHarness::with_in_sync();
        let (primary, others) = (harness.primary(IN_SYNC), harness.secondaries(IN_SYNC));
        let (damaged, away) = (others[damaged], others[1 - damaged]);
        harness.drop_from_set(harness.process(away).copy());
        harness.report_state_of(IN_SYNC, primary, false, Epoch(1), 0);
        harness.report_state_of(IN_SYNC, damaged, true, Epoch(1), 0);
        harness.run(6_000, &[primary, damaged]);
        harness.register(primary);
        harness.run(100, &[primary, damaged]);
        harness.seal(damaged, IN_SYNC, LogPosition::new(1, version));
        harness.seal(primary, IN_SYNC, LogPosition::new(1, 5));
        assert_eq!(harness.row(IN_SYNC).epoch, Epoch(2));
        assert_eq!(harness.primary(IN_SYNC), primary, "beside 1.{version}");
    }
}

/// The corrupt replica stays a secondary while it has orphans, and its node may be the one with the fewest primaries.
#[test]
fn a_node_that_is_drained_hands_over_to_the_sound_replica() {
    for damaged in [0, 1] {
        let mut harness = LeaderHarness::new();
        let (primary, others) = (harness.primary(S1), harness.secondaries(S1));
        let (damaged, sound) = (others[damaged], others[1 - damaged]);
        harness.report_state(primary, false, Epoch(1), 0);
        harness.report_state(damaged, true, Epoch(1), 3);
        let (node, drain) = (NodeId(primary), true);
        harness.apply(Command::DrainNode { node, drain });
        let mut actions = harness.step(Input::TablesChanged);
        actions.extend(harness.run(500, &[1, 2, 3]));
        let requests = handed_over(&actions).into_iter().find(|it| it.shard == S1);
        assert_eq!(requests.map(|it| it.target.node), Some(NodeId(sound)));
    }
}
