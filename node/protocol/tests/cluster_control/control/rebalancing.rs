//! Tests the rate and the cost of rebalancing in the modelled cluster, in virtual time.

use super::world::{STEP_MS, World};
use std::collections::BTreeSet;
use understudy_proto::ids::{NodeId, ShardId};
use understudy_protocol::control::{ControlSettings, Controller};
use understudy_protocol::tables::ShardRow;
use understudy_protocol::time::Duration;

/// Returns a cluster of three nodes and a new one, at the moment at which the first move has started.
fn with_a_new_node(shards: u32) -> (World, NodeId) {
    let mut world = World::served(3, shards);
    world.controller = Controller::new(ControlSettings {
        balance_after: Duration::from_millis(1_000),
        ..ControlSettings::default()
    });
    world.elect();
    (world.delay_ms, world.promotions) = (10, 0);
    let new = world.add_node("new", "", 1_000);
    run_until(&mut world, |world| moving(world) > 0);
    (world, new)
}

fn run_until(world: &mut World, is_done: impl Fn(&mut World) -> bool) {
    for _ in 0..10_000 / STEP_MS {
        if is_done(world) {
            return;
        }
        world.step();
    }
    panic!("the condition did not hold within 10 s");
}

fn count(world: &mut World, matches: impl Fn(&ShardRow) -> bool) -> usize {
    let rows = world.tables().shards().values();
    rows.filter(|row| matches(row)).count()
}

fn moving(world: &mut World) -> usize {
    count(world, |row| row.copies().count() > 3)
}

fn copies(world: &mut World, node: NodeId) -> usize {
    count(world, |row| {
        row.complete_replicas().any(|it| it.node == node)
    })
}

fn primaries(world: &mut World, node: NodeId) -> usize {
    count(world, |row| row.primary.is_some_and(|it| it.node == node))
}

/// At one move a second, the 192 replicas and 64 primaries would take 256 s.
#[test]
fn a_new_node_gets_its_share_of_256_small_shards_at_ten_moves_a_second() {
    let (mut world, new) = with_a_new_node(256);
    let shards: Vec<ShardId> = world.tables().shards().keys().copied().collect();
    let mut joins = BTreeSet::new();
    let (mut steps, mut unavailable) = (0, 0);
    while copies(&mut world, new) < 191 || primaries(&mut world, new) < 63 {
        world.step();
        steps += 1;
        assert!(steps * STEP_MS <= 25_000, "too slow");
        assert!(moving(&mut world) <= ControlSettings::default().joins_max);
        for (shard, row) in world.tables().shards() {
            assert!(row.complete_replicas().count() >= 3);
            let joining = row.joining.difference(&row.leaving);
            joins.extend(joining.map(|replica| (*shard, replica.node)));
        }
        let holders = shards.iter().map(|shard| world.holder(*shard));
        unavailable += holders.filter(Option::is_none).count() as u64;
        if copies(&mut world, new) > 96 {
            assert!(primaries(&mut world, new) > 0, "hand-overs do not wait");
        }
    }
    let shard_steps = steps * shards.len() as u64;
    println!(
        "{} ms; no primary in {unavailable} of {shard_steps} samples",
        steps * STEP_MS
    );
    // Fewer than 1 % of evenly spread requests meet a hand-over, so hand-overs do not determine the p99 latency.
    assert!(unavailable * 100 < shard_steps);
    world.run(2_000);
    assert_eq!(world.unfinished(), Vec::<String>::new());
    for node in world.nodes.keys().copied().collect::<Vec<_>>() {
        assert!(copies(&mut world, node).abs_diff(192) <= 1);
        assert!(primaries(&mut world, node).abs_diff(64) <= 1);
    }
    assert!(
        joins.iter().all(|(_, node)| *node == new),
        "a needless move"
    );
    assert_eq!(
        primaries(&mut world, new),
        world.promotions,
        "a needless hand-over"
    );
}

#[test]
fn slow_moves_run_one_at_a_time() {
    let (mut world, new) = with_a_new_node(64);
    run_until(&mut world, |world| moving(world) >= 4);
    for round in 0..3 {
        world.holds_joins = true;
        world.run(3_000);
        let held = moving(&mut world);
        assert_eq!(held == 1, round > 0, "{held} moves in round {round}");
        let expected = copies(&mut world, new) + held;
        world.holds_joins = false;
        run_until(&mut world, |world| copies(world, new) >= expected);
    }
}

#[test]
fn long_transfers_are_not_cancelled() {
    let (mut world, new) = with_a_new_node(64);
    run_until(&mut world, |world| moving(world) >= 4);
    world.holds_joins = true;
    world.run(3_000);
    let held = moving(&mut world);
    assert!(held > 1);
    world.run(12_000);
    assert_eq!(moving(&mut world), held);
    world.holds_joins = false;
    run_until(&mut world, |world| copies(world, new) >= 47);
}
