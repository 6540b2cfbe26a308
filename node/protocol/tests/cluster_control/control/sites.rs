//! Tests that six nodes in three sites return to an even layout after outages.

use super::world::World;
use std::collections::BTreeSet;
use understudy_proto::ids::NodeId;
use understudy_protocol::tables::sites::SiteHosts;
use understudy_protocol::tables::{Command, NamespaceSettings};

/// Longer than the time after which a node's replicas are replaced.
const OUTAGE_MS: u64 = 45_000;
const SHARDS: usize = 1 + 16 + 30;

fn six_nodes() -> (World, [NodeId; 6]) {
    let mut world = World::founded(1, 1);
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
