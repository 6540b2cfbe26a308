//! The managers: their Raft group, the leader's control of the data nodes, and the services for clients.

pub mod manager;
pub mod raft;
