//! `peers at-rest`: what is kept while nothing happens, and what much of it costs those who work: objects, shards, clients.
//!
//! Each part has a new cluster. What a load of 64 clients writes there is measured before, and again with everything in place.

use crate::load::{Data, Span, key};
use crate::loaded;
use crate::stage::{Places, VALUE_BYTES, run};
use crate::subjects::CLIENTS;
use crate::understudy::{Mode, Understudy, What};
use crate::used::{cpu, folder_bytes, resident_bytes};
use crate::{etcd::Etcd, redis::Redis, rows::median, servers::Servers};
use anyhow::Context;
use futures::stream::{StreamExt, TryStreamExt, iter};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use understudy_client::proto::limits::SHARDS_PER_NAMESPACE_MAX;
use understudy_client::{Client, Settings};
use understudy_jepsen::say;

/// With the servers' default number of shards.
const FEW: &str = "few";
const MANY: &str = "many";
/// Until what was just made is at rest.
const SETTLE: Duration = Duration::from_secs(5);
/// Clients that connect at a time.
const AT_A_TIME: usize = 32;
const DEADLINE: Duration = Duration::from_secs(60);

#[derive(clap::Args, Clone, Debug)]
pub struct Amounts {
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

/// What was found, in the order in which it was.
#[derive(Serialize)]
pub struct Fact {
    part: String,
    what: &'static str,
    /// One for each process, where there are several.
    values: Vec<f64>,
    unit: &'static str,
}

pub struct Rest {
    places: Places,
    span: Span,
    rounds: u32,
    part: String,
    facts: Vec<Fact>,
    /// Lines go out while the work goes on.
    aloud: bool,
}

impl Rest {
    pub fn new(places: Places, span: Span, rounds: u32, aloud: bool) -> Rest {
        Rest {
            places,
            span,
            rounds,
            part: String::new(),
            facts: Vec::new(),
            aloud,
        }
    }

    pub async fn run(mut self, amounts: &Amounts) -> anyhow::Result<Vec<Fact>> {
        self.new_clusters().await?;
        if amounts.shards > 0 {
            self.shards(amounts.shards).await?;
        }
        if amounts.clients > 0 {
            self.clients(amounts.clients).await?;
        }
        if amounts.objects > 0 {
            self.objects(amounts.objects).await?;
        }
        Ok(self.facts)
    }

    /// Everybody's, with nothing in it.
    async fn new_clusters(&mut self) -> anyhow::Result<()> {
        self.begin("a new cluster of 3 managers and 3 nodes");
        let understudy = Understudy::start(&self.places.understudy, &self.places.data).await?;
        understudy.make(FEW, Mode::Lazy, 0).await?;
        self.idle(understudy.servers(), &["node", "manager"])
            .await?;
        drop(understudy);
        self.begin("etcd, 3 new members");
        let etcd = Etcd::start(&self.places.etcd, &self.places.data).await?;
        self.idle(etcd.servers(), &["etcd"]).await?;
        drop(etcd);
        self.begin("redis, a new primary and 2 replicas");
        let redis = Redis::start(&self.places.redis, &self.places.data).await?;
        self.idle(redis.servers(), &["redis"]).await
    }

    async fn shards(&mut self, count: u32) -> anyhow::Result<()> {
        self.begin("few shards");
        let understudy = self.start().await?;
        let data = Data::new(VALUE_BYTES);
        self.puts(&understudy, FEW, &data).await?;
        self.begin(format!("{count} idle shards beside them"));
        let mut left = count;
        for number in 0.. {
            let shards = left.min(SHARDS_PER_NAMESPACE_MAX);
            if shards == 0 {
                break;
            }
            let name = format!("{MANY}-{number}");
            understudy.make(&name, Mode::Lazy, shards).await?;
            left -= shards;
        }
        self.idle(understudy.servers(), &["node", "manager"])
            .await?;
        self.puts(&understudy, FEW, &data).await?;
        let shards = count.min(SHARDS_PER_NAMESPACE_MAX);
        self.begin(format!("the same puts spread over {shards} shards"));
        self.puts(&understudy, &format!("{MANY}-0"), &data).await
    }

    async fn clients(&mut self, count: u32) -> anyhow::Result<()> {
        self.begin("few clients");
        let understudy = self.start().await?;
        let data = Data::new(VALUE_BYTES);
        self.idle(understudy.servers(), &["node"]).await?;
        self.puts(&understudy, FEW, &data).await?;
        self.begin(format!("{count} connected clients beside them"));
        allow_files();
        let connected = connect(&understudy, count).await?;
        self.idle(understudy.servers(), &["node"]).await?;
        self.puts(&understudy, FEW, &data).await?;
        drop(connected);
        Ok(())
    }

    async fn objects(&mut self, count: u64) -> anyhow::Result<()> {
        self.begin("few objects");
        let understudy = self.start().await?;
        self.idle(understudy.servers(), &["node"]).await?;
        self.puts(&understudy, FEW, &Data::new(VALUE_BYTES)).await?;
        self.begin(format!("{count} objects of {VALUE_BYTES} B"));
        understudy.make(MANY, Mode::Lazy, 0).await?;
        let began = std::time::Instant::now();
        loaded::load(&understudy, MANY, count).await?;
        let per_second = count as f64 / began.elapsed().as_secs_f64();
        self.tell("loaded", vec![per_second], "a second");
        self.idle(understudy.servers(), &["node"]).await?;
        self.puts(&understudy, MANY, &loaded::data(count)).await
    }

    async fn start(&self) -> anyhow::Result<Understudy> {
        let understudy = Understudy::start(&self.places.understudy, &self.places.data).await?;
        understudy.make(FEW, Mode::Lazy, 0).await?;
        Ok(understudy)
    }

    /// What processes of these names keep and use while nobody asks them anything.
    async fn idle(&mut self, servers: &Servers, names: &[&'static str]) -> anyhow::Result<()> {
        tokio::time::sleep(SETTLE).await;
        for name in names {
            let memory = servers.pids_of(name).into_iter();
            let memory = memory.map(|pid| Ok(mebibytes(resident_bytes(pid)?)));
            let memory: anyhow::Result<Vec<f64>> = memory.collect();
            self.tell(words(name).0, memory?, "MiB");
        }
        let pids: Vec<Vec<u32>> = names.iter().map(|name| servers.pids_of(name)).collect();
        let seconds = self.span.measured.as_secs_f64();
        let before = each_cpu(&pids)?;
        tokio::time::sleep(self.span.measured).await;
        let after = each_cpu(&pids)?;
        for ((name, before), after) in names.iter().zip(before).zip(after) {
            let used = before.iter().zip(after);
            let share = used.map(|(before, after)| {
                let used = after.saturating_sub(*before);
                100.0 * used.as_secs_f64() / seconds
            });
            self.tell(words(name).1, share.collect(), "% of a processor");
        }
        let disk = mebibytes(folder_bytes(servers.folder())?);
        self.tell("on the disk, all together", vec![disk], "MiB");
        Ok(())
    }

    /// How many a second 64 clients write, and what that costs the servers.
    async fn puts(
        &mut self,
        understudy: &Understudy,
        namespace: &str,
        data: &Arc<Data>,
    ) -> anyhow::Result<()> {
        let mut measured = Vec::new();
        for _ in 0..self.rounds {
            let callers = understudy.callers(CLIENTS, 1, namespace, What::Put).await?;
            let one = run(callers, data, self.span, || understudy.used()).await?;
            measured.push(one);
        }
        let per_second = median(measured.iter().map(|one| one.per_second));
        let cpu = median(measured.iter().filter_map(|one| one.server_cpu_us));
        self.tell(
            "lazy puts by 64 clients",
            per_second.into_iter().collect(),
            "a second",
        );
        self.tell("server CPU of each", cpu.into_iter().collect(), "us");
        Ok(())
    }

    fn begin(&mut self, part: impl Into<String>) {
        self.part = part.into();
        if self.aloud {
            say!("{}", self.part);
        }
    }

    fn tell(&mut self, what: &'static str, values: Vec<f64>, unit: &'static str) {
        if self.aloud {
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

/// Memory and time of processes that are called so.
fn words(name: &str) -> (&'static str, &'static str) {
    match name {
        "node" => ("memory of each node", "an idle node uses"),
        "manager" => ("memory of each manager", "an idle manager uses"),
        _ => ("memory of each server", "an idle server uses"),
    }
}

fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / 1_048_576.0
}

fn each_cpu(pids: &[Vec<u32>]) -> anyhow::Result<Vec<Vec<Duration>>> {
    let of_all = |pids: &Vec<u32>| pids.iter().map(|pid| cpu(&[*pid])).collect();
    pids.iter().map(of_all).collect()
}

/// Clients that were answered once and stay. Each has one connection, to the node that is the primary of its key.
async fn connect(understudy: &Understudy, count: u32) -> anyhow::Result<Vec<Client>> {
    let asks = understudy.client(Settings::default()).await?;
    let route = asks.namespace(FEW).route().await?;
    let one = |number: u32| {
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
    let connected = iter(0..count).map(one).buffer_unordered(AT_A_TIME);
    connected.try_collect().await
}

/// As many open files as this process may have: each connection is one.
fn allow_files() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let most = Rlimit {
        current: maximum,
        maximum,
    };
    // If it may not, the clients will tell.
    let _ = setrlimit(Resource::Nofile, most);
}
