//! `understudy bench costs`: measures this machine, and prints the `[costs]` table of a scenario for `understudy forecast`.
//!
//! The disk is measured directly, and CPU time on a temporary cluster ([`crate::testbed`]).

use super::args::CostsArgs;
use super::{cluster_options, print_json};
use crate::local_cluster::TemporaryCluster;
use crate::local_cluster::ready::control_client;
use crate::measure::statistics::rounded;
use crate::terminal::{note, report};
use crate::testbed::{Fitted, Processors, SITES, Setup, Testbed, calibrate, disk};
use serde::Serialize;
use std::time::Duration;
use understudy_forecast::scenario::Costs;
use understudy_proto::limits::SHARDS_PER_NAMESPACE_DEFAULT;

#[derive(Debug, Serialize)]
struct Report {
    costs: Costs,
    /// The loads to which the costs were fitted.
    loads: Vec<LoadFit>,
}

/// The servers' CPU time per transaction of one load, as measured and as predicted by the fitted costs.
#[derive(Debug, Serialize)]
struct LoadFit {
    load: String,
    per_second: f64,
    cpu_us: f64,
    /// The CPU time that the fitted costs predict.
    explained_us: f64,
}

pub async fn run(args: &CostsArgs) -> anyhow::Result<()> {
    let (dir, stores) = (args.cluster.data_dir.clone(), args.stores);
    note!("measuring the disk");
    let measuring = move || disk::measure(dir.as_deref(), stores);
    let disk = tokio::task::spawn_blocking(measuring).await??;
    let processors = Processors::choose()?;
    processors.join_servers()?;
    let local =
        TemporaryCluster::start_at_sites(&cluster_options(&args.cluster, false), &SITES).await?;
    if args.cluster.keep {
        note!("the data are kept in {}", local.dir().display());
    }
    let setup = Setup {
        processors,
        shards: match args.cluster.shards {
            0 => SHARDS_PER_NAMESPACE_DEFAULT,
            shards => shards,
        },
        latency_ms: 0.0,
    };
    let control = control_client(local.endpoints()).await?;
    let nodes = local.node_pids();
    let managers = Vec::from_iter(local.pids().into_iter().filter(|pid| !nodes.contains(pid)));
    let mut testbed = Testbed::new(
        setup,
        control,
        local.endpoints().remove(0),
        nodes,
        &managers,
    )?;
    let length = Duration::from_secs_f64(args.seconds);
    let (costs, fitted) = calibrate(&mut testbed, disk, length, args.cluster.in_sync).await?;
    drop(local);
    print(args.cluster.is_json(), costs, &fitted)
}

fn print(json: bool, costs: Costs, fitted: &[Fitted]) -> anyhow::Result<()> {
    let loads = fitted.iter().map(|it| LoadFit {
        load: it.load.to_string(),
        per_second: rounded(it.sample.per_second),
        cpu_us: rounded(it.sample.server_us),
        explained_us: rounded(it.explained_us),
    });
    let result = Report {
        costs,
        loads: loads.collect(),
    };
    if json {
        return print_json(&result);
    }
    for load in &result.loads {
        note!(
            "{}: {} a second, {} us of processor time each, {} by these costs",
            load.load,
            load.per_second,
            load.cpu_us,
            load.explained_us
        );
    }
    report!("{}", result.costs.to_string().trim_end())?;
    Ok(())
}
