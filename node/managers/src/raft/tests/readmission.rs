//! Readmission of one manager that has lost entries which it acknowledged.

use super::TIMEOUT;
use super::group::{Cluster, exclusion, until};
use super::set_back::copy_data_dir;
use crate::raft::admission::Admission;
use crate::raft::leader_id::LeaderId;
use crate::raft::server::dispatch;
use crate::raft::types::{TypeConfig, Vote};
use crate::raft::{RaftSettings, codec, generation};
use openraft::raft::VoteRequest;
use openraft::vote::RaftVote;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::RaftRequest;
use understudy_proto::v1::raft_request::Kind;

/// A rollback is detected only under a stable leader, so the timeouts allow for a busy machine.
fn steady() -> RaftSettings {
    RaftSettings {
        election_timeout_min: Duration::from_millis(500),
        election_timeout_max: Duration::from_millis(1000),
        ..RaftSettings::default()
    }
}

fn admission(cluster: &Cluster, id: u64) -> &Admission {
    cluster.group(id).admission()
}

/// Waits until all managers know all directory ids, and returns the leader and the two followers.
async fn roles(cluster: &Cluster) -> [u64; 3] {
    let dir = |id| admission(cluster, id).dir_id();
    let bound = |of| (1..=3).all(|at| admission(cluster, at).bound_dir_id(of) == dir(of));
    until("all know all directories", || (1..=3).all(bound)).await;
    let leader = cluster.leader().await;
    [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
}

async fn stop_and_copy(cluster: &mut Cluster, id: u64) -> Arc<TempDir> {
    cluster.kill(id).await;
    let backup = copy_data_dir(cluster, id);
    cluster.restart(id).await;
    backup
}

/// Restarts the manager from a copy of `backup`.
async fn roll_back(cluster: &mut Cluster, id: u64, backup: &Arc<TempDir>) {
    cluster.kill(id).await;
    cluster.dirs.insert(id, backup.clone());
    cluster.dirs.insert(id, copy_data_dir(cluster, id));
    cluster.restart(id).await;
}

async fn until_readmitted(cluster: &Cluster, id: u64, generation: u64) {
    let state = admission(cluster, id);
    let votes = || generation::number(&state.dir_id()) == generation && !state.is_rolled_back();
    until("it is readmitted", votes).await;
    assert_eq!(exclusion(cluster, id), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_was_rolled_back_is_readmitted_each_time() {
    let mut cluster = Cluster::start_with(3, steady()).await;
    let [leader, follower, _] = roles(&cluster).await;
    let backup = stop_and_copy(&mut cluster, follower).await;
    for generation in 1..=2 {
        cluster.put(leader, generation).await;
        assert!(cluster.has(follower, generation).await);
        cluster.put(leader, 10 + generation).await;
        assert!(cluster.has(follower, 10 + generation).await);
        roll_back(&mut cluster, follower, &backup).await;
        until_readmitted(&cluster, follower, generation).await;
    }
    // No leader is elected without its vote.
    cluster.kill(leader).await;
    cluster.put(follower, 20).await;
    assert!(cluster.has(follower, 12).await);
}

/// The follower alone formed a majority with the leader. With the manager that was down it would form one that has lost the entry.
#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_was_rolled_back_counts_in_no_majority_before_its_readmission() {
    let mut cluster = Cluster::start_with(3, steady()).await;
    let [leader, follower, away] = roles(&cluster).await;
    let backup = stop_and_copy(&mut cluster, follower).await;
    assert!(!cluster.has(follower, 1).await);
    cluster.kill(away).await;
    cluster.put(leader, 1).await;
    roll_back(&mut cluster, follower, &backup).await;
    until("it is told", || {
        admission(&cluster, follower).is_rolled_back()
    })
    .await;
    let timeout = 4 * steady().election_timeout_max;
    assert!(cluster.group(leader).read(timeout).await.is_err());

    // The follower also refuses a vote that was admitted just before it learned of the rollback.
    let vote = Vote::from_leader_id(
        LeaderId {
            term: 99,
            node_id: away,
        },
        false,
    );
    let request = VoteRequest::<TypeConfig>::new(vote, None);
    let call = RaftRequest {
        kind: Kind::Vote.into(),
        payload: codec::encode_bytes(&request).unwrap(),
        ..RaftRequest::default()
    };
    let refusal = dispatch(cluster.group(follower), call).await.unwrap_err();
    assert_eq!(
        Failure::from_status(&refusal).unwrap().reason,
        Reason::Starting
    );

    cluster.kill(leader).await;
    cluster.kill(follower).await;
    cluster.restart(follower).await;
    cluster.restart(away).await;
    assert!(cluster.group(away).read(timeout).await.is_err());
    assert!(
        cluster
            .group(follower)
            .waiting()
            .borrow()
            .contains("readmit it")
    );

    cluster.restart(leader).await;
    until_readmitted(&cluster, follower, 1).await;
    cluster.kill(leader).await;
    assert!(cluster.has(follower, 1).await && cluster.has(away, 1).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_whose_log_is_gone_waits_for_a_majority_of_others_and_is_readmitted() {
    let raft = RaftSettings {
        snapshot_every: 10,
        log_kept: 0,
        ..steady()
    };
    let mut cluster = Cluster::start_with(3, raft).await;
    let [leader, follower, away] = roles(&cluster).await;
    for sequence in 1..20 {
        cluster.put(leader, sequence).await;
    }
    let dir = cluster.dirs[&follower].path().to_path_buf();
    let is_snapshot = |name: std::ffi::OsString| name.to_string_lossy().ends_with(".snapshot");
    let files = || std::fs::read_dir(dir.join("snapshot")).unwrap().flatten();
    until("it has a snapshot", || {
        files().any(|file| is_snapshot(file.file_name()))
    })
    .await;
    cluster.kill(away).await;
    for sequence in 20..25 {
        cluster.put(leader, sequence).await;
    }
    cluster.kill(follower).await;
    cluster.kill(leader).await;
    std::fs::remove_dir_all(dir.join("raft")).unwrap();
    cluster.restart(follower).await;
    cluster.restart(away).await;
    let timeout = 4 * steady().election_timeout_max;
    assert!(cluster.group(away).read(timeout).await.is_err());

    cluster.restart(leader).await;
    until_readmitted(&cluster, follower, 1).await;
    cluster.kill(leader).await;
    assert!(cluster.has(follower, 24).await);
}

/// The manager may have elected itself, and written entries that no other log has.
#[tokio::test(flavor = "multi_thread")]
async fn a_manager_rolled_back_to_when_it_was_alone_is_not_readmitted() {
    let mut cluster = Cluster::start_with(1, steady()).await;
    let state = admission(&cluster, 1);
    until("its directory is known", || {
        state.bound_dir_id(1) == state.dir_id()
    })
    .await;
    let ended = generation::revoked_id(&state.dir_id());
    let backup = stop_and_copy(&mut cluster, 1).await;
    for id in [2, 3] {
        cluster.start_new(id).await;
        cluster.add(1, id, cluster.node(id)).await;
    }
    roll_back(&mut cluster, 1, &backup).await;
    assert!(admission(&cluster, 1).detect_rollback(&ended).is_err());
    assert!(exclusion(&cluster, 1).is_some());
    assert!(!admission(&cluster, 1).is_rolled_back());
}

/// The remaining manager has the binding, and with it every entry that the follower lost.
#[tokio::test(flavor = "multi_thread")]
async fn the_group_continues_when_the_leader_ends_between_binding_and_catching_up() {
    let mut cluster = Cluster::start_with(3, steady()).await;
    let [leader, follower, other] = roles(&cluster).await;
    let backup = stop_and_copy(&mut cluster, follower).await;
    assert!(!cluster.has(follower, 1).await);
    cluster.kill(other).await;
    cluster.put(leader, 1).await;
    roll_back(&mut cluster, follower, &backup).await;
    let known = cluster.group(leader).links.acknowledged();
    until("it has asked", || !known.readmissions().is_empty()).await;
    let dir = admission(&cluster, follower).dir_id();
    cluster.kill(follower).await;
    cluster.restart(other).await;
    let bound = || admission(&cluster, other).bound_dir_id(follower) == dir;
    until("it is bound", bound).await;

    cluster.kill(leader).await;
    cluster.restart(follower).await;
    until_readmitted(&cluster, follower, 1).await;
    assert!(cluster.has(follower, 1).await);
}

/// The manager's directory is unbound first, and the membership change still needs its responses afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_was_readmitted_counts_while_it_is_removed() {
    let mut cluster = Cluster::start_with(3, steady()).await;
    let [leader, follower, other] = roles(&cluster).await;
    let backup = stop_and_copy(&mut cluster, follower).await;
    for sequence in 1..=2 {
        cluster.put(leader, sequence).await;
        assert!(cluster.has(follower, sequence).await);
    }
    roll_back(&mut cluster, follower, &backup).await;
    until_readmitted(&cluster, follower, 1).await;
    for id in [other, follower] {
        let removed = cluster.group(leader).remove_manager(id, TIMEOUT);
        removed.await.unwrap();
    }
    cluster.put(leader, 3).await;
}
