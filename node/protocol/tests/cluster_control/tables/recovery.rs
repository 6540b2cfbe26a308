//! Tests the recovery of lost managers: properties of the new tables, however old the manager directory is. Also has
//! the helpers of the `recovered_*` tests.

use super::{TablesHarness, registration};
use crate::cluster_control::builders::{placement, with_mode};
use understudy_proto::ids::*;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

pub(super) const MANAGERS: &str = "understudy/managers/";
pub(super) const NOW: u64 = 1_795_365_000_000;

/// A cluster with one shard on three nodes, the first of them primary.
pub(super) fn placed(mode: ReplicationMode) -> (TablesHarness, ShardId, Vec<ProcessId>) {
    let mut harness = TablesHarness::default();
    harness
        .run(Command::Found {
            cluster: ClusterId(7),
        })
        .unwrap();
    let nodes = (1..=3).map(|n| harness.register(&format!("n{n}"), n, "a").unwrap());
    let nodes: Vec<ProcessId> = nodes.collect();
    let shard = create(&mut harness, "main", mode);
    place(&mut harness, shard, &nodes);
    (harness, shard, nodes)
}

pub(super) fn create(harness: &mut TablesHarness, name: &str, mode: ReplicationMode) -> ShardId {
    let settings = with_mode(mode);
    harness.create_with(name, 1, settings).unwrap().first_shard
}

pub(super) fn place(harness: &mut TablesHarness, shard: ShardId, nodes: &[ProcessId]) {
    let op = placement(nodes[0], &nodes[1..]);
    harness.change(shard, op).unwrap();
}

/// The inventory of a restarted node that holds the shard up to `last` (epoch, version) and waits for managers.
pub(super) fn holds(node: ProcessId, shard: ShardId, last: (u64, u64)) -> Inventory {
    let last = LogPosition::new(last.0, last.1);
    let name = format!("n{}", node.node);
    Inventory {
        cluster: Some(ClusterId(7)),
        node: Some(node.node),
        store: node.store,
        registration: Some(registration(&name, node.store.0, "b")),
        copies: vec![HeldReplica {
            shard,
            promise: last.epoch,
            last,
            complete: true,
            present: true,
            ..HeldReplica::default()
        }],
        ..Inventory::default()
    }
}

/// Like `holds`, for a node that has stored `tables`.
pub(super) fn remembers(
    node: ProcessId,
    shard: ShardId,
    last: (u64, u64),
    tables: &Tables,
) -> Inventory {
    Inventory {
        tables: Some(known(tables)),
        ..holds(node, shard, last)
    }
}

/// Like `holds`, for a process that still runs and follows `tables`.
pub(super) fn runs(
    node: ProcessId,
    shard: ShardId,
    last: (u64, u64),
    tables: &Tables,
) -> Inventory {
    Inventory {
        process: Some(node),
        tables: Some(known(tables)),
        ..holds(node, shard, last)
    }
}

/// Returns the tables as a node caches them.
pub(super) fn known(tables: &Tables) -> CachedTables {
    let sessions = tables.sessions().iter();
    CachedTables {
        recovery: tables.version().recovery,
        revision: tables.revision(),
        led: LeaderMark::default(),
        settings: Some(tables.settings().clone()),
        nodes: tables.nodes().cloned().collect(),
        namespaces: tables.namespaces().cloned().collect(),
        shards: tables.shards().clone().into_iter().collect(),
        sessions: sessions
            .map(|(client, row)| (*client, row.state == SessionState::Open))
            .collect(),
        owners: Vec::new(),
        registration_floor_ms: tables.registration_floor_ms(),
        managers: vec![1],
        access: Some(tables.access().clone()),
    }
}

pub(super) fn recovered(harness: &TablesHarness, inventories: &[Inventory]) -> Recovered {
    recover(harness.tables.clone(), inventories, MANAGERS, NOW).unwrap()
}

#[test]
fn running_primary_stays_and_all_nodes_reload_the_tables() {
    let (harness, shard, nodes) = placed(ReplicationMode::InSync);
    let inventories: Vec<_> = nodes
        .iter()
        .map(|node| runs(*node, shard, (1, 9), &harness.tables))
        .collect();
    let Recovered { tables, report } = recovered(&harness, &inventories);
    let (old, new) = (
        harness.tables.shard(shard).unwrap(),
        tables.shard(shard).unwrap(),
    );
    assert_eq!(report.shards[0].action, RecoveryAction::KeepPrimary);
    assert_eq!((new.epoch, new.begun), (old.epoch, None));
    assert_eq!((new.primary, &new.witnesses), (old.primary, &old.witnesses));
    assert!(new.revision > harness.tables.revision());
    assert!(tables.changes_after(harness.tables.revision()).is_err());
    assert_eq!(tables.process_of(nodes[0].copy()), Some(nodes[0]));
}

/// A client that took over another's session could read its responses and write in its name.
#[test]
fn sessions_that_nodes_remember_keep_their_owners() {
    let (harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let client = ClientId::from_parts(NOW, 7);
    let remembered = CachedTables {
        // Newer than the tables in the manager's directory.
        revision: harness.tables.revision().next(),
        sessions: vec![(client, true)],
        owners: vec![(client, "alice".into())],
        ..known(&harness.tables)
    };
    let inventories = [Inventory {
        tables: Some(remembered),
        ..holds(nodes[0], shard, (1, 9))
    }];
    let Recovered { tables, .. } = recovered(&harness, &inventories);
    let owner = tables.session(client).and_then(|row| row.owner.as_deref());
    assert_eq!(owner, Some("alice"));
}

#[test]
fn exited_processes_count_as_ended_and_their_incarnations_are_not_reused() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let mut inventories: Vec<_> = nodes
        .iter()
        .map(|node| holds(*node, shard, (1, 9)))
        .collect();
    inventories[2].copies[0].promise = Epoch(1 << 40);
    inventories[1].tables = Some(known(&harness.tables));
    let Recovered { tables, report } = recovered(&harness, &inventories);
    let row = tables.shard(shard).unwrap();
    assert_eq!(report.shards[0].action, RecoveryAction::Failover);
    assert!(
        row.begun.unwrap().epoch > Epoch(1 << 40),
        "above every promise"
    );
    assert!(tables.has_ended(row.primary.unwrap()));
    assert!(row.witnesses.is_empty());

    harness.tables = tables;
    let restarted = harness.register("n1", 1, "b").unwrap();
    assert_eq!(restarted.copy(), nodes[0].copy());
    assert!(restarted.incarnation.0 > 1_000, "{restarted}");
}

/// One site was recovered without the other, and was lost an hour later. The other site knows nothing of that. Both
/// have data when they meet.
#[test]
fn independent_recoveries_assign_no_epoch_or_id_twice() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let dir = harness.tables.clone();
    let mut recover_ids = |node: ProcessId, now| {
        let inventories = [runs(node, shard, (1, 9), &dir)];
        let recovered = recover(dir.clone(), &inventories, MANAGERS, now).unwrap();
        harness.tables = recovered.tables;
        let epoch = harness.tables.shard(shard).unwrap().begun.unwrap().epoch;
        (epoch, create(&mut harness, "new", ReplicationMode::Lazy))
    };
    let (first, second) = (
        recover_ids(nodes[0], NOW),
        recover_ids(nodes[1], NOW + 3_600_000),
    );
    // The gap allows for more than an hour of failovers and new shards.
    assert!(second.0.0 >= first.0.0 + 3_600, "{first:?} {second:?}");
    assert!(second.1.0 >= first.1.0 + 3_600, "{first:?} {second:?}");
}

/// The directory dates from when the store was wrongly declared lost.
#[test]
fn a_store_that_responds_is_not_lost() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.set_down(nodes[0].node);
    let replica = nodes[0].copy();
    harness
        .run(Command::DeclareStoreLost { copy: replica })
        .unwrap();
    let dir = harness.tables.clone();
    harness
        .run(Command::TakeStoreBack { copy: replica })
        .unwrap();
    let inventories = nodes.iter();
    let inventories: Vec<_> = inventories
        .map(|node| runs(*node, shard, (1, 9), &harness.tables))
        .collect();
    let Recovered { tables, .. } = recover(dir, &inventories, MANAGERS, NOW).unwrap();
    assert!(!tables.is_lost(replica));
}

/// The replaced machine runs again, and the directory still has its address.
#[test]
fn of_two_stores_of_a_node_the_one_in_the_newest_tables_counts() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let dir = harness.tables.clone();
    let old = remembers(nodes[1], shard, (1, 9), &dir);
    let replica = nodes[1].copy();
    harness.set_down(replica.node);
    harness
        .run(Command::DeclareStoreLost { copy: replica })
        .unwrap();
    let successor = harness.register("n2", 22, "a").unwrap();
    let new = remembers(successor, shard, (1, 20), &harness.tables);
    for inventories in [[old.clone(), new.clone()], [new, old]] {
        let Recovered { tables, report } =
            recover(dir.clone(), &inventories, MANAGERS, NOW).unwrap();
        assert_eq!(tables.node(replica.node).unwrap().store, successor.store);
        let best = (replica.node, LogPosition::new(1, 20));
        assert_eq!(report.shards[0].best, Some(best));
    }
}

/// The same, but the successor does not respond. It is primary and may be running, so the operator must confirm that it
/// is not.
#[test]
fn a_machine_that_was_replaced_does_not_respond_for_its_successor() {
    let (mut harness, _, mut nodes) = placed(ReplicationMode::Lazy);
    let (dir, old) = (harness.tables.clone(), nodes[0]);
    harness.set_down(old.node);
    nodes[0] = harness.register("n1", 11, "a").unwrap();
    let shard = create(&mut harness, "later", ReplicationMode::Lazy);
    place(&mut harness, shard, &nodes);
    let report_for = |first: ProcessId| {
        let first = Inventory {
            tables: Some(known(&dir)),
            copies: Vec::new(),
            ..holds(first, shard, (0, 0))
        };
        let others = [1, 2].map(|n| runs(nodes[n], shard, (1, 9), &harness.tables));
        let inventories: Vec<_> = others.into_iter().chain([first]).collect();
        let Recovered { report, .. } = recover(dir.clone(), &inventories, MANAGERS, NOW).unwrap();
        (report.nodes[0].response, report.nodes[0].store)
    };
    assert_eq!(report_for(old), (NodeResponse::No, nodes[0].store));
    // A node that has just set a corrupt store aside has a new store that no tables know.
    let store = StoreId(12);
    let empty = ProcessId { store, ..old };
    assert_eq!(report_for(empty), (NodeResponse::Inactive, store));
}

#[test]
fn tables_that_a_node_followed_are_taken_over_where_they_are_newer() {
    let (mut harness, _, nodes) = placed(ReplicationMode::Lazy);
    let old = harness.tables.clone();
    let (ended, open) = (ClientId::from_parts(2, 1), ClientId::from_parts(3, 1));
    for client in [ended, open] {
        harness.run(Command::RegisterSession { client }).unwrap();
    }
    harness
        .run(Command::CloseSession { client: ended })
        .unwrap();
    let later = create(&mut harness, "later", ReplicationMode::Lazy);
    place(&mut harness, later, &nodes);
    let mut inventories = holds(nodes[0], later, (1, 2));
    inventories.tables = Some(known(&harness.tables));
    inventories.newest_client_ms = 5;
    let [second, third] = [1, 2].map(|n| holds(nodes[n], later, (1, 2)));
    let Recovered { tables, report } =
        recover(old, &[inventories, second, third], MANAGERS, NOW).unwrap();
    assert_eq!(
        report.newer,
        Some((nodes[0].node, harness.tables.revision()))
    );
    assert_eq!(
        tables.namespace_by_name("later").unwrap().first_shard,
        later
    );
    assert_eq!(report.unknown, []);

    harness.tables = tables;
    let mut register = |client| harness.run(Command::RegisterSession { client });
    let state = |response| match response {
        Ok(CommandResponse::Session(row)) => row.state,
        other => panic!("{other:?}"),
    };
    assert_eq!(state(register(open)), SessionState::Open);
    assert!(register(ended).is_err());
    assert!(
        register(ClientId::from_parts(4, 1)).is_err(),
        "it may have ended"
    );
    assert!(register(ClientId::from_parts(6, 1)).is_ok());
}

#[test]
fn replicas_that_no_table_knows_stay_and_their_ids_are_not_given_again() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let unknown = ShardId(shard.0 + 40);
    let inventories: Vec<_> = nodes
        .iter()
        .map(|node| holds(*node, unknown, (2, 3)))
        .collect();
    let Recovered { tables, report } = recovered(&harness, &inventories);
    assert_eq!(report.unknown[0].shard, unknown);
    assert_eq!(report.unknown[0].copies.len(), 3);
    assert!(!tables.shard_is_deleted(unknown));
    harness.tables = Tables::decode(&tables.encode()).unwrap();
    assert!(!harness.tables.shard_is_deleted(unknown));
    let name = "main".to_string();
    harness.run(Command::DeleteNamespace { name }).unwrap();
    let restore = Command::Restore(Box::new(SavedTables::default().begin_step()));
    let refused = harness.run(restore).unwrap_err().to_string();
    assert!(refused.contains("restore removes them"), "{refused}");
    assert!(create(&mut harness, "new", ReplicationMode::Lazy) > unknown);
}

#[test]
fn a_node_that_joined_since_keeps_its_id_and_another_cluster_is_refused() {
    let (mut harness, shard, _) = placed(ReplicationMode::Lazy);
    let joined = ProcessId {
        node: NodeId(9),
        store: StoreId(9),
        incarnation: Incarnation(1),
    };
    let Recovered { tables, .. } = recovered(&harness, &[holds(joined, shard, (1, 1))]);
    harness.tables = tables;
    assert_eq!(harness.register("n9", 9, "b").unwrap().node, joined.node);
    assert!(harness.register("n10", 10, "b").unwrap().node > joined.node);

    let foreign = Inventory {
        cluster: Some(ClusterId(8)),
        ..holds(joined, shard, (1, 1))
    };
    assert!(recover(harness.tables, &[foreign], MANAGERS, NOW).is_err());
}

#[test]
fn recovery_keeps_the_highest_feature_level_of_any_store() {
    let (harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let store = |feature_level| Inventory {
        feature_level,
        ..holds(nodes[1], shard, (1, 9))
    };
    let known = FeatureLevel::KNOWN;
    let Recovered { tables, .. } = recovered(&harness, &[store(known)]);
    assert_eq!(tables.feature_level(), known);
    let later = store(FeatureLevel(known.0 + 1));
    let why = recover(harness.tables, &[later], MANAGERS, NOW).unwrap_err();
    assert!(why.contains("use the version that the nodes run"), "{why}");
}

#[test]
fn tables_of_a_later_recovery_are_newer_whatever_their_revision() {
    let (harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let old = harness.tables.clone();
    let run_recovery = |tables: &Tables, inventories: &[Inventory], now| {
        let recovered = recover(tables.clone(), inventories, MANAGERS, now).unwrap();
        Tables::decode(&recovered.tables.encode()).unwrap()
    };
    let first = run_recovery(&old, &[holds(nodes[0], shard, (1, 9))], NOW);
    assert_eq!(old.freshness(first.version()), Freshness::Recovered);
    assert_eq!(first.freshness(old.version()), Freshness::Known);
    assert_eq!(
        Tables::default().freshness(first.version()),
        Freshness::Known,
        "it is about to join"
    );
    let later = |tables: &Tables| TablesVersion {
        revision: Revision(tables.revision().0 + 1),
        ..tables.version()
    };
    assert_eq!(first.freshness(later(&first)), Freshness::Newer);
    assert_eq!(first.freshness(later(&old)), Freshness::Known);

    // A recovery elsewhere that knows nothing of the first one.
    let elsewhere = run_recovery(&old, &[holds(nodes[1], shard, (1, 9))], NOW + 1);
    assert_eq!(first.freshness(elsewhere.version()), Freshness::Recovered);
    // A recovery with a slow clock, from a directory that is older than a node's tables.
    let node = runs(nodes[0], shard, (1, 9), &first);
    let second = run_recovery(&old, &[node], 5);
    assert_eq!(first.freshness(second.version()), Freshness::Recovered);
    assert!(second.revision() > first.revision());
}

#[test]
fn rolled_back_tables_are_detected_even_after_passing_the_seen_revision() {
    let mark = |term, revision| LeaderMark {
        term,
        revision: Revision(revision),
        process: 1,
    };
    let mut terms = Terms::default();
    for (term, revision) in [(1, 0), (1, 5), (3, 9), (3, 20), (4, 30)] {
        terms.record(term, Revision(revision));
    }
    assert!(
        terms.is_consistent_with(mark(1, 9))
            && terms.is_consistent_with(mark(2, 7))
            && terms.is_consistent_with(mark(3, 30))
    );
    assert!(
        !terms.is_consistent_with(mark(1, 10)),
        "the next leader began with less"
    );
    assert!(!terms.is_consistent_with(mark(3, 31)));
    assert!(terms.is_consistent_with(mark(4, 99)) && terms.is_consistent_with(mark(0, 0)));
    for term in 5..1_000 {
        terms.record(term, Revision(30 + term));
    }
    assert!(terms.is_consistent_with(mark(1, 9)) && !terms.is_consistent_with(mark(998, 1_030)));
}
