//! Tests when a leader grants leases, and how long it waits for those that may still be valid.

use super::*;
use crate::cluster_control::builders::{claim_of, lease_change};

fn all() -> Grants {
    let except = Vec::new();
    Grants::AllClaimed { except }
}

#[test]
fn no_lease_before_the_first_entry_of_the_own_term_is_applied() {
    let mut harness = LeaderHarness::new();
    harness.term += 1;
    let term = harness.term;
    harness.step(Input::Elected { term });
    harness.step(Input::QuorumAcked { sent: harness.now });
    assert_eq!(harness.beat(1), None);
    harness.step(Input::OwnTermApplied { term: term - 1 });
    assert_eq!(
        harness.beat(1),
        None,
        "an entry of another term does not count"
    );
    harness.step(Input::OwnTermApplied { term });
    let request = harness.heartbeat(1);
    assert_eq!(harness.grants(request), Some(all()));
}

#[test]
fn no_lease_without_a_quorum_that_acknowledged_a_recent_append() {
    let mut harness = LeaderHarness::new();
    harness.now = harness.now + Duration::from_millis(299);
    assert!(harness.beat(1).is_some());
    harness.now = harness.now + Duration::from_millis(1);
    assert_eq!(harness.beat(1), None);
    let sent = harness.now - Duration::from_millis(300);
    harness.step(Input::QuorumAcked { sent });
    assert_eq!(
        harness.beat(1),
        None,
        "what counts is when the append was sent"
    );
}

#[test]
fn nothing_is_answered_from_before_a_transfer_until_elected_again() {
    let mut harness = LeaderHarness::new();
    harness.step(Input::TransferringLeadership);
    harness.step(Input::QuorumAcked { sent: harness.now });
    assert_eq!(harness.beat(1), None);
    harness.elect();
    assert!(harness.beat(1).is_some());
}

#[test]
fn a_manager_that_does_not_lead_names_the_leader() {
    let mut harness = LeaderHarness::new();
    let leader = Some(NodeId(2));
    harness.step(Input::SteppedDown { leader });
    let refusal = HeartbeatRefusal::NotLeading { leader };
    assert_eq!(harness.beat(1), Some(HeartbeatOutcome::Refused(refusal)));
}

#[test]
fn no_lease_for_a_latched_shard() {
    let mut harness = LeaderHarness::new();
    let primary = harness.primary(S1);
    let claim = claim_of(S1, Epoch(1));
    let Some(HeartbeatOutcome::Taken(taken)) = harness.request_new_epoch(S1) else {
        panic!("no answer");
    };
    let except = vec![claim];
    assert_eq!(
        taken.grants,
        Grants::AllClaimed {
            except: except.clone()
        }
    );
    let request = harness.heartbeat(primary);
    assert_eq!(harness.grants(request), Some(Grants::AllClaimed { except }));
    harness.elect();
    let mut request = harness.heartbeat(primary);
    let other = claim_of(S2, Epoch(9));
    request.claims = ClaimDigest::from_iter([claim, other]);
    request.claim_list = Some(vec![claim, other]);
    let granted = harness.grants(request);
    assert_eq!(
        granted,
        Some(Grants::Pairs(Vec::new())),
        "a later leader keeps the latch"
    );
}

#[test]
fn claims_that_differ_are_granted_one_by_one_from_their_list() {
    let mut harness = LeaderHarness::new();
    let primary = harness.primary(S1);
    let good = claim_of(S1, Epoch(1));
    let bad = claim_of(ShardId(77), Epoch(1));
    let mut request = harness.heartbeat(primary);
    request.claims = ClaimDigest::from_iter([good, bad]);
    let Some(HeartbeatOutcome::Taken(taken)) = harness.send(request.clone()) else {
        panic!("no answer");
    };
    assert_eq!(
        (taken.grants, taken.claim_list_wanted),
        (Grants::Nothing, true)
    );
    request.sequence += 1;
    request.claim_list = Some(vec![good, bad]);
    assert_eq!(harness.grants(request), Some(Grants::Pairs(vec![good])));
}

#[test]
fn only_the_newest_process_of_a_node_is_answered() {
    let mut harness = LeaderHarness::new();
    let old = harness.heartbeat(1);
    assert!(harness.send(old.clone()).is_some());
    let stale = HeartbeatOutcome::Refused(HeartbeatRefusal::Stale);
    assert_eq!(
        harness.send(old.clone()),
        Some(stale),
        "a repeated heartbeat has no effect"
    );
    harness.register(1);
    let superseded = HeartbeatOutcome::Refused(HeartbeatRefusal::Superseded);
    assert_eq!(harness.send(old), Some(superseded));
}

#[test]
fn a_leader_waits_the_longest_lease_since_it_last_responded() {
    let mut harness = LeaderHarness::new();
    harness.run(2_000, &[1, 2, 3]);
    let primary = harness.primary(S1);
    harness.request_new_epoch(S1);
    let answered = harness.now;
    harness.seal_secondaries(S1, LogPosition::new(1, 5));
    // The primary keeps sending heartbeats and getting responses, for its other shards.
    harness.run(990, &[1, 2, 3]);
    assert_eq!(harness.row(S1).epoch, Epoch(1));
    harness.run(10, &[1, 2, 3]);
    assert_eq!(harness.row(S1).epoch, Epoch(2), "since {answered:?}");
    assert_ne!(harness.primary(S1), primary);
}

#[test]
fn a_new_leader_waits_election_timeout_plus_lease() {
    let mut harness = LeaderHarness::new();
    let primary = harness.primary(S1);
    let others = harness.secondaries(S1);
    harness.request_new_epoch(S1);
    harness.run(3_000, &others);
    harness.elect();
    others.iter().for_each(|n| {
        harness.seal(*n, S1, LogPosition::new(1, 5));
    });
    harness.run(1_290, &others);
    assert_eq!(harness.primary(S1), primary);
    harness.run(10, &others);
    assert_ne!(
        harness.primary(S1),
        primary,
        "the begun failover is finished by a later leader"
    );
    assert_eq!(harness.row(S1).begun, None);
}

#[test]
fn a_shorter_lease_is_waited_out_only_after_the_longer_has_passed() {
    let mut harness = LeaderHarness::new();
    let set = |lease| Command::SetSettings(lease_change(lease));
    harness.apply(set(5_000));
    harness.apply(set(900));
    assert_eq!(
        harness.tables.settings().lease_longest,
        Duration::from_millis(5_000)
    );
    harness.run(5_000, &[1, 2, 3]);
    assert_eq!(
        harness.tables.settings().lease_longest,
        Duration::from_millis(5_000)
    );
    harness.run(400, &[1, 2, 3]);
    assert_eq!(
        harness.tables.settings().lease_longest,
        Duration::from_millis(900)
    );
}
