//! Reads a range of keys from the local store at a read level, for `Scan` and `Count`.
//!
//! The read bypasses the shard's thread, so the replica's state is checked before and after it.

use crate::data_node::node::{Node, stopping, store_failure};
use crate::shard::{ReadMode, ReadResponder};
use bytes::Bytes;
use std::time::Instant;
use tokio::sync::oneshot;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::record::conflict::RESERVED_PREFIX;
use understudy_protocol::shard::{ReadLevel, branch};
use understudy_protocol::store::StoreError;
use understudy_protocol::tables::Namespace;
use understudy_store::storage::{Database, ObjectRange, Scanned};

/// Returns the index and id of every shard of the namespace, or of the one that the request names.
pub(super) fn shards(
    namespace: &Namespace,
    only: Option<u32>,
) -> Result<Vec<(u32, ShardId)>, Failure> {
    let with_id = |index: u32| namespace.shard(index).map(|shard| (index, shard));
    match only {
        None => Ok((0..namespace.shards).filter_map(with_id).collect()),
        Some(index) => with_id(index).map(|one| vec![one]).ok_or_else(|| {
            Failure::field(
                "shard",
                format!("the namespace has {} shards", namespace.shards),
            )
        }),
    }
}

/// Returns the range that a request names. An empty `end` means no upper bound.
pub(super) fn user_keys(prefix: &Bytes, start: &Bytes, end: &Bytes) -> ObjectRange {
    // Reserved keys, such as the index of expiry times, sort after all user keys. This bound keeps the store from
    // reading them.
    let reserved = Bytes::from_static(RESERVED_PREFIX);
    ObjectRange {
        prefix: prefix.clone(),
        start: start.clone(),
        end: Some(match end.is_empty() {
            true => reserved,
            false => end.clone().min(reserved),
        }),
    }
}

/// Returns whether the primary may be able to serve a read that failed on this node.
pub(super) fn is_for_primary(failure: &Failure) -> bool {
    matches!(
        failure.reason,
        Reason::NotPrimary | Reason::Starting | Reason::CopyBehind
    )
}

/// Runs `read` on a store thread, and fails unless the state that it saw satisfies `level`.
pub(super) async fn read_local<T: Send + 'static>(
    node: &Node,
    shard: ShardId,
    level: ReadMode,
    until: Instant,
    read: impl FnOnce(&Database) -> Result<Scanned<T>, StoreError> + Send + 'static,
) -> Result<Scanned<T>, Failure> {
    // A bounded or session scan first waits, like a read of no keys, until the replica is fresh enough. After that, the
    // scan only checks that the position that the replica reached is still in its log.
    let (level, reached) = match level {
        ReadMode::Now(level) => (level, None),
        fresh => (
            ReadLevel::Any,
            Some(wait_until_fresh(node, shard, fresh).await?),
        ),
    };
    // A scan reads the store, which may not yet contain all committed, and thus acknowledged, writes.
    let view = node.host.view(shard, level).await?;
    let required = match level {
        ReadLevel::Primary => Some(view.report.committed),
        ReadLevel::Any => reached,
    };
    if required.is_some_and(|required| view.log.durable < required) {
        wait_until_durable(node, shard, required.unwrap_or(LogPosition::ZERO), until).await?;
    }
    let scanned = node.read_copy(shard, read).await?;
    let scanned = scanned.map_err(|error| store_failure(&error))?;
    if level == ReadLevel::Primary {
        // A later read of a key must see everything that the scan has returned.
        wait_until_durable(node, shard, scanned.position, until).await?;
    }
    // After the read, check again that the lease holds, and that no full copy has replaced the data (which changes its
    // generation). The store may be ahead of the position that the replica knows to be durable.
    let log = node.host.view(shard, level).await?.log;
    let end = log.durable.max(scanned.position);
    let is_in_log = |position| branch::contains(&log.epoch_starts, end, position);
    let minimum = reached.unwrap_or(LogPosition::ZERO);
    let intact = minimum <= scanned.position && is_in_log(minimum) && is_in_log(scanned.position);
    if log.generation != scanned.generation || !intact {
        return Err(Failure::no(
            Reason::Starting,
            "the copy was rebuilt or its log was truncated during the scan; retry",
        ));
    }
    Ok(scanned)
}

/// Waits until the replica is fresh enough for `mode`, and returns its log position at that time.
async fn wait_until_fresh(
    node: &Node,
    shard: ShardId,
    mode: ReadMode,
) -> Result<LogPosition, Failure> {
    let (reply, answer) = oneshot::channel();
    let responder = ReadResponder::Unary(reply);
    node.host.read(shard, Vec::new(), mode, responder);
    let answer = answer.await.map_err(|_| stopping())??;
    Ok(answer.token)
}

/// Waits until the replica knows that `position` is durable.
async fn wait_until_durable(
    node: &Node,
    shard: ShardId,
    position: LogPosition,
    until: Instant,
) -> Result<(), Failure> {
    let mut log = node.host.follow(shard).await?;
    let durable = log.wait_for(|log| log.durable >= position);
    match tokio::time::timeout_at(until.into(), durable).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(stopping()),
        Err(_) => Err(Failure::no(
            Reason::DeadlinePassed,
            "the deadline passed before the objects were on this disk",
        )),
    }
}
