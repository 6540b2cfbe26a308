//! Tests of the recovery: what has to hold of the new tables, whatever the folder missed.

use super::{TablesHarness, registration};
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
    let settings = NamespaceSettings {
        mode,
        ..NamespaceSettings::default()
    };
    let command = Command::CreateNamespace {
        name: name.to_string(),
        shards: 1,
        settings,
    };
    match harness.run(command) {
        Ok(Answer::Namespace(namespace)) => namespace.first_shard,
        other => panic!("{other:?}"),
    }
}

pub(super) fn place(harness: &mut TablesHarness, shard: ShardId, nodes: &[ProcessId]) {
    let op = RowOp::Place {
        primary: nodes[0],
        secondaries: nodes[1..].iter().map(|node| node.copy()).collect(),
    };
    harness.change(shard, op).unwrap();
}

/// What a node holds of the shard, which waits for managers.
pub(super) fn holds(node: ProcessId, shard: ShardId, last: (u64, u64)) -> Inventory {
    let last = LogPosition::new(last.0, last.1);
    let name = format!("n{}", node.node);
    Inventory {
        cluster: Some(ClusterId(7)),
        node: Some(node.node),
        store: node.store,
        registration: Some(registration(&name, node.store.0, "b")),
        copies: vec![HeldCopy {
            shard,
            promise: last.epoch,
            last,
            complete: true,
            present: true,
            ..HeldCopy::default()
        }],
        ..Inventory::default()
    }
}

/// The same of a process that runs and follows these tables.
pub(super) fn runs(
    node: ProcessId,
    shard: ShardId,
    last: (u64, u64),
    tables: &Tables,
) -> Inventory {
    Inventory {
        process: Some(node),
        tables: Some(known(tables)),
        follows: true,
        ..holds(node, shard, last)
    }
}

pub(super) fn known(tables: &Tables) -> KnownTables {
    let sessions = tables.sessions().iter();
    KnownTables {
        recovery: tables.version().recovery,
        revision: tables.revision(),
        led: Led::default(),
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

pub(super) fn recovered(harness: &TablesHarness, found: &[Inventory]) -> Recovered {
    recover(harness.tables.clone(), found, MANAGERS, NOW).unwrap()
}

#[test]
fn a_primary_that_runs_stays_and_everybody_reads_the_tables_anew() {
    let (harness, shard, nodes) = placed(ReplicationMode::InSync);
    let found: Vec<_> = nodes
        .iter()
        .map(|node| runs(*node, shard, (1, 9), &harness.tables))
        .collect();
    let Recovered { tables, report } = recovered(&harness, &found);
    let (old, new) = (
        harness.tables.shard(shard).unwrap(),
        tables.shard(shard).unwrap(),
    );
    assert_eq!(report.shards[0].action, RecoveryAction::Stays);
    assert_eq!((new.epoch, new.begun), (old.epoch, None));
    assert_eq!((new.primary, &new.witnesses), (old.primary, &old.witnesses));
    assert!(new.revision > harness.tables.revision());
    assert!(tables.changes_after(harness.tables.revision()).is_err());
    assert_eq!(tables.process_of(nodes[0].copy()), Some(nodes[0]));
}

/// Whoever could take another one's session would read its answers and write in its name.
#[test]
fn sessions_that_nodes_remember_keep_their_owners() {
    let (harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let client = ClientId::from_parts(NOW, 7);
    let told = KnownTables {
        // Later than what the manager's folder has.
        revision: harness.tables.revision().next(),
        sessions: vec![(client, true)],
        owners: vec![(client, "alice".into())],
        ..known(&harness.tables)
    };
    let found = [Inventory {
        tables: Some(told),
        ..holds(nodes[0], shard, (1, 9))
    }];
    let Recovered { tables, .. } = recovered(&harness, &found);
    let owner = tables.session(client).and_then(|row| row.owner.as_deref());
    assert_eq!(owner, Some("alice"));
}

#[test]
fn processes_that_ended_are_nobody_and_their_numbers_are_never_given_again() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let mut found: Vec<_> = nodes
        .iter()
        .map(|node| holds(*node, shard, (1, 9)))
        .collect();
    found[2].copies[0].promise = Epoch(4);
    found[1].tables = Some(known(&harness.tables));
    let Recovered { tables, report } = recovered(&harness, &found);
    let row = tables.shard(shard).unwrap();
    assert_eq!(report.shards[0].action, RecoveryAction::Failover);
    assert_eq!(row.begun.unwrap().epoch, Epoch(5), "above every promise");
    assert!(tables.has_ended(row.primary.unwrap()));
    assert!(row.witnesses.is_empty());

    harness.tables = tables;
    let again = harness.register("n1", 1, "b").unwrap();
    assert_eq!(again.copy(), nodes[0].copy());
    assert!(again.incarnation.0 > 1_000, "{again}");
}

/// One site was recovered without the other, and was lost an hour later. The other one knows nothing of it. Both have data when they meet.
#[test]
fn two_recoveries_that_know_nothing_of_each_other_give_nothing_twice() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let folder = harness.tables.clone();
    let mut given = |node: ProcessId, now| {
        let found = [runs(node, shard, (1, 9), &folder)];
        let recovered = recover(folder.clone(), &found, MANAGERS, now).unwrap();
        harness.tables = recovered.tables;
        let epoch = harness.tables.shard(shard).unwrap().begun.unwrap().epoch;
        (epoch, create(&mut harness, "new", ReplicationMode::Lazy))
    };
    let (first, second) = (given(nodes[0], NOW), given(nodes[1], NOW + 3_600_000));
    // More than an hour of failovers and of new shards lies between them.
    assert!(second.0.0 >= first.0.0 + 3_600, "{first:?} {second:?}");
    assert!(second.1.0 >= first.1.0 + 3_600, "{first:?} {second:?}");
}

/// The folder is of the time between a mistake and its correction.
#[test]
fn a_store_that_answers_is_not_lost() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.is_down(nodes[0].node);
    let copy = nodes[0].copy();
    harness.run(Command::DeclareStoreLost { copy }).unwrap();
    let folder = harness.tables.clone();
    harness.run(Command::TakeStoreBack { copy }).unwrap();
    let found = nodes.iter();
    let found: Vec<_> = found
        .map(|node| runs(*node, shard, (1, 9), &harness.tables))
        .collect();
    let Recovered { tables, .. } = recover(folder, &found, MANAGERS, NOW).unwrap();
    assert!(!tables.is_lost(copy));
}

/// The same folder. The store became primary after it was taken back, and does not answer now.
#[test]
fn a_store_that_later_rows_name_is_waited_for() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let (node, copy) = (nodes[1].node, nodes[1].copy());
    harness.is_down(node);
    harness.run(Command::DeclareStoreLost { copy }).unwrap();
    let folder = harness.tables.clone();
    harness.run(Command::TakeStoreBack { copy }).unwrap();
    harness.is_in(node, NodeState::Up);
    let promote = |harness: &mut TablesHarness, promoted, sealed: &[ProcessId]| {
        let row = harness.tables.shard(shard).unwrap();
        let op = RowOp::Promote {
            epoch: row.begun.unwrap().epoch,
            promoted,
            last: LogPosition::new(row.epoch.0, 9),
            sealed: sealed.iter().map(|node| node.copy()).collect(),
        };
        harness.change(shard, op).unwrap();
    };
    let (epoch, preferred) = (Epoch(2), None);
    let begin = RowOp::BeginFailover { epoch, preferred };
    harness.change(shard, begin).unwrap();
    promote(&mut harness, nodes[1], &nodes);
    let others = [nodes[0], nodes[2]];
    let found = others.map(|node| runs(node, shard, (2, 9), &harness.tables));
    harness.tables = recover(folder, &found, MANAGERS, NOW).unwrap().tables;
    promote(&mut harness, nodes[0], &others);
    assert!(harness.tables.shard(shard).unwrap().cut_lists(copy));
}

/// The machine that was replaced runs again, and the folder still has its address.
#[test]
fn of_two_stores_of_a_node_the_one_counts_that_the_newest_tables_name() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let folder = harness.tables.clone();
    let old = Inventory {
        tables: Some(known(&folder)),
        ..holds(nodes[1], shard, (1, 9))
    };
    let copy = nodes[1].copy();
    harness.is_down(copy.node);
    harness.run(Command::DeclareStoreLost { copy }).unwrap();
    let successor = harness.register("n2", 22, "a").unwrap();
    let new = Inventory {
        tables: Some(known(&harness.tables)),
        ..holds(successor, shard, (1, 20))
    };
    for found in [[old.clone(), new.clone()], [new, old]] {
        let Recovered { tables, report } = recover(folder.clone(), &found, MANAGERS, NOW).unwrap();
        assert_eq!(tables.node(copy.node).unwrap().store, successor.store);
        let best = (copy.node, LogPosition::new(1, 20));
        assert_eq!(report.shards[0].best, Some(best));
    }
}

/// The same, and the successor does not answer. It is primary, and may run: a person has to say that it does not.
#[test]
fn a_machine_that_was_replaced_does_not_answer_for_its_successor() {
    let (mut harness, _, mut nodes) = placed(ReplicationMode::Lazy);
    let (folder, old) = (harness.tables.clone(), nodes[0]);
    harness.is_down(old.node);
    nodes[0] = harness.register("n1", 11, "a").unwrap();
    let shard = create(&mut harness, "later", ReplicationMode::Lazy);
    place(&mut harness, shard, &nodes);
    let with = |first: ProcessId| {
        let first = Inventory {
            tables: Some(known(&folder)),
            copies: Vec::new(),
            ..holds(first, shard, (0, 0))
        };
        let others = [1, 2].map(|n| runs(nodes[n], shard, (1, 9), &harness.tables));
        let found: Vec<_> = others.into_iter().chain([first]).collect();
        let Recovered { report, .. } = recover(folder.clone(), &found, MANAGERS, NOW).unwrap();
        (report.nodes[0].answered, report.nodes[0].store)
    };
    assert_eq!(with(old), (NodeResponse::No, nodes[0].store));
    // A node that has just set a damaged store aside has one that no tables know.
    let store = StoreId(12);
    let empty = ProcessId { store, ..old };
    assert_eq!(with(empty), (NodeResponse::Holds, store));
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
    let mut found = holds(nodes[0], later, (1, 2));
    found.tables = Some(known(&harness.tables));
    found.newest_client_ms = 5;
    let Recovered { tables, report } = recover(old, &[found], MANAGERS, NOW).unwrap();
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
    let state = |answer| match answer {
        Ok(Answer::Session(row)) => row.state,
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
fn copies_that_no_table_knows_stay_and_their_ids_are_not_given_again() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let unknown = ShardId(shard.0 + 40);
    let found: Vec<_> = nodes
        .iter()
        .map(|node| holds(*node, unknown, (2, 3)))
        .collect();
    let Recovered { tables, report } = recovered(&harness, &found);
    assert_eq!(report.unknown[0].shard, unknown);
    assert_eq!(report.unknown[0].copies.len(), 3);
    assert!(!tables.shard_is_deleted(unknown));
    harness.tables = Tables::decode(&tables.encode()).unwrap();
    assert!(!harness.tables.shard_is_deleted(unknown));
    let name = "main".to_string();
    harness.run(Command::DeleteNamespace { name }).unwrap();
    let restore = Command::Restore(Box::new(SavedTables::default().begin()));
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
fn what_any_store_was_allowed_to_hold_stays_allowed() {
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
    let again = |tables: &Tables, found: &[Inventory], now| {
        let recovered = recover(tables.clone(), found, MANAGERS, now).unwrap();
        Tables::decode(&recovered.tables.encode()).unwrap()
    };
    let first = again(&old, &[holds(nodes[0], shard, (1, 9))], NOW);
    assert_eq!(old.judge(first.version()), Seen::Recovered);
    assert_eq!(first.judge(old.version()), Seen::Known);
    assert_eq!(
        Tables::default().judge(first.version()),
        Seen::Known,
        "it is about to join"
    );
    let later = |tables: &Tables| TablesVersion {
        revision: Revision(tables.revision().0 + 1),
        ..tables.version()
    };
    assert_eq!(first.judge(later(&first)), Seen::Newer);
    assert_eq!(first.judge(later(&old)), Seen::Known);

    // Elsewhere, by somebody who knows nothing of the first one.
    let elsewhere = again(&old, &[holds(nodes[1], shard, (1, 9))], NOW + 1);
    assert_eq!(first.judge(elsewhere.version()), Seen::Recovered);
    // With a clock that is behind, and from a folder that is older than what a node knows.
    let node = runs(nodes[0], shard, (1, 9), &first);
    let second = again(&old, &[node], 5);
    assert_eq!(first.judge(second.version()), Seen::Recovered);
    assert!(second.revision() > first.revision());
}

#[test]
fn tables_that_were_set_back_are_known_also_when_they_have_passed_what_was_seen() {
    let led = |term, revision| Led {
        term,
        revision: Revision(revision),
        process: 1,
    };
    let mut terms = Terms::default();
    for (term, revision) in [(1, 0), (1, 5), (3, 9), (3, 20), (4, 30)] {
        terms.next(term, Revision(revision));
    }
    assert!(terms.follow(led(1, 9)) && terms.follow(led(2, 7)) && terms.follow(led(3, 30)));
    assert!(!terms.follow(led(1, 10)), "the next leader began with less");
    assert!(!terms.follow(led(3, 31)));
    assert!(terms.follow(led(4, 99)) && terms.follow(led(0, 0)));
    for term in 5..1_000 {
        terms.next(term, Revision(30 + term));
    }
    assert!(terms.follow(led(1, 9)) && !terms.follow(led(998, 1_030)));
}
