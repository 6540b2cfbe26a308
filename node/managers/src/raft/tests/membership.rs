//! Membership changes: verifying a new manager, promoting it, and finishing interrupted changes.

use super::group::{Cluster, RunningManager, until};
use super::{TIMEOUT, bind, node_at};
use crate::raft::{GroupConfig, ManagerNode};
use openraft::async_runtime::WatchReceiver;
use openraft::{EntryPayload, Membership};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::net::TcpListener;
use understudy_proto::failure::{Applied, Failure, Reason};

fn voters(cluster: &Cluster, at: u64) -> Vec<u64> {
    let managers = cluster.group(at).managers().into_iter();
    let voters = managers.filter(|manager| manager.voter);
    voters.map(|manager| manager.id).collect()
}

async fn add_refused(cluster: &Cluster, id: u64, node: ManagerNode) -> String {
    let failure = cluster.group(1).add_manager(id, node, TIMEOUT).await;
    let failure = failure.unwrap_err();
    assert_eq!(failure.reason, Reason::NotAllowed, "{failure}");
    assert_eq!(voters(cluster, 1), [1], "nothing was changed: {failure}");
    failure.message
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_manager_that_was_meant_can_join() {
    let mut cluster = Cluster::start(1).await;
    cluster.put(1, 1).await;

    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let nobody = silent.local_addr().unwrap().to_string();
    drop(silent);
    let why = add_refused(&cluster, 2, node_at(&nobody)).await;
    assert!(
        why.contains("nobody answers") && why.contains(&nobody),
        "{why}"
    );

    let itself = cluster.node(1).internal_address;
    let why = add_refused(&cluster, 2, node_at(&itself)).await;
    assert!(why.contains("manager 1 answers"), "{why}");

    cluster.start_new(3).await;
    let waiting = cluster.node(3).internal_address;
    let why = add_refused(&cluster, 2, node_at(&waiting)).await;
    assert!(why.contains("manager 3 answers"), "{why}");

    // A manager that starts with an initial list founds its own cluster.
    let listener = cluster.prepare(2).await;
    let address = cluster.node(2).internal_address;
    let alone = GroupConfig {
        initial_managers: BTreeMap::from([(2, node_at(&address))]),
        ..cluster.config(2, cluster.dirs[&2].path())
    };
    let foreign = RunningManager::start(alone, listener).await;
    let why = add_refused(&cluster, 2, node_at(&address)).await;
    assert!(why.contains("another cluster"), "{why}");
    foreign.kill().await;

    cluster.put(1, 2).await;
    cluster.add(1, 3, node_at(&waiting)).await;
    assert_eq!(voters(&cluster, 1), [1, 3]);
    assert!(cluster.has(3, 2).await);
}

/// The new manager responds to greetings, but accepts no log entry.
#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_does_not_catch_up_never_votes_and_may_try_again() {
    let mut cluster = Cluster::start(1).await;
    cluster.start_new(2).await;
    let node = node_at(&cluster.node(2).internal_address);
    cluster.group(2).raft.shutdown().await.unwrap();
    let set_timeout =
        |cluster: &Cluster, limit| cluster.group(1).changes.steps.set_stall_timeout(limit);
    set_timeout(&cluster, Duration::from_millis(300));
    let why = add_refused(&cluster, 2, node.clone()).await;
    assert!(why.contains("removed again"), "{why}");
    assert!(why.contains(&node.internal_address), "{why}");
    assert_eq!(cluster.group(1).managers().len(), 1);
    cluster.put(1, 1).await;

    cluster.kill(2).await;
    cluster.restart(2).await;
    set_timeout(&cluster, TIMEOUT);
    cluster.add(1, 2, node).await;
    assert!(cluster.has(2, 1).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_continues_when_no_caller_waits_for_it() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let listener = cluster.prepare(4).await;
    let node = node_at(&cluster.node(4).internal_address);
    let soon = Duration::from_millis(50);
    // The manager is not running yet, so the request can only time out.
    let failure = cluster
        .group(leader)
        .add_manager(4, node.clone(), soon)
        .await;
    let failure = failure.unwrap_err();
    assert_eq!(failure.applied, Applied::Unknown, "{failure}");
    cluster.run(4, listener).await;
    until("it votes", || voters(&cluster, leader).contains(&4)).await;
    // A retry succeeds.
    cluster.add(leader, 4, node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_finishes_what_it_finds_half_done() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.start_new(4).await;
    let node = cluster.node(4);
    let raft = &cluster.group(leader).raft;
    raft.add_learner(4, node, false).await.unwrap();
    until("the learner votes", || {
        voters(&cluster, leader).contains(&4)
    })
    .await;

    leave_half_removed(&cluster, |_| 4).await;
    until("one configuration holds", || {
        (1..=3).all(|id| has_one_configuration(&cluster, id) && voters(&cluster, id) == [1, 2, 3])
    })
    .await;
}

/// Writes the joint configuration of a removal, and returns the id of the manager being removed.
async fn leave_half_removed(cluster: &Cluster, choose: impl Fn(u64) -> u64) -> u64 {
    let all = cluster.running.keys().copied();
    let all: BTreeSet<u64> = all.collect();
    let nodes: BTreeMap<u64, ManagerNode> = all.iter().map(|id| (*id, cluster.node(*id))).collect();
    loop {
        // Refused while the last change is not committed, or leadership moves.
        let leader = cluster.leader().await;
        let gone = choose(leader);
        let left = all.iter().copied().filter(|id| *id != gone).collect();
        let joint = Membership::new(vec![all.clone(), left], nodes.clone()).unwrap();
        let raft = &cluster.group(leader).raft;
        match raft.append_membership(joint, EntryPayload::Blank, []).await {
            Ok(_) => return gone,
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

fn has_one_configuration(cluster: &Cluster, id: u64) -> bool {
    let metrics = cluster.group(id).raft.metrics();
    let members = metrics.borrow_watched().membership_config.clone();
    members.membership().get_joint_config().len() == 1
}

/// The manager was elected after the leader that began its removal was lost.
#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_is_being_removed_lets_another_one_lead() {
    let cluster = Cluster::start(3).await;
    let gone = leave_half_removed(&cluster, |leader| leader).await;
    let rest: Vec<u64> = (1..=3).filter(|id| *id != gone).collect();
    until("it is removed", || {
        let removed =
            |id: &u64| has_one_configuration(&cluster, *id) && voters(&cluster, *id) == rest;
        rest.iter().all(removed)
    })
    .await;
    let led = || rest.iter().find(|id| cluster.group(**id).leader().here);
    until("one of the others leads", || led().is_some()).await;
    cluster.put(rest[0], 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_the_quorum_needs_is_not_removed() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.put(leader, 1).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let (down, up) = (others[0], others[1]);
    cluster.kill(down).await;
    let group = cluster.group(leader);
    let failure: Failure = group.remove_manager(up, TIMEOUT).await.unwrap_err();
    assert_eq!(failure.reason, Reason::NotAllowed, "{failure}");
    let silent = cluster.node(down).internal_address;
    assert!(failure.message.contains(&silent), "{failure}");
    cluster.put(leader, 2).await;

    group.remove_manager(down, TIMEOUT).await.unwrap();
    group.remove_manager(up, TIMEOUT).await.unwrap();
    cluster.put(leader, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_not_offered_to_a_silent_manager_or_for_a_refused_removal() {
    for lowest_is_down in [false, true] {
        let mut cluster = Cluster::start(3).await;
        let first = cluster.leader().await;
        let others: Vec<u64> = (1..=3).filter(|id| *id != first).collect();
        let down = others[usize::from(!lowest_is_down)];
        // The bindings are the last entries, so the manager that is down stays as advanced as the others.
        until("the logs are complete and equal", || {
            let group = cluster.group(first);
            let managers = group.managers();
            managers.iter().all(|it| {
                !group.admission().bound_dir_id(it.id).is_empty()
                    && it.matched == managers[0].matched
            })
        })
        .await;
        cluster.kill(down).await;
        let leader = cluster.leader().await;
        let (group, up) = (cluster.group(leader), cluster.other_than(leader));
        until("the leader knows which manager is down", || {
            group.silent_managers() == [down]
        })
        .await;
        assert_eq!(group.leadership.successor(), Some(up));

        let failure = group.remove_manager(leader, TIMEOUT).await.unwrap_err();
        assert_eq!(failure.reason, Reason::NotAllowed, "{failure}");
        let offers = &cluster.group(up).calls().transfer_leader;
        assert_eq!(offers.load(std::sync::atomic::Ordering::Relaxed), 0);

        group.transfer_leadership(TIMEOUT).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_is_reached_elsewhere_is_added_again_with_its_directory() {
    for size in [1, 3] {
        let mut cluster = Cluster::start(size).await;
        let leader = cluster.leader().await;
        cluster.put(leader, 1).await;
        let moved = (1..=size).find(|id| *id != leader).unwrap_or(leader);
        let dir_is_known = || {
            let admission = cluster.group(leader).admission();
            !admission.bound_dir_id(moved).is_empty()
        };
        until("its directory is known", dir_is_known).await;
        let before = cluster.node(moved).internal_address;
        cluster.kill(moved).await;
        cluster.restart_elsewhere(moved).await;
        let leader = cluster.leader().await;
        let node = node_at(&cluster.node(moved).internal_address);
        assert_ne!(node.internal_address, before);
        cluster.add(leader, moved, node.clone()).await;
        cluster.put(leader, 2).await;
        assert!(cluster.has(moved, 2).await);
        let managers = cluster.group(moved).managers();
        let known = managers.into_iter().find(|manager| manager.id == moved);
        assert_eq!(known.unwrap().node, node);
    }
}

/// This happens to recreated containers, and to machines that move to another network.
#[tokio::test(flavor = "multi_thread")]
async fn managers_that_all_got_other_addresses_find_each_other() {
    for size in [1, 3] {
        let mut cluster = Cluster::start(size).await;
        let leader = cluster.leader().await;
        cluster.put(leader, 1).await;
        for id in 1..=size {
            cluster.kill(id).await;
        }
        cluster.restart_all_elsewhere().await;
        let knows_all = |at: u64| {
            let managers = cluster.group(at).managers().into_iter();
            let mut managers = managers.map(|manager| (manager.id, manager.node));
            managers.all(|(id, node)| node == cluster.node(id))
        };
        until("the group has the new addresses", || {
            (1..=size).all(knows_all)
        })
        .await;
        cluster.put(1, 2).await;
        assert!(cluster.has(size, 1).await && cluster.has(size, 2).await);
    }
}

/// openraft shows a new member a moment after it was written, most often while other entries are written too.
#[tokio::test(flavor = "multi_thread")]
async fn each_of_many_added_managers_votes_while_others_write() {
    let mut cluster = Cluster::start(1).await;
    let first = cluster.group(1).clone();
    let writing = tokio::spawn(async move {
        for sequence in 2_000_000..=u64::MAX {
            let _ = first.propose(bind(sequence, "busy", "e"), TIMEOUT).await;
        }
    });
    for id in 2..12 {
        cluster.start_new(id).await;
        cluster.add(1, id, cluster.node(id)).await;
        let managers = cluster.group(1).managers_now(TIMEOUT).await.unwrap();
        assert!(managers.iter().any(|it| it.id == id && it.voter));
        cluster.group(1).remove_manager(id, TIMEOUT).await.unwrap();
        cluster.kill(id).await;
    }
    writing.abort();
}
