//! Tests the tables' size limits: additions are refused until something is removed.

use super::TablesHarness;
use understudy_proto::ids::*;
use understudy_proto::limits;
use understudy_protocol::tables::*;

/// The limit that a refusal names.
fn limit<T>(response: Result<T, Refusal>) -> Option<usize> {
    match response {
        Err(Refusal::TooMany { limit, .. }) => Some(limit as usize),
        _ => None,
    }
}

#[test]
fn a_new_node_beyond_the_limit_takes_the_row_of_a_removed_one_or_is_refused() {
    let mut harness = TablesHarness::default();
    for n in 1..=limits::NODES_MAX as u128 {
        harness.register(&format!("n{n}"), n, "a").unwrap();
    }
    let refused = harness.register("more", u128::MAX, "a");
    assert_eq!(limit(refused), Some(limits::NODES_MAX));
    harness.register("n1", 1, "again").expect("it has a row");
    let node = NodeId(2);
    harness.run(Command::RemoveNode { node }).unwrap();
    harness.register("more", u128::MAX, "a").unwrap();
    assert_eq!(harness.tables.node(node), None);
}

#[test]
fn no_more_stores_are_declared_lost_than_the_limit() {
    let mut harness = TablesHarness::default();
    let mut lose = |store| {
        let replica = harness.register("n", store, "a").unwrap().copy();
        harness.set_down(replica.node);
        harness.run(Command::DeclareStoreLost { copy: replica })
    };
    for store in 1..=limits::LOST_STORES_MAX as u128 {
        lose(store).unwrap();
    }
    assert_eq!(limit(lose(u128::MAX)), Some(limits::LOST_STORES_MAX));
}

#[test]
fn all_namespaces_together_have_no_more_shards_than_the_limit() {
    let mut harness = TablesHarness::default();
    let mut left = limits::SHARDS_MAX as u32;
    while left > 0 {
        let shards = left.min(limits::SHARDS_PER_NAMESPACE_MAX);
        harness.create(&format!("n{left}"), shards).unwrap();
        left -= shards;
    }
    assert_eq!(limit(harness.create("more", 1)), Some(limits::SHARDS_MAX));
    let name = format!("n{}", limits::SHARDS_MAX);
    harness.run(Command::DeleteNamespace { name }).unwrap();
    harness.create("more", 1).unwrap();
}

#[test]
fn all_names_together_take_no_more_bytes_than_the_limit() {
    const BYTES: usize = 64 * 1_024;
    let mut harness = TablesHarness::default();
    // Each binding, including its name, takes exactly 1 KiB per endpoint.
    let mut bind = |number: usize, endpoints: usize| {
        let name = format!("{number:08}");
        let mut endpoints = vec!["e".repeat(1_024); endpoints];
        endpoints[0].truncate(1_024 - name.len());
        harness.run(Command::Bind {
            name,
            endpoints,
            lease_ms: None,
            revision: None,
        })
    };
    let count = limits::BINDINGS_BYTES_MAX / BYTES;
    for number in 0..count {
        bind(number, 64).unwrap();
    }
    assert_eq!(limit(bind(count, 1)), Some(limits::BINDINGS_BYTES_MAX));
    bind(0, 63).expect("it takes less than before");
    bind(count, 1).unwrap();
}
