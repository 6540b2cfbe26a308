//! The subjects, which are the individual measurements: each is one system under one load.

use crate::cases::Case;
use crate::payments::Payments;
use crate::{etcd_loads, redis, understudy};

/// The default number of clients. Each has one request in flight.
pub const CLIENTS: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Subject {
    Understudy(Load),
    Redis(redis::Load),
    Etcd(etcd_loads::Load),
    /// An etcd cluster without a load.
    IdleEtcd,
    Postgres(Payments),
    /// Lazy puts by `CLIENTS` clients to the minimal server, which shows the lowest cost of a replicated put.
    Minimal,
    /// Sequential writes and syncs of values with this many bytes to a file, without a server.
    Writer(usize),
}

/// A load on Understudy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Load {
    /// An operation, the number of clients, and the number of requests that each client has in flight.
    Calls(understudy::Op, usize, usize),
    /// Puts of values with this many bytes.
    LargeValues(usize),
    /// Puts that overwrite the objects of `--objects`.
    ManyKeys,
    /// A load over the etcd API, with the same clients as etcd gets.
    EtcdApi(etcd_loads::Load),
    /// Puts by Understudy's own client into the namespace that backs the etcd API.
    Native,
    /// Payments in a namespace with this many shards.
    Payments(Payments, u32),
    Case(Case),
}

impl Subject {
    /// Returns the name of the other system's program, if the subject needs one.
    pub fn peer(self) -> Option<&'static str> {
        match self {
            Subject::Redis(_) => Some("redis"),
            Subject::Etcd(_) | Subject::IdleEtcd => Some("etcd"),
            Subject::Postgres(_) => Some("postgres"),
            Subject::Understudy(_) | Subject::Minimal | Subject::Writer(_) => None,
        }
    }
}
