//! Describes a load and the machine that it runs on, and turns both into the scenario of a forecast.

use super::{Processors, SITES};
use std::fmt;
use understudy_forecast::Scenario;
use understudy_forecast::scenario::Costs;

pub(super) const OBJECTS: u64 = 10_000;

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Load {
    pub traffic: Traffic,
    pub in_sync: bool,
    pub clients: u32,
    /// The rate at which the clients together send at random times. Without it, each client has one request in flight.
    pub per_second: Option<f64>,
    /// The share of transactions that only read. The others only write.
    pub reads: f64,
    pub operations: u32,
    pub value_bytes: u32,
    /// True if the load starts only after the log has reached its limit. Otherwise it ends before that.
    pub full_log: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Traffic {
    /// The Rust library sends to the primaries, which are at the clients' site.
    Direct,
    /// The same, but the primaries are at the second site.
    Distant,
    /// HTTP requests go to the node at the clients' site, which forwards them to the primaries at the second site.
    Forwarded,
    /// The Rust library moves money between two accounts of any shards. The primaries are spread over all sites.
    Transfers,
}

/// The conditions of a measurement.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub processors: Processors,
    pub shards: u32,
    /// The one-way latency between two sites.
    pub latency_ms: f64,
}

/// One client that reads small objects.
impl Default for Load {
    fn default() -> Load {
        Load {
            traffic: Traffic::Direct,
            in_sync: false,
            clients: 1,
            per_second: None,
            reads: 1.0,
            operations: 1,
            value_bytes: 256,
            full_log: false,
        }
    }
}

impl Load {
    pub fn mode(&self) -> &'static str {
        if self.in_sync { "in_sync" } else { "lazy" }
    }

    pub fn namespace(&self) -> String {
        let traffic = format!("{:?}", self.traffic).to_lowercase();
        let age = if self.full_log { "-full" } else { "" };
        format!("{traffic}-{}-{}{age}", self.mode(), self.value_bytes)
    }

    /// Returns the approximate size of the log records of one transaction. A record has the old and the new value.
    pub(super) fn logged_bytes(&self) -> f64 {
        (1.0 - self.reads) * f64::from(self.operations * (2 * self.value_bytes + 80))
    }

    /// Returns the sites of the namespace, with that of the primaries first.
    pub(super) fn sites(&self) -> &'static [&'static str] {
        match self.traffic {
            Traffic::Direct => &SITES,
            Traffic::Distant | Traffic::Forwarded => &[SITES[1], SITES[0], SITES[2]],
            Traffic::Transfers => &[],
        }
    }

    /// Returns the scenario of this load, with about this many transactions.
    pub fn scenario(
        &self,
        setup: &Setup,
        costs: &Costs,
        transactions: u32,
    ) -> anyhow::Result<Scenario> {
        let Load {
            clients,
            reads,
            operations,
            value_bytes,
            full_log,
            ..
        } = self;
        let Setup {
            processors,
            shards,
            latency_ms,
        } = setup;
        let pace = match self.per_second {
            None => "every_ms = 0".to_string(),
            Some(rate) => format!(
                "arrivals = \"open\"\nevery_ms = {:.4}",
                1e3 * f64::from(*clients) / rate
            ),
        };
        let objects =
            format!("reads = {reads:?}\noperations = {operations}\nvalue_bytes = {value_bytes}");
        let traffic = match self.traffic {
            Traffic::Direct | Traffic::Distant => objects,
            Traffic::Forwarded => objects + "\nprotocol = \"http\"",
            Traffic::Transfers => {
                "reads = 0\noperations = 2\ncounters = true\nacross_shards = 1".to_string()
            }
        };
        let sharing = if processors.servers == processors.clients {
            "all"
        } else {
            "servers"
        };
        let text = format!(
            "[site.a]\nclients = {clients}\n[site.b]\nclients = 0\n[site.c]\nclients = 0
            [link.lan]\nlatency_ms = 0\nmbit = 100_000
            [link.wan]\nlatency_ms = {latency_ms:.4}\nmbit = 100_000
            [server]\ncores = 1\nshares_machine = \"{sharing}\"\nfull_logs = {full_log}
            [load]\n{pace}\n{traffic}\nobjects = {OBJECTS}\nshards = {shards}
            [replication]\nalgorithm = \"{}\"\nprimaries = \"{}\"
            [run]\ntransactions = {}
            {costs}",
            self.mode(),
            self.sites().first().unwrap_or(&"spread"),
            (transactions / clients).max(20),
        );
        Ok(Scenario::read("a load", &text)?.remove(0))
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.traffic {
            Traffic::Transfers => return write!(f, "transfers by {} clients", self.clients),
            _ if self.reads == 1.0 => "reads".to_string(),
            _ if self.reads == 0.0 => format!("{} updates", self.mode()),
            _ => format!("reads and {} updates", self.mode()),
        };
        let (clients, operations, bytes) = (self.clients, self.operations, self.value_bytes);
        write!(
            f,
            "{kind} by {clients} clients, {operations} objects of {bytes} B each"
        )?;
        match self.traffic {
            Traffic::Forwarded => write!(f, ", forwarded HTTP"),
            _ => Ok(()),
        }
    }
}
