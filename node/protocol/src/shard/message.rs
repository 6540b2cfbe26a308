//! The messages between the replicas of a shard. Every message carries the sender's epoch, and a receiver that has
//! promised a higher epoch rejects it.
//!
//! A *stream* is one subscription of a follower to its primary. The follower picks a new stream number for each
//! subscription. Messages may be lost, duplicated and reordered, so the receiver can recognise stale ones, and a
//! replica that waits for a response retries.

use crate::dedup::DedupEntry;
use crate::object::Object;
use crate::record::conflict::ConflictReason;
use crate::record::replication_format::SentRecord;
use crate::store::{Orphan, SnapshotProgress};
use crate::time::{Duration, Instant};
use crate::transaction::TransactionMessage;
use bytes::Bytes;
use understudy_proto::{Epoch, LogPosition, ReplicaId, RequestId, Revision};

/// A message about one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message {
    Subscribe(Box<Subscribe>),
    Branch(Branch),
    Records(Records),
    Ack(Ack),
    CopyChunk(Box<CopyChunk>),
    Pulse(Pulse),
    Reject(Reject),
    Submit(Submit),
    Submitted(Submitted),
    Delta(Box<DeltaChunk>),
    Scrub(Scrub),
    Scrubbed(Scrubbed),
    /// From the primary of another shard. It has no epoch of the receiving shard.
    Transaction(Box<TransactionMessage>),
}

impl Message {
    /// Whether the message is sent once per heartbeat interval even when the shard is idle.
    pub fn is_periodic(&self) -> bool {
        matches!(self, Message::Pulse(_) | Message::Ack(_))
    }

    /// Whether the message may be delayed briefly, because no request waits for it: a pulse, the response to one, or
    /// records that the follower may buffer.
    pub fn may_wait(&self) -> bool {
        match self {
            Message::Pulse(_) => true,
            Message::Ack(ack) => ack.beacon.is_some(),
            Message::Records(records) => records.may_wait,
            _ => false,
        }
    }
}

/// A follower's request to its primary for everything after the follower's position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Subscribe {
    pub epoch: Epoch,
    pub stream: u64,
    pub copy: ReplicaId,
    /// The end of the follower's log, or of its staged log during a snapshot or a delta.
    pub position: LogPosition,
    /// The running checksum at `position`.
    pub checksum: u64,
    pub epoch_starts: Vec<LogPosition>,
    /// The flow control credit: the maximum number of unacknowledged bytes.
    pub credit: u64,
    /// The progress of the snapshot or delta that the follower is staging, from which the primary must continue.
    pub copying: Option<SnapshotProgress>,
    /// The position after which the follower's log begins, or its staged log during a transfer.
    pub base: LogPosition,
    /// The position from which the follower accepts a delta, or is already receiving one. Its objects reflect the log
    /// up to this position. `None` if it accepts no delta.
    pub delta_since: Option<LogPosition>,
    /// Whether the follower needs each record exactly as it was logged, because it could not reproduce a record from
    /// another replication format.
    pub whole: bool,
    /// Whether the follower understands [`Pulse::held_back_after`]. Older releases do not.
    pub knows_flow_control: bool,
}

/// A primary's response to `Subscribe`: where the two logs diverge, and what the follower must do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Branch {
    pub epoch: Epoch,
    pub stream: u64,
    /// The divergence point: the last position that both logs contain.
    pub cut: LogPosition,
    pub mode: BranchMode,
}

/// How a follower must catch up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BranchMode {
    /// The primary streams records from the follower's position.
    Records,
    /// The follower must undo its records after the divergence point, and then resubscribe.
    Undo,
    /// The primary's log no longer reaches back to the divergence point, so the follower must start a snapshot.
    Rebuild,
}

/// Consecutive records, from a primary to a follower.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Records {
    pub epoch: Epoch,
    pub stream: u64,
    pub records: Vec<SentRecord>,
    /// The commit point of an `in_sync` shard, or (0, 0) for a `lazy` shard.
    pub commit: LogPosition,
    /// Whether the follower may buffer the records briefly and write them together, because no write is waiting for it.
    pub may_wait: bool,
    /// Whether the follower is catching up, so that live records of other shards have priority. Only the sender uses
    /// this field. It is not on the wire.
    pub catches_up: bool,
}

/// A follower's acknowledgement that its log is durable up to `position`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ack {
    pub epoch: Epoch,
    pub stream: u64,
    pub copy: ReplicaId,
    pub position: LogPosition,
    /// The send time on the follower's clock. The primary echoes it, so that the follower can bound its staleness.
    pub sent: Instant,
    /// The response to the newest beacon, if this acknowledgement carries one.
    pub beacon: Option<BeaconResponse>,
    /// The revision of the follower's assignment. `None` if the message acknowledges no records, or comes from an older
    /// release.
    pub revision: Option<Revision>,
    /// Whether the follower's disk is nearly full. Set only together with `beacon`.
    pub low_space: bool,
}

/// The stream number of an `Ack` that only responds to a beacon, and acknowledges no records.
pub const NO_STREAM: u64 = 0;

/// A primary's lease request to its witnesses, sent as part of a pulse.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Beacon {
    /// The send time on the primary's clock, which the response echoes.
    pub sent: Instant,
    /// The requested lease duration, counted from `sent`.
    pub lease: Duration,
    /// Whether the primary has a lease of either kind, and can accept writes. If not, its witnesses stop renewing the
    /// lease soon after the managers try to seal them.
    pub leased: bool,
}

/// A witness's response to a beacon. It echoes the request, so that the primary need not store it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BeaconResponse {
    pub sent: Instant,
    pub lease: Duration,
}

/// A chunk of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CopyChunk {
    pub epoch: Epoch,
    pub stream: u64,
    /// The progress from which this chunk continues. The follower accepts the chunk only if this equals its own
    /// progress.
    pub starts_at: SnapshotProgress,
    /// The progress after this chunk.
    pub ends_at: SnapshotProgress,
    /// A position that was durable at the primary before it read the chunk. `checksum` and `epoch_starts` describe the
    /// log at this position.
    pub from: LogPosition,
    pub checksum: u64,
    pub epoch_starts: Vec<LogPosition>,
    /// An upper bound on the log position of the chunk's data.
    pub at: LogPosition,
    pub objects: Vec<(Bytes, Object)>,
    pub dedup: Vec<(RequestId, DedupEntry)>,
}

/// A chunk of a delta: the latest state of the objects and dedup entries that changed after the follower's position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeltaChunk {
    pub epoch: Epoch,
    pub stream: u64,
    /// See [`CopyChunk`].
    pub starts_at: SnapshotProgress,
    pub ends_at: SnapshotProgress,
    /// The `delta_since` of the subscription.
    pub since: LogPosition,
    /// The delta covers all writes after `since`, up to this position. `checksum` and `epoch_starts` describe the log
    /// at this position.
    pub upto: LogPosition,
    pub checksum: u64,
    pub epoch_starts: Vec<LogPosition>,
    /// An upper bound on the log position of the chunk's data.
    pub at: LogPosition,
    /// The objects in key order. `None` means deleted.
    pub objects: Vec<(Bytes, Option<Object>)>,
    /// The dedup entries in id order. `None` means expired.
    pub dedup: Vec<(RequestId, Option<DedupEntry>)>,
}

/// The replication heartbeat, which a primary sends to every follower once per heartbeat interval.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pulse {
    pub epoch: Epoch,
    /// The durable end of the primary's log.
    pub position: LogPosition,
    /// The position up to which the primary has trimmed its log. Followers trim theirs up to the same position.
    pub base: LogPosition,
    /// Set only if the primary holds its lease and has received an acknowledgement from the follower.
    pub echo: Option<Echo>,
    /// The commit point, as in [`Records`].
    pub commit: LogPosition,
    /// The stream on which the primary sends to this follower, or 0 if there is none.
    pub stream: u64,
    /// The lease request. A stalled node sends none.
    pub beacon: Option<Beacon>,
    /// The last record sent on the stream, if flow control holds back further records until the follower acknowledges.
    pub held_back_after: Option<LogPosition>,
}

/// Identifies the follower's newest acknowledgement that the primary had received before it sent the pulse.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Echo {
    /// The follower's stream number, which identifies the process that sent the acknowledgement.
    pub stream: u64,
    /// The send time on that process's clock.
    pub sent: Instant,
}

/// The response to a message of an old epoch. `epoch` is the newer epoch that the receiver has promised.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reject {
    pub epoch: Epoch,
}

/// A follower's request to its primary to reconcile orphans (records that a failover left behind), in position order.
/// An empty request polls how far the earlier outcomes are durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Submit {
    pub epoch: Epoch,
    /// The follower's newest stream. The response echoes it, so that a late response to an earlier process or role is
    /// ignored.
    pub stream: u64,
    pub copy: ReplicaId,
    pub orphans: Vec<Orphan>,
}

/// A primary's response to `Submit`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Submitted {
    pub epoch: Epoch,
    pub stream: u64,
    /// The result for each submitted orphan, in the same order.
    pub reconciled: Vec<Reconciliation>,
    /// The position up to which the log is durable on the primary and on every secondary.
    pub durable_on_all: LogPosition,
}

/// The result of reconciling one orphan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reconciliation {
    /// The orphan's log position.
    pub pair: LogPosition,
    pub kind: ReconciliationKind,
    /// The position of the record that now has the request's outcome. For an orphan that was already submitted on this
    /// stream, it may be a later position.
    pub outcome_at: LogPosition,
}

/// How an orphan was reconciled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReconciliationKind {
    /// The primary's log already has the record, or an equivalent record of the same request.
    Stands,
    /// The record was logged again with its changes, or was merged.
    Applied,
    /// The request had failed, and its failed outcome was logged again.
    OutcomeOnly,
    Conflict(ConflictReason),
    /// The orphan was discarded by the policy, or because a retry has applied it. A record documents that.
    Discarded,
}

/// A primary's request to a follower to compare one page of keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scrub {
    pub epoch: Epoch,
    /// The follower's newest stream.
    pub stream: u64,
    /// The page's number, which the response echoes.
    pub number: u64,
    /// The page covers the keys after `after`, up to and including `last`. `None` means unbounded on that side.
    pub after: Option<Bytes>,
    pub last: Option<Bytes>,
    /// An upper bound on the log position of the page's data. The follower must reach it before it compares.
    pub at: LogPosition,
    /// The digest of the page. A follower with the same digest need not list its objects.
    pub digest: u64,
}

/// A follower's response to `Scrub`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scrubbed {
    pub epoch: Epoch,
    pub stream: u64,
    pub copy: ReplicaId,
    pub number: u64,
    /// An upper bound on the log position of the listed data.
    pub at: LogPosition,
    /// Whether the digests match. If so, `entries` is empty.
    pub same: bool,
    /// Whether the follower has more keys in the page than it lists.
    pub more: bool,
    /// The follower's objects in the page, in key order.
    pub entries: Vec<ScrubEntry>,
}

/// The summary of an object that replicas compare.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ScrubEntry {
    pub key: Bytes,
    /// The log position of the object's last write.
    pub pair: LogPosition,
    /// The xxh3 hash of the object's stored form.
    pub digest: u64,
}

impl Message {
    pub fn epoch(&self) -> Epoch {
        match self {
            Message::Subscribe(message) => message.epoch,
            Message::Branch(message) => message.epoch,
            Message::Records(message) => message.epoch,
            Message::Ack(message) => message.epoch,
            Message::CopyChunk(message) => message.epoch,
            Message::Pulse(message) => message.epoch,
            Message::Reject(message) => message.epoch,
            Message::Submit(message) => message.epoch,
            Message::Submitted(message) => message.epoch,
            Message::Delta(message) => message.epoch,
            Message::Scrub(message) => message.epoch,
            Message::Scrubbed(message) => message.epoch,
            Message::Transaction(message) => message.attempt.epoch,
        }
    }
}
