//! A namespace's replication, conflict and retention policies. The operator sets them, the managers' tables store them,
//! and the replicas follow them.

use crate::object::Object;
use crate::time::Duration;
use serde::{Deserialize, Serialize};
use understudy_proto::limits;
use understudy_proto::{ClientId, NamespaceId, Version};

/// The form in which writes are sent to replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicationFormat {
    Object,
    #[default]
    Components,
    Operation,
}

/// The treatment of an orphan, a record that a failover left on the old primary only, if the new primary does not
/// already have its request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConflictPolicy {
    /// Reapply the orphan if its objects are unchanged. Otherwise the operator decides.
    #[default]
    ReapplyIfUnchanged,
    /// Keep the current state, and log a record of the discarded request.
    Discard,
    /// The operator decides on every orphan, even one that could be reapplied.
    HoldForAPerson,
    /// Like `ReapplyIfUnchanged`, but an orphan that commutes with the later writes is applied to changed objects too.
    Merge,
}

/// The default of the node's setting for the log size of one shard.
pub const LOG_BYTES_DEFAULT: u64 = 64 * 1024 * 1024;
/// The total log size of a namespace's shards, unless a log size is configured.
pub const LOG_BUDGET_BYTES: u64 = 1024 * 1024 * 1024;

/// The amount of log to retain beyond what the replicas need. A `None` field defers to the node's settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogRetention {
    pub bytes: Option<u64>,
    pub age: Option<Duration>,
    /// The number of shards in the namespace, or zero if the namespace is unknown.
    pub shards: u32,
}

impl LogRetention {
    /// Returns one shard's share of `LOG_BUDGET_BYTES`. Returns `None` if the namespace or the node (`node_bytes`)
    /// configures a log size, or if the share is no smaller than the default size.
    pub fn budget_share(&self, node_bytes: u64) -> Option<u64> {
        let share = LOG_BUDGET_BYTES.checked_div(self.shards.into())?;
        let is_default = self.bytes.is_none() && node_bytes == LOG_BYTES_DEFAULT;
        (is_default && share < LOG_BYTES_DEFAULT).then_some(share)
    }
}

/// A backup's request to keep a part of the log, beyond its retention (`shard/primary/log_holds.rs`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogHold {
    /// `None` holds the logs of all namespaces.
    pub namespace: Option<NamespaceId>,
    /// The records from this time on are kept.
    pub since_ms: u64,
    /// The limit for each shard.
    pub bytes_max: Option<u64>,
}

/// The retention of a client's outcomes, independent of which responses the client has marked as received.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DedupRetention {
    /// The number of entries per client and shard.
    pub entries: u32,
    pub age: Duration,
}

impl Default for DedupRetention {
    fn default() -> DedupRetention {
        DedupRetention {
            entries: limits::DEDUP_ENTRIES_PER_CLIENT as u32,
            age: Duration::from_millis(limits::DEDUP_AGE_MS),
        }
    }
}

/// The way in which an application releases a shard's log before its retention ends (`shard/primary/compaction.rs`).
#[derive(Clone, Copy, Debug)]
pub struct CompactionRule {
    /// The key of the object in which the application records its compactions.
    pub key: &'static [u8],
    /// Returns the first version to keep, given that object and the newest visible version.
    pub first_kept: fn(Option<&Object>, Version) -> Option<Version>,
    /// The time that readers of the log get to pass the compacted records.
    pub delay: Duration,
    /// The time for which the compacted writes may still be retried.
    pub outcome_delay: Duration,
    /// Whether the client's dedup entries expire up to and including the first kept version.
    pub expires_outcomes_of: fn(ClientId) -> bool,
}
