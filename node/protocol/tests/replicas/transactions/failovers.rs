//! Tests a failover of either side at each step of a transfer, and messages that arrive late or at a replaced primary.

use super::cluster::Cluster;
use super::inspect::role;
use super::requests::{add, counters, request};
use understudy_proto::RequestId;
use understudy_proto::failure::{Applied, Reason};
use understudy_protocol::computed::DELETE_PREFIX;
use understudy_protocol::request::{Call, Request};
use understudy_protocol::time::Duration;
use understudy_protocol::transaction::{Certainty, Kind};

/// Checks whether the transfer has happened, and that it has happened exactly once after a retry.
#[track_caller]
fn assert_once_after_retry(cluster: &mut Cluster, transfer: &Request, has_happened: bool) {
    cluster.settle();
    let moved = 10 * i64::from(has_happened);
    assert_eq!(cluster.balances(), [100 - moved, 100 + moved, 100]);
    let retry = cluster.submit(transfer);
    cluster.settle();
    assert_eq!(cluster.outcome(retry), counters(&[90, 110]));
    assert_eq!(cluster.answer(retry).duplicate, has_happened);
    assert_eq!(cluster.balances(), [90, 110, 100]);
    assert!(cluster.conflicts(0).is_empty() && cluster.conflicts(1).is_empty());
}

/// Stops the shard's commits. Its new records reach the secondary only if they are to survive a failover.
fn stop_commits(cluster: &mut Cluster, shard: u32, survives: bool) {
    match survives {
        true => cluster.pause_acks(shard),
        false => cluster.pause(shard),
    }
}

#[test]
fn the_coordinator_fails_before_it_logs_the_decision() {
    let mut cluster = Cluster::new();
    let (transfer, caller) = cluster.begin_transfer();
    cluster.run_until("vote 1>0");
    cluster.fail_over(0);
    assert_eq!(cluster.error(caller), (Reason::NotPrimary, Applied::No));

    let ask = cluster.take_next("ask 1>0");
    cluster.deliver(ask);
    let abort = cluster.pass("abort 0>1");
    assert_eq!(abort.message.kind, Kind::Abort(Certainty::Presumed));
    assert_eq!(cluster.log(1), ["intent", "forget"]);
    assert_once_after_retry(&mut cluster, &transfer, false);
}

#[test]
fn a_vote_for_an_earlier_primary_does_not_count_for_the_retry() {
    let mut cluster = Cluster::new();
    let (transfer, _) = cluster.begin_transfer();
    let vote = cluster.run_until("vote 1>0");
    cluster.fail_over(0);
    let retry = cluster.submit(&transfer);
    let prepare = cluster.take("prepare 0>1");
    assert_eq!(prepare.message.attempt.number, vote.message.attempt.number);
    cluster.deliver(vote);
    assert!(cluster.is_waiting(retry));
    assert_once_after_retry(&mut cluster, &transfer, true);
}

#[test]
fn the_coordinator_fails_while_the_decision_is_uncommitted() {
    for survives in [false, true] {
        let mut cluster = Cluster::new();
        let (transfer, caller) = cluster.begin_transfer();
        stop_commits(&mut cluster, 0, survives);
        cluster.run();
        assert_eq!(cluster.log(0), ["decision"]);
        cluster.begin_failover(0);
        assert_eq!(cluster.error(caller).1, Applied::Unknown);

        // The successor says nothing until its epoch start is committed.
        let ask = cluster.take_next("ask 1>0");
        cluster.deliver(ask);
        cluster.wait(300);
        assert!(!cluster.has_sent("commit 0>1") && !cluster.has_sent("abort 0>1"));
        cluster.resume(0);
        assert_once_after_retry(&mut cluster, &transfer, survives);
    }
}

#[test]
fn the_coordinator_fails_after_the_decision_is_committed() {
    let mut cluster = Cluster::new();
    let (transfer, _) = cluster.begin_transfer();
    let lost = cluster.run_until("commit 0>1");
    cluster.fail_over(0);
    let repeated = cluster.take_next("commit 0>1");
    assert_eq!(repeated.message.kind, lost.message.kind);
    assert_once_after_retry(&mut cluster, &transfer, true);
}

#[test]
fn the_coordinator_fails_while_the_deletion_of_the_decision_is_uncommitted() {
    let mut cluster = Cluster::new();
    let (transfer, _) = cluster.begin_transfer();
    cluster.run();
    cluster.pause(0);
    cluster.wait(100);
    assert_eq!(cluster.log(0), ["decision", "forget"]);
    cluster.fail_over(0);
    assert_eq!(cluster.log(0), ["decision"]);
    assert_once_after_retry(&mut cluster, &transfer, true);
    assert_eq!(cluster.log(1), ["intent", "finish"]);
}

#[test]
fn the_participant_fails_while_the_intent_is_uncommitted() {
    for survives in [false, true] {
        let mut cluster = Cluster::new();
        let (transfer, caller) = cluster.begin_transfer();
        stop_commits(&mut cluster, 1, survives);
        cluster.run();
        cluster.fail_over(1);
        assert_eq!(cluster.report(1).in_doubt, usize::from(survives));

        let prepare = cluster.take_next("prepare 0>1");
        cluster.deliver(prepare);
        cluster.run();
        assert_eq!(cluster.outcome(caller), counters(&[90, 110]));
        assert_eq!(cluster.log(1), ["intent", "finish"]);
        assert_once_after_retry(&mut cluster, &transfer, true);
    }
}

#[test]
fn the_participant_fails_after_voting() {
    let mut cluster = Cluster::new();
    cluster.begin_transfer();
    cluster.run_until("commit 0>1");
    cluster.fail_over(1);
    let (read, write) = (cluster.read(&["b1"]), cluster.write(vec![add("b1", 1)]));
    assert!(cluster.is_waiting(read) && cluster.is_waiting(write));

    let ask = cluster.take_next("ask 1>0");
    cluster.deliver(ask);
    cluster.pass("commit 0>1");
    assert!(cluster.values(read)[0] >= 110);
    assert_eq!(cluster.outcome(write), counters(&[111]));
    cluster.settle();
}

#[test]
fn the_participant_fails_while_the_finish_is_uncommitted() {
    for survives in [false, true] {
        let mut cluster = Cluster::new();
        let (transfer, _) = cluster.begin_transfer();
        let commit = cluster.run_until("commit 0>1");
        stop_commits(&mut cluster, 1, survives);
        cluster.deliver(commit);
        cluster.fail_over(1);
        assert_eq!(cluster.report(1).in_doubt, usize::from(!survives));
        assert_once_after_retry(&mut cluster, &transfer, true);
        assert_eq!(cluster.log(1), ["intent", "finish"]);
    }
}

#[test]
fn the_participant_fails_after_finishing() {
    let mut cluster = Cluster::new();
    let (transfer, _) = cluster.begin_transfer();
    cluster.run_until("done 1>0");
    cluster.fail_over(1);
    let commit = cluster.take_next("commit 0>1");
    cluster.deliver(commit);
    assert_eq!(cluster.sent(), ["done 1>0"]);
    assert_once_after_retry(&mut cluster, &transfer, true);
}

#[test]
fn a_new_primary_keeps_the_slots_of_its_intents_and_decisions() {
    let mut cluster = Cluster::new();
    cluster.write(vec![add("b1", -1), add("c2", 1)]);
    cluster.run_until("commit 1>2");
    let votes = ["d1", "e1"].map(|name| cluster.lock(name));
    cluster.fail_over(1);
    let later = cluster.lock("f1");
    assert_eq!(cluster.slots(1), 4);

    votes.into_iter().for_each(|vote| cluster.deliver(vote));
    cluster.deliver(later);
    cluster.settle();
    let balances = ["b1", "c2", "d1", "e1", "f1"].map(|name| cluster.balance(name));
    assert_eq!(balances, [99, 101, 10, 10, 10]);
}

#[test]
fn a_delayed_prepare_of_an_applied_part_is_refused() {
    let mut cluster = Cluster::new();
    let (transfer, _) = cluster.begin_transfer();
    let prepare = cluster.pass("prepare 0>1");
    cluster.settle();
    cluster.deliver(prepare);
    assert_eq!(cluster.sent(), ["refuse 1>0"]);
    assert_once_after_retry(&mut cluster, &transfer, true);
    assert_eq!(cluster.log(1), ["intent", "finish"]);
}

#[test]
fn an_intent_that_a_delayed_prepare_creates_again_is_not_applied() {
    for has_commit in [false, true] {
        let mut cluster = Cluster::new();
        cluster.clients.dedup_retention.age = Duration::from_millis(2_000);
        let mut transfer = cluster.transfer("a0", "b1", 10);
        transfer.id = RequestId::from_idempotency_key(b"transfer");
        cluster.submit(&transfer);
        let prepare = cluster.pass("prepare 0>1");
        cluster.pass("vote 1>0");
        let commit = cluster.pass("commit 0>1");
        cluster.settle();
        // The participant forgets the key.
        cluster.wait(10_000);
        cluster.deliver(prepare);
        assert_eq!(cluster.report(1).in_doubt, 1);
        if has_commit {
            cluster.deliver(commit);
        }
        cluster.settle();
        assert_eq!(cluster.balances(), [90, 110, 100]);
        assert_eq!(cluster.log(1), ["intent", "finish", "intent", "forget"]);
    }
}

#[test]
fn a_write_that_reuses_the_id_before_the_finish_record_does_not_take_its_entry() {
    let mut cluster = Cluster::new();
    let (transfer, _) = cluster.begin_transfer();
    let commit = cluster.run_until("commit 0>1");
    let reuse = cluster.submit(&request(transfer.id, vec![add("z1", 1)], vec![]));
    let mut deletion = request(transfer.id, vec![], vec![]);
    deletion.call = Some(Box::new(Call {
        function: DELETE_PREFIX.into(),
        input: "z".into(),
        first_attempt: false,
    }));
    let deletion = cluster.submit_to(1, &deletion);
    assert_eq!(cluster.error(deletion), (Reason::Starting, Applied::No));
    cluster.deliver(commit);
    assert_once_after_retry(&mut cluster, &transfer, true);
    let finish = cluster
        .records(1)
        .into_iter()
        .find(|it| role(it) == "finish");
    assert!(finish.unwrap().dedup().unwrap().1.is_of_part());
    assert_eq!(cluster.error(reuse), (Reason::RequestIdReused, Applied::No));
}

#[test]
fn a_deposed_coordinator_ignores_questions_about_its_successor() {
    let mut cluster = Cluster::new();
    let deposed = cluster.depose(0);
    let (transfer, _) = cluster.begin_transfer();
    let vote = cluster.run_until("vote 1>0");
    let ask = cluster.take_next("ask 1>0");
    cluster.deliver_to(deposed, ask);
    cluster.deliver_to(deposed, vote);
    cluster.wait(300);
    assert!(!cluster.has_sent("abort 0>1"));
    assert_once_after_retry(&mut cluster, &transfer, true);
}

#[test]
fn a_deposed_coordinator_cannot_commit_its_own_attempt() {
    let mut cluster = Cluster::new();
    let (transfer, caller) = cluster.begin_transfer();
    let vote = cluster.run_until("vote 1>0");
    let deposed = cluster.depose(0);
    cluster.deliver_to(deposed, vote);
    cluster.wait(500);
    assert!(cluster.is_waiting(caller) && !cluster.has_sent("commit 0>1"));
    cluster.rejoin(0);
    assert_once_after_retry(&mut cluster, &transfer, false);
}

#[test]
fn a_deposed_participant_does_not_report_an_intent_of_its_successor_as_done() {
    let mut cluster = Cluster::new();
    let deposed = cluster.depose(1);
    let end = cluster.nodes[deposed].replica().report().position;
    let (transfer, _) = cluster.begin_transfer();
    let commit = cluster.run_until("commit 0>1");
    cluster.deliver_to(deposed, commit);
    assert!(cluster.in_flight.is_empty());
    assert_eq!(cluster.nodes[deposed].replica().report().position, end);
    assert_once_after_retry(&mut cluster, &transfer, true);
}

#[test]
fn a_read_starts_again_if_a_failover_drops_its_locks() {
    for is_locked_again in [false, true] {
        let mut cluster = Cluster::new();
        let read = cluster.read(&["a0", "b1", "c2"]);
        let delayed = cluster.take("prepare 0>2");
        let prepare = cluster.pass("prepare 0>1");
        cluster.pass("vote 1>0");
        cluster.fail_over(1);
        // The read has the old value of `b1`, and is about to get the new value of `c2`.
        let transfer = cluster.transfer("b1", "c2", 10);
        cluster.submit(&transfer);
        cluster.run();
        assert_eq!(cluster.balances(), [100, 90, 110]);
        if is_locked_again {
            cluster.deliver(prepare);
        }
        cluster.deliver(delayed);
        let confirmation = cluster.run_until("released 1>0");
        assert_eq!(
            confirmation.message.kind,
            Kind::Released { was_held: false }
        );
        cluster.deliver(confirmation);
        cluster.settle();
        assert_eq!(cluster.values(read), [100, 90, 110]);
    }
}

#[test]
fn the_locks_of_a_read_end_when_its_coordinator_fails() {
    let mut cluster = Cluster::new();
    let read = cluster.read(&["a0", "b1"]);
    cluster.run_until("vote 1>0");
    let write = cluster.write(vec![add("b1", 1)]);
    cluster.fail_over(0);
    assert_eq!(cluster.error(read), (Reason::NotPrimary, Applied::No));
    assert!(cluster.is_waiting(write));
    cluster.settle();
    assert_eq!(cluster.outcome(write), counters(&[101]));
}

#[test]
fn the_locks_of_a_read_end_if_its_coordinator_stays_silent() {
    let mut cluster = Cluster::new();
    let read = cluster.read(&["a0", "b1"]);
    let release = cluster.run_until("release 0>1");
    let write = cluster.write(vec![add("b1", 1)]);
    cluster.wait(4_000);
    assert!(cluster.is_waiting(write));
    cluster.wait(2_000);
    assert_eq!(cluster.outcome(write), counters(&[101]));
    cluster.deliver(release);
    cluster.settle();
    assert_eq!(cluster.values(read), [100, 101]);
}
