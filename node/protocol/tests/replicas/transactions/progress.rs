//! Tests that a busy key, an overloaded key or a failed shard does not stop other requests.

use super::cluster::{Cluster, Sent};
use super::requests::{add, add_no_result, counters, put};
use understudy_proto::NodeId;
use understudy_proto::failure::Reason;
use understudy_proto::limits::{LOCK_REQUESTS_MAX, PENDING_WRITES_BYTES_MAX, VALUE_BYTES_MAX};
use understudy_protocol::transaction::Route;

/// Lets time pass. Each message takes 10 ms, unless `arrives` rejects it.
fn run_for(cluster: &mut Cluster, ms: u64, arrives: impl Fn(&Sent) -> bool) {
    for _ in 0..ms / 10 {
        for sent in std::mem::take(&mut cluster.in_flight)
            .into_iter()
            .filter(&arrives)
        {
            cluster.deliver(sent);
        }
        cluster.wait(10);
    }
}

fn without(shard: u32) -> impl Fn(&Sent) -> bool {
    move |sent| sent.to != shard && sent.message.from != shard
}

#[test]
fn a_transaction_waits_for_a_failed_shard_without_its_locks() {
    for (level, is_reachable) in [(16, false), (17, false), (17, true)] {
        let mut cluster = Cluster::new();
        cluster.set_level(level);
        cluster.pause(2);
        let transfer = cluster.write(vec![add("a0", -1), add("b1", -1), add("c2", 2)]);
        let read = cluster.read(&["a0", "c2"]);
        run_for(&mut cluster, 1_500, |it| is_reachable || without(2)(it));
        cluster.write(vec![add("a0", -1), add("c2", 1)]);
        for name in ["a0", "b1"] {
            let deposit = cluster.write(vec![add(name, 5)]);
            assert_eq!(cluster.outcome(deposit), counters(&[105]));
        }
        cluster.resume(2);
        cluster.settle();
        assert!(cluster.replies[&transfer].is_ok() && cluster.reads[&read].is_ok());
        assert_eq!(cluster.balances(), [103, 104, 103]);
    }
}

#[test]
fn requests_that_wait_for_a_key_in_doubt_block_no_other_key_and_no_addition() {
    let mut cluster = Cluster::new();
    cluster.write(vec![add("A2", -1), add_no_result("b1", 1)]);
    cluster.run_until("vote 1>2");
    let read = cluster.read(&["b1"]);
    for other in ["a0", "d0", "d1"] {
        cluster.write(vec![add(other, 1), add("b1", 1)]);
    }
    run_for(&mut cluster, 1_500, without(2));
    let healthy = cluster.write(vec![
        add("a0", 1),
        add("d0", 1),
        add("d1", 1),
        add_no_result("b1", 1),
    ]);
    run_for(&mut cluster, 100, without(2));
    assert!(cluster.replies[&healthy].is_ok() && cluster.is_waiting(read));
    cluster.settle();
    assert_eq!(cluster.balances(), [102, 105, 100]);
}

#[test]
fn a_shard_whose_commits_outlast_the_patience_still_completes_transactions() {
    let mut cluster = Cluster::new();
    let (_, caller) = cluster.begin_transfer();
    for _ in 0..4 {
        cluster.pause(1);
        run_for(&mut cluster, 1_500, |_| true);
        cluster.resume(1);
    }
    assert_eq!(cluster.outcome(caller), counters(&[90, 110]));
}

#[test]
fn messages_take_a_relay_only_while_the_link_is_broken() {
    for broken_from in [&[0][..], &[1], &[0, 1]] {
        let mut cluster = Cluster::new();
        let (_, caller) = cluster.begin_transfer();
        let is_relayed = |it: &Sent| it.message.route == Route::RelayedBy(NodeId(5));
        run_for(&mut cluster, 2_000, |it| {
            is_relayed(it) || !broken_from.contains(&it.message.from)
        });
        assert_eq!(cluster.outcome(caller), counters(&[90, 110]));
        for round in 0..8 {
            cluster.begin_transfer();
            run_for(&mut cluster, 200, |it| {
                assert!(round < 4 || !is_relayed(it));
                true
            });
        }
        assert_eq!(cluster.balances(), [10, 190, 100]);
    }
}

#[test]
fn a_shard_leaves_its_relay_after_the_other_shard_has_done_so() {
    let mut cluster = Cluster::new();
    cluster.begin_transfer();
    run_for(&mut cluster, 3_000, |it| it.message.route != Route::Direct);
    for round in 0..8 {
        cluster.begin_transfer();
        run_for(&mut cluster, 200, |it| {
            let (attempt, is_direct) = (it.message.attempt, it.message.route == Route::Direct);
            assert!(round < 7 || is_direct, "{it:?}");
            let is_probe_of_coordinator = (attempt.coordinator, attempt.number) == (0, 0);
            round >= 4 || !is_probe_of_coordinator
        });
    }
    assert_eq!(cluster.balances(), [10, 190, 100]);
}

#[test]
fn a_shard_behind_a_relay_is_not_probed_while_no_transaction_needs_it() {
    let mut cluster = Cluster::new();
    let (_, caller) = cluster.begin_transfer();
    run_for(&mut cluster, 3_000, |it| it.message.route != Route::Direct);
    assert_eq!(cluster.outcome(caller), counters(&[90, 110]));
    for _ in 0..20 {
        cluster.write(vec![add("a0", -1), add("c2", 1)]);
        run_for(&mut cluster, 50, |it| {
            assert_ne!(it.to, 1, "{it:?}");
            true
        });
    }
}

#[test]
fn a_key_keeps_its_capacity_at_three_times_that_load() {
    // The hot key is at the coordinator or at a participant. A turn takes two messages of 10 ms.
    for hot in ["a0", "z0", "z2"] {
        let mut cluster = Cluster::new();
        cluster.timeout_ms = 1_000;
        let mut callers = Vec::new();
        for number in 0..750 {
            callers.push(cluster.write(vec![add(&format!("payer{number}-1"), -1), add(hot, 1)]));
            run_for(&mut cluster, 10 * (number % 3).min(1), |_| true);
        }
        run_for(&mut cluster, 1_100, |_| true);
        let refusals = callers[450..]
            .iter()
            .filter_map(|it| cluster.replies[it].as_ref().err());
        let reasons = Vec::from_iter(refusals.map(|it| it.reason));
        assert!(
            (180..=220).contains(&reasons.len()),
            "{hot}: {}",
            reasons.len()
        );
        assert!(reasons.iter().all(|it| *it == Reason::Overloaded), "{hot}");
    }
}

#[test]
fn an_orphan_gets_a_turn_at_a_key_that_is_never_free() {
    let mut cluster = Cluster::new();
    cluster.lose_secondary(1);
    cluster.write(vec![add("b1", -100)]);
    cluster.force_promotion(1);
    for number in 0..200 {
        cluster.write(vec![
            add(&format!("a{number}-0"), -1),
            add_no_result("b1", 1),
        ]);
        run_for(&mut cluster, 10, |_| true);
        if number == 5 {
            cluster.begin_rejoin(1);
        }
    }
    assert_eq!(cluster.conflicts(1).len(), 1);
    cluster.settle();
    assert_eq!(cluster.balance("b1"), 300);
}

#[test]
fn a_transaction_that_a_busy_key_refuses_logs_nothing_in_other_shards() {
    let mut cluster = Cluster::new();
    cluster.lock("b1");
    for number in 0..5 {
        cluster.write(vec![
            add(&format!("a{number}-0"), -2),
            add("b1", 1),
            add(&format!("c{number}-2"), 1),
        ]);
        cluster.run();
    }
    assert_eq!(cluster.log(2), ["intent", "forget"]);
    cluster.settle();
    assert_eq!(cluster.balance("b1"), 115);
}

#[test]
fn the_backlog_of_a_failed_shard_leaves_room_for_a_hot_account() {
    let mut cluster = Cluster::new();
    let pay = |cluster: &mut Cluster, number: usize, shard: u32| {
        cluster.write(vec![
            add_no_result("a0", 1),
            add(&format!("p{number}-{shard}"), -1),
        ])
    };
    for number in 0..LOCK_REQUESTS_MAX {
        pay(&mut cluster, number, 2);
    }
    run_for(&mut cluster, 1_500, without(2));
    let healthy = Vec::from_iter((0..64).map(|number| pay(&mut cluster, number, 1)));
    run_for(&mut cluster, 100, without(2));
    assert!(healthy.iter().all(|it| cluster.replies[it].is_ok()));
}

#[test]
fn large_pending_writes_leave_room_to_wait_for_a_silent_shard() {
    let mut cluster = Cluster::new();
    cluster.write(vec![add("a0", -1), add("c2", 1)]);
    run_for(&mut cluster, 1_500, without(2));
    cluster.pause(0);
    for number in 0..PENDING_WRITES_BYTES_MAX / VALUE_BYTES_MAX / 3 {
        cluster.write(vec![put(&format!("large{number}-0"), VALUE_BYTES_MAX)]);
    }
    let transfer = cluster.write(vec![add("d0", 1), add("e2", 1)]);
    assert!(cluster.is_waiting(transfer));
    cluster.resume(0);
    cluster.settle();
    assert_eq!(cluster.outcome(transfer), counters(&[1, 1]));
}
