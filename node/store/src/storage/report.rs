//! The writer's reports to a submitter: which batches are durable, and which writes the store accepts.

use rocksdb::ErrorKind;
use std::fmt;
use understudy_proto::ShardId;
use understudy_proto::failure::Reason;

/// Receives a submitter's reports. Called on the writing thread, so it must pass the report on without blocking.
pub trait Sink: Send + Sync {
    fn report(&self, report: Report);
}

/// The number of the last durable batch of each shard.
pub type Persisted = Vec<(ShardId, u64)>;

/// A report to a submitter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Report {
    /// Sent for each round (group commit) that contained batches of this submitter.
    Persisted(Persisted),
    /// The state of the store changed. Sent to every submitter.
    State(State),
    /// [`super::Submitter::has_capacity`] returned false earlier, and would now return true.
    Capacity,
}

/// Determines which writes the store accepts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum State {
    #[default]
    Writing,
    /// The free space is below the reserve, so no write that adds data may start (`STORAGE_FULL`). Writes that free
    /// space, that the cluster needs to keep working, or that have already started are written while the reserve lasts,
    /// and then wait in order.
    Full,
    /// Writing has stopped for good. Reads continue.
    Failed(WriteFailure),
}

/// A failed write: `StorageFull`, `StorageFailed` or `StorageCorrupt`, and the underlying error message.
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

/// Classifies a failed write. A full disk can recover. Any other failure is final for this process, because after a
/// failed sync the disk's contents are unknown.
impl From<rocksdb::Error> for WriteFailure {
    fn from(error: rocksdb::Error) -> WriteFailure {
        let message = error.to_string();
        let full_texts = ["No space left", "Disk quota exceeded", "Space limit"];
        let reason = match error.kind() {
            ErrorKind::Corruption => Reason::StorageCorrupt,
            _ if full_texts.iter().any(|sign| message.contains(sign)) => Reason::StorageFull,
            _ => Reason::StorageFailed,
        };
        WriteFailure { reason, message }
    }
}
