//! Tests stalled in_sync shards: if nothing commits although enough replicas are healthy, another replica takes over.

use super::*;
use crate::cluster_control::builders::{drop_request, with_mode};

const S3: ShardId = ShardId(3);

impl LeaderHarness {
    /// An in_sync shard whose primary has dropped both other members, as it does when it reaches only the managers.
    fn with_an_isolated_primary() -> (LeaderHarness, u64) {
        let mut harness = LeaderHarness::new();
        let settings = with_mode(ReplicationMode::InSync);
        harness.create("kept", 1, settings);
        harness.run(100, &[1, 2, 3]);
        let primary = harness.primary(S3);
        for n in 1..=3 {
            harness.report(n, S3, Epoch(1), Epoch(1), 0);
        }
        harness.lose_members(primary);
        (harness, primary)
    }

    fn lose_members(&mut self, primary: u64) {
        for n in self.secondaries(S3) {
            let (epoch, revision) = (self.row(S3).epoch, self.row(S3).revision);
            let replica = self.process(n).copy();
            let mut request = self.heartbeat(primary);
            request.asks = vec![drop_request(S3, epoch, revision, replica)];
            self.send(request);
            self.step(Input::TablesChanged);
        }
        assert!(!self.row(S3).can_commit());
    }

    fn report_corrupt(&mut self, n: u64) {
        let mut request = self.heartbeat(n);
        request.reports = vec![ReplicaReport {
            shard: S3,
            present: true,
            last: LogPosition::ZERO,
            promised: Epoch(1),
            followed: Epoch(1),
            orphans: 0,
            damaged: true,
            transfer_batches: 0,
            split: None,
        }];
        self.send(request);
    }

    /// Seals all replicas. The old primary has additional records that were never acknowledged.
    fn all_promise(&mut self, primary: u64) {
        let old = self.row(S3).epoch.0;
        for n in 1..=3 {
            let version = if n == primary { 9 } else { 5 };
            if self.row(S3).begun.is_some() {
                self.seal(n, S3, LogPosition::new(old, version));
            }
        }
        self.run(500, &[1, 2, 3]);
    }
}

#[test]
fn primary_that_reaches_the_managers_but_no_replica_is_replaced() {
    let (mut harness, isolated) = LeaderHarness::with_an_isolated_primary();
    harness.run(4_800, &[1, 2, 3]);
    assert_eq!(
        harness.row(S3).begun,
        None,
        "it may come to terms with them by itself"
    );
    harness.run(400, &[1, 2, 3]);
    harness.all_promise(isolated);
    let row = harness.row(S3).clone();
    assert_eq!(row.epoch, Epoch(2));
    assert_ne!(row.primary, Some(harness.process(isolated)));
    assert!(!row.in_sync.contains(&harness.process(isolated).copy()));
}

#[test]
fn a_stall_ends_also_if_the_other_nodes_are_draining() {
    for draining in 1..=2 {
        let (mut harness, isolated) = LeaderHarness::with_an_isolated_primary();
        for n in harness.secondaries(S3).into_iter().take(draining) {
            let node = harness.process(n).node;
            harness.apply(Command::DrainNode { node, drain: true });
        }
        harness.run(5_200, &[1, 2, 3]);
        harness.all_promise(isolated);
        assert_ne!(harness.primary(S3), isolated, "{draining} draining");
    }
}

#[test]
fn no_failover_if_it_would_not_help() {
    let (mut harness, isolated) = LeaderHarness::with_an_isolated_primary();
    let other = harness.secondaries(S3)[0];
    harness.run(10_000, &[isolated, other]);
    assert_eq!(
        harness.primary(S3),
        isolated,
        "two copies are needed, and one is away"
    );
    assert_eq!(harness.row(S3).begun, None);
}

#[test]
fn healthy_replica_takes_over_even_if_it_must_rebuild_the_third() {
    let (mut harness, isolated) = LeaderHarness::with_an_isolated_primary();
    let (damaged, sound) = (harness.secondaries(S3)[0], harness.secondaries(S3)[1]);
    harness.report_corrupt(damaged);
    harness.run(5_200, &[1, 2, 3]);
    harness.all_promise(isolated);
    assert_eq!(harness.primary(S3), sound);
}

/// Two healthy replicas cannot reach each other. Either could rebuild the third, but each failover restarts the
/// snapshot.
#[test]
fn alternating_primaries_get_increasing_time_for_a_snapshot() {
    let (mut harness, _) = LeaderHarness::with_an_isolated_primary();
    let damaged = harness.secondaries(S3)[0];
    harness.report_corrupt(damaged);
    for seconds in [5, 10, 20, 40, 80, 160] {
        let primary = harness.primary(S3);
        harness.run(seconds * 1_000 + 200, &[1, 2, 3]);
        harness.all_promise(primary);
        assert_ne!(harness.primary(S3), primary, "after {seconds} s");
    }
    let joins = harness.process(damaged).copy();
    assert!(harness.row(S3).joining.contains(&joins));
    harness.run(170_000, &[1, 2, 3]);
    assert_eq!(harness.row(S3).begun, None, "this turn is longer still");
}

#[test]
fn stall_failovers_back_off() {
    let (mut harness, first) = LeaderHarness::with_an_isolated_primary();
    harness.run(5_200, &[1, 2, 3]);
    harness.all_promise(first);
    let second = harness.primary(S3);
    assert!(!harness.row(S3).can_commit(), "{:?}", harness.row(S3));
    harness.run(9_000, &[1, 2, 3]);
    assert_eq!(harness.row(S3).begun, None);
    harness.run(1_500, &[1, 2, 3]);
    assert!(harness.row(S3).begun.is_some());
    harness.all_promise(second);
    assert_ne!(harness.primary(S3), second);
}
