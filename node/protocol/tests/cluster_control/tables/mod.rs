//! The tables: one test for each rule, and random commands on two managers.

use crate::cluster_control::builders::{
    first_request, lease_change, placement, promotion, raise_clock,
};
use understudy_proto::failure::{Applied as WasApplied, Failure, Reason};
use understudy_proto::ids::*;
use understudy_proto::limits;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::command::*;
use understudy_protocol::tables::*;
use understudy_protocol::time::Duration;

mod access;
mod features;
mod forced;
mod full;
mod growth;
mod harness;
mod in_sync;
mod late;
mod lost_stores;
mod namespace_restore;
mod namespaces;
mod random;
mod recovered_modes;
mod recovered_nodes;
mod recovered_released;
mod recovered_rows;
mod recovered_sessions;
mod recovered_source;
mod recovery;
mod recovery_model;
mod restore;
mod saved_updates;
mod transactions;
mod witness;

use harness::{TablesHarness, registration};

const DAY: u64 = limits::SESSION_HORIZON_MS;

/// A shard in epoch 1 on the nodes 1, 2 and 3, with 1 as primary.
fn placed() -> (TablesHarness, ShardId, Vec<ProcessId>) {
    let mut harness = TablesHarness::default();
    let (shard, nodes) = harness.place(NamespaceSettings::default(), 3);
    (harness, shard, nodes)
}

#[test]
fn a_repeated_command_gets_the_first_response_and_does_not_run() {
    let mut tables = Tables::default();
    let id = first_request(ClientId::from_parts(1, 0));
    let command = Command::RegisterNode(registration("n", 1, ""));
    let first = tables.apply(
        1,
        &Envelope {
            id,
            command: command.clone(),
        },
    );
    let again = tables.apply(2, &Envelope { id, command });
    assert_eq!(first.response, again.response);
    assert!(again.duplicate && again.changes.is_empty());
    let other = Command::DeleteNamespace {
        name: "x".to_string(),
    };
    let misused = tables.apply(3, &Envelope { id, command: other });
    assert_eq!(misused.response, Err(Refusal::IdReused));
    assert!(tables.has_succeeded(id), "the first one was");
    let sequence = id.sequence.next();
    assert!(!tables.has_succeeded(RequestId { sequence, ..id }));
}

#[test]
fn each_start_of_a_process_has_its_incarnation_and_ends_the_ones_before() {
    let mut harness = TablesHarness::default();
    let first = harness.register("n", 1, "a").unwrap();
    assert_eq!(
        harness.register("n", 1, "a"),
        Ok(first),
        "the same process asks again"
    );
    let second = harness.register("n", 1, "b").unwrap();
    assert_eq!(
        (second.node, second.incarnation),
        (first.node, Incarnation(2))
    );
    assert!(harness.tables.has_ended(first) && !harness.tables.has_ended(second));
}

#[test]
fn a_live_nodes_name_is_refused_to_another_store() {
    let mut harness = TablesHarness::default();
    let first = harness.register("n", 1, "a").unwrap();
    let taken = harness.register("n", 2, "b").unwrap_err();
    assert!(matches!(taken, Refusal::NodeNameTaken { .. }), "{taken}");
    let taken = harness.register("m", 1, "b").unwrap_err();
    assert!(matches!(taken, Refusal::StoreTaken { .. }), "{taken}");
    harness.set_down(first.node);
    let second = harness.register("n", 2, "b").unwrap();
    assert_eq!(second.node, first.node);
    assert!(
        !harness.tables.has_ended(first),
        "down is no proof that it ended"
    );
    assert_eq!(
        harness.tables.process_of(first.copy()),
        None,
        "its copies are other copies"
    );
}

#[test]
fn only_the_exact_process_is_reported_as_ended() {
    let mut harness = TablesHarness::default();
    let process = harness.register("n", 1, "a").unwrap();
    let (node, incarnation) = (process.node, process.incarnation);
    let report = |launch: &str| Command::ReportExit {
        node,
        incarnation,
        launch: LaunchId(launch.to_string()),
    };
    assert!(harness.run(report("b")).is_err());
    assert!(!harness.tables.has_ended(process));
    harness.run(report("a")).unwrap();
    assert!(harness.tables.has_ended(process));
}

#[test]
fn shard_ids_are_never_reused() {
    let mut harness = TablesHarness::default();
    let first = harness.create("a", 16).unwrap();
    harness
        .run(Command::DeleteNamespace {
            name: "a".to_string(),
        })
        .unwrap();
    let second = harness.create("a", 16).unwrap();
    assert!(second.id > first.id);
    assert_eq!(second.first_shard, ShardId(17));
    assert!(
        harness.tables.shard_is_deleted(ShardId(16))
            && !harness.tables.shard_is_deleted(ShardId(33))
    );
}

#[test]
fn a_namespace_has_its_bounds() {
    let mut harness = TablesHarness::default();
    assert!(harness.create("", 1).is_err() && harness.create("a", 0).is_err());
    assert!(harness.create("a", 4_097).is_err());
    assert!(harness.create("a", 4_096).is_ok());
    assert!(matches!(
        harness.create("a", 1),
        Err(Refusal::AlreadyExists { .. })
    ));
}

#[test]
fn every_change_of_a_row_is_a_compare_and_set() {
    let (mut harness, shard, nodes) = placed();
    let stale = harness.tables.shard(shard).unwrap().revision;
    let replica = nodes[2].copy();
    harness
        .change(shard, RowOp::MarkJoining { copy: replica })
        .unwrap();
    let op = RowOp::BeginFailover {
        epoch: Epoch(2),
        preferred: None,
    };
    let refused = harness.change_at(shard, stale, op);
    assert!(
        matches!(refused, Err(Refusal::Changed { .. })),
        "{refused:?}"
    );
    assert_eq!(harness.tables.shard(shard).unwrap().begun, None);
}

#[test]
fn only_a_sealed_candidate_of_a_begun_failover_is_promoted() {
    let (mut harness, shard, nodes) = placed();
    let promote = |n: usize, sealed: &[usize]| RowOp::Promote {
        epoch: Epoch(3),
        promoted: nodes[n],
        last: LogPosition::new(1, 4),
        sealed: sealed.iter().map(|s| nodes[*s].copy()).collect(),
        caught_up: Default::default(),
    };
    assert!(
        harness.change(shard, promote(1, &[1])).is_err(),
        "nothing has begun"
    );
    let begin = |epoch| RowOp::BeginFailover {
        epoch: Epoch(epoch),
        preferred: None,
    };
    assert!(harness.change(shard, begin(1)).is_err());
    harness.change(shard, begin(3)).unwrap();
    assert!(
        harness.change(shard, begin(2)).is_err(),
        "a lower promise is no news"
    );
    assert!(harness.change(shard, promote(1, &[2])).is_err());
    harness
        .change(
            shard,
            RowOp::MarkJoining {
                copy: nodes[2].copy(),
            },
        )
        .unwrap();
    assert!(
        harness.change(shard, promote(2, &[2])).is_err(),
        "a joining copy is no candidate"
    );
    harness.change(shard, promote(1, &[1])).unwrap();
    let entry = harness.tables.shard(shard).unwrap().clone();
    assert_eq!((entry.epoch, entry.primary), (Epoch(3), Some(nodes[1])));
    assert_eq!(entry.secondaries, [nodes[0].copy()]);
    let cut = &entry.open_cuts[0];
    let away = [nodes[0].copy(), nodes[2].copy()];
    assert_eq!(
        cut.stores,
        away.into_iter().collect(),
        "all stores that were not sealed"
    );
    assert_eq!(
        (cut.old_epoch, cut.new_epoch, cut.cut),
        (Epoch(1), Epoch(3), LogPosition::new(1, 4))
    );
    assert!(
        harness
            .run(Command::RemoveNode {
                node: nodes[0].node
            })
            .is_err()
    );
}

/// Two nodes fail in turn, and each is promoted with a tail that the other lacks. Their logs diverge where the first
/// tail began.
#[test]
fn open_cut_is_at_the_divergence_point() {
    let mut harness = TablesHarness::default();
    let (shard, nodes) = harness.place(NamespaceSettings::default(), 3);
    let (to, membership) = (FeatureLevel::KNOWN, harness.tables.membership_revision());
    let _ = harness.run(Command::RaiseFeatureLevel { to, membership });
    let mut fail_over = |epoch: u64, promoted: usize, last, sealed: &[usize]| {
        let epoch = Epoch(epoch);
        harness.begin_failover(shard, epoch);
        let promote = RowOp::Promote {
            epoch,
            promoted: nodes[promoted],
            last,
            sealed: sealed.iter().map(|node| nodes[*node].copy()).collect(),
            caught_up: Default::default(),
        };
        harness.change(shard, promote).unwrap();
        let cuts = &harness.tables.shard(shard).unwrap().open_cuts;
        cuts.iter().map(|cut| cut.cut).collect::<Vec<_>>()
    };
    let at = LogPosition::new;
    assert_eq!(fail_over(2, 1, at(1, 4), &[1]), [at(1, 4)]);
    // The first node is back with its unreplicated tail up to 1.9. The second has its own tail, and is gone.
    assert_eq!(fail_over(3, 0, at(1, 9), &[0]), [at(1, 4), at(1, 4)]);
    // Neither node has seen the other's tail, so the new cut is at the same point.
    assert_eq!(fail_over(4, 1, at(2, 7), &[1, 2]), [at(1, 4); 3]);
}

/// A replica follows a primary, and is removed from the open cut before it has the epoch's start. Then a replica of
/// another branch is promoted, whose log is longer but lacks the first one's write. Unless a cut lists the first
/// replica, that write would be resubmitted after its dedup entry has expired.
#[test]
fn a_cut_lists_sealed_replicas_when_the_promoted_one_may_be_of_another_branch() {
    let mut harness = TablesHarness::default();
    let (shard, nodes) = harness.place(NamespaceSettings::default(), 3);
    let (to, membership) = (FeatureLevel::KNOWN, harness.tables.membership_revision());
    let _ = harness.run(Command::RaiseFeatureLevel { to, membership });
    // Fails over and returns which replicas an open cut lists. Afterwards all sealed replicas follow the new primary.
    let mut fail_over = |epoch: u64, last, sealed: &[usize]| {
        let epoch = Epoch(epoch);
        harness.begin_failover(shard, epoch);
        let replicas = sealed.iter().map(|node| nodes[*node].copy());
        let promote = RowOp::Promote {
            epoch,
            promoted: nodes[sealed[0]],
            last,
            sealed: replicas.clone().collect(),
            caught_up: Default::default(),
        };
        harness.change(shard, promote).unwrap();
        let row = harness.tables.shard(shard).unwrap().clone();
        for replica in replicas.filter(|replica| row.is_in_open_cut(*replica)) {
            let followed = epoch;
            let close = RowOp::CloseCuts {
                copy: replica,
                followed,
            };
            harness.change(shard, close).unwrap();
        }
        [0, 1, 2].map(|node| row.is_in_open_cut(nodes[node].copy()))
    };
    let at = LogPosition::new;
    // The first and third replicas have 1.2, and the second continues without it.
    assert_eq!(fail_over(2, at(1, 1), &[1]), [true, false, true]);
    assert_eq!(fail_over(3, at(1, 2), &[0, 2]), [true; 3]);
    // The third is still at 1.2.
    assert_eq!(fail_over(4, at(2, 2), &[1, 2]), [true; 3]);
    // On a single branch, a sealed replica has nothing that the promoted one lacks.
    assert_eq!(fail_over(5, at(4, 3), &[1, 2]), [true, false, false]);
}

#[test]
fn a_removed_node_stays_out_with_its_store_and_takes_no_replica() {
    let (mut harness, _, _) = placed();
    let gone = harness.register("n4", 4, "a").unwrap();
    let remove = || Command::RemoveNode { node: gone.node };
    harness.run(remove()).unwrap();
    harness.run(remove()).expect("said again it is done");
    let shard = harness.create("more", 1).unwrap().first_shard;
    let place = placement(gone, &[]);
    assert!(harness.change(shard, place).is_err());
    assert!(harness.register("n4", 4, "b").is_err(), "the same folder");
    assert!(harness.register("n5", 4, "b").is_err(), "by another name");
    let new = harness.register("n4", 5, "b").expect("an empty folder");
    assert!(new.node > gone.node, "an id is never given again");
}

/// Returns a shard whose failover has begun, and the promotion of its second replica, the only one sealed.
fn failing_over(last: LogPosition) -> (TablesHarness, ShardId, Vec<ProcessId>, RowOp) {
    let (mut harness, shard, nodes) = placed();
    let epoch = Epoch(2);
    harness.begin_failover(shard, epoch);
    let promote = promotion(epoch, nodes[1], last, &[nodes[1]]);
    (harness, shard, nodes, promote)
}

#[test]
fn a_process_that_is_not_the_newest_is_not_promoted() {
    let (mut harness, shard, _, promote) = failing_over(LogPosition::ZERO);
    harness.register("n2", 2, "later").unwrap();
    assert!(harness.change(shard, promote).is_err());
}

#[test]
fn cut_closes_store_by_store_or_when_a_store_is_declared_lost() {
    let (mut harness, shard, nodes, promote) = failing_over(LogPosition::new(1, 1));
    harness.change(shard, promote).unwrap();
    let (a, b) = (nodes[0].copy(), nodes[2].copy());
    let early = RowOp::CloseCuts {
        copy: a,
        followed: Epoch(1),
    };
    assert!(
        harness.change(shard, early).is_err(),
        "it did not follow the new epoch yet"
    );
    harness
        .change(
            shard,
            RowOp::CloseCuts {
                copy: a,
                followed: Epoch(2),
            },
        )
        .unwrap();
    assert!(!harness.tables.shard(shard).unwrap().is_in_open_cut(a));
    assert!(
        harness.run(Command::DeclareStoreLost { copy: b }).is_err(),
        "its node lives"
    );
    harness.set_down(b.node);
    harness.run(Command::DeclareStoreLost { copy: b }).unwrap();
    let entry = harness.tables.shard(shard).unwrap();
    assert!(entry.open_cuts.is_empty() && !entry.has_replica(b));
    assert!(
        harness.register("n3", 3, "again").is_err(),
        "a lost store does not come back"
    );
}

#[test]
fn an_ended_client_id_is_never_registered_again() {
    let mut harness = TablesHarness::default();
    let client = ClientId::from_parts(10 * DAY, 3);
    let early = harness
        .run(Command::RegisterSession { client })
        .unwrap_err();
    let failure = Failure::from(early);
    assert_eq!(
        (failure.reason, failure.applied),
        (Reason::ClientIdRefused, WasApplied::No)
    );
    harness.clock(10 * DAY).unwrap();
    harness.run(Command::RegisterSession { client }).unwrap();
    harness.run(Command::CloseSession { client }).unwrap();
    assert!(harness.run(Command::RegisterSession { client }).is_err());
    harness.clock(11 * DAY - 1).unwrap();
    assert!(
        harness.tables.session(client).is_some(),
        "a tombstone until the floor passed it"
    );
    harness.clock(11 * DAY).unwrap();
    assert!(harness.tables.session(client).is_none());
    let refused = harness
        .run(Command::RegisterSession { client })
        .unwrap_err();
    assert_eq!(Failure::from(refused).applied, WasApplied::Unknown);
    assert!(harness.clock(11 * DAY).is_err(), "the clock never falls");
    assert_eq!(harness.tables.registration_floor_ms(), 10 * DAY);
}

#[test]
fn after_a_clock_ran_ahead_new_ids_are_dated_by_the_tables() {
    let mut harness = TablesHarness::default();
    harness.clock(30 * DAY).unwrap();
    // The machines' clocks were corrected, but the tables' clock and the floor never decrease.
    let client = ClientId::from_parts(10 * DAY, 3);
    let refused = harness
        .run(Command::RegisterSession { client })
        .unwrap_err();
    let failure = Failure::from(refused);
    assert_eq!(failure.reason, Reason::ClientIdRefused);
    let table_time_ms: u64 = failure.metadata["table_time_ms"].parse().unwrap();
    let client = client.dated(table_time_ms);
    harness.run(Command::RegisterSession { client }).unwrap();
}

#[test]
fn activity_is_written_in_batches_and_is_no_change_to_watch() {
    let mut harness = TablesHarness::default();
    harness.clock(DAY).unwrap();
    let client = ClientId::from_parts(DAY, 1);
    harness.run(Command::RegisterSession { client }).unwrap();
    let revision = harness.tables.revision();
    harness.clock(DAY + 5).unwrap();
    harness
        .run(Command::RenewSessions {
            clients: vec![client],
        })
        .unwrap();
    assert_eq!(harness.tables.session(client).unwrap().active_ms, DAY + 5);
    assert_eq!(harness.tables.revision(), revision);
}

#[test]
fn a_session_that_was_silent_for_the_horizon_ends_for_good() {
    let mut harness = TablesHarness::default();
    harness.clock(DAY).unwrap();
    let [silent, active] = [1, 2].map(|n| ClientId::from_parts(DAY, n));
    for client in [silent, active] {
        harness.run(Command::RegisterSession { client }).unwrap();
    }
    let clients = vec![silent, active];
    harness.clock(2 * DAY).unwrap();
    assert_eq!(
        harness.tables.idle_clients(9),
        [],
        "a horizon is not over yet"
    );
    harness
        .run(Command::RenewSessions {
            clients: vec![active],
        })
        .unwrap();
    harness.clock(2 * DAY + 1).unwrap();
    assert_eq!(harness.tables.idle_clients(9), [silent]);
    assert_eq!(harness.tables.idle_clients(0), []);

    // A client that turned out to be active is skipped.
    let before = harness.tables.revision();
    harness
        .run(Command::ExpireSessions {
            clients: clients.clone(),
        })
        .unwrap();
    let state =
        |harness: &TablesHarness, client| harness.tables.session(client).map(|row| row.state);
    assert_eq!(state(&harness, active), Some(SessionState::Open));
    assert_eq!(state(&harness, silent), Some(SessionState::Closed));
    assert!(harness.tables.revision() > before, "nodes are told");

    // The tombstone is dropped once the floor is above it; the id stays refused.
    harness.clock(2 * DAY + 2).unwrap();
    assert_eq!(state(&harness, silent), None);
    let again = Command::RegisterSession { client: silent };
    assert!(matches!(
        harness.run(again),
        Err(Refusal::ClientIdRefused { .. })
    ));

    // No client could renew before a new leader steps the clock, so every session gets the full time again.
    let step = raise_clock(2 * DAY + 2, 9 * DAY, true);
    harness.run(step).unwrap();
    assert_eq!(harness.tables.idle_clients(9), []);

    let clients = vec![silent; RENEWALS_MAX + 1];
    let many = harness.run(Command::ExpireSessions { clients });
    assert!(matches!(many, Err(Refusal::TooMany { .. })));
}

#[test]
fn bindings_are_listed_by_prefix_and_expire_by_the_tables_clock() {
    let mut harness = TablesHarness::default();
    harness.clock(1_000).unwrap();
    for (name, lease) in [
        ("a", None),
        ("a/b", Some(500)),
        ("a/b/c", None),
        ("a/bc", None),
    ] {
        harness.bind(name, lease).unwrap();
    }
    assert!(harness.bind("a//b", None).is_err() && harness.bind("/a", None).is_err());
    let names = |harness: &TablesHarness, p: &str| {
        harness
            .tables
            .bindings(p)
            .map(|b| b.0.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(names(&harness, "a/b"), ["a/b", "a/b/c"]);
    harness.clock(1_400).unwrap();
    harness.bind("a/b", Some(500)).unwrap();
    harness.clock(1_899).unwrap();
    assert!(harness.tables.binding("a/b").is_some(), "it was renewed");
    let (from_ms, to_ms, step) = (1_899, 99_000, true);
    harness.run(raise_clock(from_ms, to_ms, step)).unwrap();
    assert!(
        harness.tables.binding("a/b").is_some(),
        "nobody could renew before a new leader's step"
    );
    let revision = harness.tables.revision();
    harness.clock(99_500).unwrap();
    let changes: Vec<TableChange> = harness
        .tables
        .changes_after(revision)
        .unwrap()
        .cloned()
        .collect();
    assert_eq!(changes.len(), 1);
    assert_eq!(changes[0].what, Changed::Unbound("a/b".to_string()));
}

#[test]
fn duration_settings_are_validated() {
    let mut harness = TablesHarness::default();
    let ms = Duration::from_millis;
    let mut set = |change: SettingsChange| {
        let done = harness.run(Command::SetSettings(change)).is_ok();
        (done, harness.tables.settings().clone())
    };
    let none = SettingsChange::default;
    assert!(!set(lease_change(799)).0);
    assert!(set(lease_change(800)).0);
    assert!(
        !set(SettingsChange {
            heartbeat_interval: Some(ms(49)),
            ..none()
        })
        .0
    );
    assert!(
        !set(SettingsChange {
            election_timeout_max: Some(ms(60_001)),
            ..none()
        })
        .0
    );
    let source = SettingsChange {
        heartbeat_interval: Some(ms(10_000)),
        lease: Some(ms(0)),
        ..none()
    };
    let (done, settings) = set(source);
    assert!(done);
    assert_eq!(
        (settings.lease(), settings.lease_longest),
        (ms(25_000), ms(25_000))
    );
}

#[test]
fn invalid_snapshots_are_rejected() {
    let (harness, _, _) = placed();
    let bytes = harness.tables.encode();
    assert_eq!(Tables::decode(&bytes).as_ref(), Ok(&harness.tables));
    for end in 0..bytes.len() {
        assert!(Tables::decode(&bytes[..end]).is_err(), "{end} bytes");
    }
    let mut flipped = bytes.clone();
    *flipped.last_mut().unwrap() ^= 1;
    assert_eq!(Tables::decode(&flipped), Err(SnapshotError::Damaged));
    let mut later = bytes.clone();
    let (found, known) = (FeatureLevel::KNOWN.0 + 1, FeatureLevel::KNOWN.0);
    later[11] = found as u8;
    assert_eq!(
        Tables::decode(&later),
        Err(SnapshotError::Format { found, known })
    );
    let mut longer = bytes;
    longer.push(0);
    assert!(Tables::decode(&longer).is_err());
    assert_eq!(
        Tables::decode(b"something else"),
        Err(SnapshotError::Foreign)
    );
}
