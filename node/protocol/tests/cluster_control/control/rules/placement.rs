//! Tests placement: replicas go to the sites that their namespace lists, with the primary at the first.

use super::*;
use crate::cluster_control::builders::complete_request;

#[test]
fn each_namespace_has_its_primary_at_its_first_site_and_replicas_only_at_its_own() {
    let mut harness = LeaderHarness::new();
    for n in 4..=7 {
        harness.register_as(Registration {
            name: format!("n{n}"),
            store: StoreId(n.into()),
            site: n.to_string(),
            launch: LaunchId(format!("launch {n}")),
            ..Registration::default()
        });
        harness.beat(n);
    }
    // Three namespaces with replicas at each other's sites, and one with a single site.
    let site_lists: [&[u64]; 4] = [&[4, 5, 6], &[5, 4, 6], &[6, 4, 5], &[7]];
    for sites in site_lists {
        let settings = NamespaceSettings {
            copies: sites.len() as u32,
            sites: sites.iter().map(u64::to_string).collect(),
            ..NamespaceSettings::default()
        };
        harness.create(&format!("at {}", sites[0]), 1, settings);
    }
    harness.step(Input::TablesChanged);
    for (sites, shard) in site_lists.iter().zip(3..) {
        let placed = [
            vec![harness.primary(ShardId(shard))],
            harness.secondaries(ShardId(shard)),
        ];
        assert_eq!(placed.concat(), *sites);
    }
}

/// Otherwise there could be too few in-sync members to commit, while the only possible members are leaving.
#[test]
fn a_leaving_replica_stays_when_no_other_node_can_take_one() {
    let mut harness = LeaderHarness::new();
    harness.register(4);
    harness.beat(4);
    harness.step(Input::TablesChanged);
    let stray = harness.process(4).copy();
    harness.report(4, S1, Epoch(1), Epoch(1), 2);
    assert!(harness.row(S1).leaving.contains(&stray));
    let (primary, others) = (harness.primary(S1), harness.secondaries(S1));
    harness.run(700_000, &[primary, others[0], 4]);
    let entry = harness.row(S1);
    assert!(entry.joining.contains(&stray) && !entry.leaving.contains(&stray));
}

#[test]
fn a_replacement_is_placed_when_a_node_stays_away_and_joins_until_complete() {
    let mut harness = LeaderHarness::new();
    harness.register(4);
    harness.run(100, &[1, 2, 3, 4]);
    let away = harness.secondaries(S1)[0];
    let alive: Vec<u64> = (1..=4).filter(|n| *n != away).collect();
    harness.run(20_000, &alive);
    assert!(harness.row(S1).joining.is_empty());
    harness.run(12_000, &alive);
    let replica = harness.process(4).copy();
    assert!(harness.row(S1).joining.contains(&replica));
    let epoch = harness.row(S1).epoch;
    let request = complete_request(S1, epoch, Revision::ZERO, replica);
    harness.send_request(S1, request);
    assert!(harness.row(S1).is_secondary(replica));
    assert!(
        !harness.secondaries(S1).contains(&away),
        "the missing copy gave its place up"
    );
}
