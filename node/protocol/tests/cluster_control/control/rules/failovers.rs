//! Tests when a failover begins, which replica it promotes, and what happens to the others.

use super::*;
use crate::cluster_control::builders::claim_of;

#[test]
fn an_exit_report_ends_the_wait_for_that_process_only() {
    let mut harness = LeaderHarness::new();
    harness.run(2_000, &[1, 2, 3]);
    let node = NodeId(harness.primary(S1));
    let launch = harness.tables.node(node).unwrap().launch.clone();
    harness.report_exit(launch.clone(), Some((node, Incarnation(9))));
    assert_eq!(
        harness.row(S1).begun,
        None,
        "another incarnation is ignored"
    );
    harness.report_exit(launch, Some((node, Incarnation(1))));
    assert_eq!(harness.tables.node(node).unwrap().state, NodeState::Down);
    harness.seal_secondaries(S1, LogPosition::new(1, 5));
    assert_eq!(harness.row(S1).epoch, Epoch(2), "no wait is left");
}

#[test]
fn primary_with_a_failed_store_is_replaced_at_once_and_gets_no_lease() {
    let mut harness = LeaderHarness::new();
    harness.run(2_000, &[1, 2, 3]);
    let failed = harness.primary(S1);
    let claim = claim_of(S1, Epoch(1));
    let mut request = harness.heartbeat(failed);
    request.condition = Condition::StoreFailed;
    let Some(Grants::AllClaimed { except }) = harness.grants(request) else {
        panic!("no answer");
    };
    assert!(except.contains(&claim), "no lease for what it gave up");
    harness.seal_secondaries(S1, LogPosition::new(1, 5));
    assert_eq!(harness.row(S1).epoch, Epoch(2), "no wait is left");
    assert_ne!(harness.primary(S1), failed);
    let cut = &harness.row(S1).open_cuts[0].stores;
    assert_eq!(cut.first().map(|replica| replica.node.0), Some(failed));
    let state = harness.tables.node(NodeId(failed)).unwrap().state;
    assert_eq!(state, NodeState::Up, "it still answers reads");
}

#[test]
fn stale_heartbeat_does_not_undo_a_store_failure() {
    let mut harness = LeaderHarness::new();
    harness.run(2_000, &[1, 2, 3]);
    let failed = harness.primary(S1);
    let late = harness.heartbeat(failed);
    let mut request = harness.heartbeat(failed);
    request.condition = Condition::StoreFailed;
    harness.send(request.clone());
    let response = harness.send(late.clone());
    assert_eq!(
        response,
        Some(HeartbeatOutcome::Refused(HeartbeatRefusal::Stale))
    );
    // A new leader that receives the stale heartbeat first grants nothing, because the failover is recorded in the row.
    harness.elect();
    let Some(Grants::AllClaimed { except }) = harness.grants(late) else {
        panic!("no answer");
    };
    assert!(except.iter().any(|claim| claim.shard == S1));
    assert!(harness.row(S1).begun.is_some());
}

#[test]
fn restarted_primary_needs_no_lease_wait_and_may_be_promoted() {
    let mut harness = LeaderHarness::new();
    let primary = harness.primary(S1);
    harness.register(primary);
    harness.run(10, &[1, 2, 3]);
    harness.seal_secondaries(S1, LogPosition::new(1, 5));
    harness.seal(primary, S1, LogPosition::new(1, 6));
    assert_eq!(harness.row(S1).epoch, Epoch(2));
    assert_eq!(harness.row(S1).primary, Some(harness.process(primary)));
}

#[test]
fn the_most_advanced_sealed_replica_is_promoted_epoch_first() {
    let mut harness = LeaderHarness::new();
    let primary = harness.primary(S1);
    let others = harness.secondaries(S1);
    harness.request_new_epoch(S1);
    harness.seal(others[0], S1, LogPosition::new(0, 99));
    harness.seal(others[1], S1, LogPosition::new(1, 2));
    harness.seal(primary, S1, LogPosition::new(1, 1));
    assert_eq!(harness.primary(S1), others[1]);
    assert_eq!(harness.row(S1).open_cuts, Vec::new(), "all were sealed");
}

#[test]
fn slower_candidates_are_waited_for_a_little() {
    let mut harness = LeaderHarness::new();
    let (primary, others) = (harness.primary(S1), harness.secondaries(S1));
    harness.request_new_epoch(S1);
    harness.seal(primary, S1, LogPosition::new(1, 1));
    harness.run(90, &[1, 2, 3]);
    assert_eq!(harness.row(S1).epoch, Epoch(1));
    harness.run(10, &[1, 2, 3]);
    assert_eq!(harness.primary(S1), primary);
    let cut = &harness.row(S1).open_cuts[0];
    let away: BTreeSet<u64> = cut.stores.iter().map(|c| c.node.0).collect();
    assert_eq!(away, others.into_iter().collect());
    assert_eq!(cut.cut, LogPosition::new(1, 1));
}

#[test]
fn replica_is_not_marked_joining_during_a_failover_and_not_promoted_if_it_was() {
    let mut harness = LeaderHarness::new();
    let (primary, others) = (harness.primary(S1), harness.secondaries(S1));
    harness.request_new_epoch(S1);
    harness.seal(others[0], S1, LogPosition::new(1, 5));
    // The primary, unaware of the failover, considers the sealed replica silent.
    let replica = harness.process(others[0]).copy();
    let epoch = Epoch(1);
    let request = AssignmentRequest::MarkJoining {
        shard: S1,
        epoch,
        revision: Revision::ZERO,
        copy: replica,
    };
    harness.send_request(S1, request);
    assert!(harness.row(S1).is_secondary(replica), "not in a failover");
    // A command that was in flight when the failover began may still be applied.
    let revision = harness.row(S1).revision;
    let op = RowOp::MarkJoining { copy: replica };
    harness.apply(Command::ChangeRows(vec![RowChange {
        shard: S1,
        revision,
        op,
    }]));
    harness.seal(primary, S1, LogPosition::new(1, 3));
    harness.run(100, &[1, 2, 3]);
    assert_eq!(harness.primary(S1), primary);
    assert_eq!(harness.row(S1).epoch, Epoch(2));
    let away = &harness.row(S1).open_cuts[0].stores;
    assert!(away.contains(&replica), "it has what was cut off");
}

#[test]
fn a_promise_above_the_row_is_a_failover_to_be_finished() {
    let mut harness = LeaderHarness::new();
    let other = harness.secondaries(S1)[0];
    harness.report(other, S1, Epoch(1), Epoch(7), 0);
    assert_eq!(harness.row(S1).begun.map(|b| b.epoch), Some(Epoch(7)));
    let from = harness.process(other);
    let seal = claim_of(S1, Epoch(7));
    let seals = vec![(seal, SealOutcome::PromisedHigher { epoch: Epoch(8) })];
    harness.step(Input::SealResponse(SealResponse { from, seals }));
    assert_eq!(harness.row(S1).begun.map(|b| b.epoch), Some(Epoch(8)));
}

#[test]
fn an_open_cut_closes_when_each_store_came_back_without_orphans() {
    let mut harness = LeaderHarness::new();
    let (primary, others) = (harness.primary(S1), harness.secondaries(S1));
    harness.request_new_epoch(S1);
    harness.seal(others[0], S1, LogPosition::new(1, 1));
    harness.seal(others[1], S1, LogPosition::new(1, 1));
    harness.run(1_400, &[1, 2, 3]);
    assert_eq!(harness.row(S1).open_cuts.len(), 1);
    harness.report(primary, S1, Epoch(1), Epoch(2), 0);
    harness.report(primary, S1, Epoch(2), Epoch(2), 3);
    assert_eq!(harness.row(S1).open_cuts.len(), 1, "it has orphans still");
    harness.report(primary, S1, Epoch(2), Epoch(2), 0);
    assert_eq!(harness.row(S1).open_cuts.len(), 0);
}

#[test]
fn unassigned_replica_resubmits_its_orphans_before_it_is_deleted() {
    let mut harness = LeaderHarness::new();
    harness.register(4);
    harness.beat(4);
    harness.step(Input::TablesChanged);
    let stray = harness.process(4).copy();
    harness.report(4, S1, Epoch(0), Epoch(0), 0);
    assert!(harness.row(S1).leaving.contains(&stray));
    harness.report(4, S1, Epoch(1), Epoch(1), 2);
    assert!(harness.row(S1).leaving.contains(&stray));
    harness.report(4, S1, Epoch(1), Epoch(1), 0);
    assert!(!harness.row(S1).has_replica(stray));
    let Some(HeartbeatOutcome::Taken(taken)) = harness.beat(4) else {
        panic!("no answer");
    };
    assert_eq!(
        taken.deletable.iter().map(|d| d.0).collect::<Vec<_>>(),
        [S1]
    );
}

#[test]
fn an_outage_of_the_leader_does_not_count_as_silence_of_the_nodes() {
    // A paused leader gets no ticks, and a leader without a quorum gets them all.
    for tick_ms in [5_000, 20] {
        let mut harness = LeaderHarness::new();
        harness.run(100, &[1, 2, 3]);
        for _ in 0..5_000 / tick_ms {
            harness.now = harness.now + Duration::from_millis(tick_ms);
            harness.step(Input::Tick { wall_ms: 0 });
        }
        let alive = harness.secondaries(S1);
        harness.run(600, &alive);
        assert_eq!(harness.controller.latched(), []);
        harness.run(200, &alive);
        assert_eq!(harness.controller.latched(), [S1]);
    }
}

#[test]
fn a_leader_that_keeps_losing_its_quorum_still_detects_a_failure() {
    let mut harness = LeaderHarness::new();
    let alive = harness.secondaries(S1);
    for _ in 0..4 {
        harness.now = harness.now + Duration::from_millis(2_000);
        harness.run(10, &alive);
    }
    assert_eq!(harness.controller.latched(), [S1]);
}
