//! The flags of `understudy bench`.

use crate::measure::load::{Timing, Window};
use crate::terminal::Output;
use clap::{Args as _, Command, FromArgMatches, Subcommand, ValueEnum};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use understudy_client::Transport;
use understudy_proto::limits::TTL_MS_MAX;
use understudy_runtime::tls::Tls;

#[derive(clap::Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    pub kind: Option<Kind>,
    #[command(flatten)]
    pub load: LoadArgs,
}

#[derive(Subcommand, Clone, Debug)]
pub enum Kind {
    /// Measure gRPC and RocksDB alone on this machine, beside the store that uses them
    Floor(FloorArgs),
    /// Measure how long clients wait when a primary or the leading manager is killed
    ///
    /// The time runs from the fault until a client has an acknowledgement from another primary, while 64 clients write 2,000 times a
    /// second. The fault hits the node with the most primaries. `--fault freeze` stops its process, so that its leases have to expire.
    /// `--fault transfer` hands a shard over. The time is then between the last acknowledgement of the old primary and the first of the new
    /// one.
    Failover(FailoverArgs),
    /// Measure how much memory a node needs for many objects
    ///
    /// This is VmRSS of the nodes, with RocksDB's cache and write buffers, when every replica is complete.
    Memory(MemoryArgs),
    /// The server of `floor`; started by it
    #[command(hide = true)]
    EchoServer(EchoArgs),
    /// Measure the time and the bytes that a node needs to catch up with many updates of few objects
    ///
    /// The time runs from the start of the node until it has the last update of every shard.
    CatchUp(CatchUpArgs),
    /// Measure how soon an acknowledged write can be read at the secondaries
    ///
    /// The load is half of the highest throughput. The time runs from a write until each secondary responds to a session that has seen it.
    Lag(LagArgs),
    /// Measure how long it takes to reapply many orphaned writes
    ///
    /// One node acknowledges writes alone and dies. The time runs from its return until no node has orphaned writes any more.
    Reconcile(ReconcileArgs),
    /// Measure how much CPU time TLS costs the servers, beside plain text
    ///
    /// The same load runs alternately in plain text and over TLS. The result is the CPU time of all servers for each operation.
    Tls(TlsArgs),
    /// Measure how soon updates of a distribution reach its subscribers, and what that costs
    ///
    /// The time runs from a publisher's request until the outcome, and until the last subscriber has the update, with and without consent.
    /// The command also measures the servers' CPU time, without what they use when idle, and the bytes between nodes and relays.
    /// `--only consent,cache` runs only these two parts.
    Subscribers(SubscribersArgs),
    /// Measure what a backup costs while clients write, and how long its restore takes
    ///
    /// Clients put objects alternately without a backup and during one. The result also says by how much the servers' VmRSS was larger
    /// during the backup, how much memory the command used (RssAnon), and how long a restore takes in a new cluster until all shards have
    /// primaries.
    Backup(BackupArgs),
    /// What syncs, messages and records take here, as the table `[costs]` of a scenario for `understudy forecast`
    ///
    /// Up to 14 loads are measured, with the servers on one processor and the clients on another. The costs are chosen so that forecasts
    /// of these loads use as much processor time as was measured. How long a thread takes to wake up comes from a client that reads alone.
    Costs(CostsArgs),
    /// Measure the CPU time of a put with an idempotency key or a time to live, beside a plain put
    ///
    /// The three loads alternate in one cluster, each in its own namespace.
    PutOptions(PutOptionsArgs),
    /// Measure the cost of a put and the memory of a node, as one shard collects idempotency keys
    Idempotency(IdempotencyArgs),
    /// Measure how long it takes to delete many expired objects, and how much that delays other writes
    Expiry(ExpiryArgs),
    /// Measure puts or gets through the etcd API of a running cluster
    Etcd(EtcdArgs),
}

#[derive(clap::Args, Clone, Debug)]
pub struct LoadArgs {
    /// Servers of a running cluster. Without this, the command starts its own cluster
    #[arg(long, value_delimiter = ',', value_name = "LIST")]
    pub endpoints: Option<Vec<String>>,
    /// With --endpoints: the process ids on this machine whose CPU time is measured
    #[arg(long = "pid", value_delimiter = ',', value_name = "LIST")]
    pub pids: Vec<u32>,
    /// Spread the clients over this many namespaces (bench-1 and so on), like applications that share the servers
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    namespaces: u32,
    /// Make each write a transaction of this many puts to one shard
    #[arg(long, default_value_t = 1, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    transaction_puts: u32,
    #[command(flatten)]
    pub cluster: ClusterArgs,
    #[command(flatten)]
    workload: Workload,
}

/// The cluster that the bench starts itself.
#[derive(clap::Args, Clone, Debug)]
pub struct ClusterArgs {
    /// The first port of the command's own cluster. Every further process takes the next ten. 0: free ports
    #[arg(long, default_value_t = 0)]
    pub port_base: u16,
    /// Create the data directory inside this directory. By default in the system's temporary directory
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Keep the data, and print where it is
    #[arg(long)]
    pub keep: bool,
    /// Use mode in_sync: a write is acknowledged when every replica has it
    #[arg(long)]
    pub in_sync: bool,
    /// Shards of the namespace. 0: the default number
    #[arg(long, default_value_t = 0)]
    pub shards: u32,
    /// The output format
    #[arg(long, short = 'o', value_name = "FORMAT", default_value = "table")]
    pub output: Output,
}

/// The load.
#[derive(clap::Args, Clone, Debug)]
pub struct Workload {
    /// The namespace of the load
    #[arg(long, default_value = "bench")]
    pub namespace: String,
    /// Clients. Each has connections and a session of its own
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=2_000))]
    pub clients: u32,
    /// Requests that each client sends without waiting for responses
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1_024))]
    pub in_flight: u32,
    /// Open loop: start this many requests a second over all clients, and count each one's time from when it was due. By default a closed
    /// loop: the next request starts when the last one has its response
    #[arg(long, value_name = "PER_SECOND")]
    pub rate: Option<f64>,
    /// Bytes of a value
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    pub value_size: u32,
    /// The share of puts. The rest are gets of objects that were loaded before
    #[arg(long, default_value_t = 1.0, value_name = "0..1")]
    pub puts: f64,
    /// The number of different keys
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub keys: u64,
    /// How the keys are drawn
    #[arg(long, value_enum, default_value_t = Distribution::Uniform)]
    pub distribution: Distribution,
    /// Zipfian: 0.99 sends half of the requests to about a hundredth of the keys
    #[arg(long, default_value_t = 0.99)]
    pub theta: f64,
    /// One pipelined stream for each client and node, or one call for each request
    #[arg(long, value_enum, default_value_t = TransportFlag::Stream)]
    pub transport: TransportFlag,
    /// Wait until this many secondaries have each write on disk, too
    #[arg(long, default_value_t = 0)]
    pub copies: u32,
    /// Give each put a new idempotency key
    #[arg(long)]
    pub idempotency_keys: bool,
    /// Give each put this time to live
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..=TTL_MS_MAX))]
    pub ttl_ms: Option<u64>,
    /// Seconds before the measurement begins
    #[arg(long, default_value_t = 2.0, value_name = "SECONDS")]
    pub warm_up: f64,
    /// Seconds of the measurement
    #[arg(long, default_value_t = 10.0, value_name = "SECONDS")]
    pub duration: f64,
    /// The seed of the random keys and values
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// The clients' TLS configuration, or `None` for plain text.
    #[arg(skip)]
    pub tls: Option<Tls>,
    /// The number of namespaces over which the clients are spread. With more than one, the names get the suffixes `-1`, `-2` and so on.
    #[arg(skip = 1_u32)]
    pub namespaces: u32,
    /// The number of puts in each write.
    #[arg(skip = 1_u32)]
    pub transaction_puts: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Distribution {
    Uniform,
    Zipfian,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TransportFlag {
    Stream,
    Unary,
}

#[derive(clap::Args, Clone, Debug)]
pub struct FloorArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    #[command(flatten)]
    pub workload: Workload,
}

#[derive(clap::Args, Clone, Debug)]
pub struct FailoverArgs {
    /// The fault of the node with the most primaries: kill its process, freeze it until the others have taken over, or transfer one of its
    /// shards
    #[arg(long, value_enum, default_value_t = Fault::Kill)]
    pub fault: Fault,
    /// The number of faults
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub faults: u32,
    /// How often the manager leader's process is killed
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(0..=1_000))]
    pub leader_faults: u32,
    /// An agent starts the nodes, reports the end of each at once, and restarts it; not for frozen processes
    #[arg(long)]
    pub agent: bool,
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Clients, each with one request in flight
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=2_000))]
    pub clients: u32,
    /// Requests a second over all clients
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rate: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    Kill,
    Freeze,
    Transfer,
}

#[derive(clap::Args, Clone, Debug)]
pub struct TlsArgs {
    /// How often each of the two clusters is measured
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    #[command(flatten)]
    pub cluster: ClusterArgs,
    #[command(flatten)]
    pub workload: Workload,
}

#[derive(clap::Args, Clone, Debug)]
pub struct PutOptionsArgs {
    /// How often each of the three loads runs
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    #[command(flatten)]
    pub cluster: ClusterArgs,
    #[command(flatten)]
    pub workload: Workload,
}

#[derive(clap::Args, Clone, Debug)]
pub struct IdempotencyArgs {
    /// The numbers of keys at which to measure, in rising order
    #[arg(long, default_value = "100000,1000000", value_delimiter = ',', value_name = "LIST", value_parser = clap::value_parser!(u64).range(1..=50_000_000))]
    pub keys: Vec<u64>,
    /// Puts of each kind that are measured at each number
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub sample: u64,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

#[derive(clap::Args, Clone, Debug)]
pub struct ExpiryArgs {
    /// Objects that expire
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub objects: u64,
    /// Bytes of a value
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    pub value_size: u32,
    /// Other writes a second
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(10..=100_000))]
    pub rate: u32,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

#[derive(clap::Args, Clone, Debug)]
pub struct EtcdArgs {
    /// All nodes of a cluster on which `understudy etcd enable` has run, `http://host:port`
    #[arg(long, required = true, value_delimiter = ',', value_name = "LIST")]
    pub endpoints: Vec<String>,
    /// Write each key once, and then measure linearizable gets instead of puts
    #[arg(long)]
    pub gets: bool,
    /// Clients. Each has its own connection and one request in flight
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=2_000))]
    clients: u32,
    /// Bytes of a value
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    value_size: u32,
    /// The number of different keys
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,
    /// Seconds of the measurement, which follows a warm-up of 2 seconds
    #[arg(long, default_value_t = 10.0, value_name = "SECONDS")]
    duration: f64,
    /// The output format
    #[arg(long, short = 'o', value_name = "FORMAT", default_value = "table")]
    pub output: Output,
}

impl EtcdArgs {
    pub fn workload(&self) -> Workload {
        Workload {
            clients: self.clients,
            in_flight: 1,
            puts: if self.gets { 0.0 } else { 1.0 },
            value_size: self.value_size,
            keys: self.keys,
            duration: self.duration,
            ..Workload::default()
        }
    }
}

#[derive(clap::Args, Clone, Debug)]
pub struct CostsArgs {
    /// Seconds of each load
    #[arg(long, default_value_t = 2.0, value_parser = parse_seconds)]
    pub seconds: f64,
    /// Stores that sync on the disk at the same time
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub stores: u32,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

fn parse_seconds(text: &str) -> Result<f64, String> {
    let seconds = text.parse().ok().filter(|s| (0.5..=60.0).contains(s));
    seconds.ok_or_else(|| "expected a number from 0.5 to 60".to_string())
}

#[derive(clap::Args, Clone, Debug)]
pub struct BackupArgs {
    /// Objects to back up
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub objects: u64,
    /// How often the load runs without a backup and with one
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    #[command(flatten)]
    pub cluster: ClusterArgs,
    #[command(flatten)]
    pub workload: Workload,
}

#[derive(clap::Args, Clone, Debug)]
pub struct SubscribersArgs {
    /// The parts to measure. By default all
    #[arg(long, value_enum, value_delimiter = ',', value_name = "LIST")]
    only: Vec<Part>,
    /// Subscribers without caches
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=80_000))]
    pub subscribers: u32,
    /// Relays in front of the subscribers. 0: the subscribers connect to the nodes
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(0..=64))]
    pub relays: u32,
    /// Updates, each published when all subscribers have the previous one
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub updates: u32,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Part {
    /// 100 subscribers with caches, all of whom have to accept
    Consent,
    /// Many without caches behind relays
    FanOut,
    /// 1,000 that start at one relay at once
    Starts,
    /// One that comes back after few of many objects changed
    Changes,
    /// One that starts without any server
    Cache,
}

impl SubscribersArgs {
    /// Returns the selected parts, each once, in the order in which they are measured.
    pub fn parts(&self) -> Vec<Part> {
        let all = Part::value_variants().iter().copied();
        let selected = all.filter(|part| self.only.is_empty() || self.only.contains(part));
        selected.collect()
    }
}

impl Part {
    /// Returns the part's help text.
    pub fn description(self) -> String {
        let value = self.to_possible_value();
        let help = value.and_then(|value| value.get_help().map(ToString::to_string));
        help.unwrap_or_default()
    }
}

#[derive(clap::Args, Clone, Debug)]
pub struct LagArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Writes of other keys that go on meanwhile. Without --rate the peak is measured first, and half of it is the rate
    #[command(flatten)]
    pub workload: Workload,
}

#[derive(clap::Args, Clone, Debug)]
pub struct MemoryArgs {
    /// Objects to load
    #[arg(long, default_value_t = 1_000_000)]
    pub objects: u64,
    /// Bytes of a value
    #[arg(long, default_value_t = 256)]
    pub value_size: u32,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

#[derive(clap::Args, Clone, Debug)]
pub struct CatchUpArgs {
    /// Updates that the node misses
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub updates: u64,
    /// Objects that these updates change, one after the other
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub objects: u64,
    /// Bytes of a value
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    pub value_size: u32,
    /// Clients that write
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=2_000))]
    pub clients: u32,
    /// Requests that each client sends without waiting for responses
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=1_024))]
    pub in_flight: u32,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

#[derive(clap::Args, Clone, Debug)]
pub struct ReconcileArgs {
    /// Acknowledged writes that only one node has when it dies
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub orphans: u64,
    /// Bytes of a value
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    pub value_size: u32,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

#[derive(clap::Args, Clone, Debug)]
pub struct EchoArgs {
    #[arg(long, default_value = "127.0.0.1:0")]
    pub listen: String,
    /// End with standard input, as it does when the bench ends
    #[arg(long)]
    pub exit_with_parent: bool,
}

impl LoadArgs {
    pub fn workload(&self) -> Workload {
        Workload {
            namespaces: self.namespaces,
            transaction_puts: self.transaction_puts,
            ..self.workload.clone()
        }
    }
}

impl ClusterArgs {
    pub fn is_json(&self) -> bool {
        self.output.is_json()
    }
}

/// The workload with the default value of every flag.
impl Default for Workload {
    fn default() -> Workload {
        let command = Workload::augment_args(Command::new("load"));
        let matches = command.get_matches_from(["load"]);
        Workload::from_arg_matches(&matches).expect("every flag has a default")
    }
}

impl Workload {
    pub fn timing(&self) -> Timing {
        Timing {
            warm_up: seconds(self.warm_up),
            measured: seconds(self.duration.max(0.1)),
        }
    }

    /// Returns the start of a load and its measurement window. The start is 50 ms from now, which leaves time to spawn the workers.
    pub fn window(&self) -> (Instant, Window) {
        let start = Instant::now() + Duration::from_millis(50);
        (start, Window::after(start, self.timing()))
    }

    pub fn transport(&self) -> Transport {
        match self.transport {
            TransportFlag::Stream => Transport::Stream,
            TransportFlag::Unary => Transport::Unary,
        }
    }

    pub fn all_namespaces(&self) -> Vec<String> {
        match self.namespaces {
            1 => vec![self.namespace.clone()],
            count => (1..=count)
                .map(|number| format!("{}-{number}", self.namespace))
                .collect(),
        }
    }

    /// Returns the number of requests in flight over all clients.
    pub fn workers(&self) -> u32 {
        self.clients * self.in_flight
    }
}

/// Converts to a duration of at most one hour, which bounds every benchmark.
fn seconds(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds.min(3_600.0)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_are_numbered_only_if_there_are_several() {
        let namespaces = |flags: &[&str]| {
            let command = LoadArgs::augment_args(Command::new("load"));
            let matches = command.get_matches_from([&["load"], flags].concat());
            let matches = LoadArgs::from_arg_matches(&matches).unwrap();
            matches.workload().all_namespaces()
        };
        assert_eq!(namespaces(&[]), ["bench"]);
        let two = ["--namespaces", "2", "--namespace", "shop"];
        assert_eq!(namespaces(&two), ["shop-1", "shop-2"]);
    }
}
