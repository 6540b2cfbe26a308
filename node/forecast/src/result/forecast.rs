//! The forecast of one scenario, as it is printed and serialized.

use super::{MissedBound, PerSecond, Resource};
use crate::costs::{Costs, PerUnit};
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Forecast {
    /// The compared values that distinguish this forecast from the others of the same file.
    pub choices: Vec<Choice>,
    pub algorithm: &'static str,
    pub runs: u64,
    /// The simulated duration of the load without warm-up, summed over all runs.
    pub seconds: f64,
    /// Set if a backlog keeps growing. There are no response times then.
    pub overloaded: Option<Overload>,
    pub transactions_per_s: f64,
    /// Response times over all sites.
    pub reads: Option<Response>,
    pub updates: Option<Response>,
    pub sites: Vec<SiteResponse>,
    /// The replication lag. `None` if there are no updates or no other replicas.
    pub staleness: Option<Staleness>,
    /// The mean and the maximum number of acknowledged updates that only one disk has. `None` if the number grows for
    /// ever, because a shard has only one replica, or if the servers are overloaded.
    pub on_one_disk: Option<f64>,
    pub on_one_disk_most: Option<u64>,
    pub aborted_share: f64,
    /// The share of transactions that timed out at the client. With outages, the share of the load offered during them.
    pub failed_share: f64,
    /// The rate of concurrent updates of one object at two replicas.
    pub conflicts_per_s: f64,
    pub cache_misses_per_s: f64,
    /// The share of the load offered during outages that succeeded within `patience_ms`.
    pub answered_in_outages: Option<f64>,
    /// The busiest resource of each kind. The first one is the bottleneck.
    pub resources: Vec<Resource>,
    /// CPU time per transaction by component, summed over all servers.
    pub cpu_us: BTreeMap<&'static str, f64>,
    /// How often a transaction causes each cost of [`Costs::of_units`].
    #[serde(skip)]
    pub work: PerUnit,
    pub traffic: TrafficRates,
    /// The highest number of packets between servers in one second.
    pub packets_per_s_most: f64,
    /// Time series of the run with outages if there is one, and else of the first run.
    pub over_time: OverTime,
    /// The bounds in `[want]` that are violated.
    pub missed: Vec<MissedBound>,
    pub notes: Vec<String>,
    /// The cost model that was used.
    pub costs: Costs,
    /// The figures to print in place of the default columns.
    #[serde(skip)]
    pub show: Vec<&'static str>,
    /// The number of simulation events in all runs.
    pub events: u64,
}

/// The value of one `[compare]` key in this combination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Choice {
    pub key: String,
    pub value: String,
}

#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Overload {
    pub resource: String,
    /// The throughput that the servers sustain.
    pub transactions_per_s: f64,
}

/// Response times as clients see them.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Response {
    pub count: u64,
    pub mean_ms: f64,
    /// The half-width of the mean's 95 % confidence interval. `None` if there are too few samples.
    pub within_ms: Option<f64>,
    pub p50_ms: f64,
    pub p99_ms: f64,
}

#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct SiteResponse {
    pub site: String,
    pub reads: Option<Response>,
    pub updates: Option<Response>,
}

/// The time from the acknowledgement of an update until a replica has applied it.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Staleness {
    pub mean_ms: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// The number of acknowledged updates that a replica lacks, averaged over time and replicas.
    pub versions: f64,
}

#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct TrafficRates {
    pub between_servers: Flow,
    pub with_clients: Flow,
}

#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Flow {
    pub messages_per_s: f64,
    pub packets_per_s: f64,
    /// Includes packet headers.
    pub bytes_per_s: f64,
}

#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct OverTime {
    pub transactions: PerSecond,
    /// Packets and bytes count only the traffic between servers.
    pub packets: PerSecond,
    pub bytes: PerSecond,
}

impl Forecast {
    pub fn busiest(&self) -> &Resource {
        &self.resources[0]
    }
}
