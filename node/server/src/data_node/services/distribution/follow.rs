//! The feeds of a node's subscribers, and the task behind each feed. A feed broadcasts the changes of one distribution
//! to all local subscribers.
//!
//! The task runs while the feed has subscribers. It reads the log, and reports the subscribers and their answers to the
//! primary.

use super::consent::Reporter;
use super::reading::StoredReplica;
use crate::data_node::node::Node;
use crate::distribution::{Feed, FreshUpTo, Membership};
use crate::shard::{ReadMode, ReadResponder};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::list_subscribers_response::Subscriber;
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::shard::ReadLevel;

/// The minimum delay between two reads of a busy log.
const READ_DELAY: Duration = Duration::from_millis(2);
/// The interval at which the replica's staleness is checked while the log is idle.
const IDLE_POLL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Feeds(Mutex<HashMap<ShardId, Arc<Feed>>>);

impl Feeds {
    /// Adds a subscriber of a shard that has a local replica. The first subscriber starts the feed.
    pub fn enter(
        self: &Arc<Feeds>,
        node: &Arc<Node>,
        shard: ShardId,
        namespace: &str,
        subscriber: Subscriber,
    ) -> Result<Membership, Failure> {
        // The lock is held until the subscriber is added, because a feed without subscribers ends.
        let mut feeds = self.0.lock();
        let existing = feeds.get(&shard).filter(|feed| !feed.has_ended());
        if let Some(feed) = existing {
            return feed.add(subscriber);
        }
        let feed = Arc::new(Feed::default());
        let membership = feed.add(subscriber)?;
        feeds.insert(shard, feed.clone());
        let (feeds, namespace) = (self.clone(), namespace.to_string());
        let replica = StoredReplica {
            node: node.clone(),
            shard,
        };
        tokio::spawn(async move {
            let reporter = Reporter {
                copy: &replica,
                namespace: &namespace,
                feed: &feed,
            };
            let result = tokio::select! {
                result = follow_log(&replica, &feeds, &feed) => result,
                result = reporter.run() => result,
            };
            if let Err(failure) = result {
                feed.end(failure);
                remove(&mut feeds.0.lock(), shard, &feed);
            }
        });
        Ok(membership)
    }

    /// Removes the feed if it is no longer needed, and returns whether it did.
    fn remove_if_unused(&self, shard: ShardId, feed: &Arc<Feed>) -> bool {
        let mut feeds = self.0.lock();
        let unused = feed.is_empty();
        if unused {
            remove(&mut feeds, shard, feed);
        }
        unused
    }

    /// Returns the local subscribers and the replica's log position.
    pub fn list(&self, shard: ShardId) -> (Vec<Subscriber>, LogPosition) {
        let feed = self.0.lock().get(&shard).cloned();
        feed.map(|feed| feed.list()).unwrap_or_default()
    }
}

/// Removes the feed, unless a newer feed has replaced it.
fn remove(feeds: &mut HashMap<ShardId, Arc<Feed>>, shard: ShardId, feed: &Arc<Feed>) {
    let current = feeds.get(&shard);
    if current.is_some_and(|current| Arc::ptr_eq(current, feed)) {
        feeds.remove(&shard);
    }
}

/// Reads the log until the feed has no subscribers or the replica cannot be read.
async fn follow_log(
    replica: &StoredReplica,
    feeds: &Feeds,
    feed: &Arc<Feed>,
) -> Result<(), Failure> {
    let (node, shard) = (&replica.node, replica.shard);
    let mut views = node.host.follow(shard).await?;
    let mut at = None;
    while !feeds.remove_if_unused(shard, feed) {
        views.mark_unchanged();
        let offers = feed.offers();
        let advance = match at {
            None => replica.begin(&offers).await?,
            Some(at) => replica.advance(at, &offers).await?,
        };
        feed.set_freshness(freshness(node, shard).await?);
        let to = advance.to;
        if at != Some(to) {
            feed.advance(advance);
            if at.is_some_and(|at| at.epoch != to.epoch) {
                feed.on_new_primary();
            }
            at = Some(to);
        }
        sleep(READ_DELAY).await;
        if let Ok(Err(_)) = timeout(IDLE_POLL, views.changed()).await {
            let why = "this node no longer has a copy; try another node";
            return Err(Failure::no(Reason::Starting, why));
        }
    }
    Ok(())
}

/// Returns the replica's log position and the time at which the replica was last known to be up to date.
async fn freshness(node: &Node, shard: ShardId) -> Result<FreshUpTo, Failure> {
    let (reply, answer) = oneshot::channel();
    let level = ReadMode::Now(ReadLevel::Any);
    let responder = ReadResponder::Unary(reply);
    node.host.read(shard, Vec::new(), level, responder);
    let stopped = |_| Failure::no(Reason::Stopping, "this node is stopping; ask another");
    let answer = answer.await.map_err(stopped)??;
    let now = Instant::now();
    let age = answer.age.map(|age| Duration::from_micros(age.0));
    Ok(FreshUpTo {
        at: answer.token,
        fresh: age.and_then(|age| now.checked_sub(age)),
    })
}
