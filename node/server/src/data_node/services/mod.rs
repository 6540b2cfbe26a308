//! A data node's gRPC services. Each one decodes a request, checks its limits, passes it to the shards and encodes the
//! response.

pub mod backup;
pub mod distribution;
pub mod inventory;
pub mod maintenance;
pub(super) mod namespace_restore;
pub mod namespaces;
pub mod naming;
pub mod objects;
pub mod replica;
pub mod replication;
pub mod request_log;
mod restore;
pub mod usage;
