//! Ends a follower's stream when its namespace grows. The follower's shard index then stands for a part of its former keys, so
//! the follower must not simply continue there.

use crate::data_node::node::{Node, SWITCH_POLL, SWITCH_WAIT, has_grown};
use std::future::pending;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{Epoch, LogPosition, ShardId, v1};
use understudy_protocol::tables::Namespace;

const LIFE_MIN: Duration = Duration::from_secs(1);

/// A gap without the metadata `first`, after which libraries would resume in the same shard.
fn gap(grown: &Namespace) -> Failure {
    let advice = "read the objects again, and follow the new shards";
    has_grown(grown, Reason::Compacted, advice)
}

/// Explains why a log cannot be read after the position, if the position is from before a growth.
pub(super) fn explain_start(
    namespace: &Namespace,
    after: Option<LogPosition>,
    failure: Failure,
) -> Failure {
    let first_epoch = namespace.earlier.last().map_or(0, |it| it.next_epoch.0);
    let is_from_before = after.is_some_and(|it| (1..first_epoch).contains(&it.epoch.0));
    match is_from_before && failure.reason == Reason::Compacted {
        true => gap(namespace),
        false => failure,
    }
}

pub(super) fn epoch_of(node: &Node, shard: ShardId) -> Option<Epoch> {
    node.directory.read().shard(shard).map(|row| row.epoch)
}

/// Replaces the failure of a stream by a gap if a switch has caused it. `epoch` is the shard's when the stream opened.
///
/// A retryable failure would not do: a waiter for a lock of an earlier TypeScript library would reconnect, find another namespace
/// id, and fail.
pub(super) async fn explain_end(
    node: &Node,
    namespace: &Namespace,
    (shard, epoch): (ShardId, Option<Epoch>),
    failure: Failure,
) -> Failure {
    let current = || node.directory.read().namespace(&namespace.name);
    let may_be_sealed = || {
        current().is_some_and(|it| it.id == namespace.id && it.growth.is_some())
            && epoch_of(node, shard) == epoch
            && !node.stop.is_stopping()
    };
    let decided = async {
        while !failure.ends_retries() && may_be_sealed() {
            sleep(SWITCH_POLL).await;
        }
    };
    let _ = timeout(SWITCH_WAIT, decided).await;
    let grown = current().filter(|it| it.earlier.iter().any(|it| it.id == namespace.id));
    grown.map_or(failure, |grown| gap(&grown))
}

/// Returns when the caller should reconnect, because it may not know of the last growth.
///
/// A follower of an earlier TypeScript library continues in its old shards after a gap, and checks the namespace only when it
/// reconnects. A stream lasts as long as the switch was ago, so that other callers reconnect only a few times.
pub(super) async fn until_reconnect(
    node: &Node,
    namespace: &Namespace,
    request: &v1::FollowRequest,
) -> Failure {
    let switched_at = node.directory.read().switched_at(namespace.id);
    match switched_at.filter(|_| request.follow && request.shard_count == 0) {
        Some(at) => sleep(at.elapsed().max(LIFE_MIN)).await,
        None => pending().await,
    }
    // The next switch could otherwise happen while the caller reconnects.
    let is_growing = || {
        node.namespace(&namespace.name)
            .is_ok_and(|it| it.growth.is_some() || it.id != namespace.id)
    };
    while is_growing() {
        sleep(LIFE_MIN).await;
    }
    let advice = "check that you follow all shards that you need, and resume";
    has_grown(namespace, Reason::Starting, advice)
}
