//! The cases: measurements of Understudy alone, which show how its costs grow with many shards, clients, watches and objects, and with large
//! objects. Each case has its own file.
//!
//! CPU time is the total of all six servers, including their idle usage, unless a case says otherwise. A case verifies its work before it
//! reports a figure.

mod copy;
mod fan_out;
mod growth;
pub mod idle;
mod parts;
mod rebalancing;
mod restart;
mod scan;
mod watches;

pub use growth::Growth;
pub use idle::Idle;

use crate::figures::Measured;
use crate::load::{Dataset, Request, VALUE_BYTES, key, open_loop, p99_ms, worker_rng};
use crate::loaded;
use crate::runner::Runner;
use crate::understudy::{Mode, NAMESPACE, TIMEOUT, Understudy, apply};
use anyhow::ensure;
use std::sync::Arc;
use std::time::{Duration, Instant};
use understudy_client::Namespace;
use understudy_devcluster::measure::procfs;

/// The share of one core below which the cluster counts as idle. It is twice the usage of six idle servers on a slow machine, and less than
/// a compaction uses.
const IDLE_PERCENT: f64 = 50.0;
const IDLE_DURATION: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    Beside(Idle),
    /// Puts beside this many watches of other keys.
    Watches(usize),
    /// Setting one component of an object that has this many.
    SetComponent(usize),
    AppendToSmall,
    AppendToLarge,
    Scan,
    Copy,
    Restart,
    /// A watch and a scan of this many shards.
    FanOut(u32),
    Rebalancing,
    Growth,
}

impl Case {
    /// Runs the case on a new cluster.
    pub async fn measure(
        self,
        understudy: &Understudy,
        runner: &Runner,
    ) -> anyhow::Result<Measured> {
        let (timing, objects) = (runner.timing(), runner.objects);
        let create = |shards| understudy.create_namespace(NAMESPACE, Mode::Lazy, shards);
        match self {
            Case::FanOut(shards) => create(shards).await?,
            Case::Rebalancing => create(rebalancing::SHARDS).await?,
            Case::Growth => {}
            _ => create(0).await?,
        }
        let load = async || {
            let data = loaded::load(understudy, objects).await?;
            settle(understudy).await.map(|()| data)
        };
        match self {
            Case::Beside(idle) => idle::beside(understudy, idle, runner).await,
            Case::Watches(count) => watches::measure(understudy, count, timing).await,
            Case::SetComponent(components) => parts::set(understudy, components).await,
            Case::AppendToSmall => parts::append_to_small(understudy).await,
            Case::AppendToLarge => parts::append_to_large(understudy).await,
            Case::Scan => scan::measure(understudy, &*load().await?, objects, timing).await,
            Case::Copy => {
                load().await?;
                copy::measure(understudy, objects, timing).await
            }
            Case::Restart => restart::measure(understudy, &load().await?, timing).await,
            Case::FanOut(_) => fan_out::measure(understudy, timing).await,
            Case::Rebalancing => rebalancing::measure(understudy, runner).await,
            Case::Growth => runner.growth.measure(understudy).await,
        }
    }
}

/// Waits until all replicas have caught up and the servers are idle.
async fn settle(understudy: &Understudy) -> anyhow::Result<()> {
    let check_idle = || async {
        let percent = cpu_percent(understudy, IDLE_DURATION).await?;
        ensure!(
            percent < IDLE_PERCENT,
            "the servers are not idle: they use {percent:.0} % of a core"
        );
        understudy.check_healthy().await?;
        let list = understudy.cluster().shards(None).await?;
        let behind = list.shards.iter().flat_map(|shard| shard.behind.values());
        let behind: u64 = behind.sum();
        ensure!(behind == 0, "copies lack {behind} records");
        Ok(())
    };
    understudy.wait_until(TIMEOUT, check_idle).await
}

/// Returns the servers' CPU usage during the next `time`, as a percentage of one core.
async fn cpu_percent(understudy: &Understudy, time: Duration) -> anyhow::Result<f64> {
    let (started, before) = (Instant::now(), server_cpu(understudy)?);
    tokio::time::sleep(time).await;
    let usage = server_cpu(understudy)? - before;
    Ok(100.0 * usage / started.elapsed().as_secs_f64())
}

/// Returns the CPU seconds used so far by the servers that are running.
fn server_cpu(understudy: &Understudy) -> anyhow::Result<f64> {
    Ok(procfs::cpu_time_with_children(&understudy.pids())?.as_secs_f64())
}

/// Writes so few keys that each of several hundred shards is small, but not empty. Returns a dataset that overwrites them.
async fn load_few_keys(namespace: &Namespace) -> anyhow::Result<Arc<Dataset>> {
    let keys = (0..2_000).map(key);
    let data = Dataset::of(keys.clone().collect(), VALUE_BYTES);
    loaded::apply_all(keys.map(|key| namespace.put(key, data.value(0).clone()))).await?;
    Ok(data)
}

/// Sends puts in an open loop until `work` completes, and returns their p99 latency in ms with the result of `work`.
async fn puts_during<T>(
    namespace: &Namespace,
    data: &Dataset,
    per_second: u32,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<(f64, T)> {
    let mut rng = worker_rng(0);
    let put = || -> Request {
        let (key, value) = data.draw(&mut rng);
        let put = namespace.put(key.clone(), value.clone());
        Box::pin(async move { apply(put).await.map(drop) })
    };
    let (puts, output) = open_loop(per_second, put, work).await?;
    Ok((p99_ms(&puts), output?))
}
