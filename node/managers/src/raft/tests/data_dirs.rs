//! Admission of data directories that are wiped, new, or belong to a removed manager.

use super::TIMEOUT;
use super::group::{Cluster, exclusion, until};
use crate::raft::admission::Participation;
use crate::raft::{Exclusion, Group, StartError};
use std::sync::Arc;
use understudy_proto::failure::Reason;

fn wipe(cluster: &mut Cluster, id: u64) {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    cluster.dirs.insert(id, dir);
}

/// The wiped manager and the one that was down would form a majority.
#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_manager_makes_no_majority_that_forgot() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let (away, emptied) = (others[0], others[1]);
    let admission = |id| cluster.group(id).admission();
    let bound =
        |of: u64| (1..=3).all(|at| admission(at).bound_dir_id(of) == admission(of).dir_id());
    until("all know all directories", || (1..=3).all(bound)).await;
    cluster.kill(away).await;
    cluster.put(leader, 1).await;
    cluster.kill(emptied).await;
    cluster.kill(leader).await;

    wipe(&mut cluster, emptied);
    cluster.restart(emptied).await;
    cluster.restart(away).await;
    let part = |cluster: &Cluster| cluster.group(emptied).admission().part();
    // The wiped manager learns that from the one that was down, which may know its old directory id.
    let knows = || part(&cluster) == Participation::Late || exclusion(&cluster, emptied).is_some();
    until("it learns that the group exists", knows).await;
    let alone = cluster.group(away).read(std::time::Duration::from_secs(1));
    assert!(alone.await.is_err(), "no majority");

    cluster.restart(leader).await;
    assert!(cluster.has(away, 1).await, "what was acknowledged is there");
    until("it is told", || exclusion(&cluster, emptied).is_some()).await;
    let Some(Exclusion::Replaced(why)) = exclusion(&cluster, emptied) else {
        panic!("{:?}", exclusion(&cluster, emptied));
    };
    assert!(why.contains(&format!("managers remove {emptied}")), "{why}");
    assert!(!part(&cluster).votes(), "it never took part");
}

/// The first manager's configuration names no other manager.
#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_first_manager_founds_no_second_cluster() {
    let mut cluster = Cluster::start(1).await;
    for id in [2, 3] {
        cluster.start_new(id).await;
        cluster.add(1, id, cluster.node(id)).await;
    }
    cluster.put(1, 1).await;
    cluster.kill(1).await;
    wipe(&mut cluster, 1);
    cluster.restart(1).await;
    until("it is told", || exclusion(&cluster, 1).is_some()).await;
    cluster.put(2, 2).await;
    assert!(cluster.has(3, 1).await);
    cluster.kill(1).await;
    let config = cluster.config(1, cluster.dirs[&1].path());
    let again = Group::start(config).await;
    assert!(matches!(
        again,
        Err(StartError::Excluded(Exclusion::Replaced(_)))
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_found_the_group_and_let_the_third_in() {
    let mut cluster = Cluster::start(0).await;
    let mut listeners = Vec::new();
    for id in 1..=3 {
        listeners.push(cluster.prepare(id).await);
        cluster.make_initial(id);
    }
    let third = listeners.pop().unwrap();
    let address = third.local_addr().unwrap();
    drop(third);
    for (id, listener) in (1..).zip(listeners) {
        cluster.run(id, listener).await;
    }
    let leader = cluster.leader().await;
    cluster.put(leader, 1).await;
    assert!(cluster.node(3).internal_address == address.to_string());
    // Its first start had another list, which the operator has corrected.
    let mut mistyped = cluster.config(3, cluster.dirs[&3].path());
    mistyped.initial_managers.insert(1, cluster.node(2));
    Group::start(mistyped).await.unwrap().stop(TIMEOUT).await;
    cluster.restart(3).await;
    assert!(cluster.has(3, 1).await);
    // The third manager votes, so the group survives the loss of another one.
    cluster.kill(leader).await;
    let second = cluster.leader().await;
    cluster.put(second, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_manager_knows_it_and_does_not_start_again() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let gone = cluster.other_than(leader);
    let removed = cluster.group(leader).remove_manager(gone, TIMEOUT).await;
    removed.unwrap();
    until("it knows", || exclusion(&cluster, gone).is_some()).await;
    let Some(Exclusion::Removed(why)) = exclusion(&cluster, gone) else {
        panic!("{:?}", exclusion(&cluster, gone));
    };
    assert!(
        why.contains(&cluster.node(leader).internal_address),
        "{why}"
    );
    let listed = cluster.group(gone).managers_now(TIMEOUT).await;
    assert_eq!(listed.unwrap_err().reason, Reason::Stopping);
    let listed = cluster.group(leader).managers_now(TIMEOUT).await.unwrap();
    assert!(listed.iter().all(|manager| manager.id != gone));

    cluster.kill(gone).await;
    let config = cluster.config(gone, cluster.dirs[&gone].path());
    let again = Group::start(config).await;
    assert!(matches!(
        again,
        Err(StartError::Excluded(Exclusion::Removed(_)))
    ));
    cluster.put(leader, 1).await;
}
