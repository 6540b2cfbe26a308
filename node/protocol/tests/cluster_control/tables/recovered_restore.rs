//! Tests a recovery from tables that predate the end of a restore. In those tables the restored shards' ids count as
//! deleted.

use super::TablesHarness;
use super::recovery::{MANAGERS, NOW, create, holds, placed, remembers, runs};
use super::restore::{backup, begin, run};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// The operator deletes a namespace by mistake, deletes another one to free space, and restores the first to n1.
struct Restored {
    harness: TablesHarness,
    before: Tables,
    /// The tables with only the other namespace.
    between: Tables,
    meanwhile: Tables,
    shard: ShardId,
    /// The epoch in which the restored shard continued.
    epoch: Epoch,
    nodes: Vec<ProcessId>,
}

impl Restored {
    fn new() -> Restored {
        let (saved, shard) = backup(ReplicationMode::InSync);
        let (mut harness, _, nodes) = placed(ReplicationMode::InSync);
        create(&mut harness, "other", ReplicationMode::Lazy);
        let before = harness.tables.clone();
        let delete = |name: &str| Command::DeleteNamespace { name: name.into() };
        harness.run(delete("main")).unwrap();
        let between = harness.tables.clone();
        harness.run(delete("other")).unwrap();
        let (epoch, process) = (Epoch(1), nodes[0]);
        let last = begin(&mut harness, &saved, RestoredCopy { epoch, process });
        let meanwhile = harness.tables.clone();
        run(&mut harness, last).unwrap();
        Restored {
            before,
            between,
            meanwhile,
            shard,
            epoch: harness.tables.shard(shard).unwrap().begun.unwrap().epoch,
            nodes,
            harness,
        }
    }

    /// Recovers after all nodes restarted. They and the manager directory have the tables `kept`, and n1 has a record
    /// of `epoch`.
    fn recover_with_all(&self, kept: &Tables, epoch: Epoch) -> Recovered {
        let found = self
            .nodes
            .iter()
            .map(|node| remembers(*node, self.shard, (epoch.0, 20), kept));
        let mut found: Vec<_> = found.collect();
        found[1..].iter_mut().for_each(|it| it.copies.clear());
        recover(kept.clone(), &found, MANAGERS, NOW).unwrap()
    }
}

/// n3 was partitioned while the shard was sent to n1. The other nodes continued, and are missing at the recovery.
#[test]
fn a_shard_that_missing_stores_restored_is_not_deleted() {
    let it = Restored::new();
    let mut found = [runs(it.nodes[2], it.shard, (0, 0), &it.meanwhile)];
    found[0].copies.clear();
    for dir in [it.before, it.meanwhile] {
        let tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
        assert!(!tables.shard_is_deleted(it.shard), "its copies would go");
    }
}

/// The directory's manager was behind, and the nodes lost power before any had stored the tables with the namespace.
#[test]
fn a_restored_copy_that_has_served_stays() {
    let it = Restored::new();
    for kept in [&it.meanwhile, &it.between] {
        let Recovered { tables, report } = it.recover_with_all(kept, it.epoch);
        assert!(!tables.shard_is_deleted(it.shard), "its copies would go");
        assert_eq!(report.unknown[0].shard, it.shard);
    }
}

/// The directory was copied before the restore. The nodes are unreachable, or none has its tables file.
#[test]
fn restored_shard_that_no_tables_remember_is_not_deleted() {
    let it = Restored::new();
    let without_tables = [holds(it.nodes[0], it.shard, (it.epoch.0, 20))];
    for found in [&[][..], &without_tables] {
        let recovered = recover(it.between.clone(), found, MANAGERS, NOW).unwrap();
        let tables = recovered.tables;
        assert!(!tables.shard_is_deleted(it.shard), "its copies would go");
    }
}

#[test]
fn a_restore_that_did_not_end_can_be_repeated() {
    let it = Restored::new();
    let tables = it.recover_with_all(&it.meanwhile, Epoch(1)).tables;
    let mut harness = it.harness;
    harness.tables = tables;
    run(&mut harness, backup(ReplicationMode::InSync).0.begin_step()).unwrap();
}
