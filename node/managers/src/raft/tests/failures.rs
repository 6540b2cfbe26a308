//! Fatal errors of a manager, commands that are too large for the log, and the founding of a cluster.

use super::group::{Cluster, commit, until};
use super::{TIMEOUT, bind, envelope};
use crate::raft::state_machine::StateMachine;
use crate::raft::types::Proposal;
use crate::raft::{ClusterControl, ClusterControlSettings, RaftSettings};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::time::timeout;
use understudy_proto::Revision;
use understudy_proto::failure::{Applied, Reason};
use understudy_proto::limits::{COMMAND_BYTES_MAX, INTERNAL_MESSAGE_BYTES_MAX};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::{Command, Tables};

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_takes_no_writes_ends_the_group_with_the_reason() {
    let mut cluster = Cluster::start(1).await;
    cluster.put(1, 1).await;
    let group = cluster.group(1).clone();
    assert!(group.failed().now_or_never().is_none());
    group.identity.log().unwrap().fail_writes();
    let failure = group
        .propose(bind(2, "n2", "e"), TIMEOUT)
        .await
        .unwrap_err();
    assert_eq!(failure.reason, Reason::StorageFailed);
    let why = timeout(TIMEOUT, group.failed()).await.unwrap();
    assert!(why.contains("no room, as the test wants it"), "{why}");

    // A real manager process would exit now, and be restarted.
    drop(group);
    cluster.kill(1).await;
    cluster.restart(1).await;
    assert!(cluster.has(1, 1).await);
    cluster.put(1, 3).await;
}

fn panics(_: &mut StateMachine) -> BoxFuture<'_, ()> {
    Box::pin(async { panic!("as the test wants it") })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_of_any_of_its_tasks_ends_the_group() {
    let cluster = Cluster::start(1).await;
    cluster.put(1, 1).await;
    let group = cluster.group(1).clone();
    let raft = group.raft.clone();
    tokio::spawn(async move {
        raft.with_raft_state(|_| panic!("as the test wants it"))
            .await
    });
    let why = timeout(TIMEOUT, group.failed()).await.unwrap();
    assert!(why.contains("panicked"), "{why}");

    // Raft's own task notices that the state machine's task is gone only if there is an entry to apply.
    for has_entry in [false, true] {
        let cluster = Cluster::start(1).await;
        cluster.put(1, 1).await;
        let group = cluster.group(1).clone();
        let raft = group.raft.clone();
        tokio::spawn(async move { raft.with_state_machine(panics).await });
        if has_entry {
            group.view.state_machine_ended().await;
            let proposing = group.leadership.propose(bind(2, "n2", "e"), TIMEOUT);
            proposing.await.unwrap_err();
        }
        let why = timeout(TIMEOUT, group.failed()).await.unwrap();
        assert!(why.contains("tables' task"), "{why}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_is_too_large_is_refused_before_it_is_in_the_log() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let large = "e".repeat(COMMAND_BYTES_MAX);
    for id in [leader, cluster.other_than(leader)] {
        let refused = cluster.group(id).propose(bind(1, "n1", &large), TIMEOUT);
        let refused = refused.await.unwrap_err();
        assert_eq!(refused.reason, Reason::TooLarge, "{refused}");
        assert_eq!(refused.applied, Applied::No);
    }
    cluster.put(leader, 2).await;
}

/// Before that limit existed, a log could hold entries that together exceed one message between managers.
#[tokio::test(flavor = "multi_thread")]
async fn large_entries_of_an_earlier_version_still_reach_a_lagging_follower() {
    let mut cluster = Cluster::start_with(3, RaftSettings::default()).await;
    let leader = cluster.leader().await;
    let behind = cluster.other_than(leader);
    cluster.put(leader, 1).await;
    cluster.kill(behind).await;
    let large = "e".repeat(5 * 1024 * 1024);
    let count = (INTERNAL_MESSAGE_BYTES_MAX / large.len()) as u64 + 2;
    for sequence in 2..2 + count {
        let proposal = Proposal(bind(sequence, "large", &large));
        let written = cluster.group(leader).raft.client_write(proposal).await;
        assert!(
            written.unwrap().data.0.unwrap().is_err(),
            "the tables refuse it"
        );
    }
    cluster.put(leader, 100).await;
    cluster.restart(behind).await;
    let recovered = cluster.group(behind).recovered();
    until("it has the whole log", || *recovered.borrow()).await;
    assert!(timeout(TIMEOUT, cluster.has(behind, 100)).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_longer_election_timeout_raises_the_lease_that_it_needs() {
    let mut cluster = Cluster::start(1).await;
    let control =
        ClusterControl::start(cluster.group(1).clone(), ClusterControlSettings::default());
    let view = cluster.group(1).read(TIMEOUT).await.unwrap();
    until("the cluster is founded", || {
        view.with(|tables| tables.cluster().is_some())
    })
    .await;
    drop(control);
    cluster.kill(1).await;
    cluster.raft.election_timeout_min = Duration::from_millis(500);
    cluster.raft.election_timeout_max = Duration::from_millis(1_000);
    cluster.restart(1).await;
    let _duty = ClusterControl::start(cluster.group(1).clone(), ClusterControlSettings::default());
    let view = cluster.group(1).read(TIMEOUT).await.unwrap();
    until("the tables have both", || {
        view.with(|tables| {
            let settings = tables.settings();
            let ms = |length: understudy_protocol::time::Duration| length.as_millis();
            ms(settings.election_timeout_max) == 1_000 && ms(settings.lease()) == 2_200
        })
    })
    .await;
}

fn control_with_grants(cluster: &Cluster, id: u64) -> ClusterControl {
    let settings = ClusterControlSettings {
        grants: true,
        ..ClusterControlSettings::default()
    };
    ClusterControl::start(cluster.group(id).clone(), settings)
}

/// Otherwise any client could do everything until all initial managers run.
#[tokio::test(flavor = "multi_thread")]
async fn grants_hold_from_the_founding_on_though_a_manager_is_missing() {
    let mut cluster = Cluster::start(3).await;
    let missing = cluster.other_than(cluster.leader().await);
    cluster.kill(missing).await;
    let control = |id| control_with_grants(&cluster, id);
    let there: Vec<u64> = (1..=3).filter(|id| *id != missing).collect();
    let _controls: Vec<ClusterControl> = there.iter().copied().map(control).collect();
    let view = &cluster.group(there[0]).view;
    let holds = |tables: &Tables| tables.cluster().is_some() && tables.access().is_on();
    until("grants hold", || view.with(holds)).await;
}

/// This state occurs if only some of the previous leader's founding proposals were committed.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_founded_also_where_a_part_of_it_was_done_before() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let raise = Command::RaiseFeatureLevel {
        to: FeatureLevel::KNOWN,
        membership: Revision::ZERO,
    };
    commit(cluster.group(leader), envelope(1, raise)).await;
    let control = |id| control_with_grants(&cluster, id);
    let _controls: Vec<ClusterControl> = (1..=3).map(control).collect();
    let is_founded = || {
        let view = &cluster.group(leader).view;
        view.with(|tables| tables.cluster().is_some())
    };
    until("the cluster is founded", is_founded).await;
}
