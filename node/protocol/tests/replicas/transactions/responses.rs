//! Tests that refusals, outcomes and records say exactly what has happened.

use super::cluster::Cluster;
use super::requests::{add, add_no_result, at_least, get, put, request};
use understudy_proto::failure::{Applied, Reason};
use understudy_proto::{LogPosition, RequestId};
use understudy_protocol::fence::fence;
use understudy_protocol::outcome::{OpResult, Outcome};
use understudy_protocol::policy::ReplicationFormat;

#[test]
fn any_shard_that_knows_a_key_refuses_other_content() {
    let id = RequestId::from_idempotency_key(b"order");
    let fee = || add_no_result("c2", 1);
    for first in [
        request(id, vec![add("a0", -1), fee()], vec![]),
        request(id, vec![fee()], vec![]),
        fence(id),
    ] {
        for in_shard_2 in [fee(), add("other2", 1), get("c2")] {
            let mut cluster = Cluster::new();
            cluster.submit_to(if first.ops.len() == 2 { 0 } else { 2 }, &first);
            let second = cluster.submit(&request(id, vec![add("b1", -1), in_shard_2], vec![]));
            cluster.settle();
            assert_eq!(
                cluster.error(second),
                (Reason::RequestIdReused, Applied::No)
            );
            assert_eq!(cluster.balance("b1"), 100);
        }
    }
}

#[test]
fn a_bound_on_bytes_says_so_in_every_role_once_all_nodes_can_read_that() {
    for (level, expected) in [
        (16, Outcome::ConditionFailed(1)),
        (17, Outcome::NotACounter(1)),
    ] {
        for op in [add("a0", 1), add("d1", 1), add("c2", 1), get("c2")] {
            let mut cluster = Cluster::new();
            cluster.set_level(level);
            cluster.clients.replication_format = ReplicationFormat::Operation;
            cluster.write(vec![put("b1", 3)]);
            let request = cluster.request(vec![op], vec![at_least("e1", 0), at_least("b1", 0)]);
            for _ in ["first attempt", "retry"] {
                let caller = cluster.submit(&request);
                cluster.settle();
                assert_eq!(cluster.outcome(caller), expected);
            }
        }
    }
}

#[test]
fn a_returned_object_has_its_real_position_or_none() {
    let mut cluster = Cluster::new();
    let caller = cluster.write(vec![
        add("a0", 1),
        add("b1", 1),
        get("a0"),
        get("b1"),
        get("c2"),
    ]);
    cluster.settle();
    let Outcome::Applied(results) = cluster.outcome(caller) else {
        panic!()
    };
    let positions = [2, 3, 4].map(|at| match &results[at] {
        OpResult::Object(Some(object)) => object.last.pair,
        other => panic!("{other:?}"),
    });
    let real = |name| cluster.object(name).unwrap().last.pair;
    assert_eq!(positions, [real("a0"), LogPosition::ZERO, real("c2")]);
}

#[test]
fn each_part_has_the_number_of_parts_in_all_logs() {
    for (ops, bound, expected) in [
        (vec![add("a0", 1), add("b1", 1), add("c2", 1)], 0, 3),
        (vec![add("b1", 1), get("c2")], 0, 2),
        (vec![add("a0", 1), get("b1")], 0, 1),
        (vec![add("b1", 1)], 101, 1),
    ] {
        let mut cluster = Cluster::new();
        let request = cluster.request(ops, vec![at_least("a0", bound)]);
        cluster.submit(&request);
        cluster.run_until("vote 1>0");
        cluster.fail_over(1);
        cluster.settle();
        let records = (0..3).flat_map(|shard| cluster.records(shard));
        let parts = Vec::from_iter(records.filter_map(|it| it.into_request()?.body.parts()));
        assert_eq!(parts, vec![expected; expected as usize]);
    }
}

#[test]
fn a_shard_knows_the_key_of_a_part_that_is_acknowledged_and_not_finished() {
    let id = RequestId::from_idempotency_key(b"order");
    for ops in [
        vec![add("d1", 1)],
        vec![add("d1", 1), add("e2", 1)],
        vec![add("c2", 1), get("d1")],
    ] {
        let mut cluster = Cluster::new();
        cluster.submit(&request(id, vec![add("a0", -1), add("b1", 1)], vec![]));
        cluster.run_until("commit 0>1");
        let second = cluster.submit(&request(id, ops, vec![]));
        cluster.settle();
        assert_eq!(
            cluster.error(second),
            (Reason::RequestIdReused, Applied::No)
        );
    }
}
