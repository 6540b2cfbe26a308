//! Tests the two phases without failovers: outcomes, retries, deadlines, and when messages may leave.

use super::cluster::{Cluster, Sent};
use super::inspect::counter;
use super::requests::{add, at_least, counters, get, request};
use understudy_proto::failure::{Applied, Reason};
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::fence::{fence, has_outcome_of};
use understudy_protocol::outcome::{FailedOp, OpResult, Outcome};
use understudy_protocol::policy::ReplicationFormat;
use understudy_protocol::transaction::{Kind, Refusal};

fn may_wait(sent: &Sent) -> bool {
    matches!(&sent.message.kind, Kind::Prepare(prepare) if prepare.may_wait)
}

#[test]
fn a_transfer_takes_four_messages_and_four_records() {
    let mut cluster = Cluster::new();
    let (transfer, caller) = cluster.begin_transfer();
    assert_eq!(cluster.sent(), ["prepare 0>1"]);

    cluster.pass("prepare 0>1");
    assert_eq!(cluster.sent(), ["vote 1>0"]);
    assert_eq!((cluster.log(0), cluster.log(1)), (vec![], vec!["intent"]));
    assert_eq!(cluster.report(1).in_doubt, 1);
    assert!(cluster.is_waiting(caller));

    cluster.pass("vote 1>0");
    assert_eq!(cluster.sent(), ["commit 0>1"]);
    assert_eq!(cluster.outcome(caller), counters(&[90, 110]));
    assert_eq!(cluster.balances(), [90, 100, 100]);

    cluster.pass("commit 0>1");
    assert_eq!(cluster.sent(), ["done 1>0"]);
    assert_eq!(cluster.balances(), [90, 110, 100]);
    assert_eq!((cluster.slots(0), cluster.slots(1)), (1, 0));

    cluster.settle();
    assert_eq!(cluster.log(0), ["decision", "forget"]);
    assert_eq!(cluster.log(1), ["intent", "finish"]);
    // Both parts have the request's id, but only the decision has its outcome.
    let (decision, finish) = (&cluster.records(0)[0], &cluster.records(1)[1]);
    assert_eq!(cluster.answer(caller).pair, decision.position);
    assert!(has_outcome_of(decision, transfer.id) && decision.dedup().is_some());
    assert_eq!(finish.request_id(), Some(transfer.id));
    assert!(!has_outcome_of(finish, transfer.id));
    let entry = DedupEntry::of_part(finish.position, transfer.fingerprint);
    assert_eq!(finish.dedup(), Some((transfer.id, entry)));
}

#[test]
fn the_coordinator_locks_its_own_keys_after_those_of_lower_shards() {
    let mut cluster = Cluster::new();
    let transfer = cluster.transfer("b1", "a2", 10);
    let caller = cluster.submit(&transfer);
    cluster.pass("prepare 2>1");
    let write = cluster.write(vec![add("a2", 1)]);
    assert_eq!(cluster.outcome(write), counters(&[1]));
    cluster.settle();
    assert_eq!(cluster.outcome(caller), counters(&[90, 11]));
}

#[test]
fn a_failure_in_either_shard_changes_nothing_and_is_stored() {
    let (poor, overflow) = (|name| at_least(name, 101), |name| add(name, i64::MAX));
    let ops = || vec![add("b1", 1), add("a0", 1)];
    let (unmet, failed) = (Outcome::ConditionFailed, |at| {
        Outcome::Failed(at, FailedOp::Overflow)
    });
    for (ops, conditions, outcome) in [
        (ops(), vec![at_least("b1", 1), poor("a0")], unmet(1)),
        (ops(), vec![at_least("a0", 1), poor("b1")], unmet(1)),
        (ops(), vec![poor("b1"), poor("a0")], unmet(0)),
        (vec![add("b1", 1), overflow("a0")], vec![], failed(1)),
        (vec![add("a0", 1), overflow("b1")], vec![], failed(1)),
        (vec![overflow("a0")], vec![poor("b1")], unmet(0)),
    ] {
        let mut cluster = Cluster::new();
        let request = cluster.request(ops, conditions);
        let caller = cluster.submit(&request);
        cluster.run();
        assert_eq!(cluster.outcome(caller), outcome);
        assert_eq!(cluster.log(0), ["decision"]);
        assert_eq!(cluster.log(1), ["intent", "forget"]);
        cluster.settle();
        assert_eq!(cluster.balances(), [100, 100, 100]);

        cluster.write(vec![add("a0", 1)]);
        cluster.write(vec![add("b1", 1)]);
        let retry = cluster.submit(&request);
        assert_eq!(cluster.outcome(retry), outcome);
    }
}

#[test]
fn a_participant_that_only_tests_a_key_keeps_it_locked_until_the_decision_commits() {
    let mut cluster = Cluster::new();
    let request = cluster.request(vec![add("a0", 1)], vec![at_least("b1", 100)]);
    let caller = cluster.submit(&request);
    cluster.pause(0);
    cluster.run();
    let write = cluster.write(vec![add("b1", -1)]);
    cluster.wait(500);
    cluster.run();
    assert!(cluster.is_waiting(caller) && cluster.is_waiting(write));

    cluster.resume(0);
    cluster.settle();
    assert_eq!(cluster.balances(), [101, 99, 100]);
    assert_eq!(cluster.log(0), ["decision"]);
    assert_eq!(cluster.log(1), ["intent", "forget", "write"]);
}

#[test]
fn several_participants_are_asked_at_once_and_the_decision_stays_until_all_are_done() {
    let mut cluster = Cluster::new();
    let caller = cluster.write(vec![add("c2", 2), add("a0", -3), add("b1", 1)]);
    assert_eq!(cluster.sent(), ["prepare 0>1", "prepare 0>2"]);
    assert!(!cluster.in_flight.iter().any(may_wait));
    cluster.pass("prepare 0>2");
    let vote = cluster.pass("vote 2>0");
    cluster.deliver(vote);
    assert!(cluster.is_waiting(caller));

    cluster.run_until("commit 0>2");
    assert_eq!(cluster.outcome(caller), counters(&[102, 97, 101]));
    let done = cluster.run_until("done 1>0");
    cluster.deliver(done.clone());
    cluster.deliver(done);
    cluster.wait(500);
    assert_eq!(cluster.slots(0), 1);
    assert!(cluster.has_sent("commit 0>2") && !cluster.has_sent("commit 0>1"));
    cluster.settle();
    assert_eq!(cluster.balances(), [97, 101, 102]);
}

#[test]
fn a_busy_participant_makes_the_coordinator_lock_the_shards_in_order() {
    let mut cluster = Cluster::new();
    let lock = cluster.lock("c2");
    let caller = cluster.write(vec![add("a0", -3), add("b1", 1), add("c2", 2)]);
    let first = cluster.pass("prepare 0>1");
    cluster.pass("prepare 0>2");
    let refusal = cluster.pass("refuse 2>0");
    assert_eq!(refusal.message.kind, Kind::Refuse(Refusal::Busy));
    assert!(cluster.has_sent("abort 0>1") && !cluster.has_sent("prepare 0>2"));

    // The new attempt overtakes the abort, and queues behind the first attempt's intent.
    let second = cluster.pass("prepare 0>1");
    assert!(may_wait(&second) && second.message.attempt != first.message.attempt);
    let last = cluster.run_until("prepare 0>2");
    assert!(may_wait(&last));
    cluster.deliver(last);
    cluster.run();
    assert!(cluster.is_waiting(caller));

    cluster.deliver(lock);
    cluster.run();
    assert_eq!(cluster.outcome(caller), counters(&[97, 101, 112]));
    assert_eq!(cluster.log(1), ["intent", "forget", "intent", "finish"]);
    cluster.settle();
}

#[test]
fn transfers_from_different_coordinators_do_not_deadlock() {
    let mut cluster = Cluster::new();
    let callers = [("A0", "b1"), ("A1", "a0")]
        .map(|(own, first)| vec![add(own, 1), add(first, 1), add("a0", 1), add("b1", 1)])
        .map(|ops| cluster.write(ops));
    cluster.run();
    assert!(callers.iter().all(|it| !cluster.answer(*it).duplicate));
    assert_eq!(cluster.balances(), [103, 103, 100]);
}

#[test]
fn a_read_of_several_shards_logs_nothing_and_sees_an_acknowledged_transfer() {
    let mut cluster = Cluster::new();
    let (_, transfer) = cluster.begin_transfer();
    let commit = cluster.run_until("commit 0>1");
    assert!(!cluster.is_waiting(transfer));
    let read = cluster.read(&["c2", "b1", "d1", "a0"]);
    cluster.run();
    assert!(cluster.is_waiting(read));

    cluster.deliver(commit);
    cluster.settle();
    assert_eq!(cluster.values(read), [100, 110, 0, 90]);
    assert_eq!(cluster.log(0), ["decision", "forget"]);
    assert_eq!(cluster.log(1), ["intent", "finish"]);
    assert!(cluster.log(2).is_empty());
}

#[test]
fn a_transaction_that_only_reads_logs_its_outcome_for_retries() {
    let mut cluster = Cluster::new();
    cluster.write(vec![add("b1", 5)]);
    let request = cluster.request(vec![get("b1"), get("a0")], vec![]);
    let caller = cluster.submit(&request);
    cluster.run_until("released 1>0");
    // The locks are gone, so these writes precede the record but are not part of the result.
    let writes = ["a0", "b1"].map(|name| cluster.write(vec![add(name, 1)]));
    assert!(writes.iter().all(|it| !cluster.is_waiting(*it)));
    assert!(cluster.is_waiting(caller));

    // The confirmation was lost, so the coordinator starts again.
    let release = cluster.take_next("release 0>1");
    cluster.deliver(release);
    cluster.pass("released 1>0");
    let confirmation = cluster.run_until("released 1>0");
    cluster.write(vec![add("a0", 1)]);
    cluster.deliver(confirmation);
    let Outcome::Applied(results) = cluster.outcome(caller) else {
        panic!("the transaction failed");
    };
    let values = results.iter().map(|result| match result {
        OpResult::Object(object) => counter(object.as_deref()),
        other => panic!("{other:?}"),
    });
    assert_eq!(Vec::from_iter(values), [106, 101]);
    let retry = cluster.submit(&request);
    assert_eq!(cluster.outcome(retry), cluster.outcome(caller));
    cluster.settle();
    assert_eq!(cluster.log(1), ["write", "write"]);
}

#[test]
fn secondaries_get_the_same_log_in_every_replication_format() {
    use ReplicationFormat::{Components, Object, Operation};
    for format in [Object, Components, Operation] {
        let mut cluster = Cluster::new();
        cluster.clients.replication_format = format;
        cluster.wait(200);
        // Running only the coordinator's part would give another outcome in each case.
        let requests = [
            cluster.transfer("a0", "b1", 10),
            cluster.transfer("b1", "a0", 1_000),
            cluster.request(vec![get("a0"), get("c2")], vec![]),
            cluster.request(vec![add("c2", 1), get("c2")], vec![at_least("a0", 1)]),
            // Only a request to one shard can be sent as its operations.
            cluster.request(vec![add("b1", 0)], vec![]),
        ];
        for request in &requests {
            cluster.submit(request);
            cluster.settle();
        }
        assert_eq!(cluster.operations_sent > 0, format == Operation);
        (0..3).for_each(|shard| cluster.fail_over(shard));
        assert_eq!(cluster.balances(), [90, 110, 101]);
        let retry = cluster.submit(&requests[1]);
        assert_eq!(cluster.outcome(retry), Outcome::ConditionFailed(0));
    }
}

// ---- retries

#[test]
fn a_retry_joins_the_running_attempt_or_gets_the_stored_outcome() {
    let mut cluster = Cluster::new();
    let (transfer, first) = cluster.begin_transfer();
    let joined = cluster.submit(&transfer);
    assert_eq!(cluster.sent(), ["prepare 0>1"]);
    cluster.pause(0);
    cluster.run();
    let uncommitted = cluster.submit(&transfer);
    assert!(cluster.is_waiting(uncommitted) && cluster.in_flight.is_empty());
    cluster.resume(0);
    cluster.settle();
    let late = cluster.submit(&transfer);

    let responses = [first, joined, uncommitted, late].map(|it| cluster.answer(it));
    assert!(
        responses
            .iter()
            .all(|it| it.outcome == counters(&[90, 110]))
    );
    assert_eq!(responses.iter().filter(|it| !it.duplicate).count(), 1);
    assert_eq!(cluster.log(1), ["intent", "finish"]);
}

#[test]
fn a_retry_with_the_keys_in_another_order_does_not_run() {
    let mut cluster = Cluster::new();
    let (transfer, first) = cluster.begin_transfer();
    let ops = transfer.ops.iter().rev().cloned().collect();
    let reordered = request(transfer.id, ops, transfer.preconditions);
    let during = cluster.submit(&reordered);
    cluster.settle();
    let after = cluster.submit(&reordered);

    assert_eq!(cluster.outcome(first), counters(&[90, 110]));
    for caller in [during, after] {
        assert_eq!(
            cluster.error(caller),
            (Reason::RequestIdReused, Applied::No)
        );
    }
    assert_eq!(cluster.balances(), [90, 110, 100]);
}

#[test]
fn a_fence_aborts_the_running_attempt() {
    let mut cluster = Cluster::new();
    let (transfer, caller) = cluster.begin_transfer();
    cluster.pass("prepare 0>1");
    let lookup = cluster.submit_to(0, &fence(transfer.id));
    assert_eq!(cluster.outcome(lookup), Outcome::ConditionFailed(0));

    cluster.pass("vote 1>0");
    assert_eq!(cluster.sent(), ["abort 0>1"]);
    assert_eq!(
        cluster.error(caller),
        (Reason::RequestIdReused, Applied::No)
    );
    cluster.settle();
    assert_eq!(cluster.balances(), [100, 100, 100]);
}

// ---- deadlines

#[test]
fn an_undecided_attempt_ends_at_its_deadline() {
    let mut cluster = Cluster::new();
    cluster.timeout_ms = 300;
    let (transfer, caller) = cluster.begin_transfer();
    let vote = cluster.run_until("vote 1>0");
    cluster.wait(250);
    assert!(cluster.is_waiting(caller));
    cluster.wait(150);
    assert_eq!(cluster.error(caller), (Reason::DeadlinePassed, Applied::No));
    assert_eq!(cluster.blocking_shard(caller), "1");
    assert_eq!(cluster.report(0).lock_requests, 0);
    assert!(cluster.has_sent("abort 0>1"));

    cluster.deliver(vote);
    cluster.settle();
    assert_eq!(cluster.balances(), [100, 100, 100]);
    let retry = cluster.submit(&transfer);
    cluster.run();
    assert_eq!(cluster.outcome(retry), counters(&[90, 110]));
}

#[test]
fn a_deadline_leaves_the_outcome_unknown_while_a_retry_keeps_the_attempt_alive() {
    let mut cluster = Cluster::new();
    cluster.timeout_ms = 300;
    let (transfer, first) = cluster.begin_transfer();
    cluster.timeout_ms = 8_000;
    let retry = cluster.submit(&transfer);
    cluster.wait(400);
    let unknown = (Reason::DeadlinePassed, Applied::Unknown);
    assert_eq!(cluster.error(first), unknown);
    cluster.settle();
    assert_eq!(cluster.outcome(retry), counters(&[90, 110]));
}

#[test]
fn a_deadline_does_not_abort_a_logged_decision() {
    let mut cluster = Cluster::new();
    cluster.timeout_ms = 300;
    let (_, caller) = cluster.begin_transfer();
    cluster.pause(0);
    cluster.run();
    cluster.wait(600);
    let unknown = (Reason::DeadlinePassed, Applied::Unknown);
    assert_eq!(cluster.error(caller), unknown);
    cluster.resume(0);
    cluster.settle();
    assert_eq!(cluster.balances(), [90, 110, 100]);
}

#[test]
fn neither_an_intent_nor_a_decision_expires() {
    let mut cluster = Cluster::new();
    cluster.begin_transfer();
    cluster.run_until("commit 0>1");
    cluster.wait(120_000);
    let report = cluster.report(1);
    assert_eq!((report.in_doubt, report.oldest_ms), (1, 120_000));
    cluster.in_flight.clear();
    cluster.settle();
    assert_eq!(cluster.balances(), [90, 110, 100]);
}

// ---- messages wait for the commit

/// Checks that the message leaves only when the paused shard commits, even if its trigger is repeated.
#[track_caller]
fn assert_waits_for_commit(cluster: &mut Cluster, shard: u32, trigger: Sent, label: &str) {
    for _ in 0..2 {
        cluster.deliver(trigger.clone());
        cluster.wait(500);
        assert!(!cluster.has_sent(label));
    }
    cluster.resume(shard);
    assert!(cluster.has_sent(label));
}

#[test]
fn a_vote_waits_for_the_commit_of_the_intent() {
    let mut cluster = Cluster::new();
    cluster.begin_transfer();
    cluster.pause_acks(1);
    let prepare = cluster.take("prepare 0>1");
    assert_waits_for_commit(&mut cluster, 1, prepare, "vote 1>0");
    assert_eq!(cluster.log(1), ["intent"]);
}

#[test]
fn a_commit_message_waits_for_the_commit_of_the_decision() {
    let mut cluster = Cluster::new();
    cluster.begin_transfer();
    cluster.pause_acks(0);
    let vote = cluster.run_until("vote 1>0");
    assert_waits_for_commit(&mut cluster, 0, vote, "commit 0>1");
    assert!(!cluster.has_sent("abort 0>1"));
}

#[test]
fn done_waits_for_the_commit_of_the_finish() {
    let mut cluster = Cluster::new();
    cluster.begin_transfer();
    let commit = cluster.run_until("commit 0>1");
    cluster.pause_acks(1);
    assert_waits_for_commit(&mut cluster, 1, commit, "done 1>0");
}

#[test]
fn a_release_waits_for_the_commit_of_what_the_coordinator_read() {
    let mut cluster = Cluster::new();
    cluster.pause_acks(0);
    cluster.write(vec![add("a0", 1)]);
    let read = cluster.read(&["a0", "b1"]);
    let vote = cluster.run_until("vote 1>0");
    assert_waits_for_commit(&mut cluster, 0, vote, "release 0>1");
    cluster.settle();
    assert_eq!(cluster.values(read), [101, 100]);
}

#[test]
fn the_vote_of_a_read_waits_for_the_commit_of_what_it_read() {
    let mut cluster = Cluster::new();
    cluster.pause_acks(1);
    cluster.write(vec![add("b1", 1)]);
    let read = cluster.read(&["a0", "b1"]);
    let prepare = cluster.take("prepare 0>1");
    assert_waits_for_commit(&mut cluster, 1, prepare, "vote 1>0");
    cluster.settle();
    assert_eq!(cluster.values(read), [100, 101]);
}

#[test]
fn a_participant_confirms_its_locks_only_under_a_lease() {
    let mut cluster = Cluster::new();
    let read = cluster.read(&["a0", "b1"]);
    let release = cluster.run_until("release 0>1");
    cluster.primary_mut(1).env.has_lease = false;
    cluster.deliver(release);
    cluster.wait(500);
    assert!(!cluster.has_sent("released 1>0"));
    cluster.primary_mut(1).env.has_lease = true;
    let confirmation = cluster.take_next("released 1>0");
    cluster.deliver(confirmation);
    assert_eq!(cluster.values(read), [100, 100]);
}
