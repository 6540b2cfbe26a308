//! Tests the choice of a recovery's source in situations that the random model lacks: managers that were rolled back,
//! and older feature levels.

use super::TablesHarness;
use super::recovery::{MANAGERS, NOW, create, holds, placed, recovered, remembers, runs};
use understudy_proto::ids::*;
use understudy_protocol::features::{Feature, FeatureLevel};
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

fn recover_from(
    source: TablesSource,
    dir: &Tables,
    found: &[Inventory],
) -> Result<Recovered, String> {
    let overrides = Overrides {
        source: Some(source),
        force: false,
    };
    recover_with(
        dir.clone(),
        found,
        MANAGERS,
        (NOW + 60_000, NOW + 60_000),
        overrides,
    )
}

#[test]
fn the_operator_chooses_between_tables_that_give_one_id_to_two_namespaces() {
    let (mut harness, _, nodes) = placed(ReplicationMode::Lazy);
    let agreed = harness.tables.clone();
    create(&mut harness, "never", ReplicationMode::Lazy);
    let dir = std::mem::replace(&mut harness.tables, agreed);
    let shard = create(&mut harness, "made", ReplicationMode::Lazy);
    let mut found = [0, 1, 2].map(|n| runs(nodes[n], shard, (1, 9), &harness.tables));
    let why = recover(dir.clone(), &found, MANAGERS, NOW).unwrap_err();
    assert!(
        why.contains("--tables-from directory") && why.contains("--tables-from 1"),
        "{why}"
    );

    let node = TablesSource::Node(nodes[0].node);
    let why = recover_from(node, &dir, &found).unwrap_err();
    assert!(why.contains("restart all nodes"), "{why}");
    found.iter_mut().for_each(|it| it.process = None);
    assert!(recover_from(TablesSource::Node(NodeId(9)), &dir, &found).is_err());
    for (source, name) in [(node, "made"), (TablesSource::Directory, "never")] {
        let Recovered { tables, report } = recover_from(source, &dir, &found).unwrap();
        assert_eq!(tables.namespace_by_name(name).unwrap().first_shard, shard);
        assert!(report.forced);
    }
}

#[test]
fn a_directory_that_is_found_later_brings_back_an_unknown_namespace() {
    let (mut harness, _, nodes) = placed(ReplicationMode::Lazy);
    let older = harness.tables.clone();
    let shard = create(&mut harness, "later", ReplicationMode::Lazy);
    let found = |tables| [0, 1, 2].map(|n| remembers(nodes[n], shard, (1, 9), tables));
    let first = recover(older.clone(), &found(&older), MANAGERS, NOW).unwrap();
    assert_eq!(first.report.unknown[0].shard, shard);
    let second = recover_from(
        TablesSource::Directory,
        &harness.tables,
        &found(&first.tables),
    );
    let Recovered { tables, report } = second.unwrap();
    assert!(tables.shard(shard).is_some() && report.unknown.is_empty());
    assert!(tables.version() > first.tables.version());
}

/// The directory has the higher revision, but lacks the changes that the nodes acted on.
#[test]
fn a_rolled_back_directory_revives_no_in_sync_member_and_no_session() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    harness.clock(NOW - 10_000).unwrap();
    let client = ClientId::from_parts(NOW - 9_000, 1);
    harness.run(Command::RegisterSession { client }).unwrap();
    let agreed = harness.tables.clone();
    nodes.iter().for_each(|node| harness.set_down(node.node));
    let dir = std::mem::replace(&mut harness.tables, agreed);
    let (epoch, replica) = (Epoch(1), nodes[2].copy());
    harness
        .change(
            shard,
            RowOp::DropInSync {
                epoch,
                copy: replica,
            },
        )
        .unwrap();
    harness.run(Command::CloseSession { client }).unwrap();

    let found =
        [(0, 9), (1, 9), (2, 4)].map(|(n, last)| runs(nodes[n], shard, (1, last), &harness.tables));
    let Recovered { tables, report } = recover(dir, &found, MANAGERS, NOW).unwrap();
    assert_eq!(tables.session(client).unwrap().state, SessionState::Closed);
    harness.tables = tables;
    let epoch = report.shards[0].new_epoch;
    harness.promote(shard, epoch, nodes[0], LogPosition::new(1, 9), &nodes);
    let row = harness.tables.shard(shard).unwrap();
    assert_eq!(Vec::from_iter(row.candidates()), [nodes[0].copy()]);
}

/// A restore that no surviving tables know may have used the id again.
#[test]
fn replicas_of_a_deleted_namespace_stay_on_the_disks() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let name = "main".to_string();
    harness.run(Command::DeleteNamespace { name }).unwrap();
    let found = [0, 1, 2].map(|n| runs(nodes[n], shard, (1, 9), &harness.tables));
    let Recovered { tables, report } = recovered(&harness, &found);
    assert!(!tables.shard_is_deleted(shard));
    assert_eq!(report.unknown[0].shard, shard);
}

#[test]
fn the_feature_level_rises_only_as_far_as_the_rows_need() {
    let mut harness = TablesHarness::with_older_members();
    let cluster = ClusterId(7);
    harness.run(Command::Found { cluster }).unwrap();
    let (shard, nodes) = harness.place(NamespaceSettings::default(), 3);
    let mut found = [holds(nodes[0], shard, (1, 9))];
    let tables = recovered(&harness, &found).tables;
    assert_eq!(tables.feature_level(), Feature::StrictTables.level());
    found[0].registration.as_mut().unwrap().knows = FeatureLevel::RELEASED;
    let why = recover(harness.tables, &found, MANAGERS, NOW).unwrap_err();
    assert!(why.contains("install this version"), "{why}");
}

#[test]
fn a_directory_that_was_rolled_back_and_used_again_is_refused() {
    let (mut harness, _, nodes) = placed(ReplicationMode::Lazy);
    let snapshot = harness.tables.clone();
    let shard = create(&mut harness, "orders", ReplicationMode::Lazy);
    let mut found = [remembers(nodes[0], shard, (1, 9), &harness.tables)];
    let (start, seen) = (snapshot.revision(), harness.tables.revision());
    found[0].tables.as_mut().unwrap().led = LeaderMark {
        term: 2,
        revision: seen,
        process: 1,
    };
    let check = |tables: &Tables, starts: &[(u64, Revision)]| {
        let mut terms = Terms::default();
        starts
            .iter()
            .for_each(|(term, revision)| terms.record(*term, *revision));
        check_not_rolled_back(tables, &terms, &found).is_ok()
    };
    assert!(check(&snapshot, &[(1, Revision(0))]));
    create(&mut harness, "later", ReplicationMode::Lazy);
    assert!(check(
        &harness.tables,
        &[(1, Revision(0)), (2, start), (3, seen)]
    ));
    assert!(!check(&harness.tables, &[(2, Revision(0)), (3, start)]));
    assert!(!check(&harness.tables, &[(1, Revision(0))]));

    harness.tables = snapshot;
    for ms in 0..20 {
        harness
            .run(understudy_protocol::tables::clock::record_lead(ms))
            .unwrap();
    }
    assert!(!check(&harness.tables, &[(1, Revision(0)), (2, start)]));
}
