//! One replica of one shard. A primary runs writes, logs them as records, and streams the records to its followers (the
//! secondaries and joining replicas). A follower appends and acknowledges them.
//!
//! - `replica` dispatches each input, and switches between the roles `primary` and `secondary`. Both roles use the
//!   state in `local`. Neither role uses the other, and `local` uses neither.
//! - `step` defines the context that the roles pass to their functions: `local`, the environment and the effects.
//! - `effect` defines the inputs and effects, `message` the messages between replicas, and `subscriber_call` the
//!   requests of a distribution's subscribers.
//! - `reads` queues reads until the replica is fresh enough. `report` has the queries that a driver makes between
//!   steps.
//! - `branch` finds the point at which two logs diverge.
//! - `forwarding` interprets errors for a node that forwarded a write to the primary.

pub mod branch;
pub mod effect;
pub mod forwarding;
mod local;
pub mod message;
#[cfg(feature = "mutants")]
mod mutants;
mod primary;
mod reads;
mod replica;
mod report;
mod role;
mod secondary;
mod step;
pub mod subscriber_call;

pub use crate::shard::effect::{
    Freshness, ReadLevel, ScrubbedPage, ScrubbedReplica, ShardReadResponse,
};
pub use local::scrub::request_of as scrubbed_request;
pub use local::{LogView, Settings, Steps};
pub use primary::{HeldLog, Lag, Load, TransactionReport};
pub use replica::Replica;
