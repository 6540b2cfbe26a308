//! Tests managers with all their services, against nodes that register, send heartbeats, follow the tables and accept
//! seals.
//!
//! These nodes have the real lease logic but no data. The tests check that the managers place, grant, seal and promote
//! over real connections, and that none of this is lost with a leader.

mod bindings;
mod certificates;
mod features;
mod group;
mod leases;
mod nodes;
mod refusals;
mod settings;
