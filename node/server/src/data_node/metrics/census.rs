//! Counts the objects, or the conflicts, of the node's primaries by reading their keys in the background.
//!
//! A shard is counted again only after its log has grown. Shards take turns page by page, so a large shard does not delay
//! the small ones. A shard reports its last complete count, or an extrapolation until it has one.

use crate::data_node::node::Node;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use understudy_proto::{LogPosition, NamespaceId, Revision, ShardId};
use understudy_protocol::record::conflict::{CONFLICT_PREFIX, RESERVED_PREFIX};
use understudy_store::storage::{ObjectRange, Size, SizePass};

/// The time after which a background round starts no further page.
const ROUND: Duration = Duration::from_millis(20);
/// The pause after a round, as a multiple of its reading time: 1 % of one thread, or 10 % while some shard has not been
/// read at all, as after a failover.
const PAUSE_FACTOR: u32 = 99;
const PAUSE_FACTOR_UNREAD: u32 = 9;
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// One stalled read must not suspend the counting for long.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// The minimum time between two background passes over a shard.
const RECOUNT_AFTER: Duration = Duration::from_secs(60);
/// The time that a caller of `refresh` waits for current figures.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    Objects,
    Conflicts,
}

pub struct Census {
    subject: Subject,
    shards: Mutex<BTreeMap<ShardId, ShardCount>>,
    /// Held during a round, so that only one round changes `shards`.
    round: tokio::sync::Mutex<()>,
    latest: Mutex<Arc<NamespaceCounts>>,
}

pub type NamespaceCounts = BTreeMap<NamespaceId, NamespaceCount>;

#[derive(Clone, Debug, Default)]
struct ShardCount {
    /// The state of the shard at the start of the latest round.
    current: ShardState,
    /// The last complete pass, with the shard's state at its start.
    complete: Option<(ShardState, Size)>,
    /// The pass in progress, with the shard's state at its start.
    running: Option<(ShardState, SizePass)>,
    /// The time of the last attempt to read a page.
    read_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ShardState {
    applied: LogPosition,
    assignment: Revision,
    has_open_cut: bool,
}

/// The sum over a namespace's primaries on this node.
#[derive(Clone, Copy, Debug, Default)]
pub struct NamespaceCount {
    pub size: Size,
    /// The size of the largest shard.
    pub largest_bytes: u64,
    /// The number of shards in `size`.
    pub shards: u32,
    /// Whether a shard is extrapolated, or has changed since it was counted.
    pub is_estimate: bool,
}

impl Census {
    pub fn new(subject: Subject) -> Census {
        Census {
            subject,
            shards: Mutex::default(),
            latest: Mutex::default(),
            round: tokio::sync::Mutex::default(),
        }
    }

    pub(super) async fn run(&self, node: &Node) {
        loop {
            let took = self.run_round(node, ROUND, RECOUNT_AFTER).await;
            self.publish(node);
            let has_unread = self.shards.lock().values().any(|it| it.read_at.is_none());
            let pause = match has_unread {
                true => took * PAUSE_FACTOR_UNREAD,
                false => (took * PAUSE_FACTOR).max(PAUSE_MIN),
            };
            sleep(pause.min(PAUSE_MAX)).await;
        }
    }

    /// Counts the changed shards at once, as far as a short wait allows.
    pub async fn refresh(&self, node: &Node) {
        // A cancelled round loses only the page that it was reading.
        let round = self.run_round(node, REFRESH_TIMEOUT, Duration::ZERO);
        let _ = timeout(REFRESH_TIMEOUT, round).await;
        self.publish(node);
    }

    /// Returns the result of the last round.
    pub fn latest(&self) -> Arc<NamespaceCounts> {
        self.latest.lock().clone()
    }

    fn publish(&self, node: &Node) {
        let (shards, directory) = (self.shards.lock(), node.directory.read());
        let mut namespaces = NamespaceCounts::new();
        for (shard, count) in shards.iter() {
            // The primary may have moved during the round.
            let row = directory
                .shard(*shard)
                .filter(|row| row.primary == Some(node.me));
            if let (Some(row), Some(size)) = (row, count.size()) {
                let total = namespaces.entry(row.namespace).or_default();
                total.size += size;
                total.largest_bytes = total.largest_bytes.max(size.bytes);
                total.shards += 1;
                total.is_estimate |= !count.is_current();
            }
        }
        *self.latest.lock() = Arc::new(namespaces);
    }

    /// Reads pages of the shards that are due, for about `limit`. Returns the time spent reading.
    async fn run_round(&self, node: &Node, limit: Duration, recount_after: Duration) -> Duration {
        let _round = self.round.lock().await;
        self.update_shards(node).await;
        let (mut due, began) = (self.due_shards(recount_after), Instant::now());
        while began.elapsed() < limit
            && let Some(shard) = due.pop_front()
        {
            if self.read_page(node, shard).await {
                due.push_back(shard);
            }
        }
        began.elapsed()
    }

    /// Makes `shards` list exactly the local primaries, with their current states.
    async fn update_shards(&self, node: &Node) {
        let primaries = node.host.primaries().await;
        let (mut shards, directory) = (self.shards.lock(), node.directory.read());
        let mut previous = std::mem::take(&mut *shards);
        for primary in primaries {
            if let Some(row) = directory.shard(primary.shard) {
                let mut count = previous.remove(&primary.shard).unwrap_or_default();
                count.current = ShardState {
                    applied: primary.applied,
                    assignment: row.revision,
                    has_open_cut: !row.open_cuts.is_empty(),
                };
                shards.insert(primary.shard, count);
            }
        }
    }

    /// Returns the shards to read, starting with the one that has waited longest.
    fn due_shards(&self, recount_after: Duration) -> VecDeque<ShardId> {
        let shards = self.shards.lock();
        let due = shards
            .iter()
            .filter(|(_, count)| count.is_due(self.subject, recount_after));
        let mut due: Vec<_> = due.map(|(shard, count)| (count.read_at, *shard)).collect();
        due.sort_unstable();
        due.into_iter().map(|(_, shard)| shard).collect()
    }

    /// Advances the shard's pass by one page. Returns whether more pages follow.
    async fn read_page(&self, node: &Node, shard: ShardId) -> bool {
        let mut count = self.shards.lock()[&shard].clone();
        let (state, pass) = count
            .running
            .take()
            .unwrap_or((count.current, SizePass::default()));
        let range = self.subject.range();
        match node
            .read_replica(shard, move |database| database.measure(shard, &range, pass))
            .await
        {
            Ok(Ok(pass)) if pass.is_complete => count.complete = Some((state, pass.total)),
            Ok(Ok(pass)) => count.running = Some((state, pass)),
            // The scrub reports and repairs unreadable objects.
            error => tracing::debug!(%shard, ?error, "metrics: cannot count a shard's objects"),
        }
        count.read_at = Some(Instant::now());
        let has_more = count.running.is_some();
        self.shards.lock().insert(shard, count);
        has_more
    }
}

impl Subject {
    fn range(self) -> ObjectRange {
        let all = ObjectRange::default();
        match self {
            Subject::Objects => ObjectRange {
                end: Some(Bytes::from_static(RESERVED_PREFIX)),
                ..all
            },
            Subject::Conflicts => ObjectRange {
                prefix: Bytes::from_static(CONFLICT_PREFIX),
                ..all
            },
        }
    }
}

impl ShardCount {
    fn size(&self) -> Option<Size> {
        let extrapolated = self.running.as_ref().map(|(_, pass)| pass.total);
        self.complete.map(|(_, size)| size).or(extrapolated)
    }

    fn is_current(&self) -> bool {
        self.complete
            .is_some_and(|(state, _)| state.applied == self.current.applied)
    }

    fn is_due(&self, subject: Subject, recount_after: Duration) -> bool {
        let has_waited = self.read_at.is_none_or(|at| at.elapsed() >= recount_after);
        let is_urgent = subject == Subject::Conflicts && self.conflicts_may_change();
        !self.is_current() && (self.running.is_some() || has_waited || is_urgent)
    }

    /// Conflicts arise while a cut is open. A cut that opened and closed between two rounds has changed the assignment.
    fn conflicts_may_change(&self) -> bool {
        self.complete.is_some_and(|(state, size)| {
            size.objects > 0 || state.has_open_cut || state.assignment != self.current.assignment
        })
    }
}
