//! `understudy bench failover`: repeatedly kills or freezes a process, or hands over a primary, under load, and measures how long writes
//! are unavailable.

use super::args::{FailoverArgs, Fault};
use super::{print_json, start_with};
use crate::local_cluster::TemporaryCluster;
use crate::local_cluster::faults::{self, LeaderLoss, PrimaryLoss};
use crate::local_cluster::load_monitor::LoadMonitor;
use crate::local_cluster::ready::wait_healthy;
use crate::measure::load::random_value;
use crate::terminal::{note, report};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::process::Signal;
use serde::Serialize;
use std::io::IsTerminal;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;
use understudy_client::{Client, Namespace};
use understudy_proto::shard_of_key::shard_index;

const NAMESPACE: &str = "bench";
const TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between faults, so that each fault hits a settled cluster.
const SETTLE: Duration = Duration::from_secs(2);
/// How long the load is observed after the manager leader is killed.
const OBSERVE: Duration = Duration::from_secs(3);
const VALUE_SIZE: u32 = 256;
/// The request deadline. It exceeds any outage, so that clients wait instead of timing out.
const DEADLINE: Duration = Duration::from_secs(40);

#[derive(Debug, Serialize)]
struct Failovers {
    primaries: Vec<PrimaryLoss>,
    leaders: Vec<LeaderLoss>,
    acknowledged: u64,
    /// Writes that returned an error during the run.
    failed_writes: u64,
    /// The time from a fault until the first affected shard acknowledged a write again. `gap_ms` is the same for the last shard.
    first_gap_ms: Summary,
    gap_ms: Summary,
    /// The time between the last acknowledgement of the old primary and the first of the new one.
    pause_ms: Summary,
}

#[derive(Debug, Default, Serialize)]
struct Summary {
    least: f64,
    median: f64,
    p90: f64,
    p99: f64,
    most: f64,
}

impl Summary {
    fn of(mut values: Vec<f64>) -> Summary {
        values.sort_by(f64::total_cmp);
        let (Some(least), Some(most)) = (values.first(), values.last()) else {
            return Summary::default();
        };
        Summary {
            least: *least,
            median: values[values.len() / 2],
            p90: percentile(&values, 90),
            p99: percentile(&values, 99),
            most: *most,
        }
    }
}

/// Returns the nearest-rank percentile.
fn percentile(sorted: &[f64], percent: usize) -> f64 {
    sorted[(sorted.len() * percent).div_ceil(100) - 1]
}

pub async fn run(args: &FailoverArgs) -> anyhow::Result<()> {
    anyhow::ensure!(
        !(args.agent && args.fault == Fault::Freeze),
        "nodes that an agent started cannot be frozen; omit --agent"
    );
    let (mut local, client) = start_with(&args.cluster, NAMESPACE, args.agent).await?;
    let shards = client.namespace(NAMESPACE).route().await?.shard_count();
    // The monitor's timeline is not used here.
    let monitor = Arc::new(LoadMonitor::new(shards, Duration::ZERO));
    let mut writers = JoinSet::new();
    for number in 0..args.clients {
        let own = Client::connect(local.endpoints()).await?;
        let interval = Duration::from_secs(1) * args.clients / args.rate;
        let namespace = own.namespace(NAMESPACE);
        writers.spawn(write(namespace, number, shards, interval, monitor.clone()));
    }
    tokio::time::sleep(SETTLE).await;
    let failovers = inject_faults(args, &mut local, &client, &monitor).await;
    writers.shutdown().await;
    match args.agent {
        // The agent has to stop its nodes before their directories are removed.
        true => local.stop().await,
        false => drop(local),
    }
    print(args, &failovers?)
}

/// Writes keys of one shard, with one request in flight.
async fn write(
    namespace: Namespace,
    number: u32,
    shards: u32,
    interval: Duration,
    monitor: Arc<LoadMonitor>,
) {
    let mut rng = ChaCha8Rng::seed_from_u64(u64::from(number));
    let shard = number % shards;
    let value = random_value(&mut rng, VALUE_SIZE);
    let mut next = Instant::now() + interval.mul_f64(rng.random_range(0.0..1.0));
    loop {
        tokio::time::sleep_until(next).await;
        next = Instant::now().max(next) + interval;
        let key = key_in_shard(&mut rng, shard, shards);
        match namespace.put(key, value.clone()).deadline(DEADLINE).await {
            Ok(written) => monitor.on_ack(shard, written.primary),
            Err(_) => monitor.on_error(),
        }
    }
}

fn key_in_shard(rng: &mut ChaCha8Rng, shard: u32, shards: u32) -> String {
    loop {
        let key = format!("key-{}", rng.random_range(0..1_000_000));
        if shard_index(key.as_bytes(), shards) == shard {
            return key;
        }
    }
}

async fn inject_faults(
    args: &FailoverArgs,
    local: &mut TemporaryCluster,
    client: &Client,
    monitor: &LoadMonitor,
) -> anyhow::Result<Failovers> {
    let show_progress = !args.cluster.is_json() && std::io::stderr().is_terminal();
    let nodes = client.cluster().status().await?.nodes_up;
    let mut primaries = Vec::new();
    for _ in 0..args.faults {
        let victim = faults::busiest_primary(local, client, NAMESPACE).await?;
        let loss = match args.fault {
            Fault::Kill => faults::kill_primary(local, victim, &[], monitor, TIMEOUT).await?,
            Fault::Freeze => faults::freeze_primary(local, victim, monitor, TIMEOUT).await?,
            Fault::Transfer => {
                faults::transfer_primary(client, NAMESPACE, victim, monitor, TIMEOUT).await?
            }
        };
        if show_progress {
            note!("{}: {:.0} ms", loss.server, loss.gap_ms);
        }
        match args.fault {
            Fault::Kill => local.restart(&loss.server)?,
            Fault::Freeze => local.signal(&loss.server, Signal::CONT)?,
            Fault::Transfer => {}
        }
        settle(client, nodes).await?;
        primaries.push(loss);
    }
    let mut leaders = Vec::new();
    for _ in 0..args.leader_faults {
        let victim = faults::manager_leader(local, client).await?;
        let loss = faults::kill_leader(local, client, victim, monitor, OBSERVE).await?;
        if show_progress {
            note!(
                "{}: {:.0} ms without an acknowledgement",
                loss.server,
                loss.gap_ms
            );
        }
        local.restart(&loss.server)?;
        settle(client, nodes).await?;
        leaders.push(loss);
    }
    Ok(Failovers {
        first_gap_ms: Summary::of(primaries.iter().map(|loss| loss.first_gap_ms).collect()),
        gap_ms: Summary::of(primaries.iter().map(|loss| loss.gap_ms).collect()),
        pause_ms: Summary::of(primaries.iter().map(|loss| loss.pause_ms).collect()),
        primaries,
        leaders,
        acknowledged: monitor.total(),
        failed_writes: monitor.errors(),
    })
}

async fn settle(client: &Client, nodes: u32) -> anyhow::Result<()> {
    wait_healthy(client, nodes, TIMEOUT).await?;
    tokio::time::sleep(SETTLE).await;
    Ok(())
}

fn print(args: &FailoverArgs, failovers: &Failovers) -> anyhow::Result<()> {
    if args.cluster.is_json() {
        return print_json(failovers);
    }
    report!(
        "{:<42} {:>9} {:>9} {:>9} {:>9} {:>9}",
        "",
        "least ms",
        "median ms",
        "p90 ms",
        "p99 ms",
        "most ms"
    )?;
    let fault = match args.fault {
        Fault::Kill => "primary killed",
        Fault::Freeze => "primary frozen",
        Fault::Transfer => "primary handed over",
    };
    let rows = [
        ("its first shard back", &failovers.first_gap_ms),
        ("all its shards back", &failovers.gap_ms),
        ("longest pause of one", &failovers.pause_ms),
    ];
    for (metric, summary) in rows {
        let name = format!("{fault}, {metric}");
        let Summary {
            least,
            median,
            p90,
            p99,
            most,
        } = summary;
        report!("{name:<42} {least:>9.0} {median:>9.0} {p90:>9.0} {p99:>9.0} {most:>9.0}")?;
    }
    for loss in &failovers.leaders {
        report!(
            "manager leader {} killed: {:.0} ms without an acknowledgement, {} failed writes",
            loss.server,
            loss.gap_ms,
            loss.failed_writes
        )?;
    }
    report!(
        "{} writes acknowledged, {} failed, {} times",
        failovers.acknowledged,
        failovers.failed_writes,
        failovers.primaries.len()
    )?;
    Ok(())
}
