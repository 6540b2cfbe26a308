//! Tests the requests to one shard that meet the locks of a transaction, and the expiry of locked objects.

use super::cluster::Cluster;
use super::node::cluster_ms;
use super::requests::{NAMESPACE, add, at_least, counters, key};
use understudy_proto::Sequence;
use understudy_proto::failure::{Applied, Reason};
use understudy_protocol::computed::DELETE_PREFIX;
use understudy_protocol::outcome::Outcome;
use understudy_protocol::request::{Call, Op, Request};
use understudy_protocol::shard::effect::{Caller, Freshness, ReadLevel};
use understudy_protocol::time::Duration;

fn delete_prefix(cluster: &mut Cluster, shard: u32, prefix: &'static str) -> Caller {
    let call = Call {
        function: DELETE_PREFIX.into(),
        input: prefix.into(),
        first_attempt: true,
    };
    let request = Request::call(cluster.new_id(), NAMESPACE, call, Sequence(0));
    cluster.submit_to(shard, &request)
}

/// Submits the read that precedes a scan.
fn barrier(cluster: &mut Cluster, shard: u32) -> Caller {
    cluster.read_at(cluster.primary(shard), &[], Freshness::Unexpired)
}

fn expire(name: &str, after_ms: u64) -> Op {
    Op::Expire {
        key: key(name),
        after_ms,
        at_ms: 0,
        only_if_unset: false,
    }
}

/// Returns a session read and a bounded read that any replica of the shard could serve at once.
fn weaker_levels() -> [Freshness; 2] {
    let bounded = Freshness::Bounded(Duration::from_millis(60_000));
    [Freshness::Session(Vec::new()), bounded]
}

// ---- writes

#[test]
fn writes_and_transactions_get_a_key_in_the_order_of_their_arrival() {
    let mut cluster = Cluster::new();
    let lock = cluster.lock("b1");
    let first = cluster.write(vec![add("b1", 1)]);
    let (_, second) = cluster.begin_transfer();
    cluster.pass("prepare 0>1");
    let third = cluster.write(vec![add("b1", 100), add("d1", 1)]);
    // `d1` is not locked, but an earlier request waits for it.
    let fourth = cluster.write(vec![add("d1", 1)]);
    let unrelated = cluster.write(vec![add("e1", 1)]);
    assert_eq!(cluster.outcome(unrelated), counters(&[1]));
    assert_eq!(cluster.report(1).lock_requests, 5);

    cluster.deliver(lock);
    cluster.run();
    assert_eq!(cluster.outcome(first), counters(&[111]));
    assert_eq!(cluster.outcome(second), counters(&[90, 121]));
    assert_eq!(cluster.outcome(third), counters(&[221, 1]));
    assert_eq!(cluster.outcome(fourth), counters(&[2]));
    cluster.settle();
}

#[test]
fn a_write_waits_for_the_coordinators_own_locks_but_a_read_does_not() {
    let mut cluster = Cluster::new();
    cluster.begin_transfer();
    let (write, read) = (cluster.write(vec![add("a0", -100)]), cluster.read(&["a0"]));
    assert_eq!(cluster.values(read), [100]);
    cluster.run();
    assert_eq!(cluster.outcome(write), counters(&[-10]));
}

#[test]
fn shared_locks_admit_other_readers_until_a_writer_waits() {
    let mut cluster = Cluster::new();
    let guarded = |cluster: &mut Cluster, name| {
        let request = cluster.request(vec![add(name, 1)], vec![at_least("b1", 100)]);
        cluster.submit(&request)
    };
    guarded(&mut cluster, "a0");
    let vote = cluster.run_until("vote 1>0");
    let before = guarded(&mut cluster, "d1");
    assert_eq!(cluster.outcome(before), counters(&[1]));
    let writer = cluster.write(vec![add("b1", -1)]);
    let after = guarded(&mut cluster, "d1");
    assert!(cluster.is_waiting(writer) && cluster.is_waiting(after));
    let read = cluster.read(&["b1"]);
    assert_eq!(cluster.values(read), [100]);

    cluster.deliver(vote);
    cluster.run();
    assert_eq!(cluster.outcome(after), Outcome::ConditionFailed(0));
}

#[test]
fn a_waiting_write_runs_once_and_a_retry_of_a_finished_write_does_not_wait() {
    let mut cluster = Cluster::new();
    let [old, new] = [1, 2].map(|delta| cluster.request(vec![add("b1", delta)], vec![]));
    cluster.submit(&old);
    let lock = cluster.lock("b1");
    let retry = cluster.submit(&old);
    assert_eq!(cluster.outcome(retry), counters(&[101]));

    let attempts = [cluster.submit(&new), cluster.submit(&new)];
    cluster.deliver(lock);
    cluster.run();
    for caller in attempts {
        assert_eq!(cluster.outcome(caller), counters(&[113]));
    }
    assert_eq!(cluster.balance("b1"), 113);
}

#[test]
fn a_prefix_deletion_queues_for_all_keys_with_its_prefix() {
    let mut cluster = Cluster::new();
    // The locked key does not exist yet.
    let lock = cluster.lock("bb1");
    let deletion = delete_prefix(&mut cluster, 1, "b");
    let later = cluster.write(vec![add("bc1", 1)]);
    assert!(cluster.is_waiting(deletion) && cluster.is_waiting(later));
    let outside = cluster.write(vec![add("d1", 1)]);
    let other = delete_prefix(&mut cluster, 1, "d");
    assert!(!cluster.is_waiting(outside) && !cluster.is_waiting(other));

    cluster.deliver(lock);
    cluster.settle();
    let balances = ["b1", "bb1", "bc1", "d1"].map(|name| cluster.balance(name));
    assert_eq!(balances, [0, 0, 1, 0]);
}

/// Submits one waiting request of each kind to shard 1, in which `b1` is locked.
fn queue_each_kind(cluster: &mut Cluster) -> [Caller; 5] {
    [
        cluster.write(vec![add("b1", 1), add("d1", 1)]),
        delete_prefix(cluster, 1, "b"),
        cluster.read(&["b1"]),
        cluster.read(&["b1", "d1"]),
        barrier(cluster, 1),
    ]
}

#[test]
fn waiting_requests_end_at_their_deadlines_and_unblock_those_behind_them() {
    let mut cluster = Cluster::new();
    cluster.lock("b1");
    cluster.timeout_ms = 300;
    let callers = queue_each_kind(&mut cluster);
    cluster.timeout_ms = 8_000;
    let behind = cluster.write(vec![add("d1", 5)]);
    cluster.wait(250);
    assert!(callers.iter().all(|it| cluster.is_waiting(*it)));
    cluster.wait(150);
    for caller in callers {
        assert_eq!(cluster.error(caller), (Reason::DeadlinePassed, Applied::No));
    }
    assert_eq!(cluster.outcome(behind), counters(&[5]));
    cluster.settle();
    assert_eq!(cluster.balance("b1"), 110);
}

#[test]
fn waiting_requests_are_refused_when_the_primary_steps_down() {
    let mut cluster = Cluster::new();
    cluster.lock("b1");
    let callers = queue_each_kind(&mut cluster);
    cluster.fail_over(1);
    for caller in callers {
        assert_eq!(cluster.error(caller), (Reason::NotPrimary, Applied::No));
    }
    cluster.settle();
    assert_eq!(cluster.balance("b1"), 110);
}

// ---- reads

#[test]
fn reads_wait_until_the_finish_is_committed() {
    let mut cluster = Cluster::new();
    let reads = |cluster: &mut Cluster| {
        let (one, several) = (cluster.read(&["b1"]), cluster.read(&["b1", "d1"]));
        [one, several, barrier(cluster, 1)]
    };
    cluster.begin_transfer();
    let commit = cluster.run_until("commit 0>1");
    let before = reads(&mut cluster);
    cluster.pause(1);
    cluster.deliver(commit);
    let after = reads(&mut cluster);
    assert!(
        before
            .iter()
            .chain(&after)
            .all(|it| cluster.is_waiting(*it))
    );
    let unrelated = cluster.read(&["d1"]);
    assert_eq!(cluster.values(unrelated), [0]);

    cluster.resume(1);
    for callers in [before, after] {
        let values = callers.map(|it| cluster.values(it));
        assert_eq!(values, [vec![110], vec![110, 0], vec![]]);
    }
}

#[test]
fn a_read_that_cannot_wait_is_refused_unless_it_accepts_any_state() {
    let mut cluster = Cluster::new();
    cluster.begin_transfer();
    cluster.run_until("commit 0>1");
    let node = &cluster.nodes[cluster.primary(1)];
    let context = node.env.context(cluster.now, &cluster.clients);
    let response = node
        .replica()
        .read(&context, &[key("b1")], ReadLevel::Primary);
    assert_eq!(response.unwrap_err().reason, Reason::Starting);
    assert_eq!(cluster.balance("b1"), 100);
}

#[test]
fn only_a_read_of_several_keys_queues_behind_waiting_writers() {
    let mut cluster = Cluster::new();
    let lock = cluster.lock("b1");
    cluster.write(vec![add("a0", -2), add("b1", 1), add("d1", 1)]);
    cluster.pass("prepare 0>1");
    let (one, several) = (cluster.read(&["b1"]), cluster.read(&["b1", "d1"]));
    cluster.write(vec![add("d1", 1)]);

    cluster.deliver(lock);
    let vote = cluster.run_until("vote 1>0");
    assert_eq!(cluster.values(one), [110]);
    assert!(cluster.is_waiting(several));
    cluster.deliver(vote);
    cluster.run();
    assert_eq!(cluster.values(several), [111, 1]);
    assert_eq!(cluster.balance("d1"), 2);
}

#[test]
fn a_scan_waits_for_the_intents_that_existed_when_it_arrived() {
    for first in [0, 1] {
        let mut cluster = Cluster::new();
        let idle = barrier(&mut cluster, 1);
        assert!(cluster.values(idle).is_empty());
        let locks = ["b1", "d1"].map(|name| cluster.lock(name));
        let scan = barrier(&mut cluster, 1);
        cluster.lock("e1");
        for at in [first, 1 - first] {
            assert!(cluster.is_waiting(scan));
            cluster.deliver(locks[at].clone());
            cluster.run();
        }
        assert!(cluster.values(scan).is_empty());
        assert_eq!(cluster.report(1).in_doubt, 1);
    }
}

#[test]
fn session_reads_and_bounded_reads_wait_at_the_primary() {
    for freshness in weaker_levels() {
        let mut cluster = Cluster::new();
        cluster.begin_transfer();
        let commit = cluster.run_until("commit 0>1");
        let primary = cluster.primary(1);
        let locked = cluster.read_at(primary, &["b1"], freshness.clone());
        let free = cluster.read_at(primary, &["d1"], freshness);
        assert_eq!(cluster.values(free), [0]);
        cluster.deliver(commit);
        assert_eq!(cluster.values(locked), [110]);
    }
}

#[test]
fn secondaries_serve_session_reads_and_bounded_reads_only_without_the_flag() {
    for has_flag in [false, true] {
        let mut cluster = Cluster::with_flag(has_flag);
        cluster.wait(500);
        for freshness in weaker_levels() {
            let read = cluster.read_at(cluster.secondary(1), &["b1"], freshness);
            match has_flag {
                true => assert_eq!(cluster.error(read).0, Reason::NotPrimary),
                false => assert_eq!(cluster.values(read), [100]),
            }
        }
    }
}

#[test]
fn a_primary_without_a_lease_serves_no_session_read() {
    let mut cluster = Cluster::new();
    cluster.primary_mut(1).env.has_lease = false;
    for freshness in weaker_levels() {
        let read = cluster.read_at(cluster.primary(1), &["b1"], freshness);
        assert_eq!(cluster.error(read).0, Reason::NoLease);
    }
}

// ---- expiry

#[test]
fn locked_objects_expire_only_after_the_transaction() {
    let mut cluster = Cluster::new();
    for name in ["a0", "b1"] {
        cluster.write(vec![expire(name, 500)]);
    }
    let (_, caller) = cluster.begin_transfer();
    cluster.run_until("vote 1>0");
    // A longer silence would make the coordinator release its locks.
    cluster.wait(600);
    cluster.fail_over(1);
    cluster.wait(300);
    assert_eq!(cluster.balances(), [100, 100, 100]);

    cluster.settle();
    assert_eq!(cluster.outcome(caller), counters(&[90, 110]));
    cluster.wait(1_500);
    assert_eq!(cluster.log(1), ["write", "intent", "finish", "expiry"]);
    assert_eq!(cluster.balances(), [0, 0, 100]);
}

#[test]
fn due_objects_are_deleted_before_they_are_locked() {
    let mut cluster = Cluster::new();
    for name in ["a0", "b1"] {
        cluster.write(vec![expire(name, 500)]);
    }
    // No tick comes, so no sweep deletes the objects.
    cluster.now = cluster.now + Duration::from_millis(500);
    let caller = cluster.write(vec![add("a0", 1), add("b1", 2)]);
    cluster.settle();
    assert_eq!(cluster.outcome(caller), counters(&[1, 2]));
    assert_eq!(cluster.balances(), [1, 2, 100]);
}

#[test]
fn all_parts_count_a_time_to_live_from_the_same_moment() {
    let mut cluster = Cluster::new();
    let expected = cluster_ms(cluster.now) + 60_000;
    cluster.write(vec![expire("a0", 60_000), expire("b1", 60_000)]);
    cluster.wait(500);
    cluster.settle();
    for name in ["a0", "b1"] {
        assert_eq!(
            cluster.object(name).unwrap().expires_at_ms(),
            Some(expected)
        );
    }
}
