//! Random and sometimes mistaken operator actions on the modelled cluster: declaring live or wrong stores lost, wiping
//! disks, draining nodes, changing and deleting namespaces, and forcing promotions.
//!
//! Actions that may lose data happen one at a time, and only while every shard is fully replicated.

use super::walk::heal;
use super::world::{Node, World};
use crate::cluster_control::builders::force_promotion;
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

const NAMESPACE: &str = "main";

/// Heals the cluster, lets it settle, and returns whether every shard is fully replicated.
fn heal_and_check(world: &mut World) -> bool {
    heal(world);
    world.run(10_000);
    world.unfinished().is_empty()
}

fn any_node(world: &mut World) -> NodeId {
    let nodes: Vec<NodeId> = world.nodes.keys().copied().collect();
    nodes[world.rng.below(nodes.len() as u64) as usize]
}

/// Performs one random operator action. The managers may refuse it.
pub fn operate(world: &mut World) {
    let node = any_node(world);
    match world.rng.below(12) {
        0 | 1 => {
            let drain = world.rng.percent(50);
            let _ = world.command(Command::DrainNode { node, drain });
        }
        2 => {
            let replicas = 2 + world.rng.below(3) as u32;
            set_replicas(world, replicas);
        }
        3 | 4 => declare_live_store_lost(world, node),
        5 => name_a_wrong_store(world, node),
        6 => take_back(world, node),
        7 | 8 if heal_and_check(world) => drop(world.replace_disk(node)),
        9 => recreate_namespace(world),
        10 => force_a_promotion(world),
        _ => {}
    }
}

fn set_replicas(world: &mut World, copies: u32) {
    let change = NamespaceChange {
        copies: Some(copies),
        ..NamespaceChange::default()
    };
    let name = NAMESPACE.to_string();
    world
        .command(Command::ChangeNamespace { name, change })
        .unwrap();
}

/// Partitions a node and declares its store lost. The process keeps running, and returns when the partition heals.
fn declare_live_store_lost(world: &mut World, node: NodeId) {
    let tables = world.tables();
    let lost = tables.nodes().filter(|node| tables.is_lost(node.copy()));
    // Keep at least three nodes, one for each replica.
    if lost.count() >= 2 || !heal_and_check(world) {
        return;
    }
    world.nodes.get_mut(&node).unwrap().partitioned = true;
    world.run(2_500);
    let replica = world.nodes[&node].process.copy();
    let _ = world.command(Command::DeclareStoreLost { copy: replica });
}

fn name_a_wrong_store(world: &mut World, node: NodeId) {
    let other = any_node(world);
    let store = world.nodes[&other].store;
    let replica = ReplicaId { node, store };
    if node != other {
        let declared = world.command(Command::DeclareStoreLost { copy: replica });
        assert!(declared.is_err(), "{replica} is of node {other}");
    }
}

/// Revokes the declaration that the node's store is lost.
fn take_back(world: &mut World, node: NodeId) {
    let replica = world.nodes[&node].process.copy();
    world
        .command(Command::TakeStoreBack { copy: replica })
        .unwrap();
}

fn recreate_namespace(world: &mut World) {
    let name = NAMESPACE.to_string();
    world.command(Command::DeleteNamespace { name }).unwrap();
    let ms = world.rng.below(400);
    world.run(ms);
    let (name, settings) = (NAMESPACE.to_string(), NamespaceSettings::default());
    let create = Command::CreateNamespace {
        name,
        shards: 6,
        settings,
    };
    world.command(create).unwrap();
}

fn force_a_promotion(world: &mut World) {
    let rows = world.tables().shards().iter();
    let rows: Vec<(ShardId, ShardRow)> = rows.map(|(shard, row)| (*shard, row.clone())).collect();
    let (shard, row) = &rows[world.rng.below(rows.len() as u64) as usize];
    let replicas: Vec<ReplicaId> = row.complete_replicas().collect();
    if replicas.is_empty() {
        return;
    }
    let forced = Forced {
        copy: replicas[world.rng.below(replicas.len() as u64) as usize],
        least: LogPosition::ZERO,
        stopped: None,
    };
    let _ = world.command(force_promotion(*shard, row.revision, forced));
}

/// Undrains all nodes and declares the wiped disks lost. Live stores that were declared lost stay lost.
pub fn settle(world: &mut World) {
    let nodes: Vec<NodeId> = world.nodes.keys().copied().collect();
    for node in nodes {
        let drain = false;
        let _ = world.command(Command::DrainNode { node, drain });
    }
    set_replicas(world, 3);
    world.run(5_000);
    let cuts = world.tables().shards().values();
    let listed = cuts.flat_map(|row| &row.open_cuts);
    let listed = listed.flat_map(|cut| cut.stores.iter().copied());
    let listed: Vec<ReplicaId> = listed.collect();
    let is_gone = |replica: &ReplicaId| world.nodes[&replica.node].store != replica.store;
    let gone: Vec<ReplicaId> = listed.into_iter().filter(is_gone).collect();
    for replica in gone {
        world
            .command(Command::DeclareStoreLost { copy: replica })
            .unwrap();
    }
}

pub fn take_all_back(world: &mut World) {
    let replicas = world.nodes.values().map(|node: &Node| node.process.copy());
    for replica in replicas.collect::<Vec<_>>() {
        world
            .command(Command::TakeStoreBack { copy: replica })
            .unwrap();
    }
}
