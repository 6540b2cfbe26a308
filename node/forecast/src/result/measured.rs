//! The raw measurements of one run.

use super::{Overload, Series, Times};
use crate::costs::PerUnit;
use serde::Serialize;

/// A category of CPU time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(usize)]
pub enum Component {
    /// Waking a thread.
    Threads,
    /// Encoding and decoding messages.
    Transport,
    /// Running operations.
    Transactions,
    /// Writing updates at the server that executed them.
    Store,
    /// Writing updates that came from another server.
    Replication,
    /// The load generator, if the clients share a machine.
    Clients,
}

impl Component {
    pub const COUNT: usize = 6;
    pub const NAMES: [&str; Component::COUNT] = [
        "threads",
        "transport",
        "transactions",
        "store",
        "replication",
        "clients",
    ];
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Traffic {
    pub messages: u64,
    pub packets: u64,
    /// Includes packet headers.
    pub bytes: u64,
}

/// The utilization of one resource.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Resource {
    pub name: String,
    /// From 0 to 1.
    pub busy: f64,
}

#[derive(Clone, Default, Debug)]
pub struct SiteTimes {
    pub reads: Times,
    pub updates: Times,
}

/// Whether the servers can carry the load.
#[derive(Clone, PartialEq, Debug)]
pub enum Verdict {
    /// The run was no trial, or the trial ended early.
    Unknown,
    Stable,
    Overloaded(Overload),
}

#[derive(Clone, Default, Debug)]
pub struct DuringOutages {
    /// The number of transactions in flight during an outage, and how many of them succeeded within `patience_ms`.
    pub sent: u64,
    pub answered: u64,
    /// The transactions that timed out at the client.
    pub failed: u64,
    /// True if another server took over a shard.
    pub moved_primaries: bool,
    /// By the clients' site.
    pub blocked: Vec<Blocked>,
}

/// The time during outages in which closed-loop clients sent nothing, because they waited for a response.
#[derive(Clone, Copy, Default, Debug)]
pub struct Blocked {
    /// The nanoseconds in which no response followed within `patience_ms`.
    pub late: u64,
    /// The nanoseconds in which the awaited transaction went on to time out.
    pub failed: u64,
}

#[derive(Clone, Debug)]
pub struct Measured {
    /// The time from the end of the warm-up to the last counted response.
    pub seconds: f64,
    /// Response times over all sites, and by the client's site.
    pub all: SiteTimes,
    pub sites: Vec<SiteTimes>,
    pub answered: u64,
    pub aborted: u64,
    /// Transactions that timed out at the client.
    pub failed: u64,
    /// The time-weighted mean number of transactions in flight.
    pub in_flight: f64,
    /// The time from the acknowledgement of an update until a replica has applied it.
    pub lag: Times,
    /// The number of acknowledged updates that a replica lacks, averaged over time and replicas.
    pub missing: f64,
    /// The mean and the maximum number of acknowledged updates that only one disk has.
    pub on_one_disk: f64,
    pub on_one_disk_most: u64,
    /// False if a shard has only one replica.
    pub is_replicated: bool,
    pub conflicts: u64,
    pub cache_misses: u64,
    pub during_outages: DuringOutages,
    pub between_servers: Traffic,
    pub with_clients: Traffic,
    /// By [`Component`], in seconds.
    pub cpu: [f64; Component::COUNT],
    pub work: PerUnit,
    /// The busiest machine, thread, disk and network link.
    pub resources: Vec<Resource>,
    pub verdict: Verdict,
    pub packets: Series,
    pub bytes: Series,
    pub answers: Series,
    /// The duration of the load in simulated nanoseconds.
    pub duration: u64,
    /// The number of simulation events.
    pub events: u64,
}
