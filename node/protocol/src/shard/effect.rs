//! The contract between a replica and whoever drives it: inputs, effects, and what is given with each step.
//!
//! No effect waits for another. The driver keeps each kind of effect in order (persists among persists of a shard,
//! messages per peer) and does nothing else: what must follow a disk write, the replica emits on `Persisted`.

use super::message::{Message, Reconciliation};
use super::subscriber_call::{SubscriberReply, SubscriberRequest};
use crate::assignment::Assignment;
use crate::computed::Functions;
use crate::consent::Consent;
use crate::object::Object;
use crate::outcome::Outcome;
use crate::policy::{ConflictPolicy, DedupRetention, LogRetention, ReplicationFormat};
use crate::request::Request;
use crate::store::{Batch, StoreError, Stored};
use crate::time::{Duration, Instant};
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::failure::Failure;
use understudy_proto::{
    ClientId, CopyId, Epoch, LogPosition, NodeId, RequestId, Revision, ShardId,
};

/// What the driver gives with every step.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The process's suspend-proof clock.
    pub now: Instant,
    /// The machine's wall clock in milliseconds since 1970; goes into records for people, decides nothing but the age of logs.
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

/// What the process knows of its leases beyond its shards: the one from the managers, and what beacons are to ask for.
pub trait Lease {
    /// Whether the lease from the managers holds.
    fn holds(&self, shard: ShardId, epoch: Epoch, now: Instant) -> bool;

    /// The lease that a beacon asks its witness for. `None`: the node makes no progress, or does not know the length yet, and
    /// neither sends beacons nor answers them.
    fn beacon(&self, now: Instant) -> Option<Duration> {
        let _ = now;
        None
    }

    /// The process acts as primary no more, whatever leases it has.
    fn retired(&self) -> bool {
        false
    }
}

/// How much the process may send, over all its shards, and how its links to other nodes progress.
pub trait Pace {
    /// Whether another chunk may go now.
    fn may_copy(&self, now: Instant) -> bool;
    /// About so many bytes of one went.
    fn copied(&self, bytes: u64, now: Instant);

    /// Whether the send queue to that node needs more data of this kind.
    fn has_room(&self, to: NodeId, bulk: Bulk) -> bool {
        let _ = (to, bulk);
        true
    }

    /// The records of the shard that still wait in the send queue to that node, if any.
    fn in_transit(&self, to: NodeId, shard: ShardId) -> Option<InTransit> {
        let _ = (to, shard);
        None
    }
}

/// What a primary sends to a copy that catches up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bulk {
    Records,
    Chunks,
}

/// Records that have not completely left this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InTransit {
    pub first: LogPosition,
    /// When the other node last confirmed that bytes have arrived.
    pub progress_at: Instant,
}

/// Without a bound.
#[derive(Clone, Copy, Debug)]
pub struct Unbounded;

impl Pace for Unbounded {
    fn may_copy(&self, _: Instant) -> bool {
        true
    }

    fn copied(&self, _: u64, _: Instant) {}
}

/// What the managers' tables say of clients, as far as this process knows them.
pub trait Clients {
    fn session(&self, client: ClientId) -> ClientSession;
    /// Of the tables by which it answers.
    fn revision(&self) -> Revision;
    /// How many outcomes the shard's namespace keeps, and how long.
    fn dedup_retention(&self, shard: ShardId) -> DedupRetention;
    /// What the shard's namespace wants done with what failovers cut off.
    fn conflict_policy(&self, shard: ShardId) -> ConflictPolicy {
        let _ = shard;
        ConflictPolicy::default()
    }
    /// What the shard's namespace wants sent to the copies.
    fn replication_format(&self, shard: ShardId) -> ReplicationFormat {
        let _ = shard;
        ReplicationFormat::default()
    }
    /// How much log the shard's namespace wants kept.
    fn log_retention(&self, shard: ShardId) -> LogRetention {
        let _ = shard;
        LogRetention::default()
    }
    /// Whether the shard is the only one of its in_sync namespace, so that updates may need the consent of subscribers.
    fn is_distribution(&self, shard: ShardId) -> bool {
        let _ = shard;
        false
    }
}

/// How a client's session stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientSession {
    Open,
    /// For good: its id can never be registered again.
    Ended,
    /// This process does not know it yet.
    Unknown,
}

/// Who waits for an answer: a number that the driver made and understands.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Caller(pub u64);

/// What a replica is given in one step.
#[derive(Clone, Debug)]
pub enum Input {
    /// The newest row of the naming table that the process has seen; older revisions are ignored.
    Assignment(Assignment),
    Write(Write),
    Message {
        from: NodeId,
        message: Message,
    },
    /// The batch of this number, and all before it, are durable.
    Persisted {
        number: u64,
    },
    Seal(Seal),
    /// The managers say that this copy may be deleted, as long as no newer row than this is known for the shard.
    Delete {
        revision: Revision,
    },
    /// At least every 20 ms.
    Tick,
    Read(Read),
    Scrub(ScrubPage),
    Subscriber(SubscriberCall),
}

/// A client's update, from its way in until it is answered.
#[derive(Clone, Debug)]
pub struct Write {
    pub caller: Caller,
    pub request: Request,
    /// It is answered when so many secondaries have it, or at the deadline.
    pub copies: u32,
    pub deadline: Instant,
    /// It takes effect when the subscribers that it concerns have accepted it. `None`: they are not asked.
    pub consent: Option<Consent>,
}

/// A read that waits, until the deadline, for the copy to be fresh enough.
#[derive(Clone, Debug)]
pub struct Read {
    pub caller: Caller,
    pub keys: Vec<Bytes>,
    pub freshness: Freshness,
    pub deadline: Instant,
}

/// The manager leader seals the copy for an epoch.
#[derive(Clone, Copy, Debug)]
pub struct Seal {
    pub caller: Caller,
    pub epoch: Epoch,
    /// The primary first holds new requests until that copy has everything, or answers that it does not get there in time.
    pub hand_over: Option<HandOver>,
    /// The longest lease that a beacon ever asked for: so long a copy waits after its process's start, as it does not know
    /// what an earlier one answered. `None`: the old primary's leases are over already, and nothing is waited for.
    pub grace: Option<Duration>,
}

/// At a primary: compare the objects after a key, a page of them, with those of all copies. At the deadline what did not answer
/// was not compared.
#[derive(Clone, Debug)]
pub struct ScrubPage {
    pub caller: Caller,
    pub after: Option<Bytes>,
    /// Of objects in the page, at least one.
    pub bytes_max: usize,
    pub deadline: Instant,
}

/// What a subscriber of a distribution, or who cancels an update, asks its primary.
#[derive(Clone, Debug)]
pub struct SubscriberCall {
    pub caller: Caller,
    pub asks: SubscriberRequest,
}

/// A clean change of primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HandOver {
    pub to: CopyId,
    pub give_up_at: Instant,
}

/// What the driver carries out.
#[derive(Clone, PartialEq, Debug)]
pub enum Effect {
    Persist(Batch),
    Send {
        to: NodeId,
        message: Message,
    },
    /// The answer to a `Write`.
    Reply {
        caller: Caller,
        answer: Result<WriteAnswer, Failure>,
    },
    /// The answer to a `Seal`; the promise is durable.
    Sealed {
        caller: Caller,
        answer: SealedCopy,
    },
    /// Something that only the managers can do. Repeated until the assignment shows that it was done.
    Ask(Ask),
    /// It no longer asks for that: what was asked and not answered yet is to be forgotten.
    Unask(Ask),
    /// The copy cannot go on: a read failed or its data contradict the log. The driver reports it.
    Broken(StoreError),
    /// The answer to a `Read`. `as_primary`: it holds because of the lease, which the driver looks at once more.
    Read {
        caller: Caller,
        answer: Result<ReadAnswer, Failure>,
        as_primary: bool,
    },
    /// in_sync: a record that was cut off and never acknowledged is gone from the log. The driver logs it.
    Dropped {
        pair: LogPosition,
        request: RequestId,
    },
    /// What a failover cut off was reconciled, and leaves a record: recorded again, a conflict, or discarded. For people.
    Reconciled(Reconciliation),
    /// At a copy: what was sent and what it came to here are not the same. For people.
    Differs {
        pair: LogPosition,
        what: Difference,
    },
    /// The answer to a `Scrub`. Copies that differ are rebuilt, whoever asked.
    Scrubbed {
        caller: Caller,
        answer: Result<ScrubbedPage, Failure>,
    },
    /// The answer to a `Subscriber`.
    SubscriberAnswered {
        caller: Caller,
        answer: Result<SubscriberReply, Failure>,
    },
}

/// How a copy differs from what its primary sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Difference {
    /// The operation came to another record here, or could not be read or run. Nothing of it was taken: the copy asks for whole
    /// records.
    NotTaken,
    /// The object under this key was another here: the primary's took its place.
    Mended(Bytes),
}

/// What a write came to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteAnswer {
    pub outcome: Outcome,
    pub pair: LogPosition,
    pub duplicate: bool,
    /// How many secondaries had it durable.
    pub copies_durable: u32,
    /// A record of the request was cut off by a failover and is a conflict that nobody resolved yet.
    pub conflict: bool,
    pub level: DurabilityLevel,
    /// It is in the log. Else a function said that nothing changes, in the state up to `pair`.
    pub recorded: bool,
}

/// Where a write is durable when it is answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DurabilityLevel {
    /// On the primary.
    #[default]
    Primary,
    /// On as many secondaries as were asked for, too.
    Copies,
    /// On every member of the in-sync set.
    InSync,
}

/// What a copy must have before it answers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Freshness {
    /// Everything that the caller's session saw: each of these positions lies in the copy's log. One for each epoch in which
    /// the session saw something since a read last found all of them on one branch.
    Session(Vec<LogPosition>),
    /// What was acknowledged so long ago, or earlier.
    Bounded(Duration),
}

/// Which read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadLevel {
    /// At the primary, under its lease.
    Primary,
    /// This copy as it is.
    Any,
}

/// What a read gave.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadAnswer {
    pub objects: Vec<Option<Object>>,
    /// What the copy had reached.
    pub token: LogPosition,
    /// How old the copy was at most: everything acknowledged so long before is in it. `None`: it does not know.
    pub age: Option<Duration>,
}

/// What comparing a page came to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScrubbedPage {
    /// The last key of the page: where the next one begins. `None`: it was the last page.
    pub next: Option<Bytes>,
    /// Objects of the primary in it, and their bytes.
    pub objects: u64,
    pub bytes: u64,
    /// All copies of the row but the primary's.
    pub copies: BTreeMap<CopyId, ScrubbedCopy>,
    /// Keys of which more copies have the same than have what the primary has, it included.
    pub primary_differs: Vec<Bytes>,
}

/// How a copy compares.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScrubbedCopy {
    Same,
    /// Objects that differ, and the first of their keys.
    Differs {
        objects: u64,
        keys: Vec<Bytes>,
    },
    /// It is not complete, or did not answer in time.
    NotCompared,
}

/// What a copy answers when it is sealed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SealedCopy {
    /// It promised the epoch; the end of its log, and whether it is complete.
    Promised {
        epoch: Epoch,
        position: LogPosition,
        complete: bool,
    },
    /// It promised a higher one before.
    Higher { epoch: Epoch },
    /// The hand-over came to nothing: its target did not get everything in time and the primary goes on, or the primary
    /// was sealed or replaced meanwhile.
    NotHandedOver,
    /// A beacon that it answered, or may have answered before its process's start, may still give a lease: it promised nothing.
    GraceNotOver,
}

/// What a replica asks of the managers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ask {
    /// The row names this process's node as primary, but for an earlier process start or below its promise, or the
    /// copy is broken.
    NewEpoch { epoch: Epoch },
    /// A joining copy has everything, and counts as a secondary: let it be one, if the row has that revision.
    Complete {
        epoch: Epoch,
        revision: Revision,
        copy: CopyId,
    },
    /// The log can no longer be kept for this secondary: mark it joining, if the row has that revision.
    TooFarBehind {
        epoch: Epoch,
        revision: Revision,
        copy: CopyId,
    },
    /// in_sync: the copy has everything that is committed, and its acknowledgements are demanded: let it be a member, if the row
    /// has that revision.
    AddInSync {
        epoch: Epoch,
        revision: Revision,
        copy: CopyId,
    },
    /// in_sync: the member acknowledges nothing: let it be one no more.
    DropInSync {
        epoch: Epoch,
        revision: Revision,
        copy: CopyId,
    },
    /// The copy answers beacons, and its answers are demanded: let it be a witness, if the row has that revision.
    AddWitness {
        epoch: Epoch,
        revision: Revision,
        copy: CopyId,
    },
    /// The witness answers no beacon, or is no secondary any more: let it be none, if the row has that revision. Of the last
    /// one only after the lease from the witnesses was given up.
    DropWitness {
        epoch: Epoch,
        revision: Revision,
        copy: CopyId,
    },
    /// Copies that agree with each other have other objects than the primary: let one of them be primary.
    HandOver { epoch: Epoch, to: CopyId },
}

/// What a replica tells of itself, for heartbeats, status pages and checks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    pub promise: Epoch,
    pub position: LogPosition,
    pub durable: LogPosition,
    pub checksum: u64,
    pub orphans: u64,
    /// A person can choose it as primary: it has whole contents and can go on with them. A damaged copy is better than none.
    pub complete: bool,
    /// The newest epoch in which it was found on its primary's branch, with all that was cut off in its orphan log; at the
    /// primary its own.
    pub followed: Epoch,
    /// The epoch in which it serves as primary.
    pub serving: Option<Epoch>,
    /// Up to here its objects hold the log, durably: in_sync the commit point as it was learned, lazy the whole log.
    pub applied: LogPosition,
    /// in_sync: up to here everything is committed, as far as this copy knows; its own disk may still lack the objects. Lazy: as
    /// `applied`.
    pub committed: LogPosition,
}
