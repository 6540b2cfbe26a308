//! `Objects.Watch`: streams the changes of keys with a prefix, over all shards that can have such keys, starting at a
//! log position per shard.
//!
//! A watch is one task, which groups the shards by the nodes of their primaries. It reads the local logs itself (see
//! `local`). Each other node *relays* its shards on one stream (see `remote`): it runs a watch that lists these shards,
//! and reads only its own logs. All groups send into one `Output`, which knows the position of each shard. If a primary
//! changes, the watch forms new groups, and resumes from these positions. If records are no longer kept, the watch
//! reports an explicit gap and continues.
//!
//! Every write that begins after the response's headers is delivered, or covered by a gap. The headers wait until each
//! shard has its start position. A shard that takes longer than `START_WAIT` begins with a gap.
//!
//! A watch waits for a shard that has no primary. But it ends if this node may be cut off from a primary, because the
//! client cannot tell that from a quiet shard, and another node could serve it.

mod change;
mod local;
mod output;
mod remote;

use super::range;
use super::shard_list::{self, Group, Shard};
use crate::client_queue::ClientQueue;
use crate::data_node::node::{Node, check_shard_count, has_grown};
use crate::shard::Traffic;
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use output::Output;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::metadata::MetadataMap;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::shard_of_key::shard_of_prefix;
use understudy_proto::v1;
use understudy_protocol::tables::Namespace;
use understudy_runtime::channels::DedicatedChannels;
use understudy_runtime::memory::pool::{Borrower, Use};
use understudy_wire as wire;

pub type WatchOut = Pin<Box<dyn futures::Stream<Item = Result<v1::WatchResponse, Status>> + Send>>;

/// The delay before a failed read of a shard is retried, for example while the shard has no primary.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest wait for the start positions. It is half of the Rust client's default timeout for an attempt.
const START_WAIT: Duration = Duration::from_millis(500);
/// The time for which a watch retries a primary that the tables show as running, beyond the time in which the managers
/// notice a failure. It covers an election of the managers and the failover.
const UNREADABLE_MARGIN: Duration = Duration::from_secs(4);
/// The metadata key of a failure that means that the watch's node has outdated tables.
const OUTDATED_KEY: &str = "outdated";
/// The interval between progress messages. Each interval counts as one `Traffic::WatchSecond`.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// The shortest life of the groups, so that streams deliver changes even while many primaries move.
const REGROUP_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// The interval at which the groups are checked if no primary changes. They also depend on the feature level.
const REGROUP_INTERVAL_MAX: Duration = Duration::from_secs(10);

struct Watch {
    node: Arc<Node>,
    namespace: Arc<Namespace>,
    prefix: Bytes,
    /// The shards that the watch relays to another node. `None` for a client's watch.
    relayed: Option<Vec<Shard>>,
    /// A larger change ends a relayed stream.
    change_bytes_max: usize,
    out: Output,
    /// The watch's connections to other nodes.
    connections: DedicatedChannels,
}

pub(super) async fn start(
    node: Arc<Node>,
    memory: Borrower,
    headers: &MetadataMap,
    mut request: v1::WatchRequest,
) -> Result<WatchOut, Failure> {
    wire::check_prefix("prefix", &request.prefix)?;
    let namespace = node.namespace(&request.namespace)?;
    check_shard_count(&namespace, request.shard_count)?;
    let relayed = shard_list::parse(headers, &namespace)?;
    // A client's watch starts anyway, and ends a moment later. So a client that has no better node outlasts the outage.
    if relayed.is_some() {
        check_leases(&node)?;
    }
    let shards = match &relayed {
        Some(shards) => shards.clone(),
        None => range::shards(&namespace, b"", None)?,
    };
    // A shard that cannot have the prefix is never read. It keeps a constant position, because clients wait for a position of
    // every shard.
    let only = shard_of_prefix(&request.prefix, namespace.shards).filter(|_| relayed.is_none());
    // A watch that began before a growth has missed the first changes of the shards that it does not list.
    let first_epoch = namespace.earlier.last().map_or(0, |it| it.next_epoch.0);
    let is_from_before =
        relayed.is_none() && request.after.values().any(|it| it.epoch < first_epoch);
    let starts = shards.iter().map(|(index, _)| {
        let unread = only.is_some_and(|only| only != *index);
        let after = request.after.remove(index);
        (*index, after.or(unread.then(v1::Pair::default)))
    });
    let (queue, stream) = ClientQueue::open(memory);
    let watch = Arc::new(Watch {
        out: Output::new(queue, starts, relayed.is_some()),
        change_bytes_max: remote::change_bytes_max(headers),
        connections: node.channels.dedicated(),
        prefix: request.prefix,
        node,
        namespace,
        relayed,
    });
    if is_from_before {
        watch.out.start_with_gaps();
    }
    tokio::spawn(watch.clone().run(request.shard_count == 0));
    // The node that the client has called decides whether a relayed shard starts too late.
    if watch.relayed.is_none() {
        watch.out.wait_for_starts(START_WAIT).await;
    }
    Ok(stream)
}

impl Watch {
    /// Returns the time after which a shard that cannot be read ends the watch. An ordinary failover is shorter.
    fn unreadable_max(&self) -> Duration {
        let directory = self.node.directory.read();
        let settings = directory.settings();
        let noticed_after = settings.down_after().max(settings.lease_longest);
        Duration::from_millis(noticed_after.as_millis()) + UNREADABLE_MARGIN
    }

    /// `has_any_layout` is true if the client has not named the number of shards, and so may not be able to resume after a growth.
    async fn run(self: Arc<Watch>, has_any_layout: bool) {
        let failure = tokio::select! {
            Err(failure) = self.follow() => failure,
            Err(failure) = self.report_progress() => failure,
            () = self.out.queue.closed() => return,
        };
        if has_any_layout && self.relayed.is_none() && self.grown().is_some() {
            let shards = range::shards(&self.namespace, &self.prefix, None).unwrap_or_default();
            let indexes = shards.into_iter().map(|(index, _)| index);
            self.out.send_last_gaps(indexes).await;
        }
        drop(self.out.queue.send(Err(failure.into())).await);
    }

    /// Returns the namespace if it has grown since the watch began.
    fn grown(&self) -> Option<Arc<Namespace>> {
        let current = self.node.namespace(&self.namespace.name).ok();
        current.filter(|it| it.earlier.iter().any(|it| it.id == self.namespace.id))
    }

    /// Reports the positions to a client regularly, until the node has lost its leases.
    async fn report_progress(&self) -> Result<(), Failure> {
        loop {
            sleep(PROGRESS_EVERY).await;
            check_leases(&self.node)?;
            if self.relayed.is_none() {
                let usage = &self.node.counts.usage;
                usage.count_traffic(self.namespace.id, Traffic::WatchSecond);
                self.out.send_heartbeat().await;
            }
        }
    }

    /// Follows all shards until the watch fails.
    async fn follow(&self) -> Result<(), Failure> {
        let began = Instant::now();
        loop {
            // The client learns its position in a shard before any change of that shard.
            self.out.send_positions().await;
            let groups = self.groups()?;
            let readers = groups.iter().map(|group| match group.primary {
                None => local::follow(self, &group.shards).boxed(),
                Some(primary) => remote::follow(self, primary, &group.shards).boxed(),
            });
            let mut readers = FuturesUnordered::from_iter(readers);
            // A new watch regroups sooner, because a new namespace may get its primaries within `START_WAIT`.
            let life_min = REGROUP_INTERVAL_MIN.min(began.elapsed());
            tokio::select! {
                Some(failure) = readers.next() => return Err(failure),
                outdated = self.until_outdated(&groups, life_min) => outdated?,
            }
        }
    }

    /// Returns once the shards have to be grouped differently, and the readers of `groups` may be dropped.
    async fn until_outdated(&self, groups: &[Group], life_min: Duration) -> Result<(), Failure> {
        let mut changes = self.node.directory.read().route_changes();
        sleep(life_min).await;
        while self.groups()? == groups {
            let _ = timeout(REGROUP_INTERVAL_MAX, changes.changed()).await;
        }
        // A reader keeps the turn while its large batch is queued. Without that reader, the pool would not count the
        // batch.
        self.out.queue.turn(Use::Reading).await;
        Ok(())
    }

    /// Fails if the namespace has grown, or was deleted, even if a new namespace has the same name.
    fn groups(&self) -> Result<Vec<Group>, Failure> {
        let name = &self.namespace.name;
        let current = self.node.namespace(name)?;
        if let Some(grown) = self.grown() {
            return Err(has_grown(&grown, Reason::Starting, "resume the watch"));
        }
        if current.first_shard != self.namespace.first_shard {
            let why = format!(
                "the namespace '{name}' was deleted, and another one has its name now; start a new watch"
            );
            return Err(Failure::no(Reason::NamespaceUnknown, why));
        }
        Ok(match &self.relayed {
            Some(shards) => vec![Group::local(shards.clone())],
            None => {
                let shards = range::shards(&self.namespace, &self.prefix, None)?;
                shard_list::by_primary(&self.node, &shards)
            }
        })
    }
}

/// Fails if other nodes may have replaced this node's primaries without its knowledge.
fn check_leases(node: &Node) -> Result<(), Failure> {
    let why = "this node is cut off from the other servers; continue the watch at another node";
    match node.lacks_leases.load(Relaxed) {
        true => Err(Failure::no(Reason::NoLease, why)),
        false => Ok(()),
    }
}

/// Returns whether a shard cannot resume from its position, because the log was trimmed or has forked.
fn is_gap(failure: &Failure) -> bool {
    matches!(failure.reason, Reason::Compacted | Reason::Forked)
}

/// Returns the failure of a read whose client is gone. The watch ends before it would retry the read.
fn client_gone() -> Failure {
    Failure::no(Reason::Stopping, "the watch has ended")
}
