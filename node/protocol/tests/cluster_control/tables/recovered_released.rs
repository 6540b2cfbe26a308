//! Tests tables that released versions recovered. 558b942 had no recovery.
//!
//! Each version recovered three namespaces without n1, their primary (`VERSION.recovered`). It then applied a log that
//! finishes the failovers and registers n1 again (`VERSION.log`), which gave `VERSION.applied`. The files are the output
//! of the released code, and must never be regenerated.

use super::recovery::{MANAGERS, NOW, remembers};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

const VERSIONS: [&str; 2] = ["0234c37", "dc517b3"];

fn read(version: &str, kind: &str) -> Vec<u8> {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/recovered");
    std::fs::read(format!("{dir}/{version}.{kind}")).unwrap()
}

fn open(version: &str, kind: &str) -> Tables {
    Tables::decode(&read(version, kind)).unwrap()
}

#[test]
fn released_recoveries_open_and_continue_as_in_their_own_version() {
    for version in VERSIONS {
        let mut tables = open(version, "recovered");
        assert_eq!(invariants::violations(&tables), Vec::<String>::new());
        assert!(tables.shards().values().any(ShardRow::awaits_operator));
        let log: Vec<Envelope> = rmp_serde::from_slice(&read(version, "log")).unwrap();
        for entry in log {
            tables.apply(tables.applied() + 1, &entry).response.unwrap();
        }
        assert!(tables.shards().values().all(|row| row.begun.is_none()));
        assert_eq!(tables, open(version, "applied"), "{version}");
    }
}

/// dc517b3 left the sessions open although a store was missing, so they have to end even if all stores respond now.
#[test]
fn released_recoveries_can_be_recovered_again() {
    for (version, closes_sessions) in VERSIONS.into_iter().zip([false, true]) {
        let old = open(version, "applied");
        let inventory = |node: &NodeRow| remembers(node.process(), ShardId(1), (1, 9), &old);
        let found: Vec<_> = old.nodes().map(inventory).collect();
        let Recovered { tables, report } =
            recover(old.clone(), &found, MANAGERS, NOW + 60_000).unwrap();
        assert!(!report.forced && tables.version() > old.version());
        assert_eq!(report.sessions_closed, closes_sessions, "{version}");
        assert_eq!(report.shards.len(), 3);
        for found in report.shards {
            assert_eq!(found.action, RecoveryAction::Failover);
            assert!(found.new_epoch > old.shard(found.shard).unwrap().epoch);
        }
    }
}
