//! The managers' Raft group, which replicates the tables, and the control task that its leader runs for the nodes.
//!
//! This is the only module that uses openraft. [`Group`] is its interface; docs/internals/manager.md has the operator's view. The files form layers,
//! and each file imports only from its own layer and the ones listed before it:
//!
//! 1. Storage for openraft: `types`, `codec`, `runtime`, `settings`, `log`, `flush`, `state_machine`, `snapshot`, `compaction`, `data_dir`,
//!    `sync_time`.
//! 2. Identity and transport: `generation`, `admission`, `identity`, `messages`, `acknowledged`, `round_trips`, `network`,
//!    `leader_id`.
//! 3. `member`, the local Raft instance, and what needs only that: `leader_call`, `rollback`, `event_log`, `describe`,
//!    `manager_list`.
//! 4. The parts of [`Group`], each with its own state: `outdated`, `probe`, `leadership`, `membership_steps`, `membership`. With them go
//!    `bootstrap`, `join`, `discovery`, `moved`, `candidate`, `membership_repair`, `inbox` and `recover`.
//! 5. `group`, and its users: `server`, `control`, `dispatch`, `features`.

mod acknowledged;
mod admission;
mod bootstrap;
mod candidate;
mod clock_starts;
mod codec;
mod compaction;
mod control;
mod data_dir;
mod describe;
mod discovery;
mod dispatch;
mod event_log;
mod features;
mod flush;
mod generation;
mod group;
mod identity;
mod inbox;
mod join;
mod leader_call;
mod leader_id;
mod leadership;
mod log;
mod manager_list;
mod member;
mod membership;
mod membership_repair;
mod membership_steps;
mod messages;
mod moved;
mod network;
mod outdated;
mod probe;
mod recover;
mod rollback;
mod round_trips;
mod runtime;
mod safety;
mod server;
mod settings;
mod snapshot;
mod state_machine;
mod sync_time;
mod types;

#[cfg(test)]
mod tests;

pub use admission::Exclusion;
pub use control::{ClusterControl, ClusterControlSettings};
pub(crate) use data_dir::recover_command;
pub use discovery::{Discovery, WithoutId};
pub use group::{CallCounts, Group, StartError};
pub use join::AssignedId;
pub use leader_call::{LeaderRequest, LeaderResponse};
pub use leadership::CommandResult;
pub use member::{LeaderView, Manager, Member};
pub use recover::LostManager;
pub use round_trips::{Distance, RoundTrips};
pub use server::RaftServer;
pub use settings::{GroupConfig, RaftSettings};
pub use state_machine::TablesView;
pub use types::{Joiner, ManagerNode};
