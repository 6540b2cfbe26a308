//! Random walks with crashes (reported or not), restarts, partitions, elections, lost and duplicated messages, and
//! operator errors. After healing, the cluster must recover fully within a bounded time.

use super::operators::{operate, settle, take_all_back};
use super::world::World;
use crate::cluster_control::builders::lease_change;
use understudy_proto::ids::NodeId;
use understudy_protocol::control::Input;
use understudy_protocol::control::message::{AssignmentRequest, Condition};
use understudy_protocol::tables::Command;

/// The default number of walks. `WALKS=500` runs more, and `WALK=seed` runs one.
const WALKS: u64 = 8;

fn walk(seed: u64) -> usize {
    let mut world = World::served(seed, 3, 4, 6);
    world.loss = world.rng.below(20);
    world.delay_ms = world.rng.below(120);
    for _ in 0..40 {
        disturb(&mut world);
        let ms = 50 + world.rng.below(900);
        world.run(ms);
    }
    heal(&mut world);
    world.run(45_000);
    assert_eq!(world.unfinished(), Vec::<String>::new(), "seed {seed}");
    world.promotions
}

/// Like `walk`, with operator actions.
fn walk_with_operators(seed: u64) -> usize {
    let mut world = World::served(seed, 3, 5, 6);
    world.loss = world.rng.below(20);
    world.delay_ms = world.rng.below(120);
    for _ in 0..30 {
        match world.rng.percent(40) {
            true => operate(&mut world),
            false => disturb(&mut world),
        }
        let ms = 50 + world.rng.below(900);
        world.run(ms);
    }
    heal(&mut world);
    settle(&mut world);
    world.run(60_000);
    assert_eq!(
        world.unfinished_after_rebalancing(),
        Vec::<String>::new(),
        "seed {seed}"
    );
    take_all_back(&mut world);
    world.run(10_000);
    assert_eq!(
        world.unfinished_after_rebalancing(),
        Vec::<String>::new(),
        "seed {seed}, with all stores taken back"
    );
    world.promotions
}

pub(super) fn disturb(world: &mut World) {
    let nodes: Vec<NodeId> = world.nodes.keys().copied().collect();
    let node = nodes[world.rng.below(nodes.len() as u64) as usize];
    let up = world.nodes[&node].up;
    match world.rng.below(15) {
        0 if up => world.crash(node),
        1 if up => world.crash_with_report(node),
        2 | 3 if !up => world.restart(node),
        4 => world.restart(node),
        5 => world.nodes.get_mut(&node).unwrap().partitioned = true,
        6 | 7 => world
            .nodes
            .values_mut()
            .for_each(|n| (n.partitioned, n.deaf) = (false, false)),
        12 => world.nodes.get_mut(&node).unwrap().deaf = true,
        13 => request_new_epochs(world, node),
        14 => {
            request_new_epochs(world, node);
            world.nodes.get_mut(&node).unwrap().deaf = true;
            world.run(200);
            world.lose_leader(150);
        }
        8 => {
            let election = 150 + world.rng.below(600);
            world.lose_leader(election);
        }
        9 => {
            let lease = [0, 900, 1_500, 3_000][world.rng.below(4) as usize];
            let change = lease_change(lease);
            let _ = world.command(Command::SetSettings(change));
        }
        10 => {
            let control = &mut world.nodes.get_mut(&node).unwrap().control;
            control.set_condition(Condition::Stopping);
        }
        _ => transfer(world, node),
    }
}

/// Requests new epochs, as a primary does after seeing a higher promise.
fn request_new_epochs(world: &mut World, node: NodeId) {
    let node = world.nodes.get_mut(&node).unwrap();
    for (shard, epoch) in node.acting.clone() {
        let at_least = epoch.next();
        node.control.request(AssignmentRequest::NewEpoch {
            shard,
            epoch,
            at_least,
        });
    }
}

fn transfer(world: &mut World, node: NodeId) {
    let Some(leader) = world.leader else { return };
    let replica = world.nodes[&node].process.copy();
    let shards = world.tables().shards().keys().copied().collect::<Vec<_>>();
    let shard = shards[world.rng.below(shards.len() as u64) as usize];
    world.input(
        leader,
        Input::TransferRequested {
            shard,
            target: replica,
        },
    );
}

pub(super) fn heal(world: &mut World) {
    (world.loss, world.delay_ms) = (0, 10);
    let nodes: Vec<NodeId> = world.nodes.keys().copied().collect();
    for node in nodes {
        let n = world.nodes.get_mut(&node).unwrap();
        (n.partitioned, n.deaf) = (false, false);
        let control = &mut world.nodes.get_mut(&node).unwrap().control;
        control.set_condition(Condition::Serving);
        if !world.nodes[&node].up {
            world.restart(node);
        }
    }
}

fn promotions_of_all(walk: fn(u64) -> usize) -> usize {
    let number = |name: &str| std::env::var(name).ok().and_then(|s| s.parse::<u64>().ok());
    let walks = number("WALKS").unwrap_or(WALKS);
    let seeds = number("WALK").map_or(0..walks, |seed| seed..seed + 1);
    seeds.map(walk).sum()
}

#[test]
fn random_walks_keep_the_invariants_and_recover() {
    assert!(promotions_of_all(walk) > 0, "the walks promoted nobody");
}

#[test]
fn random_walks_with_operator_errors_recover() {
    let promotions = promotions_of_all(walk_with_operators);
    assert!(promotions > 0, "the walks promoted nobody");
}
