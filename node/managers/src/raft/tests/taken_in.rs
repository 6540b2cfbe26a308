//! One manager of several that has forgotten what it acknowledged: it sits out, and the others take it in again.

use super::LIMIT;
use super::group::{Cluster, until};
use super::set_back::{exclusion, keep};
use crate::raft::admission::Admission;
use crate::raft::leader_id::LeaderId;
use crate::raft::server::dispatch;
use crate::raft::types::{TypeConfig, Vote};
use crate::raft::{RaftSettings, codec, lives};
use openraft::raft::VoteRequest;
use openraft::vote::RaftVote;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::RaftRequest;
use understudy_proto::v1::raft_request::Kind;

/// A manager that was set back is found out while one leader stays, also on a busy machine.
fn steady() -> RaftSettings {
    RaftSettings {
        election_timeout_min: Duration::from_millis(500),
        election_timeout_max: Duration::from_millis(1000),
        ..RaftSettings::default()
    }
}

fn admission(cluster: &Cluster, id: u64) -> &Admission {
    cluster.group(id).identity().admission()
}

/// The leader and the two others, when all know all folders.
async fn roles(cluster: &Cluster) -> [u64; 3] {
    let folder = |id| admission(cluster, id).folder();
    let bound = |of| (1..=3).all(|at| admission(cluster, at).folder_of(of) == folder(of));
    until("all know all folders", || (1..=3).all(bound)).await;
    let leader = cluster.leader().await;
    [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
}

async fn stop_and_keep(cluster: &mut Cluster, id: u64) -> Arc<TempDir> {
    cluster.kill(id).await;
    let kept = keep(cluster, id);
    cluster.restart(id).await;
    kept
}

/// Leaves `kept` as it is.
async fn set_back(cluster: &mut Cluster, id: u64, kept: &Arc<TempDir>) {
    cluster.kill(id).await;
    cluster.folders.insert(id, kept.clone());
    cluster.folders.insert(id, keep(cluster, id));
    cluster.restart(id).await;
}

async fn until_taken_in(cluster: &Cluster, id: u64, life: u64) {
    let its = admission(cluster, id);
    let votes = || lives::life(&its.folder()) == life && !its.sits_out();
    until("it is taken in", votes).await;
    assert_eq!(exclusion(cluster, id), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_was_set_back_is_taken_in_again_each_time() {
    let mut cluster = Cluster::start_with(3, steady()).await;
    let [leader, follower, _] = roles(&cluster).await;
    let kept = stop_and_keep(&mut cluster, follower).await;
    for life in 1..=2 {
        cluster.put(leader, life).await;
        assert!(cluster.has(follower, life).await);
        cluster.put(leader, 10 + life).await;
        assert!(cluster.has(follower, 10 + life).await);
        set_back(&mut cluster, follower, &kept).await;
        until_taken_in(&cluster, follower, life).await;
    }
    // No leader is elected without its vote.
    cluster.kill(leader).await;
    cluster.put(follower, 20).await;
    assert!(cluster.has(follower, 12).await);
}

/// It made a majority with the leader alone, and would make one that forgot with the manager that was away.
#[tokio::test(flavor = "multi_thread")]
async fn who_was_set_back_counts_in_no_majority_before_the_others_took_it_in() {
    let mut cluster = Cluster::start_with(3, steady()).await;
    let [leader, follower, away] = roles(&cluster).await;
    let kept = stop_and_keep(&mut cluster, follower).await;
    assert!(!cluster.has(follower, 1).await);
    cluster.kill(away).await;
    cluster.put(leader, 1).await;
    set_back(&mut cluster, follower, &kept).await;
    until("it is told", || admission(&cluster, follower).sits_out()).await;
    let patience = 4 * steady().election_timeout_max;
    assert!(cluster.group(leader).read(patience).await.is_err());

    // Not even where the call was admitted just before it was told.
    let vote = Vote::from_leader_id(
        LeaderId {
            term: 99,
            node_id: away,
        },
        false,
    );
    let asked = VoteRequest::<TypeConfig>::new(vote, None);
    let call = RaftRequest {
        kind: Kind::Vote.into(),
        payload: codec::encode_bytes(&asked).unwrap(),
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
    assert!(cluster.group(away).read(patience).await.is_err());
    assert!(
        cluster
            .group(follower)
            .waiting()
            .borrow()
            .contains("take it in again")
    );

    cluster.restart(leader).await;
    until_taken_in(&cluster, follower, 1).await;
    cluster.kill(leader).await;
    assert!(cluster.has(follower, 1).await && cluster.has(away, 1).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_whose_log_is_gone_waits_for_a_majority_of_others_and_is_taken_in() {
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
    let folder = cluster.folders[&follower].path().to_path_buf();
    let is_whole = |name: std::ffi::OsString| name.to_string_lossy().ends_with(".snapshot");
    let files = || {
        std::fs::read_dir(folder.join("snapshot"))
            .unwrap()
            .flatten()
    };
    until("it has a snapshot", || {
        files().any(|file| is_whole(file.file_name()))
    })
    .await;
    cluster.kill(away).await;
    for sequence in 20..25 {
        cluster.put(leader, sequence).await;
    }
    cluster.kill(follower).await;
    cluster.kill(leader).await;
    std::fs::remove_dir_all(folder.join("raft")).unwrap();
    cluster.restart(follower).await;
    cluster.restart(away).await;
    let patience = 4 * steady().election_timeout_max;
    assert!(cluster.group(away).read(patience).await.is_err());

    cluster.restart(leader).await;
    until_taken_in(&cluster, follower, 1).await;
    cluster.kill(leader).await;
    assert!(cluster.has(follower, 24).await);
}

/// It may have elected itself, and written entries that no other log has.
#[tokio::test(flavor = "multi_thread")]
async fn who_went_back_to_when_it_was_alone_is_not_taken_in() {
    let mut cluster = Cluster::start_with(1, steady()).await;
    let its = admission(&cluster, 1);
    until("its folder is known", || its.folder_of(1) == its.folder()).await;
    let ended = lives::ended(&its.folder());
    let kept = stop_and_keep(&mut cluster, 1).await;
    for id in [2, 3] {
        let listener = cluster.prepare(id).await;
        cluster.run(id, listener).await;
        let added = cluster.group(1).add_manager(id, cluster.node(id), LIMIT);
        added.await.unwrap();
    }
    set_back(&mut cluster, 1, &kept).await;
    assert!(admission(&cluster, 1).notice_loss(&ended).is_err());
    assert!(exclusion(&cluster, 1).is_some());
    assert!(!admission(&cluster, 1).sits_out());
}

/// The one that is left has the binding, and with it all that was forgotten.
#[tokio::test(flavor = "multi_thread")]
async fn the_group_goes_on_when_the_leader_ends_between_binding_and_catching_up() {
    let mut cluster = Cluster::start_with(3, steady()).await;
    let [leader, follower, other] = roles(&cluster).await;
    let kept = stop_and_keep(&mut cluster, follower).await;
    assert!(!cluster.has(follower, 1).await);
    cluster.kill(other).await;
    cluster.put(leader, 1).await;
    set_back(&mut cluster, follower, &kept).await;
    let known = cluster.group(leader).links().acknowledged();
    until("it has asked", || !known.asking().is_empty()).await;
    let folder = admission(&cluster, follower).folder();
    cluster.kill(follower).await;
    cluster.restart(other).await;
    let bound = || admission(&cluster, other).folder_of(follower) == folder;
    until("it is bound", bound).await;

    cluster.kill(leader).await;
    cluster.restart(follower).await;
    until_taken_in(&cluster, follower, 1).await;
    assert!(cluster.has(follower, 1).await);
}

/// Its folder is unbound first, and the change of the managers needs its answers after that.
#[tokio::test(flavor = "multi_thread")]
async fn who_was_taken_in_again_counts_while_it_is_removed() {
    let mut cluster = Cluster::start_with(3, steady()).await;
    let [leader, follower, other] = roles(&cluster).await;
    let kept = stop_and_keep(&mut cluster, follower).await;
    for sequence in 1..=2 {
        cluster.put(leader, sequence).await;
        assert!(cluster.has(follower, sequence).await);
    }
    set_back(&mut cluster, follower, &kept).await;
    until_taken_in(&cluster, follower, 1).await;
    for id in [other, follower] {
        let removed = cluster.group(leader).remove_manager(id, LIMIT);
        removed.await.unwrap();
    }
    cluster.put(leader, 3).await;
}
