//! A scenario is the validated input of a forecast: sites, links, costs, load and replication.
//!
//! `read` and `replication` parse the keys of a file, `compare` expands it into one scenario for each combination of
//! compared values, and `section` and `error` collect all errors in one pass. Nothing here runs a simulation.

mod algorithms;
mod compare;
mod error;
mod read;
mod replication;
mod section;

pub use crate::costs::{Costs, PerUnit};
pub use crate::result::Choice;
pub use algorithms::{ALGORITHMS, Entry, Kind};
pub use error::{ScenarioError, ScenarioErrors};

/// The maximum number of combinations in one file.
pub const COMBINATIONS_MAX: usize = 1_000;
pub const SITES_MAX: usize = 50;
pub const OUTAGES_MAX: usize = 100;
pub const SERVERS_MAX: u64 = 1_000;
pub const CLIENTS_MAX: u64 = 100_000;
pub const OBJECTS_MAX: u64 = 1_000_000;
/// The maximum number of transactions in one run.
pub const TRANSACTIONS_MAX: u64 = 10_000_000;
/// The maximum number of transactions in a trial.
pub(crate) const TRIAL_TRANSACTIONS_MAX: u64 = 5_000_000;

/// One combination of a file, ready to run.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The compared values of this combination. Empty if the file compares nothing.
    pub choices: Vec<Choice>,
    pub sites: Vec<Site>,
    /// Between the servers of a site, and from a site's servers to its clients.
    pub lan: Link,
    pub clients: Link,
    /// Between two sites: `wan[a][b]` with a < b.
    pub wan: Vec<Vec<Link>>,
    pub server: ServerSpec,
    pub costs: Costs,
    pub load: Load,
    pub replication: Replication,
    pub outages: Vec<Outage>,
    pub run: Run,
    pub want: Want,
    /// The figures to print in place of the default columns.
    pub show: Vec<&'static str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Site {
    pub name: String,
    /// The number of clients connected to each server of the site.
    pub clients: Vec<u64>,
}

/// A symmetric network link.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Link {
    /// The one-way latency.
    pub latency_ms: f64,
    /// The maximum extra delay of a message, which is uniformly distributed.
    pub jitter_ms: f64,
    pub mbit: f64,
    /// The maximum payload of a packet.
    pub packet_bytes: u64,
    pub mss_bytes: u64,
    pub mtu_bytes: u64,
    /// True if each packet is acknowledged by an empty packet.
    pub packet_acks: bool,
}

/// The hardware of every server.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ServerSpec {
    pub cores: u64,
    pub shares_machine: MachineSharing,
    /// Objects that fit into memory; the others are read from the store.
    pub cache_objects: Option<u64>,
    /// True if the logs have reached their limit, so that each new record displaces an old one.
    pub full_logs: bool,
}

/// The processes that share one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineSharing {
    None,
    /// The servers of a site.
    Site,
    /// All servers. The clients share a second machine.
    Servers,
    /// All servers and the load generator.
    All,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Load {
    /// The mean interval between two transactions of one client.
    pub every_ms: f64,
    pub arrivals: Arrivals,
    pub protocol: Protocol,
    pub operations: u64,
    /// The shares of the updates and of the read-only transactions whose operations choose their objects in any shard.
    pub across_shards: f64,
    pub reads_across_shards: f64,
    /// True if the objects are counters. An update then tests the first counter that it writes, and adds to each.
    pub counters: bool,
    /// The fraction of operations that are reads.
    pub reads: f64,
    /// Each transaction has the same number of reads.
    pub same_mix: bool,
    pub value_bytes: u64,
    pub objects: u64,
    pub shards: u64,
    /// The exponent of the Zipf distribution of accesses. 0 means uniform.
    pub skew: f64,
    /// The share of a client's transactions that use objects of the client's own site.
    pub local: f64,
    /// During an outage, a response that takes longer than this counts as missing.
    pub timeout_ms: f64,
}

impl Load {
    /// Returns whether a transaction may have objects in several shards.
    pub fn spans_shards(&self) -> bool {
        self.across_shards > 0.0 || self.reads_across_shards > 0.0
    }

    /// Returns the number of writes in each transaction if `same_mix` is set.
    pub fn fixed_writes(&self) -> usize {
        (self.operations as f64 * (1.0 - self.reads)).round() as usize
    }

    /// Returns the share of transactions that are updates.
    pub fn updates(&self) -> f64 {
        match self.same_mix {
            true => f64::from(self.fixed_writes() > 0),
            false => 1.0 - self.reads.powf(self.operations as f64),
        }
    }
}

/// The API that the clients use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Grpc,
    /// HTTP with JSON.
    Http,
}

/// When a client sends its next transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrivals {
    /// Closed loop: a random time after the previous response.
    Closed,
    /// Open loop: at random times, regardless of earlier responses.
    Open,
    /// Open loop with a fixed interval.
    Steady,
}

#[derive(Clone, Debug)]
pub struct Replication {
    pub algorithm: &'static Entry,
    /// The number of replicas of each shard, unless `placement` lists fewer.
    pub copies: u64,
    pub primaries: Primaries,
    /// The indexes of the sites that may host replicas. Empty means all sites.
    pub sites: Vec<usize>,
    /// The servers of each shard's replicas, the primary first. The list repeats if it has fewer entries than there are
    /// shards. If it is empty, the fields above determine the placement.
    pub placement: Vec<Vec<usize>>,
    pub forward: Forward,
    /// An `in_sync` shard refuses updates while fewer replicas than this are in sync.
    pub min_in_sync: u64,
    /// True if the namespace allows transactions across shards.
    pub transactions: bool,
    /// True if replicas outside the primary's site are updated asynchronously, whatever the algorithm does within a
    /// site.
    pub lazy_between_sites: bool,
    /// The number of other replicas that must have an update before the response is sent.
    pub wait_for: u64,
    pub reads_at: ReadsAt,
    pub updates: Updates,
    /// True if each write of a transaction is replicated in its own round, instead of all in one.
    pub linear: bool,
    /// True if the replicas vote on an update, and a final round announces the decision.
    pub voting: bool,
    /// The time from a server's failure until other replicas take over.
    pub take_over_ms: f64,
    /// The ways in which a real namespace would differ.
    pub notes: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Primaries {
    Spread,
    NearWriters,
    /// All primaries are at the site with this index.
    Site(usize),
}

/// The format in which Understudy replicates an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forward {
    /// The old and new values of the changed components.
    Components,
    /// The request, which each replica executes again.
    Operation,
    /// The complete objects as well.
    Object,
}

/// The replica that serves a read-only transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadsAt {
    Primary,
    /// The nearest replica.
    Any,
}

/// How a request reaches the server that may execute it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Updates {
    /// The client knows the primary.
    Direct,
    /// The client's server forwards the request and relays the response.
    Forward,
    /// The client's server redirects the client to the primary.
    Reject,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Outage {
    /// The server's index, counted over all sites.
    pub server: usize,
    pub at_s: f64,
    pub for_s: f64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Run {
    /// The mean number of transactions per client.
    pub transactions: u64,
    /// The share of transactions at the start that is not measured.
    pub warm_up: f64,
    /// Runs are added until the 95 % confidence intervals are at most this fraction of the mean. `None` means one run.
    pub within: Option<f64>,
    pub runs_max: u64,
    pub seed: u64,
    /// A trial stops without a verdict after this many transactions. A file cannot set this.
    pub(crate) trial_transactions_max: u64,
}

/// The bounds from `[want]`, against which the result is checked.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Want {
    /// The name of each bounded figure, with its bound.
    pub bounds: Vec<(&'static str, f64)>,
}

impl Scenario {
    /// Parses a file into one scenario for each combination, or returns all errors. `file` is the name used in errors.
    pub fn read(file: &str, text: &str) -> Result<Vec<Scenario>, ScenarioErrors> {
        compare::combinations(text).map_err(|list| ScenarioErrors {
            file: file.to_string(),
            list,
        })
    }

    pub fn servers(&self) -> usize {
        self.sites.iter().map(|site| site.clients.len()).sum()
    }

    /// For each server, its site.
    pub fn site_of_servers(&self) -> Vec<usize> {
        let sites = self.sites.iter().enumerate();
        sites
            .flat_map(|(number, site)| site.clients.iter().map(move |_| number))
            .collect()
    }

    /// The link between two different sites.
    pub fn between(&self, a: usize, b: usize) -> &Link {
        &self.wan[a.min(b)][a.max(b)]
    }

    /// Returns a server's name as it appears in results.
    pub fn server_name(&self, server: usize) -> String {
        let mut offset = 0;
        for site in &self.sites {
            if server < offset + site.clients.len() {
                return format!("{}-{}", site.name, server - offset + 1);
            }
            offset += site.clients.len();
        }
        unreachable!("there is no server {server}")
    }
}

/// Returns the names of all servers in index order.
fn server_names(sites: &[Site]) -> Vec<String> {
    let of_site = |site: &Site| {
        let name = site.name.clone();
        (1..=site.clients.len()).map(move |number| format!("{name}-{number}"))
    };
    sites.iter().flat_map(of_site).collect()
}
