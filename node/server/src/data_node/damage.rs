//! Recovery from a damaged store: RocksDB has read a corrupt block and refuses further writes.
//!
//! 1. The node records the damage in the store, notifies the managers that they need not wait for this process, and
//!    exits.
//! 2. The next process serves from the same store with compaction disabled, so that the store accepts writes. The
//!    node's row in the managers' tables marks the store as damaged, and its primaries move away.
//! 3. Once nothing needs the store (`still_needed`) and the disk has free space for a second one, this process exits
//!    too. The next process moves the store aside and starts with an empty one.
//!
//! So data that only this store has is never discarded. Without another replica, the node stays at step 2.

use super::node::Node;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use understudy_proto::failure::Reason;
use understudy_proto::limits::DAMAGED_STORES_MAX;
use understudy_protocol::control::damaged_store;
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::admin::Admin;
use understudy_runtime::clock;
use understudy_store::storage::{Database, State};

/// The interval for polling the writer's state.
const WRITER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The interval for polling whether the managers have received the report. The process exits as soon as they have.
const ACK_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum wait for the managers to receive the report. Otherwise they find out when the leases expire.
const NOTIFY_TIMEOUT: CoreDuration = CoreDuration::from_millis(2_000);
/// The interval between attempts to record the damage, and between checks whether the store is needed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which nothing must have needed the store. By then the tables show any need that they did not show at
/// first.
const UNNEEDED_FOR: CoreDuration = CoreDuration::from_millis(10_000);

/// The name of the health condition.
const STORE: &str = "store";

/// Completes when this process has found the store damaged and has recorded that for the next process. Returns the
/// reason for exiting.
pub(super) async fn wait_for_damage(node: &Arc<Node>) -> String {
    let failure = loop {
        match node.writer.state() {
            State::Failed(failure) if failure.reason == Reason::StorageCorrupt => break failure,
            _ => tokio::time::sleep(WRITER_POLL_INTERVAL).await,
        }
    };
    record_damage(node, &failure.message).await;
    let recorded_at = clock::now();
    while !managers_know_since(node, recorded_at)
        && clock::now().since(recorded_at) < NOTIFY_TIMEOUT
    {
        tokio::time::sleep(ACK_POLL_INTERVAL).await;
    }
    format!(
        "the store is damaged ({}); the next start keeps using it, and replaces it once other nodes have its copies: start this node \
         again",
        failure.message
    )
}

/// Records the damage in the store, and retries until that succeeds. Without the record the next process would fail in
/// the same way.
async fn record_damage(node: &Node, why: &str) {
    let mut logged = false;
    loop {
        let (database, why) = (node.database.clone(), why.to_string());
        let marking = tokio::task::spawn_blocking(move || database.mark_damaged(&why));
        let error = match marking.await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        if !std::mem::replace(&mut logged, true) {
            tracing::error!(
                error,
                "store: cannot record that the store is damaged; retrying"
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns whether the leader responded to a heartbeat that was sent after `moment`. Every such heartbeat reports the
/// store's failure.
fn managers_know_since(node: &Node, moment: Instant) -> bool {
    let control = node.control();
    control.accepted_at().is_some_and(|at| at > moment)
}

/// Completes when the damaged store is no longer needed. Never completes for a healthy store.
pub(super) async fn wait_until_unneeded(node: &Node, admin: &Admin, data: &Path) {
    let Some(damage) = node.database.damage() else {
        return std::future::pending().await;
    };
    let mut unneeded_since = None;
    loop {
        let why = match still_needed(node, data).await {
            None => {
                let since = *unneeded_since.get_or_insert(clock::now());
                if clock::now().since(since) >= UNNEEDED_FOR {
                    return;
                }
                "nothing needs it".to_string()
            }
            Some(why) => {
                unneeded_since = None;
                why
            }
        };
        admin.set_warning(
            STORE,
            format!("the store is damaged ({damage}) and not compacted any more; it is replaced when it can be spared: {why}"),
        );
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the reason why the node cannot start over with an empty store yet, if there is one.
pub(super) async fn still_needed(node: &Node, data: &Path) -> Option<String> {
    let reports = node.host.reports().await;
    if let Some((shard, _)) = reports.iter().find(|(_, report)| report.orphans > 0) {
        return Some(format!(
            "shard {shard} has records here that a failover cut off"
        ));
    }
    let by_tables = {
        let directory = node.directory.read();
        damaged_store::still_needed(node.me, directory.shards(), |node| directory.node(node))
    };
    by_tables
        .map(|needed| needed.to_string())
        .or_else(|| space_shortage(&node.database, data))
}

/// Returns the reason why the disk cannot hold another store, if there is one. The old store stays on disk until the
/// operator removes it.
fn space_shortage(database: &Database, data: &Path) -> Option<String> {
    let count = Database::list_set_aside(data).map_or(0, |count| count.len());
    if count >= DAMAGED_STORES_MAX {
        return Some(format!(
            "{count} damaged stores are kept in {} already; find out what damages them, and move store.damaged-* away",
            data.display()
        ));
    }
    let (needed_bytes, free) = (database.bytes_on_disk(), database.disk_usage().ok()?.free);
    (free < needed_bytes).then(|| {
        format!(
            "a new store needs about {needed_bytes} bytes beside it, and {free} are free; make room"
        )
    })
}
