//! The managers' Raft group, which keeps the tables, and what its leader does for the nodes.
//!
//! The only folder that names openraft. [`Group`] is the group as everybody else sees it; docs/manager.md tells what people
//! see of it. Four parts:
//!
//! - what openraft asks for: `types`, `codec`, `log` and `flush`, `state_machine` and `snapshot`, `folder` of both, `network`
//!   and `server`, `runtime`; `compaction` limits the log in bytes;
//! - who is in the group: `identity`, `admission` and `bootstrap` of this manager, `acknowledged` of the others,
//!   `membership` and its steps of all, `moved`, `outdated`, `set_back` and `lives`, `recover`;
//! - leading: `leadership`, `heartbeat`, and `leader_call` from any manager to the one that leads; `round_trips` and `sync_time` say
//!   whether Raft's settings fit the distances and the disk;
//! - `control` of the nodes, which `dispatch` carries out.

mod acknowledged;
mod admission;
mod bootstrap;
mod codec;
mod compaction;
mod control;
mod describe;
mod dispatch;
mod features;
mod flush;
mod folder;
mod group;
mod heartbeat;
mod identity;
mod leader_call;
mod leader_id;
mod leadership;
mod lives;
mod log;
mod manager_list;
mod membership;
mod membership_repair;
mod membership_steps;
mod moved;
mod network;
mod outdated;
mod probe;
mod recover;
mod round_trips;
mod runtime;
mod server;
mod set_back;
mod settings;
mod snapshot;
mod state_machine;
mod sync_time;
mod types;

#[cfg(test)]
mod tests;

pub use admission::Exclusion;
pub use control::{ClusterControl, ClusterControlSettings};
pub use group::{Answered, Group, StartError};
pub use leader_call::{Distance, LeaderRequest, LeaderResponse};
pub use leadership::LeaderView;
pub use membership::{Manager, parse_managers};
pub use recover::LostManager;
pub use round_trips::RoundTrips;
pub use server::{CallCounts, RaftServer};
pub use settings::{GroupConfig, RaftSettings};
pub use state_machine::TablesView;
pub use types::ManagerNode;
