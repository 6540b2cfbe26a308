//! What etcd v3 clients ask and get, as a pure function over the objects of one shard.
//!
//! A node hands what a client asks to the shard's primary as a [`Command`](messages::Command); the primary calls
//! [`EtcdFunctions`] with the newest state, and gets operations and an answer. This package knows neither nodes nor clocks.
//!
//! - `namespace` says under which keys what stands, `entry` what an object is for etcd's clients.
//! - `event` is what watchers are told of a change.
//! - `range` finds and sorts, `write` puts and deletes, `transaction` compares and puts these together (`overlap` refuses what would
//!   write a key twice), `lease` has leases and the compacted revision, `alarm` the alarms.
//! - `auth` has users and roles, and decides who may ask what.
//! - `refusal` has etcd's errors, to the letter.

mod alarm;
mod auth;
mod entry;
mod event;
mod function;
pub mod json;
mod lease;
mod namespace;
mod overlap;
mod range;
pub mod refusal;
mod state;
mod transaction;
mod write;

#[cfg(test)]
mod tests;

pub use auth::is_on as has_users;
pub use entry::{Entry, FACTS};
pub use event::{Side, event};
pub use function::{ETCD, ETCD_LEASE, EtcdFunctions};
pub use lease::{TTL_MAX, TTL_MIN, ttl_within_bounds};
pub use namespace::{
    AUTH, COMPACTED, Keys, all_leases, attached_keys, lease_of, to_shard_key, to_user_key,
};
pub use range::select;
pub use transaction::check as check_transaction;

/// Messages, and both ends of the services.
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
