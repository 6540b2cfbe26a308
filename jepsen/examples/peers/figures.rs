//! The figures that several loads report, and the result of a measurement.
//!
//! CPU times, byte counts and other counts are per request. CPU time is user and system time, summed over all servers.

/// The name of a figure, with its unit. The name is also the heading of the figure's column.
pub type Figure = &'static str;

/// The figures of one measurement. A figure that a system does not report is absent.
pub type Measured = Vec<(Figure, f64)>;

pub fn value(measured: &Measured, figure: Figure) -> Option<f64> {
    let found = measured.iter().find(|(name, _)| *name == figure);
    found.map(|(_, value)| *value)
}

pub const PER_SECOND: Figure = "per second";
pub const P50: Figure = "p50 ms";
pub const P99: Figure = "p99 ms";
pub const SERVER_CPU: Figure = "server CPU us";
/// The CPU time of this process, which runs all clients.
pub const CLIENT_CPU: Figure = "client CPU us";
/// The servers' CPU usage, as a percentage of one core.
pub const SERVER_SHARE: Figure = "server CPU %";
/// The part of [`SERVER_CPU`] that Understudy's nodes spend on moving data into and within RocksDB: drain, flush and compaction.
pub const MAINTENANCE_CPU: Figure = "RocksDB CPU us";
pub const MAINTENANCE_SHARE: Figure = "RocksDB CPU %";
/// The bytes sent to each secondary.
pub const SENT: Figure = "B sent";
/// The bytes that each replica wrote to its store, by the store's own count.
pub const STORED: Figure = "B stored";
/// The bytes that each replica wrote to its disk.
pub const ON_DISK: Figure = "B on disk";
/// The syncs of all replicas.
pub const SYNCS: Figure = "syncs";
/// The TCP segments with new data in this network namespace, including those from and to the clients.
pub const SEGMENTS: Figure = "TCP segments";
/// The requests that the servers received, including retries.
pub const REQUESTS: Figure = "requests";
/// The disk writes of all replicas.
pub const DISK_RATE: Figure = "MB/s on disk";
/// The values that all replicas stored.
pub const VALUE_RATE: Figure = "MB/s of values";
/// The total memory of all servers at the end.
pub const MEMORY: Figure = "MB in memory";
/// The mean resident set size of Understudy's nodes at the end.
pub const NODE_MEMORY: Figure = "MB of a node";
/// The duration of an operation that spans several requests, such as a failover or a complete list.
pub const ELAPSED: Figure = "ms in all";
/// The latency of the first request, which the other figures then exclude.
pub const FIRST: Figure = "first: ms";
pub const FIRST_SERVER_CPU: Figure = "first: CPU ms";
/// The lowest number of requests that one client completed.
pub const FEWEST_OF_CLIENT: Figure = "client: fewest";
pub const MOST_OF_CLIENT: Figure = "client: most";
/// The latency of puts before and during an event, such as a scan or a rebalancing.
pub const P99_BEFORE: Figure = "before: p99 ms";
pub const P99_DURING: Figure = "during: p99 ms";
