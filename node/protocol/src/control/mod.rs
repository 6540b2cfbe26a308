//! What the managers' leader decides, and its counterpart in every node.
//!
//! [`Controller`] takes elections, heartbeats, answers and ticks, looks at the tables, and proposes commands; what it knows
//! beyond the tables is in memory only, and gone with its leadership. [`NodeControl`] builds a node's heartbeats and keeps its
//! leases. Neither sends anything nor has a clock: whoever drives them does both.
//!
//! - `controller` is the way in, `leader` has the order in which an input is looked at, `turn` is one such look.
//! - `grant` answers heartbeats: who is alive, and who gets a lease. `node` and `lease` are the node's side of that.
//! - `latch` begins failovers, `failover` knows which copies were asked, `promotion` promotes one. `hand_over` is a clean
//!   change of primary, `standstill` one without the old primary's help, `describe` what a person is shown before a forced one.
//!   `leaving` is how a node stops.
//! - `health` finds degraded copies from what nodes receive (`arrivals`), `outages` remembers broken links, and `isolation` replaces a
//!   primary that reaches no copy.
//! - `plan` finds what a shard needs next, `placement` where copies go. `balance` and `near_writers` move what could be
//!   elsewhere, and `damaged_store` says when a damaged store may go.
//! - `agents` has processes restarted, `clock` is the tables' time, `features` raises the cluster's feature level,
//!   `behind` says who has older tables.
//! - `nodes`, `process_status`, `shards` and `shard_index` are what the leader remembers, `lag` what of it people are shown,
//!   `message` is what is sent.
//! - `mistakes` are built in on purpose.

mod agents;
mod arrivals;
mod balance;
mod behind;
mod clock;
mod controller;
pub mod damaged_store;
pub mod describe;
mod failover;
mod features;
mod grant;
mod hand_over;
mod health;
mod isolation;
mod lag;
mod latch;
mod leader;
mod lease;
pub mod leaving;
pub mod message;
#[cfg(feature = "mutants")]
mod mistakes;
mod near_writers;
mod node;
mod nodes;
mod outages;
mod placement;
mod plan;
mod process_status;
mod promotion;
mod shard_index;
mod shards;
mod standstill;
mod turn;

pub use arrivals::Arrival;
pub use controller::{Action, ControlSettings, Controller, Input, Warning};
pub use features::MembersKnow;
pub use health::{Degradation, DegradationCause};
pub use lag::Lags;
pub use lease::LeaseHolder;
pub use message::{Awaited, FailoverProgress};
pub use node::{HeartbeatFollowUp, NodeControl};
