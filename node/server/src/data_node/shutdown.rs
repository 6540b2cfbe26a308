//! Carries out a node's graceful shutdown: the node hands its primaries over, stops writing, and waits until the other
//! replicas have its last records. The decisions are made in `protocol::control::shutdown`.

use super::node::Node;
use std::time::Duration;
use tokio::time::timeout;
use understudy_protocol::control::message::Condition;
use understudy_protocol::control::shutdown::{Leaving, Observation, Stage, Step};
use understudy_protocol::tables::NodeState;
use understudy_protocol::time::Duration as CoreDuration;
use understudy_runtime::clock;

/// The interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The timeout for the data threads' report of replication progress. After it the query is repeated.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns when the node may exit, and no longer acts as a primary. After `limit` it returns even if the handover is
/// incomplete.
pub(super) async fn leave(node: &Node, limit: Duration) {
    node.control().set_condition(Condition::Stopping);
    node.wake_heartbeat.notify_one();
    let has_replicas = timeout(REPORT_TIMEOUT, node.host.reports()).await;
    let has_replicas = has_replicas.map_or(true, |reports| !reports.is_empty());
    let limit = CoreDuration(limit.as_micros() as u64);
    let mut leaving = Leaving::new(clock::now(), limit, has_replicas);
    // The number of local primaries with records that another replica still lacks.
    let mut lacking = 0;
    loop {
        let step = next_step(node, &mut leaving, lacking);
        node.peers.announce_stage(&node.others(), leaving.stage());
        match step {
            Step::End => return,
            Step::StopWriting => {}
            Step::Wait => tokio::time::sleep(POLL_INTERVAL).await,
        }
        if node.control().is_retired() {
            let ahead = timeout(REPORT_TIMEOUT, node.host.ahead_of_replicas()).await;
            lacking = ahead.unwrap_or(1);
        }
    }
}

/// Flushes the store, so that the next start has nothing to replay. If that fails or takes longer than `limit`, nothing is lost.
pub(super) async fn flush_store(node: &Node, limit: Duration) {
    // After a fatal write error the process writes nothing more.
    if matches!(
        node.writer.state(),
        understudy_store::storage::State::Failed(_)
    ) {
        return;
    }
    let database = node.database.clone();
    let flush = async {
        while node.writer.store_dedup_entries() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tokio::task::spawn_blocking(move || database.flush_all()).await
    };
    let why = match timeout(limit, flush).await {
        Ok(Ok(Ok(true))) => return,
        Ok(Ok(Ok(false))) => "the disk has too little free space".to_string(),
        Ok(Ok(Err(failure))) => failure.to_string(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "shutdown_timeout_ms leaves no time".to_string(),
    };
    tracing::info!(%why, "the store was not flushed; the next start replays its journal");
}

fn next_step(node: &Node, leaving: &mut Leaving, lacking: usize) -> Step {
    let serving = count_serving(node);
    let writing = node.stopping_peers.writing();
    // Hold the lock, so that no primary is claimed between the check and the exit.
    let mut control = node.control();
    let step = leaving.next(&Observation {
        now: clock::now(),
        primaries: control.leases().claims().count(),
        lacking,
        serving,
        writing,
    });
    if step == Step::StopWriting {
        control.retire();
    }
    if step == Step::End || leaving.stage() == Stage::Written {
        control.stop_heartbeats();
    }
    step
}

/// Counts the other nodes that are up according to the tables, and are not stopping.
fn count_serving(node: &Node) -> usize {
    let directory = node.directory.read();
    let others = directory.nodes().filter(|other| {
        other.id != node.me.node
            && other.state == NodeState::Up
            && !node.stopping_peers.is_stopping(other.id)
    });
    others.count()
}
