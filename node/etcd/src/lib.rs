//! The etcd v3 API, as a pure function over the objects of one shard.
//!
//! A node sends a client's request to the shard's primary as a [`Command`](messages::Command). The primary calls
//! [`EtcdFunctions`] with the newest state, and gets operations and a response. This package knows neither nodes nor
//! clocks. A *native client* is one that uses Understudy's own API on the same objects.
//!
//! - `namespace` defines the key layout, and `entry` maps an object to an etcd key-value.
//! - [`revision`] maps log positions to revisions.
//! - `event` builds the events for watchers.
//! - `range` finds keys, `select` sorts them, `write` changes them, and `transaction` combines these with comparisons.
//!   `overlap` rejects transactions that write a key twice.
//! - `tombstone` deletes large ranges, and [`index`] finds the keys of large ranges and of older revisions.
//! - `lease` has leases and the compacted revision, and `alarm` has alarms.
//! - `compaction` lets the primary trim the log before the compacted revision.
//! - `auth` has users, roles and permission checks.
//! - `lease_timers` decides when leases expire. The node passes in their timers and the time.
//! - `refusal` has etcd's exact errors.

mod alarm;
mod auth;
mod compaction;
mod entry;
mod event;
mod function;
pub mod index;
pub mod json;
mod lease;
mod lease_timers;
mod named_keys;
mod namespace;
mod overlap;
mod range;
pub mod refusal;
pub mod revision;
mod select;
mod state;
mod tombstone;
mod transaction;
mod write;

#[cfg(test)]
mod tests;

pub use auth::is_on as has_users;
pub use compaction::{REQUEST_TIMEOUT_MS, compaction_rule, node_client_id};
pub use entry::{Entry, METADATA};
pub use event::{ObjectState, event};
pub use function::{ETCD, ETCD_LEASE, EtcdFunctions};
pub use lease::{TTL_MAX, TTL_MIN};
pub use lease_timers::{LEASE_TICK, LeaseCounts, LeaseTable, LeaseTimers};
pub use named_keys::named_keys;
pub use namespace::{
    ALARMS, AUTH, COMPACTED, Keys, TOMBSTONES, all_leases, attached_keys, lease_of, to_shard_key,
    to_user_key,
};
pub use select::{candidates, has_filter, select};
pub use tombstone::{SWEEP_CURSOR, Tombstone};
pub use transaction::{as_transaction, check as check_transaction};
pub use write::check_put;

/// The header with which `understudy etcd copy` marks its transactions. A node lets them exceed the size limit by the
/// copy's own bookkeeping, so that the largest value of an etcd with the same limit can be copied.
pub const COPY_HEADER: &str = "understudy-etcd-copy";

/// The generated messages, clients and servers.
#[allow(clippy::all, missing_debug_implementations)]
pub mod messages {
    pub mod mvccpb {
        tonic::include_proto!("mvccpb");
    }
    pub mod etcdserverpb {
        tonic::include_proto!("etcdserverpb");
    }
    pub mod authpb {
        tonic::include_proto!("authpb");
    }
    pub mod v3lockpb {
        tonic::include_proto!("v3lockpb");
    }
    pub mod v3electionpb {
        tonic::include_proto!("v3electionpb");
    }
    pub mod understudy {
        pub mod etcd {
            tonic::include_proto!("understudy.etcd");
        }
    }
    pub use understudy::etcd::*;
}
