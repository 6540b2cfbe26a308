//! Measures the resource usage of idle servers, and how many idle objects, shards or clients affect a write load.

use crate::figures::{Figure, Measured, PER_SECOND, SERVER_CPU};
use crate::load::{self, Dataset, Timing, VALUE_BYTES, key, run};
use crate::loaded;
use crate::runner::Runner;
use crate::understudy::{LONG_DEADLINE, Mode, NAMESPACE, Understudy};
use crate::usage::dir_bytes;
use anyhow::Context;
use futures::stream::{StreamExt, TryStreamExt, iter};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use understudy_client::proto::limits::SHARDS_PER_NAMESPACE_MAX;
use understudy_client::{Client, Settings};
use understudy_devcluster::measure::procfs;

/// The time for a cluster to become idle after a change.
const SETTLE: Duration = Duration::from_secs(5);
/// The number of clients that connect concurrently.
const CONCURRENCY: usize = 32;
const MIB: f64 = 1_048_576.0;
/// The figures of the mean memory and the mean CPU usage of the servers that store the data, and then those of the managers.
const ROLES: [[Figure; 2]; 2] = [
    ["server: MiB", "server: CPU %"],
    ["manager: MiB", "manager: CPU %"],
];

/// The contents of a cluster besides a namespace with the default number of shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Idle {
    Nothing,
    /// Further namespaces, with the shards of `--many` in all.
    Shards,
    /// The same. The puts go to the first of these namespaces, which has the most shards.
    WrittenShards,
    Clients,
    Objects,
}

/// Measures the idle cluster, and then the puts of 64 clients.
pub async fn beside(
    understudy: &Understudy,
    idle: Idle,
    runner: &Runner,
) -> anyhow::Result<Measured> {
    let (mut data, mut clients, mut loading) = (Dataset::new(VALUE_BYTES), Vec::new(), None);
    match idle {
        Idle::Nothing => {}
        Idle::Shards | Idle::WrittenShards => create_shards(understudy, runner.many).await?,
        Idle::Clients => clients = connect(understudy, runner.many).await?,
        Idle::Objects => {
            let started = Instant::now();
            data = loaded::load(understudy, runner.objects).await?;
            loading = Some(runner.objects as f64 / started.elapsed().as_secs_f64());
        }
    }
    let roles = ["node", "manager"].map(|role| understudy.pids_of(role));
    let mut measured = measure(understudy.dir(), &roles, runner.timing()).await?;
    let mut writers = match idle {
        Idle::WrittenShards => understudy.writers("many-0").await?,
        _ => understudy.writers(NAMESPACE).await?,
    };
    load::connect(&mut writers, &data).await?;
    let mut puts = run(writers, &data, runner.timing(), || understudy.usage()).await?;
    drop(clients);
    puts.retain(|(figure, _)| [PER_SECOND, SERVER_CPU].contains(figure));
    measured.extend(puts);
    measured.extend(loading.map(|rate| ("objects loaded/s", rate)));
    Ok(measured)
}

/// Measures idle processes, given by their ids for each of the `ROLES`, and the size of their directory.
pub async fn measure(dir: &Path, roles: &[Vec<u32>], timing: Timing) -> anyhow::Result<Measured> {
    sleep(SETTLE).await;
    let cpu_times = roles
        .iter()
        .map(|pids| procfs::cpu_time_with_children(pids));
    let before: Vec<Duration> = cpu_times.collect::<anyhow::Result<_>>()?;
    sleep(timing.measured).await;
    let mut measured = Vec::new();
    for ((pids, before), [memory, cpu]) in roles.iter().zip(before).zip(ROLES) {
        let used = procfs::cpu_time_with_children(pids)?.saturating_sub(before);
        let resident: anyhow::Result<u64> = pids.iter().copied().map(procfs::rss).sum();
        let count = pids.len() as f64;
        measured.push((memory, resident? as f64 / MIB / count));
        measured.push((cpu, 100.0 * used.div_duration_f64(timing.measured) / count));
    }
    measured.push(("MiB on all disks", dir_bytes(dir)? as f64 / MIB));
    Ok(measured)
}

async fn create_shards(understudy: &Understudy, count: u32) -> anyhow::Result<()> {
    for first in (0..count).step_by(SHARDS_PER_NAMESPACE_MAX as usize) {
        let shards = SHARDS_PER_NAMESPACE_MAX.min(count - first);
        let name = format!("many-{first}");
        understudy
            .create_namespace(&name, Mode::Lazy, shards)
            .await?;
    }
    Ok(())
}

/// Connects clients that send one request and then stay idle. Each has one connection, to the primary of its key.
async fn connect(understudy: &Understudy, count: u32) -> anyhow::Result<Vec<Client>> {
    let route = understudy.namespace().await?.route().await?;
    let connect_one = |number: u32| {
        let route = route.clone();
        async move {
            let key = key(number as usize);
            let shard = route.shard_of([&key].into_iter())?;
            let primary = shard.primary.and_then(|node| route.address(node));
            let primary = primary.context("a shard has no primary")?;
            let settings = Settings {
                watch_routes: false,
                deadline: LONG_DEADLINE,
                ..Settings::default()
            };
            let client = Client::connect_with([primary], settings).await?;
            client.namespace(NAMESPACE).get(key).send().await?;
            anyhow::Ok(client)
        }
    };
    let connected = iter(0..count)
        .map(connect_one)
        .buffer_unordered(CONCURRENCY);
    connected.try_collect().await
}
