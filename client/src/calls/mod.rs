//! The API calls, one file each, with their request and result types. Calls on objects start from a
//! [`Namespace`](crate::namespace::Namespace).

pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod conflicts;
pub(crate) mod count;
pub(crate) mod delete_batches;
pub(crate) mod grants;
pub(crate) mod lock;
pub(crate) mod maintenance;
pub(crate) mod mirror;
pub(crate) mod modify;
pub(crate) mod namespaces;
pub(crate) mod naming;
pub(crate) mod orphans;
pub(crate) mod outcome;
pub(crate) mod prefix_shards;
pub(crate) mod read;
pub(crate) mod read_many;
pub(crate) mod request_log;
pub(crate) mod resolve_conflict;
pub(crate) mod scan;
mod shard_changes;
pub(crate) mod subscribers;
pub(crate) mod transact;
pub(crate) mod turns;
pub(crate) mod update;
pub(crate) mod usage;
pub(crate) mod verify;
pub(crate) mod watch;
pub(crate) mod write;
