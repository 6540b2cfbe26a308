//! Random test runs (walks) in which all managers are lost. New managers start from tables recovered from an old or a
//! recent manager directory, while nodes are running, restarted or unreachable. Then the lost managers return. No epoch
//! or lease may be granted twice, and the cluster must recover fully.

use super::walk::{disturb, heal};
use super::world::{Node, World};
use std::collections::BTreeSet;
use understudy_proto::ids::{ClusterId, LogPosition, NodeId};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::recovery::{CachedTables, HeldReplica, Inventory, recover};
use understudy_protocol::tables::{Registration, Tables};

/// The default number of walks. `WALKS=500` runs more, and `WALK=seed` runs one.
const WALKS: u64 = 16;

/// Returns the tables as a node caches them.
fn known(tables: &Tables) -> CachedTables {
    CachedTables {
        recovery: tables.version().recovery,
        revision: tables.revision(),
        settings: Some(tables.settings().clone()),
        nodes: tables.nodes().cloned().collect(),
        namespaces: tables.namespaces().cloned().collect(),
        shards: tables.shards().clone().into_iter().collect(),
        ..CachedTables::default()
    }
}

fn inventory(node: &Node) -> Inventory {
    let replicas = node.copies.iter().map(|(shard, replica)| HeldReplica {
        shard: *shard,
        promise: replica.promised,
        last: replica.last,
        complete: true,
        present: replica.last > LogPosition::ZERO,
        orphans: replica.orphans,
        ..HeldReplica::default()
    });
    Inventory {
        cluster: Some(ClusterId(7)),
        node: Some(node.process.node),
        store: node.store,
        registration: Some(Registration {
            name: node.name.clone(),
            store: node.store,
            knows: FeatureLevel::KNOWN,
            ..Registration::default()
        }),
        copies: replicas.collect(),
        ..Inventory::default()
    }
}

fn walk(seed: u64) {
    let mut world = World::served(seed, 3, 4, 6);
    world.loss = world.rng.below(20);
    world.delay_ms = world.rng.below(120);
    let mut dir_tables = world.tables().clone();
    for _ in 0..20 {
        disturb(&mut world);
        let ms = 50 + world.rng.below(900);
        world.run(ms);
        if world.rng.percent(10) {
            dir_tables = world.tables().clone();
        }
    }
    let managers = world.managers.iter();
    let newest = managers.max_by_key(|manager| manager.tables.revision());
    let last_tables = newest.expect("there are managers").tables.clone();
    if world.rng.percent(50) {
        dir_tables = last_tables.clone();
    }
    let (inventories, waiting) = collect_inventories(&mut world, &last_tables);
    let recovered =
        recover(dir_tables, &inventories, "managers", 0).expect("the folder can be gone on with");
    world.replace_managers(&recovered.tables);
    for node in waiting {
        let ms = world.rng.below(400);
        world.run(ms);
        world.restart(node);
    }
    world.run(3_000);
    meet_former_managers(&mut world, last_tables);
    heal(&mut world);
    world.run(60_000);
    assert_eq!(
        world.unfinished_after_rebalancing(),
        Vec::<String>::new(),
        "seed {seed}"
    );
}

/// The lost managers return, and some nodes contact only them.
fn meet_former_managers(world: &mut World, tables: Tables) {
    let nodes = world.nodes.iter();
    let joined = nodes.filter(|(_, node)| node.up && !node.partitioned && node.seen.recovery > 0);
    let joined: Vec<NodeId> = joined.map(|(id, _)| *id).collect();
    let reached_by: BTreeSet<NodeId> = joined
        .into_iter()
        .filter(|_| world.rng.percent(40))
        .collect();
    for node in &reached_by {
        world.nodes.get_mut(node).unwrap().deaf = true;
    }
    world.start_former_managers(tables, reached_by);
    world.run(8_000);
    world.former = None;
}

/// Returns the nodes' inventories, and the nodes that wait for new managers. The operator has stopped the nodes that do
/// not respond.
fn collect_inventories(world: &mut World, last_tables: &Tables) -> (Vec<Inventory>, Vec<NodeId>) {
    let (mut inventories, mut waiting) = (Vec::new(), Vec::new());
    let nodes: Vec<NodeId> = world.nodes.keys().copied().collect();
    for id in nodes {
        let node = &world.nodes[&id];
        let mut report = inventory(node);
        let is_reachable = node.up && !node.partitioned && !node.deaf;
        match world.rng.below(5) {
            0 => world.crash(id),
            1 | 2 if is_reachable => {
                report.process = Some(world.nodes[&id].process);
                report.tables = Some(known(last_tables));
                inventories.push(report);
            }
            choice => {
                world.crash(id);
                report.tables = (choice == 3).then(|| known(last_tables));
                inventories.push(report);
                waiting.push(id);
            }
        }
    }
    (inventories, waiting)
}

#[test]
fn lost_managers_are_replaced_without_two_primaries() {
    let number = |name: &str| std::env::var(name).ok().and_then(|s| s.parse::<u64>().ok());
    let walks = number("WALKS").unwrap_or(WALKS);
    let seeds = number("WALK").map_or(0..walks, |seed| seed..seed + 1);
    seeds.for_each(walk);
}
