//! Carries out how this node stops. What is decided is decided in `protocol::control::leaving`.

use super::node::Node;
use std::time::Duration;
use tokio::time::timeout;
use understudy_ports::clock;
use understudy_protocol::control::leaving::{Leaving, Seen, Stage, Step};
use understudy_protocol::control::message::Condition;
use understudy_protocol::tables::NodeState;
use understudy_protocol::time::Duration as Length;

/// Between two looks.
const LOOK: Duration = Duration::from_millis(10);
/// How long the threads may take to tell how far the copies are, before they are asked again.
const TELL_LIMIT: Duration = Duration::from_millis(500);

/// Returns when this node may end; it acts as primary no more then. `limit`: whatever is missing.
pub(super) async fn leave(node: &Node, limit: Duration) {
    node.control().set_condition(Condition::Stopping);
    node.urgent.notify_one();
    let has_copies = timeout(TELL_LIMIT, node.host.reports()).await;
    let has_copies = has_copies.map_or(true, |reports| !reports.is_empty());
    let limit = Length(limit.as_micros() as u64);
    let mut leaving = Leaving::new(clock::now(), limit, has_copies);
    let mut lacking = 0;
    loop {
        let step = look(node, &mut leaving, lacking);
        node.peers.tell(&node.others(), leaving.stage());
        match step {
            Step::End => return,
            Step::WriteNoMore => {}
            Step::Wait => tokio::time::sleep(LOOK).await,
        }
        if node.control().is_retired() {
            let ahead = timeout(TELL_LIMIT, node.host.ahead_of_copies()).await;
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
    let flush = tokio::task::spawn_blocking(move || database.flush_all());
    let why = match timeout(limit, flush).await {
        Ok(Ok(Ok(true))) => return,
        Ok(Ok(Ok(false))) => "the disk has too little free space".to_string(),
        Ok(Ok(Err(failure))) => failure.to_string(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "shutdown_timeout_ms leaves no time".to_string(),
    };
    tracing::info!(%why, "the store was not flushed; the next start replays its journal");
}

fn look(node: &Node, leaving: &mut Leaving, lacking: usize) -> Step {
    let serving = serving(node);
    let writing = node.others_that_stop.writing();
    // Nothing may be claimed between the look and the end.
    let mut control = node.control();
    let step = leaving.next(&Seen {
        now: clock::now(),
        primaries: control.leases().claims().count(),
        lacking,
        serving,
        writing,
    });
    if step == Step::WriteNoMore {
        control.retire();
    }
    if step == Step::End || leaving.stage() == Stage::Written {
        control.fall_silent();
    }
    step
}

/// Other nodes that are up, as far as the tables tell, and go on.
fn serving(node: &Node) -> usize {
    let directory = node.directory.read();
    let others = directory.nodes().filter(|other| {
        other.id != node.me.node
            && other.state == NodeState::Up
            && !node.others_that_stop.is_stopping(other.id)
    });
    others.count()
}
