//! Workloads generate the clients' operations from a seed. A workload knows nothing of time, servers or faults.
//!
//! A workload yields one [`Step`] at a time and learns each result, so that later steps can build on what was observed.

mod mixed;

pub use mixed::{MixedWorkload, SUM_PREFIX, TransactionMix};

use serde::{Deserialize, Serialize};

/// One operation of an update.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Operation {
    Put {
        key: String,
        value: String,
    },
    Delete {
        key: String,
    },
    Set {
        key: String,
        component: String,
        value: String,
    },
    Remove {
        key: String,
        component: String,
    },
    Add {
        key: String,
        component: String,
        delta: i64,
    },
    AddNoResult {
        key: String,
        component: String,
        delta: i64,
    },
    Append {
        key: String,
        component: String,
        data: String,
    },
    /// Sets the object's time to live, or removes it if `ttl_ms` is 0.
    Expire {
        key: String,
        ttl_ms: u64,
        only_if_unset: bool,
    },
    Get {
        key: String,
    },
}

/// A precondition of an update.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Condition {
    /// The object's last write must be at this log position.
    Pair {
        key: String,
        epoch: u64,
        version: u64,
    },
    Value {
        key: String,
        component: String,
        value: String,
    },
    Absent {
        key: String,
        absent: bool,
    },
    AtLeast {
        key: String,
        component: String,
        bound: i64,
    },
    AtMost {
        key: String,
        component: String,
        bound: i64,
    },
}

/// The consistency level of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Primary,
    Any,
    /// The read reflects everything that this client has seen, or fails with FORKED.
    Session,
    Bounded {
        staleness_ms: u64,
    },
}

/// A client's next action.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Step {
    /// An update under a new request id. All keys are in one shard, unless the namespace has transactions.
    Update {
        operations: Vec<Operation>,
        conditions: Vec<Condition>,
        /// The number of secondaries that must have the update before the response.
        copies: u32,
    },
    Read {
        keys: Vec<String>,
        level: Level,
    },
    /// Resends the last update under its original id.
    Again,
    /// Sends different content under the id of the last update, which is a caller's bug.
    Misuse {
        operations: Vec<Operation>,
    },
}

/// The log position of an acknowledged update, for use in later preconditions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LastWrite {
    pub epoch: u64,
    pub version: u64,
}

impl Operation {
    pub fn key(&self) -> &str {
        match self {
            Operation::Put { key, .. }
            | Operation::Delete { key }
            | Operation::Set { key, .. }
            | Operation::Remove { key, .. }
            | Operation::Add { key, .. }
            | Operation::AddNoResult { key, .. }
            | Operation::Append { key, .. }
            | Operation::Expire { key, .. }
            | Operation::Get { key } => key,
        }
    }
}

impl Condition {
    pub fn key(&self) -> &str {
        match self {
            Condition::Pair { key, .. }
            | Condition::Value { key, .. }
            | Condition::Absent { key, .. }
            | Condition::AtLeast { key, .. }
            | Condition::AtMost { key, .. } => key,
        }
    }
}

impl Step {
    /// Returns the smallest key, which determines the shard, or `None` if the step uses the previous update's shard.
    pub fn key(&self) -> Option<&str> {
        match self {
            Step::Update {
                operations,
                conditions,
                ..
            } => {
                let keys = operations.iter().map(Operation::key);
                keys.chain(conditions.iter().map(Condition::key)).min()
            }
            Step::Misuse { operations } => operations.iter().map(Operation::key).min(),
            Step::Read { keys, .. } => keys.iter().map(String::as_str).min(),
            Step::Again => None,
        }
    }
}
