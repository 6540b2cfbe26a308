//! Rolled-back data directories, and the log and snapshot that a power cut leaves.

use super::group::{Cluster, commit, exclusion, until};
use super::{TIMEOUT, copy_dir, envelope};
use crate::raft::leader_id::Proposer;
use crate::raft::log::Log;
use crate::raft::snapshot::{self, Header, Snapshots};
use crate::raft::types::{Entry, LogId, Membership, SnapshotMeta};
use crate::raft::{Exclusion, data_dir};
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;
use understudy_proto::{ClusterId, Revision};
use understudy_protocol::tables::recovery::TablesVersion;
use understudy_protocol::tables::{Command, Tables};

fn is_set_back(cluster: &Cluster, id: u64) -> bool {
    matches!(exclusion(cluster, id), Some(Exclusion::SetBack(_)))
}

pub(super) fn copy_data_dir(cluster: &Cluster, id: u64) -> Arc<TempDir> {
    let backup = tempfile::tempdir().unwrap();
    copy_dir(cluster.dirs[&id].path(), backup.path());
    Arc::new(backup)
}

/// The two rolled-back managers elect a leader that lacks entries which the third has applied.
#[tokio::test(flavor = "multi_thread")]
async fn a_majority_that_was_rolled_back_does_not_continue() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.put(leader, 1).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let backup: Vec<_> = others
        .iter()
        .map(|id| copy_data_dir(&cluster, *id))
        .collect();
    for sequence in 2..40 {
        cluster.put(leader, sequence).await;
    }
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    for (id, backup) in others.iter().zip(backup) {
        cluster.dirs.insert(*id, backup);
        cluster.restart(*id).await;
    }
    let stale_leader = cluster.leader().await;
    assert!(!cluster.has(stale_leader, 39).await);
    cluster.restart(leader).await;
    until("it ends", || exclusion(&cluster, stale_leader).is_some()).await;
    assert!(is_set_back(&cluster, stale_leader));
    assert_eq!(exclusion(&cluster, leader), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_ends_when_a_node_has_seen_later_tables() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let found = Command::Found {
        cluster: ClusterId(7),
    };
    commit(cluster.group(leader), envelope(1_000_000, found)).await;
    let follower = cluster.other_than(leader);
    // After this read the follower has applied everything.
    cluster.group(follower).read(TIMEOUT).await.unwrap();
    let own = cluster.group(leader).view.with(Tables::version);
    let check = |id: u64, seen: TablesVersion| {
        let group = cluster.group(id).clone();
        async move { group.check_tables(seen.into(), "node 7").await }
    };
    check(leader, own).await.unwrap();
    let later = TablesVersion {
        revision: Revision(own.revision.0 + 5),
        ..own
    };
    check(follower, later).await.unwrap();
    assert_eq!(exclusion(&cluster, follower), None, "it may be behind");
    check(leader, later).await.unwrap_err();
    assert!(is_set_back(&cluster, leader));
    let recovered = TablesVersion {
        recovery: 1,
        revision: Revision(1),
    };
    check(follower, recovered).await.unwrap_err();
    assert!(matches!(
        exclusion(&cluster, follower),
        Some(Exclusion::Removed(_))
    ));
}

fn id(term: u64, index: u64) -> LogId {
    LogId::new(Proposer { term, node_id: 1 }, index)
}

async fn write_log(dir: &Path, term: u64, last: u64) {
    let (mut log, closed) = Log::open(&dir.join("raft")).unwrap();
    let entries = (0..=last).map(|index| Entry::new_blank(id(term, index)));
    log.blocking_append(entries.collect::<Vec<_>>())
        .await
        .unwrap();
    drop(log);
    let _ = closed.await;
}

fn write_snapshot(dir: &Path, last: LogId) {
    let alone = openraft::Membership::new_with_defaults(vec![[1].into()], []);
    let header = Header {
        meta: SnapshotMeta {
            last_log_id: Some(last),
            last_membership: Membership::new(None, alone),
        },
        ever: Default::default(),
        terms: Default::default(),
    };
    let bytes = snapshot::encode(&header, &Tables::default()).unwrap();
    let snapshots = Snapshots::open(&dir.join("snapshot")).unwrap();
    snapshots.save(&header.meta, &bytes).unwrap();
}

/// A snapshot is stored before the log is purged.
#[tokio::test]
async fn a_log_that_does_not_lead_up_to_its_snapshot_restarts_after_it() {
    let snapshot_end = id(2, 5);
    // One log is shorter than the snapshot, and the other has a tail that a leader overwrote.
    for last in [3, 9] {
        let dir = tempfile::tempdir().unwrap();
        write_log(dir.path(), 1, last).await;
        write_snapshot(dir.path(), snapshot_end);
        for _ in 0..2 {
            let data_dir::Opened {
                mut log,
                log_closed,
                ..
            } = data_dir::open(dir.path()).unwrap();
            let state = log.get_log_state().await.unwrap();
            assert_eq!(state.last_purged_log_id, Some(snapshot_end));
            assert_eq!(state.last_log_id, Some(snapshot_end));
            drop(log);
            let _ = log_closed.await;
        }
    }
    let dir = tempfile::tempdir().unwrap();
    write_log(dir.path(), 2, 9).await;
    write_snapshot(dir.path(), snapshot_end);
    let mut log = data_dir::open(dir.path()).unwrap().log;
    let state = log.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, None);
    assert_eq!(state.last_log_id, Some(id(2, 9)));
}

#[test]
fn the_only_managers_directory_without_its_log_is_refused_and_left_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let check = |has_cluster| {
        let opened = data_dir::open(dir.path()).unwrap();
        opened.has_lost_its_log(dir.path(), has_cluster, 1)
    };
    assert!(!check(false).unwrap());
    check(true).unwrap_err();
    write_snapshot(dir.path(), id(2, 5));
    for _ in 0..2 {
        check(false).unwrap_err();
    }
}
