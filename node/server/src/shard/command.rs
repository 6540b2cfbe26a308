//! The commands that a shard's thread accepts, and the types of their results.

use super::driver::Driver;
use super::responder::{ReadResponder, Responder};
use bytes::Bytes;
use tokio::sync::oneshot;
use understudy_proto::failure::Failure;
use understudy_proto::{LogPosition, NodeId, RequestId, ShardId};
use understudy_protocol::consent::Consent;
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::request::Request;
use understudy_protocol::shard::effect::ObjectRange;
use understudy_protocol::shard::effect::Report;
use understudy_protocol::shard::message::Message;
use understudy_protocol::shard::{Freshness, HeldLog, Lag, LogView, ReadLevel, TransactionReport};
use understudy_protocol::store::Generation;
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_store::storage::Report as StoreReport;

/// The state of a replica that readers of the log or of key ranges need.
#[derive(Clone, Debug)]
pub struct ShardView {
    pub log: LogView,
    pub report: Report,
    pub is_damaged: bool,
    /// The positions after which and up to which the log has orphans that are not undone yet.
    pub cut_off_tail: Option<(LogPosition, LogPosition)>,
    /// Whether the committed log may lack its part of a transaction across shards that was acknowledged.
    pub has_intents: bool,
    /// An upper bound on the staleness of the stored objects, if known.
    pub age: Option<CoreDuration>,
}

/// The freshness that a read requires, and whether it may wait for it.
#[derive(Clone, Debug)]
pub enum ReadMode {
    /// The read is served or refused at once.
    Now(ReadLevel),
    /// The read waits until the replica is fresh enough, at most until the given deadline. An `Unexpired` read waits only
    /// if it meets an object whose time to live is over, meets a transaction across shards, or has keys of other shards.
    Fresh(Freshness, Instant),
    /// Like `Fresh`, for a read without keys that precedes a scan of this range.
    BeforeScan(Freshness, Instant, Box<ObjectRange>),
}

impl ReadMode {
    /// Whether only the primary can serve the read.
    pub fn needs_primary(&self) -> bool {
        matches!(
            self,
            ReadMode::Now(ReadLevel::Primary)
                | ReadMode::Fresh(Freshness::Unexpired | Freshness::PrimaryAt(_), _)
        )
    }
}

/// The result of looking up a request id in a replica's dedup table.
#[derive(Debug)]
pub enum DedupLookup {
    Entry(Box<DedupEntry>),
    /// There is no entry, but an entry for the request may have existed and expired.
    Forgotten,
    /// There is no entry yet, but the shard is working on the request.
    InProgress,
    /// There is no entry, and none can have expired.
    Nothing,
}

/// A client's write on its way to the shard's primary.
#[derive(Debug)]
pub struct ClientWrite {
    pub request: Request,
    pub copies: u32,
    pub deadline: Instant,
    /// The consent that the write needs from subscribers, if any.
    pub consent: Option<Consent>,
    /// The writer's site, if writes are counted by site.
    pub site: Option<Box<str>>,
    /// Whether the write is large, and its client holds much memory. Such a write is the first to be refused.
    pub is_bulk: bool,
}

/// A request to a data thread. Only the commands that are frequent, or that the event loop inspects, have a variant.
pub(super) enum Command {
    Write {
        shard: ShardId,
        write: ClientWrite,
        /// The bytes that `Admission` counts while the write is queued.
        admitted_bytes: usize,
        responder: Responder,
    },
    Read {
        shard: ShardId,
        keys: Vec<Bytes>,
        mode: ReadMode,
        responder: ReadResponder,
    },
    /// The thread's share of one batch from a peer, such as the acknowledgements of one group commit, or of
    /// the messages from a local data thread.
    Messages {
        from: NodeId,
        messages: Vec<(ShardId, Message)>,
    },
    /// Reports that a read has found the replica's data corrupt.
    Corrupt {
        shard: ShardId,
        what: String,
    },
    /// Looks up a request's dedup entry.
    Dedup {
        shard: ShardId,
        id: RequestId,
        reply: oneshot::Sender<Result<DedupLookup, Failure>>,
    },
    /// Calls a method of the thread's driver. The call is never parked, and must not block.
    Run(Box<dyn FnOnce(&mut Driver) + Send>),
    /// A notification from the store: batches became durable, or its state changed.
    StoreReport(StoreReport),
    /// The cache has the data of a parked input, or the load has timed out.
    Loaded(Ticket),
    Stop,
}

impl Command {
    pub fn run(call: impl FnOnce(&mut Driver) + Send + 'static) -> Command {
        Command::Run(Box::new(call))
    }
}

/// Identifies a parked input (`driver/cold_reads.rs`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Ticket {
    pub lane: Lane,
    pub number: u64,
}

/// The parked inputs of one lane keep their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Lane {
    Replication(ShardId),
    Own(u64),
}

/// The state of a local primary, for metrics.
#[derive(Clone, Copy, Debug)]
pub struct PrimaryState {
    pub shard: ShardId,
    pub generation: Generation,
    /// The position up to which the log is applied to the stored objects.
    pub applied: LogPosition,
    pub lag: Option<Lag>,
    pub held_log: HeldLog,
    pub transactions: TransactionReport,
    /// The number of readers that follow the log.
    pub log_readers: usize,
}
