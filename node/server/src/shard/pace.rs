//! The rate limit for snapshots and the memory for replication, which all data threads of a node share, and each
//! thread's rate limit for expiry.

use crate::peers::Peers;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use understudy_proto::limits::SHARDS_PER_NAMESPACE_DEFAULT;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::expiry_pace::ExpiryPace;
use understudy_protocol::pace::SnapshotPace;
use understudy_protocol::shard::effect::{Bulk, InTransit, Pace};
use understudy_protocol::time::Instant;
use understudy_runtime::clock;
use understudy_runtime::memory::{Budget, THROTTLE};
use understudy_store::storage::Database;

/// The most that all primaries of a node cache of their logs, however much memory it has.
const CACHED_LOGS_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The rate at which all replicas of a node together copy into their children, if snapshots have no limit. Without it, each
/// replica would take a chunk on every tick.
const SPLIT_BYTES_PER_SECOND_DEFAULT: u64 = 32 * 1024 * 1024;

thread_local! {
    /// A limit for the whole node would let the shards of one data thread use the share of all threads.
    static EXPIRY_PACE: RefCell<ExpiryPace> = RefCell::default();
}

/// The node's budgets, across all its shards.
pub struct NodePace {
    snapshot_rate: Mutex<SnapshotPace>,
    /// The time of the next chunk of a copy into children. Unused time is not saved up, so the chunks never come in a burst.
    next_split: AtomicU64,
    split_bytes_per_second: u64,
    /// The approximate time of the last read or write, on any data thread.
    last_request: AtomicU64,
    peers: Arc<Peers>,
    database: Arc<Database>,
    /// The memory for all send queues. The cached records of all primaries and the writer's queue each get as much.
    queue_bytes: usize,
    /// The share of each send queue while their total exceeds `queue_bytes`. Otherwise `usize::MAX`.
    peer_bytes: AtomicUsize,
    /// The share of each primary.
    cached_log_bytes: AtomicU64,
}

impl NodePace {
    /// A rate of zero means unlimited.
    pub fn new(
        bytes_per_second: u64,
        budget: &Budget,
        peers: Arc<Peers>,
        database: Arc<Database>,
    ) -> NodePace {
        let copies = Mutex::new(SnapshotPace::new(bytes_per_second, clock::now()));
        NodePace {
            snapshot_rate: copies,
            next_split: AtomicU64::new(0),
            split_bytes_per_second: match bytes_per_second {
                0 => SPLIT_BYTES_PER_SECOND_DEFAULT,
                limit => limit,
            },
            last_request: AtomicU64::new(0),
            peers,
            database,
            queue_bytes: budget.queue_bytes(),
            peer_bytes: AtomicUsize::new(usize::MAX),
            cached_log_bytes: AtomicU64::new(u64::MAX),
        }
    }

    /// Records that a data thread has served requests, to which expiry yields.
    pub fn on_requests(&self, now: Instant) {
        self.last_request.store(now.0, Relaxed);
    }

    /// Divides the memory for cached records among this many primaries.
    pub fn set_primaries(&self, count: usize) {
        // The next namespace may fill its caches before the primaries are counted again.
        let count = count + SHARDS_PER_NAMESPACE_DEFAULT as usize;
        let share = self.queue_bytes.min(CACHED_LOGS_BYTES_MAX) / count;
        self.cached_log_bytes.store(share as u64, Relaxed);
    }

    /// Compares the send queues with their memory. This runs periodically, so that sending a record needs no further lock.
    pub fn check_send_queues(&self) {
        let (bytes, queues) = self.peers.total_unsent();
        let share = match bytes > self.queue_bytes {
            true => self.queue_bytes / queues,
            false => usize::MAX,
        };
        self.peer_bytes.store(share, Relaxed);
    }
}

impl Pace for NodePace {
    fn may_send_chunk(&self, now: Instant) -> bool {
        self.snapshot_rate.lock().try_send_chunk(now)
    }

    fn on_chunk_sent(&self, bytes: u64, now: Instant) {
        self.snapshot_rate.lock().spend(bytes, now);
    }

    fn may_split_chunk(&self, now: Instant) -> bool {
        now.0 >= self.next_split.load(Relaxed) && self.may_send_chunk(now)
    }

    fn on_chunk_split(&self, bytes: u64, now: Instant) {
        let micros = bytes * 1_000_000 / self.split_bytes_per_second;
        self.next_split.fetch_max(now.0, Relaxed);
        self.next_split.fetch_add(micros, Relaxed);
        self.on_chunk_sent(bytes, now);
    }

    fn book_expiries(&self, objects: usize, now: Instant) -> Instant {
        let last_request = Instant(self.last_request.load(Relaxed));
        EXPIRY_PACE.with_borrow_mut(|pace| pace.book(objects, now, last_request))
    }

    fn has_capacity(&self, to: NodeId, bulk: Bulk) -> bool {
        self.peers.has_capacity(to, bulk)
    }

    fn is_queue_full(&self, to: NodeId) -> bool {
        let share = self.peer_bytes.load(Relaxed);
        share != usize::MAX && self.peers.unsent_bytes(to) > share
    }

    /// The threshold is twice the one at which writes are refused, so a node keeps up with its peers before it accepts
    /// new writes.
    fn is_writer_full(&self) -> bool {
        self.database.queued_bytes() / 2 > self.queue_bytes as u64
    }

    fn cached_log_bytes(&self) -> u64 {
        match THROTTLE.is_on() {
            true => 0,
            false => self.cached_log_bytes.load(Relaxed),
        }
    }

    fn in_transit(&self, to: NodeId, shard: ShardId) -> Option<InTransit> {
        self.peers.in_transit(to, shard)
    }
}
