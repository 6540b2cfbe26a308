//! Checks that ranges of keys that `Scan` and `Count` read from the local store satisfy a read level.
//!
//! The read bypasses the shard's thread, so the replica's state is checked before and after it.

use crate::data_node::node::{Node, no_such_shard, stopping, store_failure};
use crate::shard::{ReadMode, ReadResponder};
use bytes::Bytes;
use futures::future::join_all;
use std::time::Instant;
use tokio::sync::oneshot;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::shard_of_key::shard_of_prefix;
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::record::conflict::RESERVED_PREFIX;
use understudy_protocol::shard::{Freshness, ReadLevel, branch};
use understudy_protocol::store::{Generation, StoreError};
use understudy_protocol::tables::Namespace;
use understudy_protocol::time::Duration as CoreDuration;
use understudy_runtime::clock;
use understudy_store::storage::{Database, ObjectRange, Scanned};

/// Returns the index and id of the shard that the request names, or else of every shard that can have keys with the prefix.
pub(super) fn shards(
    namespace: &Namespace,
    prefix: &[u8],
    only: Option<u32>,
) -> Result<Vec<(u32, ShardId)>, Failure> {
    let with_id = |index: u32| namespace.shard(index).map(|shard| (index, shard));
    match only.or_else(|| shard_of_prefix(prefix, namespace.shards)) {
        None => Ok((0..namespace.shards).filter_map(with_id).collect()),
        Some(index) => Ok(vec![
            with_id(index).ok_or_else(|| no_such_shard(namespace, "shard", index))?,
        ]),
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

/// Waits until the store has the state that `level` requires of each shard, and at least the given position. Returns a
/// result for each shard.
pub(super) async fn check_before(
    node: &Node,
    level: ReadLevel,
    shards: &[(ShardId, LogPosition)],
    range: &ObjectRange,
    until: Instant,
) -> Result<Vec<Result<(), Failure>>, Failure> {
    let ids = Vec::from_iter(shards.iter().map(|(shard, _)| *shard));
    let views = node.host.views(ids, level).await?;
    let mut checks = Vec::with_capacity(shards.len());
    for (&(shard, minimum), view) in shards.iter().zip(views) {
        checks.push(async move {
            let view = view?;
            // The store may not yet contain all committed, and thus acknowledged, writes.
            let required = match level {
                ReadLevel::Primary if view.has_intents => {
                    wait_for_intents(node, shard, range, until).await?
                }
                ReadLevel::Primary => view.report.committed,
                ReadLevel::Any => minimum,
            };
            if view.log.durable < required {
                wait_until_durable(node, shard, required, until).await?;
            }
            Ok::<(), Failure>(())
        });
    }
    Ok(join_all(checks).await)
}

/// The state from which a range of one shard was read.
pub(super) struct ReadState {
    shard: ShardId,
    /// The position that the state has to include.
    minimum: LogPosition,
    generation: Generation,
    position: LogPosition,
}

impl ReadState {
    pub fn of<T>(shard: ShardId, minimum: LogPosition, scanned: &Scanned<T>) -> ReadState {
        ReadState {
            shard,
            minimum,
            generation: scanned.generation,
            position: scanned.position,
        }
    }
}

/// Checks again that the leases hold, and that no snapshot has replaced the data (which changes its generation).
/// Returns a result for each shard.
pub(super) async fn check_after(
    node: &Node,
    level: ReadLevel,
    states: &[ReadState],
    until: Instant,
) -> Result<Vec<Result<(), Failure>>, Failure> {
    let ids = Vec::from_iter(states.iter().map(|state| state.shard));
    let views = node.host.views(ids, level).await?;
    let mut results = Vec::with_capacity(states.len());
    for (state, view) in states.iter().zip(views) {
        let check = async {
            let mut log = view?.log;
            // The store may be ahead of the position that the replica knows to be durable. A later read of a key must
            // see everything that the scan has returned.
            if level == ReadLevel::Primary && log.durable < state.position {
                wait_until_durable(node, state.shard, state.position, until).await?;
                log = node.host.view(state.shard, level).await?.log;
            }
            let end = log.durable.max(state.position);
            let is_in_log = |position| branch::contains(&log.epoch_starts, end, position);
            let is_intact = log.generation == state.generation
                && state.minimum <= state.position
                && is_in_log(state.minimum)
                && is_in_log(state.position);
            let why = "the copy was rebuilt or its log was truncated during the scan; retry";
            match is_intact {
                true => Ok(()),
                false => Err(Failure::no(Reason::Starting, why)),
            }
        };
        results.push(check.await);
    }
    Ok(results)
}

/// Runs `read` for one shard on a store thread, and fails unless the state that it saw satisfies `level`.
pub(super) async fn read_local<T: Send + 'static>(
    node: &Node,
    shard: ShardId,
    range: &ObjectRange,
    level: ReadLevel,
    until: Instant,
    read: impl FnOnce(&Database) -> Result<Scanned<T>, StoreError> + Send + 'static,
) -> Result<Scanned<T>, Failure> {
    let checked = check_before(node, level, &[(shard, LogPosition::ZERO)], range, until).await?;
    checked.into_iter().collect::<Result<(), _>>()?;
    let scanned = node.read_replica(shard, read).await?;
    let scanned = scanned.map_err(|error| store_failure(&error))?;
    let state = ReadState::of(shard, LogPosition::ZERO, &scanned);
    let checked = check_after(node, level, &[state], until).await?;
    checked.into_iter().collect::<Result<(), _>>()?;
    Ok(scanned)
}

/// Waits until the replica is fresh enough for `mode`, and returns its log position at that time.
pub(super) async fn wait_until_fresh(
    node: &Node,
    shard: ShardId,
    mode: ReadMode,
) -> Result<LogPosition, Failure> {
    let (reply, response) = oneshot::channel();
    let responder = ReadResponder::Unary(reply);
    node.host.read(shard, Vec::new(), mode, responder);
    let response = response.await.map_err(|_| stopping())??;
    Ok(response.token)
}

/// Waits until the primary has applied or dropped the parts of transactions that it has in doubt in the range now. A
/// transaction is acknowledged before all its parts are applied. Returns the committed position at that time.
async fn wait_for_intents(
    node: &Node,
    shard: ShardId,
    range: &ObjectRange,
    until: Instant,
) -> Result<LogPosition, Failure> {
    let left = until.saturating_duration_since(Instant::now());
    let deadline = clock::now() + CoreDuration(left.as_micros() as u64);
    let mode = ReadMode::BeforeScan(Freshness::Unexpired, deadline, Box::new(range.clone()));
    wait_until_fresh(node, shard, mode).await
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
