//! The contract between a replica and its *driver* (a data thread, the simulator or a test): the inputs, the effects,
//! and the context of each step.
//!
//! Effects do not depend on each other. The driver only preserves the order of a shard's batches, and of the messages
//! to each peer. If an effect must follow a disk write, the replica emits it after the input `Persisted`.
//!
//! The *assignment* is the shard's row in the managers' tables: its epoch, primary and followers. A *beacon* is a
//! primary's lease request to its *witnesses*, the replicas whose responses renew its lease.

mod context;

pub use context::{Bulk, ClientSession, Clients, Context, InTransit, Lease, Pace, Unbounded};

use super::message::{Message, Reconciliation};
use super::subscriber_call::{SubscriberReply, SubscriberRequest};
use crate::assignment::Assignment;
use crate::consent::Consent;
use crate::dedup::Fate;
use crate::object::Object;
use crate::outcome::Outcome;
use crate::request::Request;
use crate::store::{Batch, StoreError};
use crate::time::{Duration, Instant};
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::failure::Failure;
use understudy_proto::{Epoch, LogPosition, NodeId, ReplicaId, RequestId, Revision, ShardId};

/// A handle with which the driver routes a response to its requester. The replica treats it as opaque.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Caller(pub u64);

/// The input of one step.
#[derive(Clone, Debug)]
pub enum Input {
    /// The newest assignment that the process has seen. Older revisions are ignored.
    Assignment(Box<Assignment>),
    Write(Write),
    Message {
        from: NodeId,
        message: Message,
    },
    /// All batches up to and including `number` are durable.
    Persisted {
        number: u64,
    },
    Seal(Seal),
    /// The managers allow deleting this replica, unless an assignment newer than `revision` lists it.
    Delete {
        revision: Revision,
    },
    /// A timer tick, which the driver sends at least every 20 ms.
    Tick,
    Read(Read),
    Scrub(ScrubPage),
    Subscriber(SubscriberCall),
    /// A read outside a step has found the replica's data corrupt.
    Corrupt(String),
}

/// A client's write, from its arrival until the response.
#[derive(Clone, Debug)]
pub struct Write {
    pub caller: Caller,
    pub request: Request,
    /// The number of secondaries that must have the record on disk before the response. The wait ends at the deadline.
    pub copies: u32,
    pub deadline: Instant,
    /// If set, the write takes effect only after the affected subscribers have accepted it.
    pub consent: Option<Consent>,
}

/// A read that waits until the replica is fresh enough, or until the deadline.
#[derive(Clone, Debug)]
pub struct Read {
    pub caller: Caller,
    pub keys: Vec<Bytes>,
    /// A read without keys precedes a scan of this range, or of the whole shard.
    pub range: Option<Box<ObjectRange>>,
    pub freshness: Freshness,
    pub deadline: Instant,
}

/// The keys that have the prefix and lie in `start..end`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ObjectRange {
    pub prefix: Bytes,
    pub start: Bytes,
    pub end: Option<Bytes>,
}

impl ObjectRange {
    pub fn contains(&self, key: &Bytes) -> bool {
        key.starts_with(&self.prefix)
            && *key >= self.start
            && self.end.as_ref().is_none_or(|end| key < end)
    }
}

/// A request of the managers' leader: the replica must promise to reject all epochs before `epoch`, as with a Raft
/// vote.
#[derive(Clone, Copy, Debug)]
pub struct Seal {
    pub caller: Caller,
    pub epoch: Epoch,
    /// If set, the primary first holds new writes until the target has the whole log. If that times out, the primary
    /// responds with `NotHandedOver`.
    pub hand_over: Option<HandOver>,
    /// The longest lease that any beacon has requested. A restarted replica waits this long before it can be sealed,
    /// because it does not know which leases it granted earlier. `None` if the old primary's leases have already ended,
    /// so that no wait is needed.
    pub grace: Option<Duration>,
}

/// A request to a primary to compare one page of objects, starting after the key `after`, across all replicas. A
/// replica that has not responded by the deadline is reported as not compared.
#[derive(Clone, Debug)]
pub struct ScrubPage {
    pub caller: Caller,
    pub after: Option<Bytes>,
    /// The size limit of the page. A page includes at least one object, however large.
    pub bytes_max: usize,
    /// Whether the operator has decided that the primary is right if as many replicas disagree as agree with it.
    pub primary_wins: bool,
    pub deadline: Instant,
}

/// A request to a distribution's primary, from a subscriber or from a caller that cancels an update.
#[derive(Clone, Debug)]
pub struct SubscriberCall {
    pub caller: Caller,
    pub request: SubscriberRequest,
}

/// A planned change of primary, in which the old primary steps down by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HandOver {
    pub to: ReplicaId,
    pub deadline: Instant,
}

/// An action that the driver must carry out.
#[derive(Clone, PartialEq, Debug)]
pub enum Effect {
    Persist(Batch),
    Send {
        to: NodeId,
        message: Message,
    },
    /// Sends a message to the primary of another shard, as far as the process knows it. That may be a replica of the
    /// same process.
    SendToShard {
        shard: ShardId,
        message: Message,
    },
    /// The response to a `Write`.
    Reply {
        caller: Caller,
        response: Result<WriteResponse, Failure>,
    },
    /// The response to a `Seal`. A promise is durable by the time this effect is emitted.
    Sealed {
        caller: Caller,
        response: SealedReplica,
    },
    /// A request to the managers to change the assignment. The replica repeats it until the assignment shows the
    /// change.
    Request(AssignmentRequest),
    /// Withdraws an assignment request. The driver must discard it if it is still pending.
    Withdraw(AssignmentRequest),
    /// The replica has failed: a read failed, or its data contradict its log. The driver reports the failure.
    Broken(StoreError),
    /// The response to a `Read`. If `as_primary` is set, the response relies on the lease, which the driver must check
    /// again.
    Read {
        caller: Caller,
        response: Result<ShardReadResponse, Failure>,
        as_primary: bool,
    },
    /// The primary has logged the deletion of this many objects whose time to live was over.
    Expired(usize),
    /// The replica will soon read these objects. The driver may load them into the store's cache.
    Prefetch(Vec<Bytes>),
    /// An `in_sync` replica has removed an uncommitted record that a failover left behind. No client had an
    /// acknowledgement for it. The driver logs this.
    Dropped {
        pair: LogPosition,
        request: RequestId,
    },
    /// The primary has reconciled an orphan with a new record: reapplied, a conflict, or discarded. This effect only
    /// informs the operator.
    Reconciled(Reconciliation),
    /// A follower's result for a record differs from the primary's. This effect only informs the operator.
    Differs {
        pair: LogPosition,
        difference: Difference,
    },
    /// The response to a `Scrub`. Replicas that differ are rebuilt, regardless of who requested the scrub.
    Scrubbed {
        caller: Caller,
        response: Result<ScrubbedPage, Failure>,
    },
    /// The response to a `Subscriber` input.
    SubscriberResponse {
        caller: Caller,
        response: Result<SubscriberReply, Failure>,
    },
}

// Inputs and effects are moved several times in each step, so their rare, large variants are boxed.
const _: () = assert!(size_of::<Input>() <= 192 && size_of::<Effect>() <= 192);

/// How a follower's result differs from the primary's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Difference {
    /// Rerunning the operation produced a different record, or the operation could not be decoded or run. The follower
    /// applied nothing, and requests full records from now on.
    Rejected,
    /// The local object under this key differed, and was replaced by the primary's object.
    Repaired(Bytes),
}

/// The result of a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteResponse {
    pub outcome: Outcome,
    /// The log position of the write's record.
    pub pair: LogPosition,
    /// Whether the request had already run, so that this is its first outcome again.
    pub duplicate: bool,
    /// The number of secondaries that had the record on disk.
    pub copies_durable: u32,
    /// Whether the outcome is in effect. Never `Unknown`, which is an error.
    pub fate: Fate,
    pub level: DurabilityLevel,
    /// Whether the write was logged. If not, it called a function that changed nothing in the state up to `pair`.
    pub recorded: bool,
}

/// The replicas on which a write is durable at the time of the response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DurabilityLevel {
    /// On the primary.
    #[default]
    Primary,
    /// On the primary and on the requested number of secondaries.
    Copies,
    /// On every member of the in-sync set.
    InSync,
}

/// The condition that a replica must meet before it serves a read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Freshness {
    /// The replica's log must contain all these positions, which the caller's session has seen. There is one position
    /// per epoch that the session has seen since a read last found all its positions on one branch.
    Session(Vec<LogPosition>),
    /// The replica must have every write that was acknowledged at least this long ago.
    Bounded(Duration),
    /// A read at the primary, which first deletes those of the objects whose time to live is over. A driver uses this
    /// when [`Replica::has_due_object`](super::Replica::has_due_object) holds for the result of a `Primary` read,
    /// or if [`Replica::must_defer_read`](super::Replica::must_defer_read) holds for its keys.
    Unexpired,
    /// A read at the primary, once its log is visible up to this position. The primary turns `Unexpired` into this.
    PrimaryAt(LogPosition),
}

/// The consistency level of a read that does not wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadLevel {
    /// A read at the primary, under its lease.
    Primary,
    /// A read of this replica's current state, however stale.
    Any,
}

/// The result of a read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardReadResponse {
    pub objects: Vec<Option<Object>>,
    /// The log position of the state that was read.
    pub token: LogPosition,
    /// An upper bound on staleness: the result includes every write acknowledged at least this long ago. `None` if
    /// unknown.
    pub age: Option<Duration>,
}

/// The result of comparing one page.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScrubbedPage {
    /// The last key of the page, after which the next page begins. `None` for the last page.
    pub next: Option<Bytes>,
    /// The number of the primary's objects in the page. `bytes` is their total size.
    pub objects: u64,
    pub bytes: u64,
    /// The result for each follower in the assignment.
    pub copies: BTreeMap<ReplicaId, ScrubbedReplica>,
    /// Keys on which the other replicas outvote the primary and the replicas that agree with it.
    pub primary_differs: Vec<Bytes>,
}

/// The result of comparing one replica with the primary.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScrubbedReplica {
    Same,
    /// The number of objects that differ, and the first few of their keys.
    Differs {
        objects: u64,
        keys: Vec<Bytes>,
    },
    /// The replica is incomplete, or did not respond in time.
    NotCompared,
}

/// A replica's response to a seal request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SealedReplica {
    /// The replica has promised the epoch. `position` is the end of its log. `complete` says whether it may be
    /// promoted.
    Promised {
        epoch: Epoch,
        position: LogPosition,
        complete: bool,
    },
    /// The replica has already promised a higher epoch.
    Higher { epoch: Epoch },
    /// The hand-over failed. Either the target did not catch up in time and the primary keeps serving, or the primary
    /// was sealed or replaced meanwhile.
    NotHandedOver,
    /// The replica promised nothing, because a lease that it granted, or may have granted before a restart, may still
    /// be valid.
    GraceNotOver,
}

/// A request from a replica to the managers to change the shard's assignment. A request with a `revision` is a
/// compare-and-set: the managers apply it only if the assignment still has that revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AssignmentRequest {
    /// Requests a new epoch. The assignment names this node as primary, but it names an earlier process, or its epoch
    /// is below the replica's promise, or the replica has failed.
    NewEpoch { epoch: Epoch },
    /// Makes a joining replica a secondary. The replica has caught up, and the primary already treats it as a
    /// secondary.
    Complete {
        epoch: Epoch,
        revision: Revision,
        copy: ReplicaId,
    },
    /// Demotes a secondary to a joining replica, because the primary can no longer retain the log for it.
    TooFarBehind {
        epoch: Epoch,
        revision: Revision,
        copy: ReplicaId,
    },
    /// Adds a replica to the in-sync set. The replica has all committed records, and commits already require its
    /// acknowledgements.
    AddInSync {
        epoch: Epoch,
        revision: Revision,
        copy: ReplicaId,
    },
    /// Removes a replica that has stopped acknowledging from the in-sync set.
    DropInSync {
        epoch: Epoch,
        revision: Revision,
        copy: ReplicaId,
    },
    /// Makes a replica a witness. The replica responds to beacons, and the primary's lease already requires its
    /// responses.
    AddWitness {
        epoch: Epoch,
        revision: Revision,
        copy: ReplicaId,
    },
    /// Removes a witness that does not respond to beacons or is no longer a secondary. The primary relinquishes its
    /// witness lease before it requests this for the last witness.
    DropWitness {
        epoch: Epoch,
        revision: Revision,
        copy: ReplicaId,
    },
    /// Makes `to` the primary, because a scrub found that the other replicas outvote the current primary.
    HandOver { epoch: Epoch, to: ReplicaId },
}

/// A replica's status, for heartbeats, status pages and invariant checks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    pub promise: Epoch,
    pub position: LogPosition,
    pub durable: LogPosition,
    pub checksum: u64,
    pub orphans: u64,
    /// Whether the operator can choose this replica as primary: it has full contents and has not failed. A damaged
    /// replica counts, because it is better than none.
    pub complete: bool,
    /// The newest epoch in which this replica was on its primary's branch, with all diverged records moved to its
    /// orphan log. For a primary, this is its own epoch.
    pub followed: Epoch,
    /// The epoch in which this replica serves as primary, if it does.
    pub serving: Option<Epoch>,
    /// The position up to which the log is applied to the objects on disk: the durably known commit point for
    /// `in_sync`, and the end of the durable log for `lazy`.
    pub applied: LogPosition,
    /// For `in_sync`, the commit point as this replica knows it. Its objects on disk may lag behind. For `lazy`, the
    /// same as `applied`.
    pub committed: LogPosition,
}
