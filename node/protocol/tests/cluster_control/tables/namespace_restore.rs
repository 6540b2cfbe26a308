//! Tests how the tables restore one namespace beside others.

use super::recovery::{MANAGERS, holds, known, recovered};
use super::restore::{NOW, backup, client, clock, empty};
use super::{DAY, TablesHarness};
use understudy_proto::ids::*;
use understudy_proto::limits::{RESTORE_SPLIT_MAX, RESTORES_MAX};
use understudy_protocol::control::message;
use understudy_protocol::tables::access::{Administrator, Grant, Right, Scope};
use understudy_protocol::tables::invariants::violations;
use understudy_protocol::tables::namespace_restore::{RestorePlan, StoredShard};
use understudy_protocol::tables::recovery::{Inventory, Recovered};
use understudy_protocol::tables::*;

/// A cluster with one node and the namespace `other`, and a plan to restore one shard as the two shards of `copy`.
struct World {
    harness: TablesHarness,
    process: ProcessId,
    saved: SavedTables,
    plan: RestorePlan,
}

impl World {
    fn new() -> World {
        let (saved, _) = backup(ReplicationMode::InSync);
        let (mut harness, process) = empty();
        harness.create("other", 3).unwrap();
        let plan = RestorePlan {
            name: "copy".into(),
            shards: 2,
            settings: saved.namespaces[0].settings.clone(),
            source: saved.restore_source(&saved.namespaces[0], "monday".into()),
            stores: vec![process.copy()],
            grants: None,
        };
        World {
            harness,
            process,
            saved,
            plan,
        }
    }

    fn run(&mut self, step: NamespaceRestoreStep) -> Result<(), Refusal> {
        let result = self.harness.run(Command::RestoreNamespace(step));
        let tables = &self.harness.tables;
        assert_eq!(violations(tables), Vec::<String>::new());
        assert_eq!(
            message::decode::<Tables>(&message::encode(tables)).as_ref(),
            Ok(tables)
        );
        result.map(drop)
    }

    /// Returns the reserved namespace, whose revision is the attempt.
    fn begin(&mut self) -> Result<Namespace, Refusal> {
        self.run(NamespaceRestoreStep::Begin(Box::new(self.plan.clone())))?;
        let pending = self.harness.tables.pending_restore(&self.plan.name);
        Ok(pending.unwrap().reservation.namespace.clone())
    }

    fn store(&mut self, reserved: &Namespace) -> Result<(), Refusal> {
        self.run(NamespaceRestoreStep::Stored {
            namespace: reserved.id,
            attempt: reserved.revision,
            index: 0,
            shard: StoredShard::default(),
        })
    }

    fn finish(&mut self, reserved: &Namespace) -> Result<(), Refusal> {
        let (namespace, attempt) = (reserved.id, reserved.revision);
        self.run(NamespaceRestoreStep::Finish { namespace, attempt })
    }

    fn delete(&mut self) {
        let name = self.plan.name.clone();
        self.harness.run(Command::DeleteNamespace { name }).unwrap();
    }
}

#[test]
fn the_namespace_and_its_grants_appear_only_with_the_last_step() {
    let mut world = World::new();
    let grant = |namespace: &str| Grant {
        name: "bob".into(),
        scope: Scope::Log {
            namespace: namespace.into(),
        },
        right: Right::Read,
    };
    world.saved.grants = vec![grant("main"), grant("other"), Grant::cluster_admin("eve")];
    let admin = Administrator {
        name: "alice".into(),
        certified: true,
    };
    world.plan.grants = Some((admin, world.saved.renamed_grants("main", "copy")));
    let rows = world.harness.tables.shards().clone();
    let reserved = world.begin().unwrap();
    assert!(world.finish(&reserved).is_err(), "a shard is missing");
    world.store(&reserved).unwrap();
    assert!(world.harness.create("copy", 1).is_err());
    let tables = &world.harness.tables;
    assert_eq!(
        (tables.shards(), tables.namespace_by_name("copy")),
        (&rows, None)
    );
    assert_eq!(tables.access().grants().count(), 0);
    assert!(!reserved.shard_ids().any(|it| tables.shard_is_deleted(it)));

    world.harness.create("meanwhile", 1).unwrap();
    for _ in 0..2 {
        world.finish(&reserved).unwrap();
    }
    let tables = &world.harness.tables;
    let restored = tables.namespace_by_name("copy").unwrap();
    assert_eq!(restored.fingerprint_id(), world.saved.namespaces[0].id);
    assert!(tables.access().grants().eq([&grant("copy")]));
    assert!(rows.iter().all(|(id, row)| tables.shard(*id) == Some(row)));
    assert!(matches!(world.begin(), Err(Refusal::AlreadyExists { .. })));
}

#[test]
fn a_new_attempt_keeps_the_stored_shards_and_fences_the_old_attempt() {
    let mut world = World::new();
    let first = world.begin().unwrap();
    world.store(&first).unwrap();
    world.harness.set_down(world.process.node);
    assert!(world.finish(&first).is_err() && world.begin().is_err());
    world.harness.register("other", 77, "restarted").unwrap();
    world.harness.set_state(world.process.node, NodeState::Up);
    let second = world.begin().unwrap();
    assert!(world.store(&first).is_err() && world.finish(&first).is_err());
    world.plan.settings.expiry_paused = true;
    assert!(world.begin().unwrap_err().to_string().contains("expiry"));
    world.plan.settings.expiry_paused = false;
    world.plan.source.backup = "tuesday".into();
    assert!(world.begin().is_err());
    world.finish(&second).unwrap();
}

#[test]
fn a_restore_whose_store_was_replaced_can_only_be_removed() {
    let mut world = World::new();
    let first = world.begin().unwrap();
    world.store(&first).unwrap();
    world.harness.set_down(world.process.node);
    world.plan.stores = vec![world.harness.register("other", 78, "b").unwrap().copy()];
    world.harness.set_state(world.process.node, NodeState::Up);
    assert!(world.finish(&first).is_err() && world.begin().is_err());
    world.delete();
    assert!(
        first
            .shard_ids()
            .all(|it| world.harness.tables.shard_is_deleted(it))
    );
    let second = world.begin().unwrap();
    assert!(second.first_shard > *first.shard_range().end());
    assert!(world.finish(&second).is_err(), "nothing is stored yet");
}

#[test]
fn epochs_exceed_those_of_a_deleted_namespace_with_the_same_name() {
    let mut world = World::new();
    let mut previous = Epoch(1 << 32);
    for _ in 0..2 {
        let reserved = world.begin().unwrap();
        world.store(&reserved).unwrap();
        world.finish(&reserved).unwrap();
        let (shard, process) = (reserved.first_shard, world.process);
        let epoch = world
            .harness
            .tables
            .shard(shard)
            .unwrap()
            .begun
            .unwrap()
            .epoch;
        assert!(epoch > previous);
        world
            .harness
            .promote(shard, epoch, process, LogPosition::new(1, 9), &[process]);
        world.delete();
        previous = epoch;
    }
}

#[test]
fn only_sessions_that_the_cluster_has_never_had_are_added() {
    let mut world = World::new();
    let forgotten = ClientId::from_parts(NOW - DAY, 4);
    world
        .harness
        .run(Command::RegisterSession { client: client(3) })
        .unwrap();
    world
        .saved
        .sessions
        .extend([(client(3), false), (forgotten, true)]);
    world.saved.owners.push((client(1), "alice".into()));
    for step in world.saved.session_steps(&Tables::default()) {
        world.run(step).unwrap();
    }
    let tables = &world.harness.tables;
    let is_open = |id| tables.session(id).map(|it| it.state == SessionState::Open);
    let states = [client(1), client(2), client(3), forgotten].map(is_open);
    assert_eq!(states, [Some(true), Some(false), Some(true), None]);
    assert_eq!(
        tables.session(client(1)).unwrap().owner,
        Some("alice".into())
    );
}

#[test]
fn ids_below_the_floor_of_the_backup_are_refused_and_the_clock_is_kept() {
    let mut world = World::new();
    clock(&mut world.harness, NOW + 2_000);
    world.plan.source.registration_floor_ms = NOW + DAY;
    world.begin().unwrap();
    assert_eq!(world.harness.tables.clock_ms(), NOW + 2_000);
    let mut register = |client| world.harness.run(Command::RegisterSession { client });
    assert!(register(client(9)).is_err());
    assert!(register(ClientId::from_parts(NOW + 2_000, 9)).is_ok());
}

#[test]
fn the_numbers_of_shards_and_of_unfinished_restores_are_limited() {
    let mut world = World::new();
    world.plan.source.shards = 2;
    world.plan.stores.push(world.process.copy());
    for shards in [0, 1, 3, 2 * RESTORE_SPLIT_MAX + 2] {
        world.plan.shards = shards;
        assert!(
            matches!(world.begin(), Err(Refusal::Invalid { .. })),
            "{shards}"
        );
    }
    world.plan.shards = 2 * RESTORE_SPLIT_MAX;
    for number in 0..=RESTORES_MAX {
        world.plan.name = format!("copy-{number}");
        assert_eq!(world.begin().is_ok(), number < RESTORES_MAX);
    }
}

/// Returns a world whose restore has stored its shard, and the inventory of its node.
fn before_a_recovery() -> (World, Namespace, Inventory) {
    let mut world = World::new();
    let cluster = ClusterId(7);
    world.harness.run(Command::Found { cluster }).unwrap();
    let reserved = world.begin().unwrap();
    world.store(&reserved).unwrap();
    let last = (world.plan.source.epoch.0, 9);
    let inventory = holds(world.process, reserved.first_shard, last);
    (world, reserved, inventory)
}

#[test]
fn an_unfinished_restore_is_resumed_or_removed_after_a_complete_recovery() {
    for is_resumed in [true, false] {
        let (mut world, old, inventory) = before_a_recovery();
        let Recovered { tables, report } = recovered(&world.harness, &[inventory]);
        assert_eq!((report.forced, report.unknown), (false, vec![]));
        world.harness.tables = tables;
        assert!(world.store(&old).is_err(), "the old command has ended");
        if is_resumed {
            world
                .harness
                .register("other", world.process.store.0, "a")
                .unwrap();
            let reserved = world.begin().unwrap();
            assert_eq!(reserved.shard_range(), old.shard_range());
            assert!(world.finish(&reserved).is_err(), "the data may be gone");
            world.store(&reserved).unwrap();
            world.finish(&reserved).unwrap();
        }
        let tables = &world.harness.tables;
        assert!(!old.shard_ids().any(|it| tables.shard_is_deleted(it)));
        world.delete();
        let tables = &world.harness.tables;
        assert!(old.shard_ids().all(|it| tables.shard_is_deleted(it)));
    }
}

#[test]
fn a_recovery_drops_a_restore_that_may_have_finished_and_keeps_its_replicas() {
    let (mut world, reserved, inventory) = before_a_recovery();
    let directory = world.harness.tables.clone();
    world.finish(&reserved).unwrap();
    let finished = &world.harness.tables;
    let mut sealed = inventory.clone();
    sealed.copies[0].promise = finished
        .shard(reserved.first_shard)
        .unwrap()
        .begun
        .unwrap()
        .epoch;
    let informed = Inventory {
        tables: Some(known(finished)),
        ..inventory
    };
    for inventories in [vec![], vec![sealed], vec![informed]] {
        let recovered = recovery::recover(directory.clone(), &inventories, MANAGERS, NOW + DAY);
        let tables = recovered.unwrap().tables;
        assert_eq!(tables.pending_restores().count(), 0);
        assert!(!reserved.shard_ids().any(|it| tables.shard_is_deleted(it)));
    }
}
