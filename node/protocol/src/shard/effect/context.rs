//! The context of a step: the clocks, the store, and the state of the process that all its shards share.
//!
//! The driver implements the traits. A replica borrows them for one step, and never keeps them.

use crate::computed::Functions;
use crate::policy::{
    CompactionRule, ConflictPolicy, DedupRetention, LogHold, LogRetention, ReplicationFormat,
};
use crate::store::Stored;
use crate::time::{ClusterTime, Duration, Instant};
use crate::transaction::Layout;
use understudy_proto::{ClientId, Epoch, LogPosition, NodeId, ReplicaId, Revision, ShardId};

/// The environment that the driver passes to every step.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The process's monotonic clock, which keeps counting while the machine is suspended.
    pub now: Instant,
    /// Wall-clock time in milliseconds since 1970, which a node corrects by the cluster time. Records store it. Only log
    /// retention and backups depend on it.
    pub wall_ms: u64,
    pub stored: &'a dyn Stored,
    pub lease: &'a dyn Lease,
    pub clients: &'a dyn Clients,
    pub pace: &'a dyn Pace,
    pub functions: &'a dyn Functions,
}

impl std::fmt::Debug for Context<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Context({:?})", self.now)
    }
}

/// The lease state of the process, shared by all its shards.
pub trait Lease {
    /// Whether the lease from the managers is valid for this shard and epoch.
    fn holds(&self, shard: ShardId, epoch: Epoch, now: Instant) -> bool;

    /// Returns the lease duration that beacons request. `None` if the node has stalled or does not know the duration
    /// yet. The node then neither sends beacons nor responds to them.
    fn beacon_lease(&self, now: Instant) -> Option<Duration> {
        let _ = now;
        None
    }

    /// Returns the time on the managers' clock, which arrives with their leases. `None` until a leader has sent it.
    fn cluster_time(&self, now: Instant) -> Option<ClusterTime> {
        let _ = now;
        None
    }

    /// Whether the process has stopped acting as primary for good, whatever leases it holds.
    fn is_retired(&self) -> bool {
        false
    }
}

/// Rate limits and send queue state of the process, shared by all its shards.
pub trait Pace {
    /// Whether the rate limit allows another chunk of a snapshot now.
    fn may_send_chunk(&self, now: Instant) -> bool;
    /// Charges a chunk of about `bytes` to the rate limit.
    fn on_chunk_sent(&self, bytes: u64, now: Instant);

    /// Whether the rate limits allow another chunk of a copy into a shard's children now.
    fn may_split_chunk(&self, now: Instant) -> bool {
        self.may_send_chunk(now)
    }

    /// Charges such a chunk to the rate limits.
    fn on_chunk_split(&self, bytes: u64, now: Instant) {
        self.on_chunk_sent(bytes, now);
    }

    /// Books the deletion of this many expired objects with the rate limit. Returns the time from which it may run.
    fn book_expiries(&self, objects: usize, now: Instant) -> Instant {
        let _ = objects;
        now
    }

    /// Whether the send queue to node `to` can take more data of this kind.
    fn has_capacity(&self, to: NodeId, bulk: Bulk) -> bool {
        let _ = (to, bulk);
        true
    }

    /// Whether the send queue to node `to` has used up its share of the node's memory. Each follower there then gets
    /// one small message per acknowledgement, so no stream stalls (I13).
    fn is_queue_full(&self, to: NodeId) -> bool {
        let _ = to;
        false
    }

    /// Whether the batches that wait for the disk have used up their share of the node's memory. Followers then neither
    /// append nor undo requests. This state ends without any help from them (I13).
    fn is_writer_full(&self) -> bool {
        false
    }

    /// Returns the bytes of durable records that one primary may cache. Any value is safe, because the store has them.
    fn cached_log_bytes(&self) -> u64 {
        u64::MAX
    }

    /// Returns the shard's records that are still in the send queue to node `to`, if any.
    fn in_transit(&self, to: NodeId, shard: ShardId) -> Option<InTransit> {
        let _ = (to, shard);
        None
    }
}

/// The kinds of bulk data that a primary sends to a replica that is catching up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bulk {
    Records,
    Chunks,
}

/// Records that have not completely left this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InTransit {
    pub first: LogPosition,
    /// The time of the other node's last receipt for any bytes.
    pub progress_at: Instant,
}

/// A `Pace` without any limit.
#[derive(Clone, Copy, Debug)]
pub struct Unbounded;

impl Pace for Unbounded {
    fn may_send_chunk(&self, _: Instant) -> bool {
        true
    }

    fn on_chunk_sent(&self, _: u64, _: Instant) {}
}

/// The process's view of the managers' tables: client sessions and namespace settings.
pub trait Clients {
    fn session(&self, client: ClientId) -> ClientSession;
    /// Whether the client's session is known to have been registered after this revision.
    fn is_registered_after(&self, client: ClientId, revision: Revision) -> bool {
        let _ = (client, revision);
        false
    }
    /// The revision of the tables behind this view.
    fn revision(&self) -> Revision;
    /// How many outcomes the shard's namespace keeps, and for how long.
    fn dedup_retention(&self, shard: ShardId) -> DedupRetention;
    /// The namespace's policy for orphans: records that a failover left on the old primary only.
    fn conflict_policy(&self, shard: ShardId) -> ConflictPolicy {
        let _ = shard;
        ConflictPolicy::default()
    }
    /// The form in which the namespace replicates its records.
    fn replication_format(&self, shard: ShardId) -> ReplicationFormat {
        let _ = shard;
        ReplicationFormat::default()
    }
    /// How much log the shard's namespace retains.
    fn log_retention(&self, shard: ShardId) -> LogRetention {
        let _ = shard;
        LogRetention::default()
    }
    /// The holds that apply to the shard's log.
    fn log_holds(&self, shard: ShardId) -> Vec<LogHold> {
        let _ = shard;
        Vec::new()
    }
    /// The rule by which the shard's log is compacted, if it has one.
    fn compaction_rule(&self, shard: ShardId) -> Option<CompactionRule> {
        let _ = shard;
        None
    }
    /// Whether a function's write of this key has a meaning that depends on its log position, such as the deletion of all older
    /// keys in a range. At another position it would affect other objects, so it is never reapplied.
    fn is_tied_to_position(&self, key: &[u8]) -> bool {
        let _ = key;
        false
    }
    /// Whether the namespace keeps objects whose time to live is over.
    fn is_expiry_paused(&self, shard: ShardId) -> bool {
        let _ = shard;
        false
    }
    /// Returns the shards of the shard's namespace. If the result is `None`, the shard takes part in no transaction across
    /// shards, and treats all keys as its own.
    fn layout(&self, shard: ShardId) -> Option<Layout> {
        let _ = shard;
        None
    }

    /// Whether the shard's namespace allows transactions across shards. Locks and recovery do not depend on this setting,
    /// which a node may learn late.
    fn has_transactions(&self, shard: ShardId) -> bool {
        let _ = shard;
        false
    }

    /// Whether the shard exists, and its row names this store as one that has the first contents from the parent.
    fn is_heir(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let _ = (shard, replica);
        false
    }

    /// Whether the shard is the only one of its in_sync namespace, so that updates may need the consent of subscribers.
    fn is_distribution(&self, shard: ShardId) -> bool {
        let _ = shard;
        false
    }
}

/// The state of a client's session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientSession {
    Open,
    /// The session has ended for good. Its client id can never be registered again.
    Ended,
    /// This process has not learned of the session yet.
    Unknown,
}
