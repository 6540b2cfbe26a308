//! Recovery of a new group from the data directory of a lost one.

use super::group::{Cluster, commit, until};
use super::{TIMEOUT, bind, copy_dir, node_at};
use crate::raft::admission::Participation;
use crate::raft::{Group, GroupConfig, LostManager, ManagerNode, RaftSettings};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;
use understudy_proto::failure::Applied;
use understudy_proto::{ClientId, ClusterId, RequestId, Sequence};
use understudy_protocol::tables::recovery::recover;
use understudy_protocol::tables::{Command, Envelope};
use understudy_runtime::connector::Connector;
use understudy_wire::manager_calls::MANAGER_BINDINGS;

fn config(id: u64, dir: &Path, initial_managers: BTreeMap<u64, ManagerNode>) -> GroupConfig {
    GroupConfig {
        id,
        dir: dir.to_path_buf(),
        discovered_through: Default::default(),
        has_cluster: false,
        initial_managers,
        internal_address: String::new(),
        raft: RaftSettings::default(),
        connector: Connector::plain(),
    }
}

fn found_command() -> Envelope {
    Envelope {
        id: RequestId {
            client: ClientId::from_parts(1, 1),
            sequence: Sequence(1),
        },
        command: Command::Found {
            cluster: ClusterId(7),
        },
    }
}

async fn has(group: &Group, name: &str) -> bool {
    let view = group.read(TIMEOUT).await.unwrap();
    view.with(|tables| tables.binding(name).is_some())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_manager_continues_alone_with_all_that_the_directory_has() {
    let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let initial = BTreeMap::from([(1, node_at("127.0.0.1:1"))]);
    let group = Group::start(config(1, old.path(), initial)).await.unwrap();
    commit(&group, found_command()).await;
    commit(&group, bind(1, "a", "x")).await;
    let term = group.acknowledged().await.unwrap();
    group.stop(TIMEOUT).await;
    drop(group);

    let mut lost = LostManager::read(old.path(), 1).await.unwrap();
    assert_eq!(lost.managers.keys().copied().collect::<Vec<_>>(), [1]);
    assert!(lost.tables.binding("a").is_some());
    let there = node_at("127.0.0.1:2");
    let now = 1_795_365_000_000;
    let recovered = recover(lost.tables.clone(), &[], MANAGER_BINDINGS, now).unwrap();
    let seen = now + 3_000_000;
    lost.on_leader_seen(seen);
    lost.write_new(new.path(), 4, &there, &recovered.tables)
        .await
        .unwrap();
    assert!(
        LostManager::read(old.path(), 1).await.is_ok(),
        "the old directory stays as it is"
    );

    for sequence in 2..4 {
        let group = Group::start(config(4, new.path(), BTreeMap::new()))
            .await
            .unwrap();
        assert!(has(&group, "a").await);
        // The term is above those of earlier recoveries from the same directory, and above those that nodes have seen.
        assert!(group.acknowledged().await.unwrap() > term + seen);
        let members: Vec<u64> = group.managers().iter().map(|manager| manager.id).collect();
        assert_eq!(members, [4]);
        commit(&group, bind(sequence, "b", "x")).await;
        group.stop(TIMEOUT).await;
    }
    let other = Group::start(config(1, new.path(), BTreeMap::new())).await;
    assert!(other.is_err(), "it belongs to the new manager");
}

#[tokio::test(flavor = "multi_thread")]
async fn running_managers_are_found_and_a_probe_admits_none() {
    let mut cluster = Cluster::start(1).await;
    commit(cluster.group(1), found_command()).await;
    until("it keeps the cluster's id", || {
        cluster.group(1).identity.to_wire().len() == 32
    })
    .await;
    let copy = tempfile::tempdir().unwrap();
    copy_dir(cluster.dirs[&1].path(), copy.path());
    let lost = LostManager::read(copy.path(), 1).await.unwrap();

    cluster.start_new(2).await;
    let first = (1_u64, cluster.node(1).internal_address);
    // The old directory does not know manager 2.
    let reported = BTreeSet::from([(2, cluster.node(2).internal_address)]);
    let running = lost
        .find_running(reported.clone(), &Connector::plain())
        .await;
    assert_eq!(running, [first]);
    let part = cluster.group(2).admission().part();
    assert_eq!(part, Participation::None, "it waits to be added");

    cluster.add(1, 2, cluster.node(2)).await;
    cluster.kill(1).await;
    let running = lost
        .find_running(reported.clone(), &Connector::plain())
        .await;
    assert_eq!(running, Vec::from_iter(reported));
    let predecessor = BTreeSet::from([(9, cluster.node(2).internal_address)]);
    assert_eq!(
        lost.find_running(predecessor, &Connector::plain()).await,
        running
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn uncommitted_entries_are_left_out() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for command in [found_command(), bind(2, "agreed", "x")] {
        commit(cluster.group(leader), command).await;
    }
    for other in (1..=3).filter(|id| *id != leader) {
        cluster.kill(other).await;
    }
    let alone = bind(3, "alone", "x");
    let written = cluster
        .group(leader)
        .leadership
        .propose(alone, Duration::from_millis(200));
    assert_eq!(written.await.unwrap_err().applied, Applied::Unknown);
    cluster.kill(leader).await;

    let lost = LostManager::read(cluster.dirs[&leader].path(), leader).await;
    let lost = lost.unwrap();
    assert!(lost.tables.binding("agreed").is_some());
    assert_eq!(lost.tables.binding("alone"), None);
    // A new group also has commands of its own in flight.
    assert!(lost.uncommitted >= 1);
}
