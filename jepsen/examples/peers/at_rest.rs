//! `peers at-rest`: measures idle resource usage, and how many idle objects, shards or clients affect a write load.
//!
//! The benchmark has one part each for idle shards, clients and objects, and each part starts a new cluster. A load of
//! 64 clients is measured before and after the idle objects, shards or clients are added.

use crate::load::{Dataset, Timing, key};
use crate::loaded;
use crate::runner::{Paths, VALUE_BYTES, run};
use crate::subjects::CLIENTS;
use crate::understudy::{Mode, Op, Understudy};
use crate::usage::dir_bytes;
use crate::{etcd::Etcd, redis::Redis};
use anyhow::Context;
use futures::stream::{StreamExt, TryStreamExt, iter};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use understudy_client::proto::limits::SHARDS_PER_NAMESPACE_MAX;
use understudy_client::{Client, Settings};
use understudy_devcluster::measure::procfs;
use understudy_devcluster::measure::statistics::median;
use understudy_jepsen::say;

/// The namespace of the baseline load. It has the default number of shards.
const FEW: &str = "few";
const MANY: &str = "many";
/// The time for a cluster to become idle after a change.
const SETTLE: Duration = Duration::from_secs(5);
/// The number of clients that connect concurrently.
const CONCURRENCY: usize = 32;
const DEADLINE: Duration = Duration::from_secs(60);

#[derive(clap::Args, Clone, Debug)]
pub struct Sizes {
    /// Objects of 256 B; 10,000,000 take a quarter of an hour or more. 0: leave this part out
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(0..=100_000_000))]
    pub objects: u64,
    /// Idle shards. 0: leave this part out
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(0..=100_000))]
    pub shards: u32,
    /// Connected clients. 0: leave this part out
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(0..=12_000))]
    pub clients: u32,
}

/// One measured quantity. The report lists facts in the order of measurement.
#[derive(Serialize)]
pub struct Fact {
    part: String,
    what: &'static str,
    /// One value per process, if the fact concerns several processes.
    values: Vec<f64>,
    unit: &'static str,
}

pub struct IdleBench {
    paths: Paths,
    timing: Timing,
    rounds: u32,
    part: String,
    facts: Vec<Fact>,
    /// Whether facts are printed as they are measured.
    print: bool,
}

impl IdleBench {
    pub fn new(paths: Paths, timing: Timing, rounds: u32, print: bool) -> IdleBench {
        IdleBench {
            paths,
            timing,
            rounds,
            part: String::new(),
            facts: Vec::new(),
            print,
        }
    }

    pub async fn run(mut self, sizes: &Sizes) -> anyhow::Result<Vec<Fact>> {
        self.new_clusters().await?;
        if sizes.shards > 0 {
            self.shards(sizes.shards).await?;
        }
        if sizes.clients > 0 {
            self.clients(sizes.clients).await?;
        }
        if sizes.objects > 0 {
            self.objects(sizes.objects).await?;
        }
        Ok(self.facts)
    }

    /// Measures an empty cluster of each system.
    async fn new_clusters(&mut self) -> anyhow::Result<()> {
        self.begin("a new cluster of 3 managers and 3 nodes");
        let understudy = self.start().await?;
        self.idle_understudy(&understudy, &["node", "manager"])
            .await?;
        drop(understudy);
        self.begin("etcd, 3 new members");
        let etcd = Etcd::start(&self.paths.etcd, &self.paths.data).await?;
        self.idle(etcd.servers.dir(), &[("etcd", etcd.servers.pids())])
            .await?;
        drop(etcd);
        self.begin("redis, a new primary and 2 replicas");
        let redis = Redis::start(&self.paths.redis, &self.paths.data).await?;
        self.idle(redis.servers.dir(), &[("redis", redis.servers.pids())])
            .await
    }

    async fn shards(&mut self, count: u32) -> anyhow::Result<()> {
        self.begin("few shards");
        let understudy = self.start().await?;
        let data = Dataset::new(VALUE_BYTES);
        self.puts(&understudy, FEW, &data).await?;
        self.begin(format!("{count} idle shards beside them"));
        let mut left = count;
        for number in 0.. {
            let shards = left.min(SHARDS_PER_NAMESPACE_MAX);
            if shards == 0 {
                break;
            }
            let name = format!("{MANY}-{number}");
            understudy
                .create_namespace(&name, Mode::Lazy, shards)
                .await?;
            left -= shards;
        }
        self.idle_understudy(&understudy, &["node", "manager"])
            .await?;
        self.puts(&understudy, FEW, &data).await?;
        let shards = count.min(SHARDS_PER_NAMESPACE_MAX);
        self.begin(format!("the same puts spread over {shards} shards"));
        self.puts(&understudy, &format!("{MANY}-0"), &data).await
    }

    async fn clients(&mut self, count: u32) -> anyhow::Result<()> {
        self.begin("few clients");
        let understudy = self.start().await?;
        let data = Dataset::new(VALUE_BYTES);
        self.idle_understudy(&understudy, &["node"]).await?;
        self.puts(&understudy, FEW, &data).await?;
        self.begin(format!("{count} connected clients beside them"));
        raise_file_limit();
        let connected = connect(&understudy, count).await?;
        self.idle_understudy(&understudy, &["node"]).await?;
        self.puts(&understudy, FEW, &data).await?;
        drop(connected);
        Ok(())
    }

    async fn objects(&mut self, count: u64) -> anyhow::Result<()> {
        self.begin("few objects");
        let understudy = self.start().await?;
        self.idle_understudy(&understudy, &["node"]).await?;
        self.puts(&understudy, FEW, &Dataset::new(VALUE_BYTES))
            .await?;
        self.begin(format!("{count} objects of {VALUE_BYTES} B"));
        understudy.create_namespace(MANY, Mode::Lazy, 0).await?;
        let started = std::time::Instant::now();
        loaded::load(&understudy, MANY, count).await?;
        let per_second = count as f64 / started.elapsed().as_secs_f64();
        self.record("loaded", vec![per_second], "a second");
        self.idle_understudy(&understudy, &["node"]).await?;
        self.puts(&understudy, MANY, &loaded::data(count)).await
    }

    async fn start(&self) -> anyhow::Result<Understudy> {
        let understudy = Understudy::start(&self.paths.understudy, &self.paths.data).await?;
        understudy.create_namespace(FEW, Mode::Lazy, 0).await?;
        Ok(understudy)
    }

    async fn idle_understudy(
        &mut self,
        understudy: &Understudy,
        roles: &[&str],
    ) -> anyhow::Result<()> {
        let groups: Vec<_> = roles
            .iter()
            .map(|role| (*role, understudy.pids_of(role)))
            .collect();
        self.idle(understudy.dir(), &groups).await
    }

    /// Records the memory and CPU usage of idle processes, given as groups of a role and its process ids, and the size of `dir`.
    async fn idle(&mut self, dir: &Path, groups: &[(&str, Vec<u32>)]) -> anyhow::Result<()> {
        tokio::time::sleep(SETTLE).await;
        for (role, pids) in groups {
            let memory = pids.iter().map(|pid| procfs::rss(*pid).map(mebibytes));
            self.record(labels(role).0, memory.collect::<Result<_, _>>()?, "MiB");
        }
        let seconds = self.timing.measured.as_secs_f64();
        let before = each_cpu(groups)?;
        tokio::time::sleep(self.timing.measured).await;
        let after = each_cpu(groups)?;
        for (((role, _), before), after) in groups.iter().zip(before).zip(after) {
            let cpu = before
                .iter()
                .zip(after)
                .map(|(before, after)| after.saturating_sub(*before));
            let percent = cpu.map(|cpu| 100.0 * cpu.as_secs_f64() / seconds);
            self.record(labels(role).1, percent.collect(), "% of a processor");
        }
        let disk = mebibytes(dir_bytes(dir)?);
        self.record("on the disk, all together", vec![disk], "MiB");
        Ok(())
    }

    /// Records the put throughput of 64 clients, and the server CPU time per put.
    async fn puts(
        &mut self,
        understudy: &Understudy,
        namespace: &str,
        data: &Arc<Dataset>,
    ) -> anyhow::Result<()> {
        let mut measured = Vec::new();
        for _ in 0..self.rounds {
            let callers = understudy.callers(CLIENTS, 1, namespace, Op::Put).await?;
            let one = run(callers, data, self.timing, || understudy.usage()).await?;
            measured.push(one);
        }
        let per_second = median(measured.iter().map(|one| one.per_second));
        let cpu = median(measured.iter().filter_map(|one| one.server_cpu_us));
        self.record(
            "lazy puts by 64 clients",
            per_second.into_iter().collect(),
            "a second",
        );
        self.record("server CPU of each", cpu.into_iter().collect(), "us");
        Ok(())
    }

    fn begin(&mut self, part: impl Into<String>) {
        self.part = part.into();
        if self.print {
            say!("{}", self.part);
        }
    }

    fn record(&mut self, what: &'static str, values: Vec<f64>, unit: &'static str) {
        if self.print {
            let values: Vec<String> = values.iter().map(|value| format!("{value:.1}")).collect();
            say!("   {what:<36} {} {unit}", values.join(", "));
        }
        self.facts.push(Fact {
            part: self.part.clone(),
            what,
            values,
            unit,
        });
    }
}

/// Returns the labels of the memory fact and the CPU fact for processes of this role.
fn labels(name: &str) -> (&'static str, &'static str) {
    match name {
        "node" => ("memory of each node", "an idle node uses"),
        "manager" => ("memory of each manager", "an idle manager uses"),
        _ => ("memory of each server", "an idle server uses"),
    }
}

fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / 1_048_576.0
}

fn each_cpu(groups: &[(&str, Vec<u32>)]) -> anyhow::Result<Vec<Vec<Duration>>> {
    let cpu = |pid: &u32| procfs::cpu_time_with_children(&[*pid]);
    groups
        .iter()
        .map(|(_, pids)| pids.iter().map(cpu).collect())
        .collect()
}

/// Connects clients that send one request and then stay idle. Each has one connection, to the primary of its key.
async fn connect(understudy: &Understudy, count: u32) -> anyhow::Result<Vec<Client>> {
    let admin = understudy.client(Settings::default()).await?;
    let route = admin.namespace(FEW).route().await?;
    let connect_one = |number: u32| {
        let route = route.clone();
        async move {
            let key = key(number as usize);
            let shard = route.shard_of([&key].into_iter())?;
            let primary = shard.primary.and_then(|node| route.address(node));
            let primary = primary.context("a shard has no primary")?;
            let settings = Settings {
                watch_routes: false,
                deadline: DEADLINE,
                ..Settings::default()
            };
            let client = Client::connect_with([primary], settings).await?;
            client.namespace(FEW).get(key).send().await?;
            anyhow::Ok(client)
        }
    };
    let connected = iter(0..count)
        .map(connect_one)
        .buffer_unordered(CONCURRENCY);
    connected.try_collect().await
}

/// Raises the limit of open files to its maximum, because each connection needs a file descriptor.
pub fn raise_file_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let limit = Rlimit {
        current: maximum,
        maximum,
    };
    // If this fails, the clients report the error when they connect.
    let _ = setrlimit(Resource::Nofile, limit);
}
