//! Tests transactions at the limits of size, memory and disk space. The fixture checks the size of every record.

use super::cluster::Cluster;
use super::forced::take_conflict;
use super::requests::{add, counters, delete, get, put};
use bytes::Bytes;
use std::collections::BTreeSet;
use understudy_proto::failure::{Applied, Reason};
use understudy_proto::limits::{
    LOCK_REQUESTS_MAX, OPS_PER_REQUEST_MAX, PENDING_WRITES_BYTES_MAX, RECORD_BYTES_MAX,
    SHARDS_PER_NAMESPACE_MAX, TRANSACTION_BYTES_MAX, TRANSACTION_SHARDS_MAX, VALUE_BYTES_MAX,
};
use understudy_proto::shard_of_key::shard_index;
use understudy_protocol::outcome::{FailedOp, Outcome};
use understudy_protocol::policy::ReplicationFormat;
use understudy_protocol::request::{Op, Precondition};
use understudy_protocol::store::DiskSpace;
use understudy_protocol::transaction::check_size;

/// Eight objects of this size are nearly all that one request may delete.
const OLD_BYTES: usize = VALUE_BYTES_MAX - 1_000;

/// Creates objects of this size in the shard, and returns their names.
fn fill(cluster: &mut Cluster, shard: u32, count: usize, bytes: usize) -> Vec<String> {
    let names = Vec::from_iter((0..count).map(|number| format!("old{number}-{shard}")));
    for name in &names {
        cluster.write(vec![put(name, bytes)]);
    }
    names
}

/// Adds operations on one key that leave no object, until the request has exactly this size.
fn pad(mut ops: Vec<Op>, name: &str, bytes: usize) -> Vec<Op> {
    let used: usize = ops.iter().map(Op::size).sum();
    let values = bytes - used - 5 * delete(name).size();
    ops.extend((0..4).map(|at| put(name, (values + at) / 4)));
    ops.push(delete(name));
    assert_eq!(ops.iter().map(Op::size).sum::<usize>(), bytes);
    ops
}

/// Returns a transaction of the maximum size, whose part in shard 1 also deletes as many bytes as it may.
fn largest_for_participant(cluster: &mut Cluster) -> Vec<Op> {
    let names = fill(cluster, 1, 8, OLD_BYTES);
    let deletes = names.iter().map(|name| delete(name));
    let ops = deletes.chain([add("a0", 1)]).collect();
    pad(ops, "pad1", TRANSACTION_BYTES_MAX)
}

#[track_caller]
fn assert_has_nearly_full_record(cluster: &Cluster, shard: u32) {
    let largest = cluster.nodes[cluster.primary(shard)].record_bytes_max;
    assert!(largest > RECORD_BYTES_MAX / 100 * 97, "{largest}");
}

#[test]
fn a_transaction_may_have_as_many_operations_as_any_request() {
    let mut cluster = Cluster::new();
    let deltas = Vec::from_iter(1..=OPS_PER_REQUEST_MAX as i64);
    let name = |delta: i64| format!("k{delta}-{}", delta % 3);
    let caller = cluster.write(deltas.iter().map(|it| add(&name(*it), *it)).collect());
    cluster.settle();
    assert_eq!(cluster.outcome(caller), counters(&deltas));
    assert!(deltas.iter().all(|it| cluster.balance(&name(*it)) == *it));
}

#[test]
fn a_transaction_beyond_the_size_limit_is_refused_before_it_locks_anything() {
    let mut cluster = Cluster::new();
    let caller = cluster.write(pad(vec![add("a0", 1)], "pad1", TRANSACTION_BYTES_MAX + 1));
    assert_eq!(cluster.error(caller), (Reason::TooLarge, Applied::No));
    assert!(cluster.in_flight.is_empty() && cluster.is_idle(0));
}

#[test]
fn the_shards_of_conditions_count_towards_the_limit() {
    let (shards, mut used) = (SHARDS_PER_NAMESPACE_MAX, BTreeSet::new());
    let keys = (0u32..).map(|number| Bytes::from(number.to_string()));
    let keys = keys.filter(|key| used.insert(shard_index(key, shards)));
    let keys = Vec::from_iter(keys.take(TRANSACTION_SHARDS_MAX + 1));
    let ops = Vec::from_iter(keys[1..].iter().map(|key| Op::Get { key: key.clone() }));
    let check = |key: &Bytes| {
        let (key, absent) = (key.clone(), true);
        check_size(&ops, &[Precondition::Absent { key, absent }], shards)
    };
    assert_eq!(check(&keys[1]), Ok(()));
    assert_eq!(check(&keys[0]).unwrap_err().reason, Reason::TooLarge);
}

#[test]
fn the_largest_finish_record_fits() {
    use ReplicationFormat::{Components, Object, Operation};
    for (format, level) in [
        (Object, 17),
        (Components, 17),
        (Operation, 17),
        (Object, 18),
    ] {
        let mut cluster = Cluster::new();
        cluster.set_level(level);
        cluster.clients.replication_format = format;
        let ops = largest_for_participant(&mut cluster);
        let caller = cluster.write(ops);
        cluster.settle();
        assert!(matches!(cluster.outcome(caller), Outcome::Applied(_)));
        assert!(cluster.object("old7-1").is_none());
        // From level 18 on, the record does not repeat its intent.
        if level == 17 {
            assert_has_nearly_full_record(&cluster, 1);
        }
    }
}

#[test]
fn the_largest_decision_record_fits() {
    let mut cluster = Cluster::new();
    let deleted = fill(&mut cluster, 0, 8, OLD_BYTES);
    let read = fill(&mut cluster, 1, 4, TRANSACTION_BYTES_MAX / 4 - 100);
    let ops = deleted.iter().map(|name| delete(name));
    let ops = ops.chain(read.iter().map(|name| get(name)));
    let ops = ops.chain([add("a0", 1), add("b1", 1)]).collect();
    let caller = cluster.write(pad(ops, "pad0", TRANSACTION_BYTES_MAX));
    cluster.settle();
    assert!(matches!(cluster.outcome(caller), Outcome::Applied(_)));
    assert_eq!(cluster.balances(), [101, 101, 100]);
    assert_has_nearly_full_record(&cluster, 0);
}

#[test]
fn the_largest_part_fits_into_a_conflict() {
    let mut cluster = Cluster::new();
    let ops = largest_for_participant(&mut cluster);
    cluster.write(ops);
    cluster.run_until("vote 1>0");
    cluster.force_promotion(0);
    cluster.settle();
    let conflicts = cluster.conflicts(1);
    assert_eq!(conflicts.len(), 1);
    assert_eq!(conflicts[0].0.request().ops.len(), 13);
}

#[test]
fn a_part_of_the_maximum_size_can_be_taken_from_its_conflict() {
    let mut cluster = Cluster::new();
    let ops = vec![add("a0", 1), add("b1", 1)];
    cluster.write(pad(ops, "pad1", TRANSACTION_BYTES_MAX));
    cluster.run_until("vote 1>0");
    cluster.force_promotion(0);
    cluster.settle();
    take_conflict(&mut cluster, 1);
    assert_eq!(cluster.balance("b1"), 101);
}

#[test]
fn too_many_old_bytes_in_either_shard_fail_the_whole_transaction() {
    for shard in [0, 1] {
        let mut cluster = Cluster::new();
        let names = fill(&mut cluster, shard, 9, OLD_BYTES);
        let deletes = names.iter().map(|name| delete(name));
        let caller = cluster.write(deletes.chain([add("a0", 1), add("b1", 1)]).collect());
        cluster.settle();
        let outcome = cluster.outcome(caller);
        assert!(matches!(outcome, Outcome::Failed(_, FailedOp::TooLarge)));
        assert_eq!(cluster.balances(), [100, 100, 100]);
        assert!(names.iter().all(|name| cluster.object(name).is_some()));
    }
}

#[test]
fn results_that_are_too_large_together_fail_the_transaction_or_the_read() {
    let mut cluster = Cluster::new();
    let names = [0, 1].map(|shard| fill(&mut cluster, shard, 2, TRANSACTION_BYTES_MAX / 4));
    let names = Vec::from_iter(names.iter().flatten().map(String::as_str));
    let gets = names.iter().map(|name| get(name));
    let write = cluster.write(gets.chain([add("a0", 1), add("b1", 1)]).collect());
    let (large, small) = (cluster.read(&names), cluster.read(&names[1..]));
    cluster.settle();
    assert_eq!(
        cluster.outcome(write),
        Outcome::Failed(5, FailedOp::TooLarge)
    );
    assert_eq!(cluster.balances(), [100, 100, 100]);
    assert_eq!(cluster.error(large), (Reason::TooLarge, Applied::No));
    assert!(cluster.reads[&small].is_ok());
}

#[test]
fn a_hot_key_leaves_a_quarter_of_the_lock_table_to_other_keys() {
    let mut cluster = Cluster::new();
    let (lock, share) = (cluster.lock("b1"), LOCK_REQUESTS_MAX / 4 * 3);
    for _ in 1..share {
        let caller = cluster.write(vec![add("b1", 1)]);
        assert!(cluster.is_waiting(caller));
    }
    let mut refused = vec![
        cluster.write(vec![add("b1", 1)]),
        cluster.write(vec![add("b1", 1), add("e2", 1)]),
        cluster.write(vec![add("a0", 1), add("b1", 1)]),
    ];
    cluster.run();
    let others =
        Vec::from_iter((share..LOCK_REQUESTS_MAX).map(|it| cluster.lock(&format!("k{it}-1"))));
    refused.extend([
        cluster.read(&["b1"]),
        cluster.write(vec![add("d1", 1), add("e2", 1)]),
        cluster.write(vec![add("a0", 1), add("d1", 1)]),
    ]);
    cluster.run();
    for caller in &refused {
        assert_eq!(cluster.error(*caller), (Reason::Overloaded, Applied::No));
    }
    assert_eq!(cluster.blocking_shard(refused[5]), "1");
    let unrelated = cluster.write(vec![add("d1", 1)]);
    assert_eq!(cluster.outcome(unrelated), counters(&[1]));

    others
        .into_iter()
        .chain([lock])
        .for_each(|it| cluster.deliver(it));
    cluster.settle();
    assert_eq!(cluster.balance("b1"), 109 + share as i64);
}

#[test]
fn waiting_writes_take_limited_memory_and_do_not_block_the_finish() {
    let mut cluster = Cluster::new();
    let lock = cluster.lock("b1");
    let large = put("d1", VALUE_BYTES_MAX);
    let callers = Vec::from_iter(
        (0..PENDING_WRITES_BYTES_MAX / VALUE_BYTES_MAX)
            .map(|_| cluster.write(vec![add("b1", 1), large.clone(), delete("d1")])),
    );
    let accepted = callers.iter().filter(|it| cluster.is_waiting(**it)).count();
    assert!((8..callers.len()).contains(&accepted), "{accepted}");
    assert_eq!(cluster.error(callers[accepted]).0, Reason::Overloaded);
    cluster.deliver(lock);
    cluster.settle();
    assert_eq!(cluster.balance("b1"), 110 + accepted as i64);
}

// ---- disk space

#[test]
fn a_nearly_full_disk_in_either_shard_refuses_the_transaction() {
    for shard in [0, 1] {
        let mut cluster = Cluster::new();
        cluster.primary_mut(shard).env.store.disk_space = DiskSpace::Short { left: 1 << 20 };
        let (transfer, caller) = cluster.begin_transfer();
        let read = cluster.read(&["a0", "b1"]);
        cluster.settle();
        assert_eq!(cluster.error(caller), (Reason::StorageFull, Applied::No));
        assert_eq!(cluster.values(read), [100, 100]);

        cluster.primary_mut(shard).env.store.disk_space = DiskSpace::Enough;
        let retry = cluster.submit(&transfer);
        cluster.settle();
        assert_eq!(cluster.outcome(retry), counters(&[90, 110]));
    }
}

#[test]
fn a_finish_waits_for_disk_space_and_may_use_the_reserve() {
    let mut cluster = Cluster::new();
    cluster.begin_transfer();
    let commit = cluster.run_until("commit 0>1");
    cluster.primary_mut(1).env.store.disk_space = DiskSpace::Short { left: 0 };
    cluster.deliver(commit);
    assert!(cluster.in_flight.is_empty());
    assert_eq!(cluster.report(1).in_doubt, 1);

    for shard in [0, 1] {
        cluster.primary_mut(shard).env.store.disk_space = DiskSpace::Short { left: 1 << 20 };
    }
    cluster.settle();
    assert_eq!(cluster.balances(), [90, 110, 100]);
}
