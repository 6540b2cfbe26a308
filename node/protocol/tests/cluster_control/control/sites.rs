//! Tests that six nodes in three sites return to an even layout after outages.

use super::world::World;
use std::collections::BTreeSet;
use understudy_proto::ids::{NodeId, ShardId};
use understudy_protocol::control::Input;
use understudy_protocol::tables::sites::SiteHosts;
use understudy_protocol::tables::{Command, NamespaceSettings};

/// Longer than the time after which a node's replicas are replaced.
const OUTAGE_MS: u64 = 45_000;
const SHARDS: usize = 1 + 16 + 30;

fn six_nodes() -> (World, [NodeId; 6]) {
    let mut world = World::founded();
    let nodes =
        ["a1", "a2", "b1", "b2", "c1", "c2"].map(|name| world.add_node(name, &name[..1], 1_000));
    world.run(1_000);
    for (name, shards) in [("single", 1), ("bank", 16), ("other", 30)] {
        let (name, settings) = (name.to_string(), NamespaceSettings::default());
        world
            .command(Command::CreateNamespace {
                name,
                shards,
                settings,
            })
            .unwrap();
    }
    world.run(3_000);
    assert_eq!(in_three_sites(&mut world), SHARDS);
    (world, nodes)
}

fn in_three_sites(world: &mut World) -> usize {
    let tables = world.tables();
    let sites = tables.shards().values().map(|row| {
        BTreeSet::from_iter(
            row.complete_replicas()
                .map(|it| &tables.node(it.node).unwrap().site),
        )
    });
    sites.filter(|sites| sites.len() == 3).count()
}

fn reported(world: &mut World) -> Vec<String> {
    let tables = world.tables();
    let hosts = SiteHosts::new(tables);
    let sites = tables
        .shards()
        .values()
        .filter_map(|row| hosts.missing_site(row));
    sites.map(String::from).collect()
}

#[test]
fn the_replicas_of_a_node_are_replaced_within_its_site() {
    let (mut world, [a1, ..]) = six_nodes();
    world.crash(a1);
    // The other node of the site reaches its limit of concurrent joins.
    world.holds_joins = true;
    world.run(OUTAGE_MS);
    world.holds_joins = false;
    for _ in 0..100 {
        world.run(100);
        assert_eq!(in_three_sites(&mut world), SHARDS);
    }
    let mut replicas = world
        .tables()
        .shards()
        .values()
        .flat_map(|row| row.complete_replicas());
    assert!(replicas.all(|it| it.node != a1));
}

#[test]
fn a_missing_site_is_reported_and_is_repaired_when_one_of_its_nodes_returns() {
    let (mut world, [a1, a2, ..]) = six_nodes();
    world.crash(a1);
    world.crash(a2);
    world.run(OUTAGE_MS);
    assert_eq!(reported(&mut world), ["a"; SHARDS]);
    // Rebalancing does not run while the other node is down.
    world.restart(a1);
    world.run(20_000);
    assert_eq!(in_three_sites(&mut world), SHARDS);
    assert_eq!(reported(&mut world), [""; 0]);
}

#[test]
fn each_namespace_is_balanced_again_after_an_outage() {
    let (mut world, nodes) = six_nodes();
    world.crash(nodes[0]);
    world.run(OUTAGE_MS);
    world.restart(nodes[0]);
    world.run(120_000);
    assert_eq!(world.unfinished(), Vec::<String>::new());
    assert_eq!(in_three_sites(&mut world), SHARDS);
    let tables = world.tables();
    for namespace in tables.namespaces() {
        let rows = || {
            tables
                .shards()
                .values()
                .filter(|row| row.namespace == namespace.id)
        };
        let primaries = nodes.map(|node| {
            rows()
                .filter(|row| row.primary.unwrap().node == node)
                .count()
        });
        let copies = nodes.map(|node| {
            rows()
                .filter(|row| row.copies().any(|it| it.node == node))
                .count()
        });
        for counts in [primaries, copies] {
            let difference = counts.iter().max().unwrap() - counts.iter().min().unwrap();
            assert!(
                difference <= 1,
                "{}: {primaries:?}, {copies:?}",
                namespace.name
            );
        }
    }
}

/// Three nodes in three sites, with one namespace.
fn three_nodes(shards: u32, copies: u32, sites: &[&str]) -> (World, [NodeId; 3]) {
    let mut world = World::founded();
    let nodes = ["a1", "b1", "c1"].map(|name| world.add_node(name, &name[..1], 1_000));
    world.run(1_000);
    let settings = NamespaceSettings {
        copies,
        sites: sites.iter().map(|it| it.to_string()).collect(),
        ..NamespaceSettings::default()
    };
    let name = "bank".to_string();
    world
        .command(Command::CreateNamespace {
            name,
            shards,
            settings,
        })
        .unwrap();
    world.run(3_000);
    (world, nodes)
}

fn primaries(world: &mut World, node: NodeId) -> usize {
    let rows = world.tables().shards().values();
    rows.filter(|row| row.primary.unwrap().node == node).count()
}

fn transfer(world: &mut World, shard: ShardId, node: NodeId) {
    let target = world.nodes[&node].process.copy();
    world.input(Input::TransferRequested { shard, target });
    world.run(2_000);
    assert_eq!(world.holder(shard), Some(node));
}

#[test]
fn a_new_node_gets_its_share_from_nodes_that_have_only_primaries() {
    for (copies, sites, share) in [(3, &["a", "b", "c"][..], 8), (1, &[], 4)] {
        let (mut world, [a1, ..]) = three_nodes(16, copies, sites);
        let a2 = world.add_node("a2", "a", 1_000);
        world.run(100_000);
        assert_eq!([a1, a2].map(|it| primaries(&mut world, it)), [share; 2]);
        assert_eq!(world.unfinished(), Vec::<String>::new());
    }
}

#[test]
fn primaries_return_to_the_preferred_site_unless_an_operator_moved_them() {
    for shards in [1, 16] {
        let (mut world, [a1, b1, _]) = three_nodes(shards, 3, &["a", "b", "c"]);
        world.crash(a1);
        world.run(5_000);
        world.restart(a1);
        world.run(90_000);
        assert_eq!(primaries(&mut world, a1), shards as usize);

        let shard = *world.tables().shards().keys().next().unwrap();
        transfer(&mut world, shard, b1);
        world.run(100_000);
        assert_eq!(world.holder(shard), Some(b1));

        // A failover ends the operator's choice, also if a later failover returns to the chosen node.
        for node in [b1, a1] {
            assert_eq!(world.holder(shard), Some(node));
            world.crash(node);
            world.run(5_000);
            world.restart(node);
            world.run(90_000);
        }
        assert_eq!(world.holder(shard), Some(a1));
    }
}

/// Runs `event` during a move from `a1` to `a2`, and checks that this move then completes.
fn assert_move_survives(event: impl Fn(&mut World, ShardId, [NodeId; 3])) {
    let (mut world, [a1, b1, _]) = three_nodes(6, 3, &[]);
    let a2 = world.add_node("a2", "a", 1_000);
    world.holds_joins = true;
    world.run(65_000);
    let mut rows = world.tables().shards().iter();
    let shard = *rows.find(|(_, row)| !row.joining.is_empty()).unwrap().0;
    event(&mut world, shard, [a1, a2, b1]);
    world.holds_joins = false;
    world.run(5_000);
    let nodes = Vec::from_iter(world.tables().shards()[&shard].copies().map(|it| it.node));
    assert!(nodes.contains(&a2) && !nodes.contains(&a1), "{nodes:?}");
}

#[test]
fn a_move_completes_if_its_source_has_become_the_primary() {
    for has_new_leader in [false, true] {
        assert_move_survives(|world, shard, [source, ..]| {
            transfer(world, shard, source);
            if has_new_leader {
                world.lose_leader(100);
                world.run(3_000);
            }
        });
    }
}

#[test]
fn a_new_leader_continues_a_move_while_one_of_its_nodes_is_down() {
    for down in 0..3 {
        assert_move_survives(|world, _, nodes| {
            world.crash(nodes[down]);
            world.run(3_000);
            world.lose_leader(100);
            world.run(3_000);
            world.restart(nodes[down]);
            world.run(3_000);
        });
    }
}

#[test]
fn a_new_leader_finishes_a_move_whose_target_is_complete() {
    for steps in 0..8 {
        assert_move_survives(|world, shard, [source, ..]| {
            transfer(world, shard, source);
            world.holds_joins = false;
            assert!((0..10_000).any(|_| {
                world.step();
                world.tables().shards()[&shard].joining.is_empty()
            }));
            (0..steps).for_each(|_| world.step());
            world.lose_leader(100);
            world.run(3_000);
        });
    }
}

#[test]
fn an_operators_choice_outlasts_a_new_node_and_a_failed_transfer_but_not_a_change_of_sites() {
    let (mut world, [_, b1, c1]) = three_nodes(4, 3, &["a", "b", "c"]);
    let shards = Vec::from_iter(world.tables().shards().keys().copied());
    for shard in &shards {
        transfer(&mut world, *shard, b1);
    }
    let (shard, target) = (shards[0], world.nodes[&c1].process.copy());
    world.crash(c1);
    world.run(3_000);
    world.input(Input::TransferRequested { shard, target });
    world.restart(c1);
    world.add_node("b2", "b", 1_000);
    world.run(100_000);
    assert_eq!(primaries(&mut world, b1), 4);

    let settings = NamespaceSettings {
        copies: 3,
        sites: ["c", "a", "b"].map(String::from).into(),
        ..NamespaceSettings::default()
    };
    let (name, revision) = ("bank".to_string(), None);
    world
        .command(Command::AlterNamespace {
            name,
            revision,
            settings,
        })
        .unwrap();
    world.run(100_000);
    assert_eq!(primaries(&mut world, c1), 4);
}

#[test]
fn a_transfer_restarts_the_wait_before_rebalancing() {
    let (mut world, [a1, ..]) = three_nodes(6, 3, &[]);
    world.run(100_000);
    for shard in Vec::from_iter(world.tables().shards().keys().copied()) {
        transfer(&mut world, shard, a1);
    }
    world.run(45_000);
    assert_eq!(primaries(&mut world, a1), 6);
    world.run(60_000);
    assert_eq!(primaries(&mut world, a1), 2);
}
