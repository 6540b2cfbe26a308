//! `understudy demo`: a realistic workload on real data, with failures in the middle.
//!
//! The demo starts three managers and three nodes as separate processes, and loads the world's airports. Clients sell
//! numbered seats with compare-and-set in an `in_sync` namespace, and write passengers' notes in a `lazy` one. Further
//! clients transfer money between accounts in different shards. Under load, all nodes are killed, and later the managers'
//! leader.
//!
//! The primary of most shards is killed 0.3 s after the other nodes, so it acknowledges notes that no other replica
//! has. At the end, the audit compares the request logs, the objects and the orphans (writes that a failover left
//! unreplicated) with the clients' responses. No reservation may be missing, and every acknowledged note has to be
//! accounted for. The accounts must have the same total as before.

mod airports;
mod args;
mod audit;
mod customers;
mod flights;
mod ledger;
mod page;
mod report;
mod timeline;
mod transfers;

pub use args::Args;

use crate::local_cluster::load_monitor::LoadMonitor;
use crate::local_cluster::ready::{START_TIMEOUT, control_client, wait_healthy};
use crate::local_cluster::{ClusterOptions, TemporaryCluster, faults};
use crate::terminal::report;
use airports::Airport;
use anyhow::Context;
use audit::Audit;
use customers::{Customers, Shards, settle};
use flights::Flight;
use report::{Faults, Report};
use std::sync::Arc;
use std::time::{Duration, Instant};
use timeline::Timeline;
use transfers::Tellers;
use understudy_client::Client;
use understudy_proto::v1::NamespacePolicy;
use understudy_proto::v1::namespace_policy::Mode;

/// The namespaces of the demo.
const ACCOUNTS: &str = "accounts";
const AIRPORTS: &str = "airports";
const FLIGHTS: &str = "flights";
const NOTES: &str = "notes";

const MANAGERS: u16 = 3;
const NODES: u16 = 3;
/// Timeouts for a failover and for repairing the replicas. A healthy cluster needs far less.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the primary outlives the other nodes. During this time its lazy writes reach no replica.
const PRIMARY_ALONE: Duration = Duration::from_millis(300);
/// How long the clients are observed after the managers' leader is killed.
const LEADER_WATCH: Duration = Duration::from_secs(3);

/// Runs the demo, then prints and writes the report.
pub async fn run(args: &Args) -> anyhow::Result<Report> {
    let airports = airports::read(args.data.as_deref())?;
    let seed = args.seed.unwrap_or_default();
    let flights = flights::draw(seed, &airports, args.flights, args.seats)?;
    let timeline = Timeline::new(args.shows_progress());
    timeline.print(&format!("seed {seed}"));
    let options = ClusterOptions {
        managers: MANAGERS,
        nodes: NODES,
        port_base: args.port_base,
        data_dir: args.data_dir.clone(),
        keep: args.keep,
        agent: false,
    };
    let report = run_on_cluster(args, &options, &airports, flights, &timeline).await?;
    publish(args, &report)?;
    Ok(report)
}

async fn run_on_cluster(
    args: &Args,
    options: &ClusterOptions,
    airports: &[Airport],
    flights: Vec<Flight>,
    timeline: &Timeline,
) -> anyhow::Result<Report> {
    let mut local = TemporaryCluster::start(options).await?;
    let report = run_scenario(args, airports, flights, &mut local, timeline).await?;
    if args.keep {
        timeline.print(&format!("the data are kept in {}", local.dir().display()));
    }
    local.stop().await;
    Ok(report)
}

fn publish(args: &Args, report: &Report) -> anyhow::Result<()> {
    if let Some(file) = &args.report {
        std::fs::write(file, page::render(report))
            .with_context(|| format!("the report cannot be written to {}", file.display()))?;
    }
    if args.is_json() {
        report!("{}", serde_json::to_string_pretty(report)?)?;
    } else {
        report!("{}", report.text().trim_end())?;
    }
    Ok(())
}

async fn run_scenario(
    args: &Args,
    airports: &[Airport],
    flights: Vec<Flight>,
    local: &mut TemporaryCluster,
    timeline: &Timeline,
) -> anyhow::Result<Report> {
    let client = control_client(local.endpoints()).await?;
    let imported = prepare(&client, airports, &flights, timeline).await?;
    let shards = Shards {
        seats: client.namespace(FLIGHTS).route().await?.shard_count(),
        notes: client.namespace(NOTES).route().await?.shard_count(),
    };
    let monitor = LoadMonitor::new(shards.seats + shards.notes, args.longest_load());
    let monitor = Arc::new(monitor);
    let flights = Arc::new(flights);
    let tellers = Tellers::start(&client, args.seed.unwrap_or_default()).await?;
    timeline.print(&format!(
        "the accounts hold {} in total",
        tellers.total_before()
    ));
    let customers = Customers::start(args, &local.endpoints(), &flights, shards, &monitor).await?;
    timeline.begin(&monitor);
    let faults = faults_under_load(args, &client, local, &monitor, timeline).await;
    let (sessions, mut ledger) = customers.stop().await;
    let series = timeline.end(&monitor);
    let faults = faults?;
    let transfers = tellers.finish().await?;
    timeline.print(&format!(
        "the accounts hold {} in total",
        transfers.total_after
    ));
    settle(&sessions, &mut ledger, &flights, &monitor).await;
    wait_healthy(&client, u32::from(NODES), REPAIR_TIMEOUT).await?;
    timeline.print("reading everything back");
    let audit = Audit::run(&client, airports, &flights, &ledger, shards).await?;
    let audit = Audit { transfers, ..audit };
    Ok(Report::new(args, imported, &ledger, faults, audit, series))
}

/// Creates the namespaces, and loads airports and flights. Returns the number of airports.
async fn prepare(
    client: &Client,
    airports: &[Airport],
    flights: &[Flight],
    timeline: &Timeline,
) -> anyhow::Result<u64> {
    for (name, mode) in [
        (AIRPORTS, Mode::Lazy),
        (FLIGHTS, Mode::InSync),
        (NOTES, Mode::Lazy),
        (ACCOUNTS, Mode::InSync),
    ] {
        let policy = NamespacePolicy {
            copies: u32::from(NODES),
            mode: mode.into(),
            transactions: (name == ACCOUNTS).then_some(true),
            ..Default::default()
        };
        client
            .cluster()
            .create_namespace(name, policy, true)
            .await
            .with_context(|| format!("the namespace {name}"))?;
    }
    wait_healthy(client, u32::from(NODES), START_TIMEOUT).await?;
    timeline.print(&format!(
        "{MANAGERS} managers and {NODES} nodes are up, {NODES} copies of every shard"
    ));
    let began = Instant::now();
    let imported = airports::import(&client.namespace(AIRPORTS), airports).await?;
    let seconds = began.elapsed().as_secs_f64();
    flights::import(&client.namespace(FLIGHTS), flights).await?;
    timeline.print(&format!(
        "{imported} airports imported in {seconds:.1} s; {} flights are open for booking",
        flights.len()
    ));
    Ok(imported)
}

/// Injects the faults. After a quarter of the time the primary is killed and later restarted. Then the managers' leader
/// is killed.
async fn faults_under_load(
    args: &Args,
    client: &Client,
    local: &mut TemporaryCluster,
    monitor: &LoadMonitor,
    timeline: &Timeline,
) -> anyhow::Result<Faults> {
    let quarter = args.duration() / 4;
    tokio::time::sleep(quarter).await;
    let victim = faults::busiest_primary(local, client, FLIGHTS).await?;
    let others = faults::kill_all_but(local, &victim).await?;
    timeline.event(&format!(
        "kill -9 of every node but {}: for {} ms no copy hears of its writes",
        victim.server,
        PRIMARY_ALONE.as_millis()
    ));
    tokio::time::sleep(PRIMARY_ALONE).await;
    timeline.event(&format!(
        "kill -9 {}: {} (node {}), the primary of {} shards",
        victim.pid,
        victim.server,
        victim.id,
        victim.shards.len()
    ));
    let primary = faults::kill_primary(local, victim, &others, monitor, FAILOVER_TIMEOUT).await?;
    timeline.event(&match primary.not_back.len() {
        0 => format!(
            "all of them have another primary, after {:.0} ms",
            primary.gap_ms
        ),
        late => format!("{late} of them have no other primary"),
    });
    tokio::time::sleep(quarter).await;
    local.restart(&primary.server)?;
    timeline.event(&format!("{} is started again", primary.server));
    let began = Instant::now();
    wait_healthy(client, u32::from(NODES), REPAIR_TIMEOUT).await?;
    let repaired = began.elapsed();
    timeline.event(&format!(
        "{} caught up; every copy is complete {:.1} s after its start",
        primary.server,
        repaired.as_secs_f64()
    ));
    let victim = faults::manager_leader(local, client).await?;
    timeline.event(&format!(
        "kill -9 {}: {}, which leads the managers",
        victim.pid, victim.server
    ));
    let leader = faults::kill_leader(local, client, victim, monitor, LEADER_WATCH).await?;
    timeline.event(&format!(
        "since then {} failed writes, longest pause {:.0} ms",
        leader.failed_writes, leader.gap_ms
    ));
    local.restart(&leader.server)?;
    timeline.event(&format!("{} is started again", leader.server));
    let remaining = args.duration().saturating_sub(monitor.now());
    tokio::time::sleep(remaining).await;
    Ok(Faults {
        primary,
        repaired_ms: repaired.as_millis() as u64,
        leader,
    })
}
