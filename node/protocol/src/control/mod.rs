//! The control plane: the decisions of the managers' leader, and their counterpart in each node.
//!
//! [`Controller`] takes elections, heartbeats, responses and ticks, reads the tables (the cluster metadata that the
//! managers replicate with Raft), and proposes commands. Its other state is in memory only, and is lost with the
//! leadership. [`NodeControl`] builds a node's heartbeats and tracks its leases. Neither does I/O or reads a clock: the
//! driver does both.
//!
//! - `controller` is the entry point, and `step_context` holds the arguments and output of one step. `leader` lists the
//!   parts of the leader's state, and sets the order in which they process an input.
//! - `grant` responds to heartbeats and grants leases. `assignment_request` handles the primaries' requests in them.
//!   `node` and `lease` are the node's side.
//! - `latch` begins failovers, `failover` tracks the replicas' promises, and `promotion` promotes one replica.
//!   `hand_over` changes the primary gracefully, and `stall` replaces a primary that cannot commit. `describe`
//!   collects the data that the operator sees before a forced promotion. `shutdown` is a node's graceful shutdown.
//! - `mode_change` hands over the shards of a namespace whose mode has changed, and `growth` those of one that gets more shards.
//! - `health` finds degraded replicas from the traffic that nodes receive (`arrivals`), `outages` remembers broken
//!   links, and `isolation` replaces a primary that reaches no replica.
//! - `plan` finds the next change of each shard in `dirty`, and `placement` chooses nodes for replicas. `balance` and
//!   `near_writers` move replicas and primaries to better nodes, by the counts in `load`. `moves` tracks the replicas
//!   that are moving. `damaged_store` decides when a damaged store may be discarded.
//! - `agents` requests process restarts, `clock` keeps the cluster time, `sessions` expires client sessions, `features`
//!   raises the cluster's feature level, and `stale_nodes` finds nodes with outdated tables. `safety` decides whether the
//!   next node may be taken down.
//! - `term`, `nodes`, `process_status` and `shard_index` hold the facts that all decisions read, and `availability`
//!   judges nodes and replicas by them. `shards` holds each shard's work in progress.
//! - `lag` reports replication lag, `node_problems` the nodes' own problems, and `message` defines the messages.
//! - `mutants` lists deliberate bugs that the tests must catch.

mod agents;
mod arrivals;
mod assignment_request;
mod availability;
mod balance;
mod clock;
mod controller;
pub mod damaged_store;
pub mod describe;
mod dirty;
mod failover;
mod features;
mod grant;
mod growth;
mod hand_over;
mod health;
mod isolation;
mod lag;
mod latch;
mod leader;
mod lease;
mod load;
pub mod message;
mod mode_change;
mod moves;
#[cfg(feature = "mutants")]
mod mutants;
mod near_writers;
mod node;
mod node_clock;
mod node_problems;
mod nodes;
mod outages;
mod placement;
mod plan;
mod process_status;
mod promotion;
mod safety;
mod sessions;
mod shard_index;
mod shards;
pub mod shutdown;
mod stale_nodes;
mod stall;
mod step_context;
mod term;
mod time_bounds;

pub use arrivals::Arrival;
pub use controller::{Action, ControlSettings, Controller, Input, Warning};
pub use features::MemberLevels;
pub use growth::GrowthProgress;
pub use health::{Degradation, DegradationCause};
pub use lag::Lags;
pub use lease::LeaseHolder;
pub use message::{Awaited, FailoverProgress};
pub use node::{HeartbeatFollowUp, NodeControl};
pub use node_clock::NodeClock;
pub use node_problems::NodeProblems;
pub use safety::{CHECK_GAP_MAX, SafetyQuery, SafetyScope};
