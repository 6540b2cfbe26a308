//! Tests a node's side of the heartbeat protocol: which responses count, when leases end, and which manager it
//! contacts.

use understudy_proto::ids::*;
use understudy_protocol::control::NodeControl;
use understudy_protocol::control::message::*;
use understudy_protocol::time::{Duration, Instant};
use understudy_protocol::writers::WriterShares;

const SHARD: ShardId = ShardId(5);
const EPOCH: Epoch = Epoch(2);

fn at(ms: u64) -> Instant {
    Instant::ZERO + Duration::from_millis(ms)
}

fn node() -> NodeControl {
    crate::choose_mutant();
    let process = ProcessId {
        node: NodeId(1),
        store: StoreId(1),
        incarnation: Incarnation(1),
    };
    let managers = (1..=3).map(NodeId).collect();
    let mut node = NodeControl::new(process, managers, Duration::from_millis(100));
    node.claim(SHARD, EPOCH);
    node
}

/// Returns the heartbeat that is due at `ms`, and the manager to which it goes.
fn beat(node: &mut NodeControl, ms: u64) -> (NodeId, HeartbeatRequest) {
    node.next_heartbeat(at(ms), 0, true)
        .expect("a heartbeat is due")
}

fn answer(request: &HeartbeatRequest, term: u64, grants: Grants) -> HeartbeatResponse {
    HeartbeatResponse {
        process: request.process,
        sequence: request.sequence,
        outcome: HeartbeatOutcome::Taken(AcceptedHeartbeat {
            term,
            grants,
            lease: Duration::from_millis(1_000),
            heartbeat_interval: Duration::from_millis(100),
            claim_list_wanted: false,
            full_report_wanted: false,
            tables_revision: Revision(1),
            deletable: Vec::new(),
            store_lost: false,
            registration_floor_ms: 0,
            clock_ms: 0,
            clock_spread_ms: 0,
            stamp: Instant::ZERO,
            broken_links: Vec::new(),
        }),
    }
}

/// Grants a lease for every claim (a shard and epoch that the node leads), except those listed.
fn all(except: &[Claim]) -> Grants {
    let except = except.to_vec();
    Grants::AllClaimed { except }
}

fn report(shard: u64, version: u64, orphans: u64) -> ReplicaReport {
    ReplicaReport {
        shard: ShardId(shard),
        present: true,
        last: LogPosition::new(1, version),
        promised: Epoch(1),
        followed: Epoch(1),
        orphans,
        damaged: false,
        transfer_batches: 0,
        split: None,
    }
}

#[test]
fn a_lease_counts_from_when_the_heartbeat_was_sent_less_the_drift() {
    let mut node = node();
    let (to, request) = beat(&mut node, 1_000);
    assert!(!node.holds(SHARD, EPOCH, at(1_000)));
    node.on_response(at(1_400), to, answer(&request, 1, all(&[])));
    assert!(node.holds(SHARD, EPOCH, at(1_989)));
    assert!(
        !node.holds(SHARD, EPOCH, at(1_990)),
        "1 % of a second is taken off"
    );
    assert!(
        !node.holds(SHARD, Epoch(1), at(1_500)),
        "another epoch has none"
    );
}

#[test]
fn a_response_covers_only_what_its_heartbeat_claimed() {
    let mut node = node();
    let (to, request) = beat(&mut node, 1_000);
    node.claim(ShardId(6), Epoch(1));
    node.on_response(at(1_010), to, answer(&request, 1, all(&[])));
    assert!(node.holds(SHARD, EPOCH, at(1_020)));
    assert!(!node.holds(ShardId(6), Epoch(1), at(1_020)));
    node.release(SHARD);
    assert!(!node.holds(SHARD, EPOCH, at(1_020)));
}

#[test]
fn excluded_claim_keeps_its_earlier_lease_end() {
    let mut node = node();
    let claim = Claim {
        shard: SHARD,
        epoch: EPOCH,
    };
    let (to, first) = beat(&mut node, 1_000);
    node.on_response(at(1_010), to, answer(&first, 1, all(&[])));
    let (to, second) = beat(&mut node, 1_500);
    node.on_response(at(1_510), to, answer(&second, 1, all(&[claim])));
    assert!(node.holds(SHARD, EPOCH, at(1_989)));
    assert!(!node.holds(SHARD, EPOCH, at(1_991)));
    let (to, third) = beat(&mut node, 1_700);
    node.on_response(at(1_710), to, answer(&third, 1, Grants::Pairs(vec![claim])));
    assert!(node.holds(SHARD, EPOCH, at(2_600)));
}

#[test]
fn overtaken_and_repeated_responses_and_former_leaders_have_no_effect() {
    let mut node = node();
    let (_, first) = beat(&mut node, 1_000);
    let (to, second) = beat(&mut node, 1_100);
    node.on_response(at(1_110), to, answer(&second, 2, Grants::Nothing));
    node.on_response(at(1_120), to, answer(&first, 2, all(&[])));
    assert!(!node.holds(SHARD, EPOCH, at(1_130)));
    let (to, third) = beat(&mut node, 1_300);
    node.on_response(at(1_310), to, answer(&third, 1, all(&[])));
    node.on_response(at(1_310), to, answer(&third, 2, all(&[])));
    assert!(!node.holds(SHARD, EPOCH, at(1_320)));
}

#[test]
fn a_replica_is_deleted_only_by_tables_that_the_node_has_followed() {
    let mut node = node();
    let mut deletes = |ms, follows| {
        node.on_tables_applied(Revision(follows), false);
        let (to, request) = beat(&mut node, ms);
        let mut answer = answer(&request, 1, all(&[]));
        if let HeartbeatOutcome::Taken(taken) = &mut answer.outcome {
            taken.deletable = vec![(SHARD, Revision(7))];
        }
        node.on_response(at(ms + 10), to, answer).deletable
    };
    assert_eq!(deletes(1_000, 6), vec![]);
    assert_eq!(deletes(2_000, 7), vec![(SHARD, Revision(7))]);
}

#[test]
fn without_progress_no_heartbeat_is_sent() {
    let mut node = node();
    assert!(node.next_heartbeat(at(1_000), 0, false).is_none());
    assert!(node.next_heartbeat(at(1_000), 0, true).is_some());
}

#[test]
fn failed_store_ends_leases_and_is_reported_without_progress() {
    let mut node = node();
    let (to, first) = beat(&mut node, 1_000);
    node.on_response(at(1_010), to, answer(&first, 1, all(&[])));
    node.on_progress(at(9_000));
    assert!(node.holds(SHARD, EPOCH, at(1_020)) && node.beacon_lease(at(1_020)).is_some());
    assert!(node.fail_store());
    assert!(!node.fail_store(), "that is no news");
    assert!(!node.holds(SHARD, EPOCH, at(1_020)) && node.is_retired());
    assert_eq!(
        node.beacon_lease(at(1_020)),
        None,
        "it stands by no primary"
    );
    let (to, second) = node.next_heartbeat(at(1_020), 0, false).expect("at once");
    assert_eq!(second.condition, Condition::StoreFailed);
    // Neither a grant that was in flight nor later conditions change that.
    node.on_response(at(1_030), to, answer(&second, 1, all(&[])));
    node.set_condition(Condition::Serving);
    node.set_condition(Condition::Stopping);
    let (_, third) = node.next_heartbeat(at(1_200), 0, false).expect("due");
    assert_eq!(third.condition, Condition::StoreFailed);
    assert!(!node.holds(SHARD, EPOCH, at(1_040)));
    node.stop_heartbeats();
    assert!(node.next_heartbeat(at(2_000), 0, true).is_none());
}

/// Otherwise the leader would stop moving primaries off the node, and give it new ones.
#[test]
fn stopping_condition_overrides_the_store_condition() {
    let mut node = node();
    node.set_store_condition(Condition::StoreUnwell);
    assert_eq!(beat(&mut node, 1_000).1.condition, Condition::StoreUnwell);
    node.set_condition(Condition::Stopping);
    node.set_store_condition(Condition::Serving);
    assert_eq!(beat(&mut node, 1_100).1.condition, Condition::Stopping);
}

#[test]
fn a_silent_manager_is_left_after_an_interval_and_the_leader_is_kept() {
    let mut node = node();
    let (first, _) = beat(&mut node, 1_000);
    let (second, _) = beat(&mut node, 1_100);
    let (third, request) = beat(&mut node, 1_200);
    assert_eq!([first, second, third], [NodeId(1), NodeId(2), NodeId(3)]);
    node.on_response(at(1_210), third, answer(&request, 1, all(&[])));
    assert_eq!(beat(&mut node, 1_300).0, NodeId(3));
}

#[test]
fn a_manager_that_does_not_lead_is_left_for_the_one_that_it_names() {
    let mut node = node();
    let (to, request) = beat(&mut node, 1_000);
    let leader = Some(NodeId(3));
    let refusal = HeartbeatRefusal::NotLeading { leader };
    let refused = HeartbeatResponse {
        process: request.process,
        sequence: request.sequence,
        outcome: HeartbeatOutcome::Refused(refusal),
    };
    node.on_response(at(1_001), to, refused);
    assert_eq!(node.next_due(), at(1_000), "it is asked at once");
    assert_eq!(beat(&mut node, 1_001).0, NodeId(3));
}

#[test]
fn newly_named_leader_is_contacted_at_once() {
    let mut node = node();
    let refused = |request: &HeartbeatRequest, leader: u64| {
        let leader = Some(NodeId(leader));
        HeartbeatResponse {
            process: request.process,
            sequence: request.sequence,
            outcome: HeartbeatOutcome::Refused(HeartbeatRefusal::NotLeading { leader }),
        }
    };
    let (to, request) = beat(&mut node, 1_000);
    // The response brought a new list of managers: one was replaced, and the new one leads.
    node.set_managers([1, 3, 4].map(NodeId).to_vec());
    node.on_response(at(1_001), to, refused(&request, 4));
    let (leader, request) = beat(&mut node, 1_001);
    assert_eq!(leader, NodeId(4));
    node.on_response(at(1_002), leader, answer(&request, 1, all(&[])));
    node.set_managers([3, 4, 5].map(NodeId).to_vec());
    assert_eq!(beat(&mut node, 1_102).0, NodeId(4), "it still leads");

    // All managers have been replaced. The one contacted was removed, but still knows the leader.
    let (_, request) = beat(&mut node, 1_202);
    node.set_managers([6, 7, 8].map(NodeId).to_vec());
    node.on_response(at(1_203), NodeId(4), refused(&request, 8));
    assert_eq!(beat(&mut node, 1_203).0, NodeId(8));
}

#[test]
fn reports_are_resent_until_acknowledged_and_again_to_a_new_leader() {
    let mut node = node();
    node.report(report(1, 1, 0));
    let (_, lost) = beat(&mut node, 1_000);
    let (to, request) = beat(&mut node, 1_100);
    assert_eq!((lost.reports.len(), request.reports.len()), (1, 1));
    node.report(report(1, 1, 4));
    node.on_response(at(1_110), to, answer(&request, 1, all(&[])));
    let (to, request) = beat(&mut node, 1_200);
    assert_eq!(
        request.reports,
        [report(1, 1, 4)],
        "it changed after it was sent"
    );
    node.on_response(at(1_210), to, answer(&request, 1, all(&[])));
    let (to, request) = beat(&mut node, 1_400);
    assert_eq!(request.reports, []);
    node.on_response(at(1_410), to, answer(&request, 2, all(&[])));
    assert_eq!(
        beat(&mut node, 1_500).1.reports.len(),
        1,
        "a new leader knows nothing"
    );
}

#[test]
fn position_only_changes_are_reported_periodically() {
    let mut node = node();
    node.report(report(1, 1, 0));
    let mut sent = 0;
    for n in 0..40 {
        let (to, request) = beat(&mut node, 1_000 + n * 100);
        sent += request.reports.len();
        node.on_response(at(1_000 + n * 100 + 1), to, answer(&request, 1, all(&[])));
        node.report(report(1, 2 + n, 0));
    }
    assert!((4..=8).contains(&sent), "{sent} times");
}

#[test]
fn messages_survive_their_encoding() {
    let mut node = node();
    node.report(report(1, 1, 0));
    let (_, request) = beat(&mut node, 1_000);
    assert_eq!(
        decode::<HeartbeatRequest>(&encode(&request)),
        Ok(request.clone())
    );
    let answer = answer(
        &request,
        1,
        all(&[Claim {
            shard: SHARD,
            epoch: EPOCH,
        }]),
    );
    let bytes = encode(&answer);
    assert_eq!(decode::<HeartbeatResponse>(&bytes), Ok(answer));
    assert!(decode::<HeartbeatResponse>(&bytes[..bytes.len() - 1]).is_err());
}

#[test]
fn writer_shares_are_reported_round_robin_while_the_shard_is_claimed() {
    let shares = |shard: u64, permille: u32| WriterShares {
        shard: ShardId(shard),
        epoch: EPOCH,
        sites: (permille > 0)
            .then(|| ("a".to_string(), permille))
            .into_iter()
            .collect(),
    };
    let reported = |request: &HeartbeatRequest| -> Vec<u64> {
        request
            .writers
            .iter()
            .map(|shares| shares.shard.0)
            .collect()
    };
    let mut node = node();
    let many = WRITERS_PER_HEARTBEAT_MAX as u64 + 10;
    (1..=many).for_each(|shard| node.set_writers(shares(shard, 700)));
    let (_, first) = beat(&mut node, 1_000);
    let (_, second) = beat(&mut node, 1_100);
    let expected: Vec<u64> = (1..=many).collect();
    assert_eq!([reported(&first), reported(&second)].concat(), expected);
    let (_, third) = beat(&mut node, 1_200);
    assert_eq!(reported(&third), [0u64; 0], "not again within a second");
    let (_, fourth) = beat(&mut node, 2_100);
    assert_eq!(reported(&fourth).len(), WRITERS_PER_HEARTBEAT_MAX);
    // The end of writes is reported once. A shard that the node has released is not reported.
    node.set_writers(shares(3, 0));
    node.release(ShardId(4));
    let (_, fifth) = beat(&mut node, 2_200);
    let empty = |entry: &&WriterShares| entry.sites.is_empty();
    let ended: Vec<&WriterShares> = fifth.writers.iter().filter(empty).collect();
    assert_eq!(ended, [&shares(3, 0)]);
    for ms in (3_200..6_000).step_by(100) {
        let (_, later) = beat(&mut node, ms);
        assert!(!reported(&later).contains(&3) && !reported(&later).contains(&4));
    }
}

#[test]
fn pending_assignment_requests_do_not_starve_others() {
    let mut node = node();
    let epoch = EPOCH;
    let new_epoch = |shard| AssignmentRequest::NewEpoch {
        shard: ShardId(shard),
        epoch,
        at_least: Epoch(3),
    };
    let many = REQUESTS_PER_HEARTBEAT_MAX as u64 + 10;
    (1..=many).for_each(|shard| node.request(new_epoch(shard)));
    let mut sent = std::collections::BTreeSet::new();
    for ms in [1_000, 2_000] {
        let (_, request) = beat(&mut node, ms);
        assert_eq!(request.asks.len(), REQUESTS_PER_HEARTBEAT_MAX);
        sent.extend(request.asks);
    }
    assert_eq!(sent.len() as u64, many);
    // With few requests, every heartbeat carries each of them once.
    (3..=many).for_each(|shard| node.withdraw(&new_epoch(shard)));
    for ms in [3_000, 4_000] {
        let (_, request) = beat(&mut node, ms);
        assert_eq!(request.asks.len(), 2);
    }
}

#[test]
fn a_node_continues_the_last_time_that_a_leader_sent() {
    let mut node = node();
    let mut exchange = |ms: u64, clock_ms: u64| {
        let (to, request) = beat(&mut node, ms);
        let mut response = answer(&request, 1, all(&[]));
        if let HeartbeatOutcome::Taken(taken) = &mut response.outcome {
            taken.clock_ms = clock_ms;
        }
        node.on_response(at(ms + 30), to, response);
        let time = node.cluster_time(at(ms + 50))?;
        Some((time.earliest_ms, time.latest_ms))
    };
    assert_eq!(exchange(1_000, 0), None);
    assert_eq!(exchange(1_200, 70_000), Some((70_019, 70_052)));
    assert_eq!(exchange(1_400, 0), Some((70_216, 70_255)));
    assert_eq!(exchange(1_600, 90_000), Some((90_019, 90_052)));
}
