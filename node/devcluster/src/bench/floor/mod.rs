//! `understudy bench floor`: compares the store with the layers below it, whose costs are the floor for its own.
//!
//! The baselines are a unary echo and a batched stream echo over tonic, and a RocksDB writer with group commit. The ratios are valid only
//! for one machine at one time, so everything is measured in one run.

mod commit;
pub mod echo;
pub mod echo_client;

use super::args::{FloorArgs, TransportFlag, Workload};
use super::measured::{Measured, table};
use super::{load, print_json, start};
use crate::measure::echo::EchoProcess;
use crate::terminal::report;
use serde::Serialize;

#[derive(Debug, Serialize)]
struct Floor {
    measured: Vec<Measured>,
    ratios: Vec<Ratio>,
}

#[derive(Debug, Serialize)]
struct Ratio {
    /// The name of the store's load. `to` names the baseline, and `throughput` is the first's throughput divided by the
    /// second's.
    of: String,
    to: String,
    throughput: f64,
}

pub async fn run(args: &FloorArgs) -> anyhow::Result<()> {
    let workload = Workload {
        puts: 1.0,
        rate: None,
        ..args.workload.clone()
    };
    let mut measured = Vec::new();
    let echo = EchoProcess::start(&std::env::current_exe()?)?;
    measured.push(echo_client::unary(&echo, &workload).await?);
    measured.push(echo_client::stream(&echo, &workload).await?);
    drop(echo);
    let dir = args.cluster.data_dir.clone();
    let committing = workload.clone();
    measured.push(
        tokio::task::spawn_blocking(move || commit::run(dir.as_deref(), &committing)).await??,
    );
    let (local, _) = start(&args.cluster, &workload.namespace).await?;
    for transport in [TransportFlag::Unary, TransportFlag::Stream] {
        let workload = Workload {
            transport,
            ..workload.clone()
        };
        measured.push(load::run(&local.endpoints(), &local.pids(), &workload).await?);
    }
    drop(local);
    print(args, measured)
}

fn print(args: &FloorArgs, measured: Vec<Measured>) -> anyhow::Result<()> {
    // Unary store to unary echo, streaming store to stream echo, and streaming store to RocksDB.
    let pairs = [(3, 0), (4, 1), (4, 2)];
    let ratio = |(of, to): (usize, usize)| Ratio {
        of: measured[of].name.clone(),
        to: measured[to].name.clone(),
        throughput: measured[of].per_second / measured[to].per_second.max(1.0),
    };
    let ratios: Vec<Ratio> = pairs.into_iter().map(ratio).collect();
    let floor = Floor { measured, ratios };
    if args.cluster.is_json() {
        return print_json(&floor);
    }
    report!("{}", table(&floor.measured).trim_end())?;
    for ratio in &floor.ratios {
        report!("{} / {}: {:.3}", ratio.of, ratio.to, ratio.throughput)?;
    }
    Ok(())
}
