//! A recovery from tables of the time of a restore: the ids of the backup's shards count as deleted there, and came back afterwards.

use super::TablesHarness;
use super::recovery::{MANAGERS, NOW, holds, known, placed, runs};
use super::restore::{backup, begin, run};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// Somebody deletes the namespace, and restores it to n1.
struct Restored {
    harness: TablesHarness,
    before: Tables,
    meanwhile: Tables,
    shard: ShardId,
    /// In which the shard went on.
    epoch: Epoch,
    nodes: Vec<ProcessId>,
}

impl Restored {
    fn new() -> Restored {
        let (saved, shard) = backup(ReplicationMode::InSync);
        let (mut harness, _, nodes) = placed(ReplicationMode::InSync);
        let before = harness.tables.clone();
        let name = "main".to_string();
        harness.run(Command::DeleteNamespace { name }).unwrap();
        let (epoch, process) = (Epoch(1), nodes[0]);
        let last = begin(&mut harness, &saved, RestoredCopy { epoch, process });
        let meanwhile = harness.tables.clone();
        run(&mut harness, last).unwrap();
        Restored {
            before,
            meanwhile,
            shard,
            epoch: harness.tables.shard(shard).unwrap().begun.unwrap().epoch,
            nodes,
            harness,
        }
    }

    /// All nodes were restarted, and have kept the tables of the restore. n1 has a record of that epoch.
    fn recover_with_all(&self, epoch: Epoch) -> Recovered {
        let found = self.nodes.iter().map(|node| Inventory {
            tables: Some(known(&self.meanwhile)),
            ..holds(*node, self.shard, (epoch.0, 20))
        });
        let mut found: Vec<_> = found.collect();
        found[1..].iter_mut().for_each(|it| it.copies.clear());
        recover(self.meanwhile.clone(), &found, MANAGERS, NOW).unwrap()
    }
}

/// n3 was cut off while the shard was sent to n1. The others went on, and are missing at the recovery.
#[test]
fn a_shard_that_missing_stores_restored_is_not_deleted() {
    let it = Restored::new();
    let mut found = [runs(it.nodes[2], it.shard, (0, 0), &it.meanwhile)];
    found[0].copies.clear();
    for folder in [it.before, it.meanwhile] {
        let tables = recover(folder, &found, MANAGERS, NOW).unwrap().tables;
        assert!(!tables.shard_is_deleted(it.shard), "its copies would go");
    }
}

/// The folder's manager was behind, and the nodes lost their power before one had kept the tables with the namespace.
#[test]
fn a_restored_copy_that_has_served_stays() {
    let it = Restored::new();
    let Recovered { tables, report } = it.recover_with_all(it.epoch);
    assert!(!tables.shard_is_deleted(it.shard), "its copies would go");
    assert_eq!(report.unknown[0].shard, it.shard);
}

#[test]
fn a_restore_that_did_not_end_can_be_repeated() {
    let it = Restored::new();
    let tables = it.recover_with_all(Epoch(1)).tables;
    let mut harness = it.harness;
    harness.tables = tables;
    run(&mut harness, backup(ReplicationMode::InSync).0.begin()).unwrap();
}
