//! Data nodes and relays, which serve data, and the agent, which starts processes.

pub mod agent;
mod client_queue;
pub mod data_node;
pub mod relay;

// The components of a data node.
pub mod data_threads;
pub mod directory;
mod framing;
pub mod peers;
mod request_ids;
pub mod request_stats;
pub mod shard;
pub mod shared_control;
mod store_reads;
mod stripes;

// The framing of backups, which the command line shares.
pub mod backup_format;

// The distribution of data from nodes and relays to subscribers.
pub mod distribution;

// The access grants, as agents and relays follow them.
mod grants;
