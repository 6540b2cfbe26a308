//! Tests additions without a result, which share their lock.

use super::cluster::{Cluster, Sent};
use super::requests::{add, add_no_result, at_least, counters, get, put, request};
use understudy_proto::failure::{Applied, Reason};
use understudy_protocol::outcome::{FailedOp, OpResult, Outcome};

/// Begins a transfer of `delta` from the payer in shard 0 to `b1`, and returns its `Commit`.
fn decide(cluster: &mut Cluster, payer: &str, delta: i64) -> Sent {
    cluster.write(vec![add(payer, -delta), add_no_result("b1", delta)]);
    cluster.run_until("commit 0>1")
}

#[test]
fn additions_pass_each_other_in_every_role_and_after_a_failover() {
    let mut cluster = Cluster::new();
    decide(&mut cluster, "a0", 1);
    decide(&mut cluster, "aa0", 2);
    cluster.fail_over(1);
    cluster.in_flight.clear();
    let alone = cluster.write(vec![add_no_result("b1", 4)]);
    assert_eq!(
        cluster.outcome(alone),
        Outcome::Applied(OpResult::Object(None).into())
    );
    cluster.write(vec![add_no_result("b1", 8), add("c2", -8)]);
    cluster.write(vec![add("a0", -16), add_no_result("b1", 16)]);
    cluster.run();
    assert_eq!(
        (cluster.balance("b1"), cluster.report(1).in_doubt),
        (128, 2)
    );
    cluster.settle();
    assert_eq!(cluster.balance("b1"), 131);
}

#[test]
fn a_request_that_can_see_the_counter_waits_for_all_additions() {
    for (ops, conditions) in [
        (vec![add("b1", 1)], vec![]),
        (vec![add_no_result("b1", 1), get("b1")], vec![]),
        (vec![add_no_result("b1", 1)], vec![at_least("b1", 103)]),
    ] {
        let mut cluster = Cluster::new();
        let first = decide(&mut cluster, "a0", 1);
        decide(&mut cluster, "aa0", 2);
        let request = cluster.request(ops, conditions);
        let caller = cluster.submit(&request);
        cluster.deliver(first);
        assert!(cluster.is_waiting(caller));
        cluster.settle();
        assert_eq!(cluster.balance("b1"), 104);
    }
}

#[test]
fn a_read_sees_every_acknowledged_addition() {
    let mut cluster = Cluster::new();
    let commits = [("a0", 1), ("aa0", 2)].map(|(payer, delta)| decide(&mut cluster, payer, delta));
    let read = cluster.read(&["b1"]);
    commits.into_iter().for_each(|it| cluster.deliver(it));
    assert_eq!(cluster.values(read), [103]);
}

#[test]
fn readers_share_one_turn_that_later_additions_do_not_delay() {
    let mut cluster = Cluster::new();
    let commit = decide(&mut cluster, "a0", 1);
    let reads = ["aa0", "ab0", "ac0"].map(|payer| {
        let read = cluster.read(&["b1"]);
        cluster.write(vec![add(payer, -2), add_no_result("b1", 2)]);
        cluster.run();
        read
    });
    cluster.deliver(commit);
    assert_eq!(reads.map(|it| cluster.values(it)), [[101]; 3]);
    assert_eq!(cluster.report(1).in_doubt, 3);
}

#[test]
fn only_an_addition_that_really_overflows_fails() {
    let large = i64::MAX / 2;
    for (start, delta) in [(i64::MAX - 103, 2), (i64::MIN + 3, -100), (0, large)] {
        for (is_aborted, fails_over) in [(false, false), (false, true), (true, false)] {
            let mut cluster = Cluster::new();
            cluster.write(vec![add("b1", start)]);
            let covered = at_least("a0", 100 + i64::from(is_aborted));
            let first = cluster.request(vec![add_no_result("b1", delta)], vec![covered]);
            cluster.submit(&first);
            cluster.run_until("vote 1>0");
            if fails_over {
                cluster.fail_over(1);
            }
            let second = cluster.write(vec![add("aa0", 1), add_no_result("b1", delta)]);
            cluster.settle();
            let has_failed = cluster.outcome(second) == Outcome::Failed(1, FailedOp::Overflow);
            assert_eq!(has_failed, !is_aborted);
            assert_eq!(cluster.balance("aa0"), i64::from(is_aborted));
            assert_eq!(cluster.balance("b1"), 100 + start + delta);
        }
    }
}

#[test]
fn an_addition_to_bytes_fails_the_whole_transaction() {
    let mut cluster = Cluster::new();
    cluster.write(vec![put("b1", 3)]);
    let caller = cluster.write(vec![add("a0", -1), add_no_result("b1", 1)]);
    cluster.settle();
    assert_eq!(
        cluster.outcome(caller),
        Outcome::Failed(1, FailedOp::WrongKind)
    );
    assert_eq!(cluster.balance("a0"), 100);
}

#[test]
fn a_second_attempt_does_not_join_the_first() {
    let mut cluster = Cluster::new();
    cluster.lose_secondary(0);
    let transfer = cluster.request(vec![add("a0", -1), add_no_result("b1", 1)], vec![]);
    cluster.submit(&transfer);
    let commit = cluster.run_until("commit 0>1");
    cluster.force_promotion(0);
    let retry = cluster.submit(&transfer);
    cluster.run();
    cluster.deliver(commit);
    cluster.settle();
    assert_eq!(cluster.balance("b1"), 101);
    assert_eq!(
        cluster.error(retry),
        (Reason::RequestExpired, Applied::Unknown)
    );
}

#[test]
fn at_level_16_the_flag_is_ignored_and_a_retry_may_differ_in_it() {
    let mut cluster = Cluster::new();
    cluster.set_level(16);
    let first = cluster.request(vec![add("a0", -1), add_no_result("b1", 1)], vec![]);
    let retry = request(first.id, vec![add("a0", -1), add("b1", 1)], vec![]);
    for request in [first, retry] {
        let caller = cluster.submit(&request);
        cluster.settle();
        assert_eq!(cluster.outcome(caller), counters(&[99, 101]));
    }
}
