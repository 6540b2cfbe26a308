//! What the writer tells a submitter: which batches are durable, and what the store takes.

use std::fmt;
use understudy_proto::ShardId;
use understudy_proto::failure::Reason;

/// Where a submitter's reports go. Called on the thread that wrote: hand it on and return, never wait.
pub trait Sink: Send + Sync {
    fn report(&self, report: Report);
}

/// By shard: the number up to which its batches are durable.
pub type Persisted = Vec<(ShardId, u64)>;

/// What a submitter is told.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Report {
    /// One for each round that held batches of this submitter: up to which number each shard's batches are durable.
    Persisted(Persisted),
    /// The state of the store changed. Every submitter is told.
    State(State),
    /// [`super::Submitter::has_room`] said no before, and would say yes now.
    Room,
}

/// What the store takes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum State {
    #[default]
    Writing,
    /// The disk has less room than its reserve: no write may be begun that grows (`STORAGE_FULL`). What frees room, what the
    /// cluster needs to go on and what was begun before is written while the reserve lasts, and waits in order after that.
    Full,
    /// Nothing is written any more; reads go on.
    Failed(WriteFailure),
}

/// Why a write failed: `StorageFull`, `StorageFailed` or `StorageCorrupt`, and what the disk said.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteFailure {
    pub reason: Reason,
    pub message: String,
}

impl fmt::Display for WriteFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.reason, self.message)
    }
}

impl std::error::Error for WriteFailure {}
