//! The managers' gRPC services. Each one decodes a request, checks its limits, calls the Raft group and encodes the
//! response.
//!
//! The `Raft` service is in `raft/`, with the group that it belongs to.

pub mod cluster;
pub mod heartbeat;
pub mod naming;
mod tables;
pub mod wrong_clock;
