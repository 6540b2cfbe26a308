//! Tests forced promotions that lose records of a transaction. No part may go missing without a conflict.

use super::cluster::Cluster;
use super::requests::{NAMESPACE, add, at_least, counters, get, request};
use understudy_proto::failure::{Applied, Reason};
use understudy_proto::{RequestId, Sequence};
use understudy_protocol::dedup::Fate;
use understudy_protocol::fence::fence;
use understudy_protocol::outcome::Outcome;
use understudy_protocol::policy::ConflictPolicy;
use understudy_protocol::record::conflict::{ConflictReason, ConflictRef, resolution};
use understudy_protocol::request::{Op, Request};
use understudy_protocol::transaction::{Certainty, Kind};

const POLICIES: [ConflictPolicy; 4] = [
    ConflictPolicy::ReapplyIfUnchanged,
    ConflictPolicy::Discard,
    ConflictPolicy::HoldForAPerson,
    ConflictPolicy::Merge,
];

/// Checks that the shard has exactly one conflict, which is a part of the transfer with these operations.
#[track_caller]
fn assert_conflict(cluster: &Cluster, shard: u32, transfer: &Request, ops: &[Op]) {
    let conflicts = cluster.conflicts(shard);
    let [(conflict, _)] = &conflicts[..] else {
        panic!("{conflicts:?}");
    };
    assert_eq!(conflict.reason, ConflictReason::Undecidable);
    assert_eq!(conflict.request().id, transfer.id);
    assert_eq!(conflict.request().ops, ops);
    assert!(!conflict.request().is_part());
}

#[track_caller]
pub fn take_conflict(cluster: &mut Cluster, shard: u32) {
    resolve(cluster, shard, true);
}

/// Resolves the shard's only conflict, by applying its operations or by discarding them.
#[track_caller]
fn resolve(cluster: &mut Cluster, shard: u32, is_taken: bool) {
    let (conflict, position) = cluster.conflicts(shard).remove(0);
    let reference = ConflictRef {
        request: conflict.request().id,
        orphan: conflict.orphan.position,
        position,
    };
    let ops = conflict.request().ops.iter().filter(|_| is_taken);
    let (id, ops) = (cluster.new_id(), ops.cloned().collect());
    let request = resolution(id, NAMESPACE, reference, ops, vec![], Sequence(0));
    let caller = cluster.submit_to(shard, &request);
    cluster.settle();
    assert!(matches!(cluster.outcome(caller), Outcome::Applied(_)));
    assert!(cluster.conflicts(shard).is_empty());
}

#[test]
fn a_lost_decision_turns_both_parts_into_conflicts_that_can_be_taken() {
    for policy in POLICIES {
        let mut cluster = Cluster::new();
        cluster.clients.conflict_policy = policy;
        cluster.lose_secondary(0);
        let (transfer, caller) = cluster.begin_transfer();
        cluster.run_until("commit 0>1");
        assert_eq!(cluster.outcome(caller), counters(&[90, 110]));
        cluster.force_promotion(0);

        let ask = cluster.take_next("ask 1>0");
        cluster.deliver(ask);
        let abort = cluster.pass("abort 0>1");
        assert_eq!(abort.message.kind, Kind::Abort(Certainty::Doubtful));
        cluster.deliver(abort);
        cluster.settle();
        assert_conflict(&cluster, 1, &transfer, &[add("b1", 10)]);

        cluster.rejoin(0);
        assert_conflict(&cluster, 0, &transfer, &[add("a0", -10)]);
        assert_eq!(cluster.balances(), [100, 100, 100]);
        let retry = cluster.submit(&transfer);
        assert_eq!(cluster.answer(retry).fate, Fate::InConflict);

        take_conflict(&mut cluster, 0);
        take_conflict(&mut cluster, 1);
        let retry = cluster.submit(&transfer);
        assert_eq!(cluster.answer(retry).fate, Fate::InEffect);
        assert_eq!(cluster.outcome(retry), counters(&[90, 110]));
        assert_eq!(cluster.balances(), [90, 110, 100]);
    }
}

#[test]
fn an_orphaned_decision_is_a_conflict_even_if_the_participant_has_finished() {
    let mut cluster = Cluster::new();
    cluster.lose_secondary(0);
    let (transfer, _) = cluster.begin_transfer();
    cluster.settle();
    cluster.force_promotion(0);
    cluster.rejoin(0);
    cluster.settle();
    assert_eq!(cluster.balances(), [100, 110, 100]);
    assert_conflict(&cluster, 0, &transfer, &[add("a0", -10)]);
    assert!(cluster.conflicts(1).is_empty());
}

#[test]
fn a_retry_does_not_apply_a_part_again_after_the_coordinator_has_lost_the_outcome() {
    for case in ["plain", "failover", "other order", "keyed"] {
        let mut cluster = Cluster::new();
        cluster.lose_secondary(0);
        let mut transfer = cluster.transfer("a0", "b1", 10);
        if case == "keyed" {
            transfer.id = RequestId::from_idempotency_key(b"transfer");
        }
        cluster.submit(&transfer);
        let commit = cluster.run_until("commit 0>1");
        cluster.deliver(commit);
        cluster.settle();
        cluster.force_promotion(0);
        cluster.write(vec![add("b1", 1)]);
        if case == "failover" {
            cluster.fail_over(1);
        }
        if case == "other order" {
            let ops = transfer.ops.iter().rev().cloned().collect();
            transfer = request(transfer.id, ops, transfer.preconditions);
        }
        let retry = cluster.submit(&transfer);
        cluster.settle();
        let refused = match case {
            "other order" => (Reason::RequestIdReused, Applied::No),
            _ => (Reason::RequestExpired, Applied::Unknown),
        };
        assert_eq!(cluster.error(retry), refused, "{case}");
        assert_eq!(cluster.balances(), [100, 111, 100], "{case}");
    }
}

#[test]
fn a_fence_cannot_take_the_place_of_a_part_in_doubt() {
    let mut cluster = Cluster::new();
    let (transfer, _) = cluster.begin_transfer();
    let commit = cluster.run_until("commit 0>1");
    let in_doubt = cluster.submit_to(1, &fence(transfer.id));
    cluster.deliver(commit);
    cluster.settle();
    assert_eq!(cluster.error(in_doubt), (Reason::NotAllowed, Applied::No));
    // A logged fence would tell a lookup that the transfer never ran.
    let finished = cluster.submit_to(1, &fence(transfer.id));
    cluster.settle();
    assert!(cluster.replies[&finished].is_err());
    assert_eq!(cluster.balances(), [90, 110, 100]);
}

#[test]
fn a_lost_finish_becomes_one_conflict_if_the_decision_is_gone() {
    let mut cluster = Cluster::new();
    let (transfer, _) = cluster.begin_transfer();
    cluster.pass("prepare 0>1");
    cluster.lose_secondary(1);
    cluster.settle();
    cluster.force_promotion(1);
    assert_eq!(cluster.report(1).in_doubt, 1);
    cluster.settle();
    assert_conflict(&cluster, 1, &transfer, &[add("b1", 10)]);

    cluster.rejoin(1);
    assert_conflict(&cluster, 1, &transfer, &[add("b1", 10)]);
    assert_eq!(cluster.balances(), [90, 100, 100]);
    take_conflict(&mut cluster, 1);
    assert_eq!(cluster.balances(), [90, 110, 100]);
}

#[test]
fn a_lost_finish_is_repeated_if_the_decision_still_exists() {
    let mut cluster = Cluster::new();
    cluster.begin_transfer();
    cluster.pass("prepare 0>1");
    cluster.lose_secondary(1);
    cluster.run_until("done 1>0");
    cluster.force_promotion(1);
    assert_eq!(cluster.balance("b1"), 100);
    cluster.settle();
    cluster.rejoin(1);
    assert_eq!(cluster.balances(), [90, 110, 100]);
    assert_eq!(cluster.log(1), ["intent", "finish"]);
}

#[test]
fn a_lost_intent_becomes_a_conflict_that_has_operations_once_the_intent_returns() {
    let mut cluster = Cluster::new();
    cluster.lose_secondary(1);
    let (transfer, _) = cluster.begin_transfer();
    let commit = cluster.run_until("commit 0>1");
    cluster.force_promotion(1);
    cluster.deliver(commit.clone());
    cluster.deliver(commit);
    cluster.settle();
    assert_conflict(&cluster, 1, &transfer, &[]);
    assert_eq!(cluster.log(1), ["conflict"]);

    cluster.rejoin(1);
    assert_conflict(&cluster, 1, &transfer, &[add("b1", 10)]);
    assert_eq!(cluster.balances(), [90, 100, 100]);
    take_conflict(&mut cluster, 1);
    assert_eq!(cluster.balances(), [90, 110, 100]);
}

#[test]
fn an_intent_that_returns_before_the_commit_message_keeps_its_operations() {
    let mut cluster = Cluster::new();
    cluster.lose_secondary(1);
    let (transfer, _) = cluster.begin_transfer();
    cluster.run_until("commit 0>1");
    cluster.force_promotion(1);
    cluster.rejoin(1);
    cluster.settle();
    assert_conflict(&cluster, 1, &transfer, &[add("b1", 10)]);
}

#[test]
fn a_decision_from_before_a_forced_promotion_is_reported_only_if_its_part_was_aborted() {
    for is_applied in [true, false] {
        let mut cluster = Cluster::new();
        let (transfer, _) = cluster.begin_transfer();
        let mut sent = cluster.run_until("commit 0>1");
        if !is_applied {
            sent.message.kind = Kind::Abort(Certainty::Presumed);
        }
        cluster.deliver(sent);
        cluster.in_flight.clear();
        cluster.force_promotion(0);
        cluster.settle();
        match is_applied {
            true => assert_eq!(cluster.log(1), ["intent", "finish"]),
            false => assert_conflict(&cluster, 1, &transfer, &[]),
        }
    }
}

#[test]
fn another_transaction_with_the_same_id_does_not_hide_an_aborted_part() {
    let mut cluster = Cluster::new();
    let (transfer, _) = cluster.begin_transfer();
    let mut sent = cluster.run_until("commit 0>1");
    sent.message.kind = Kind::Abort(Certainty::Presumed);
    cluster.deliver(sent);
    cluster.in_flight.clear();
    let other = request(transfer.id, vec![add("A2", -1), add("b1", 1)], vec![]);
    cluster.submit(&other);
    cluster.run();
    assert_eq!(cluster.balance("b1"), 101);
    cluster.force_promotion(0);
    cluster.settle();
    assert_conflict(&cluster, 1, &transfer, &[]);
}

#[test]
fn an_orphaned_intent_is_no_conflict_if_its_part_was_applied_since() {
    let mut cluster = Cluster::new();
    cluster.lose_secondary(1);
    cluster.begin_transfer();
    cluster.run_until("vote 1>0");
    cluster.force_promotion(1);
    cluster.settle();
    cluster.rejoin(1);
    assert_eq!(cluster.log(1), ["intent", "finish"]);
}

#[test]
fn an_orphaned_fence_does_not_hide_a_part_that_runs() {
    let mut cluster = Cluster::new();
    let transfer = cluster.transfer("a0", "b1", 10);
    cluster.lose_secondary(1);
    cluster.submit_to(1, &fence(transfer.id));
    cluster.force_promotion(1);
    cluster.submit(&transfer);
    cluster.run_until("commit 0>1");
    cluster.begin_rejoin(1);
    cluster.wait(1_000);
    cluster.settle();
    cluster.wait(1_000);
    let lookup = cluster.submit_to(1, &fence(transfer.id));
    assert_eq!(cluster.balance("b1"), 110);
    assert!(cluster.replies[&lookup].is_err());
}

#[test]
fn a_retry_does_not_run_once_its_part_has_become_a_conflict() {
    for is_taken in [false, true] {
        let mut cluster = Cluster::new();
        let (transfer, _) = cluster.begin_transfer();
        cluster.run_until("vote 1>0");
        cluster.force_promotion(0);
        cluster.settle();
        let refused = (Reason::RequestExpired, Applied::Unknown);
        let retry = cluster.submit(&transfer);
        cluster.settle();
        assert_eq!(cluster.error(retry), refused);

        resolve(&mut cluster, 1, is_taken);
        let retry = cluster.submit(&transfer);
        cluster.settle();
        assert_eq!(cluster.error(retry), refused);
        assert_eq!(cluster.balance("b1"), 100 + 10 * i64::from(is_taken));
    }
}

#[test]
fn an_orphaned_finish_whose_intent_is_lost_too_is_a_conflict_that_can_be_taken() {
    for policy in POLICIES {
        let mut cluster = Cluster::new();
        cluster.clients.conflict_policy = policy;
        cluster.lose_secondary(1);
        let (transfer, _) = cluster.begin_transfer();
        cluster.settle();
        cluster.force_promotion(1);
        cluster.rejoin(1);
        assert_conflict(&cluster, 1, &transfer, &[add("b1", 10)]);
        assert_eq!(cluster.balances(), [90, 100, 100]);
        take_conflict(&mut cluster, 1);
        assert_eq!(cluster.balances(), [90, 110, 100]);
    }
}

#[test]
fn a_part_that_could_not_have_changed_anything_is_no_conflict() {
    let fails = (vec![add("b1", -101)], vec![at_least("b1", 101)]);
    for (mut ops, conditions) in [fails, (vec![get("b1")], vec![])] {
        let mut cluster = Cluster::new();
        ops.push(add("a0", 1));
        let request = cluster.request(ops, conditions);
        cluster.submit(&request);
        cluster.run_until("vote 1>0");
        cluster.force_promotion(0);
        cluster.settle();
        assert_eq!(cluster.log(1), ["intent", "forget"]);
    }
}

#[test]
fn an_attempt_after_the_forced_promotions_is_aborted_without_a_conflict() {
    let mut cluster = Cluster::new();
    for shard in [0, 1] {
        cluster.force_promotion(shard);
        cluster.rejoin(shard);
    }
    cluster.begin_transfer();
    cluster.run_until("vote 1>0");
    cluster.fail_over(0);
    cluster.settle();
    assert_eq!(cluster.log(1), ["intent", "forget"]);
}

#[test]
fn an_orphan_does_not_change_a_locked_object() {
    let mut cluster = Cluster::new();
    cluster.lose_secondary(1);
    cluster.write(vec![add("b1", -100)]);
    cluster.force_promotion(1);
    let transfer = cluster.transfer("b1", "a0", 100);
    cluster.submit(&transfer);
    cluster.run_until("commit 0>1");
    cluster.begin_rejoin(1);
    cluster.wait(1_000);
    assert_eq!(cluster.log(1), ["intent"]);

    cluster.run();
    cluster.wait(1_000);
    cluster.settle();
    assert_eq!(cluster.log(1), ["intent", "finish", "conflict"]);
    assert_eq!(cluster.balances(), [200, 0, 100]);
}
