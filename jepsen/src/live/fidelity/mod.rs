//! The `fidelity` command: compares forecasts with measurements of real processes on a network with added delay.
//!
//! `cluster` starts three nodes at three sites, and `relay` keeps their network off the servers' processor. The loads and the
//! fit of the costs are those of [`understudy_devcluster::testbed`]. `compare` checks a forecast against its measurements, and
//! `advice` tests that `understudy advise` detects writers that moved.
//!
//! The costs are fitted first, to loads and a delay that are not judged, and then stay fixed. For each delay and mode, the
//! peak is measured with 64 clients, then 30, 60 and 90 % of the peak, three times each.

mod advice;
mod cluster;
mod compare;
mod relay;

use super::machines::{HarnessDevice, enter_network};
use super::sandbox::why_not_isolated;
use crate::{note, say};
use anyhow::{Context, bail};
use cluster::Cluster;
use compare::Row;
use std::path::{Path, PathBuf};
use std::time::Duration;
use understudy_devcluster::testbed::{Load, Processors, Traffic, calibrate, disk};
use understudy_forecast::Scenario;
use understudy_forecast::scenario::Costs;

/// The delay and the length of the loads to which the costs are fitted.
const CALIBRATION_DELAY_MS: u64 = 1;
const CALIBRATION_LENGTH: Duration = Duration::from_secs(6);
/// The length of a forecast's run.
const SIMULATED_S: f64 = 2.0;
const TRANSACTIONS_MIN: u32 = 5_000;

/// Compare forecasts with a cluster of real processes, on a network that delays packets.
///
/// Needs root, and a machine on which nothing else runs. Exit status: 0 all forecasts fit, 1 some do not, 2 it cannot be run.
#[derive(clap::Args, Clone, Debug)]
pub struct Fidelity {
    /// One-way delays between the nodes' sites, in ms
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "0,5,20,80", value_parser = clap::value_parser!(u64).range(0..=200))]
    delays: Vec<u64>,
    /// Loads beside the peak, in per cent of it
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "30,60,90", value_parser = clap::value_parser!(u64).range(1..=100))]
    loads: Vec<u64>,
    /// How often to repeat each measurement
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    times: u32,
    /// Seconds of each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    clients: u32,
    /// The output of `understudy bench costs` on this machine [default: measure the same loads first]
    #[arg(long, value_name = "FILE")]
    costs: Option<PathBuf>,
    /// Also check that `understudy advise` detects writers that moved: run the command that it recommends, and measure
    /// the gain
    #[arg(long)]
    advise: bool,
    /// The program under test [default: `understudy` beside this program, or in PATH]
    #[arg(long)]
    binary: Option<PathBuf>,
}

impl Fidelity {
    pub fn run(self) -> anyhow::Result<u8> {
        if let Some(why) = why_not_isolated() {
            bail!("each site needs its own network: {why}");
        }
        let binary = super::cli::find_binary(self.binary.as_deref())?;
        let costs = self.costs.as_deref().map(read_costs).transpose()?;
        let processors = Processors::choose()?;
        if processors.servers == processors.clients {
            note!(
                "warning: with one processor, the clients and the network take time from the servers"
            );
        }
        let scratch = tempfile::Builder::new()
            .prefix("understudy-fidelity-")
            .tempdir()?;
        let dir = scratch.path().to_path_buf();
        // A network namespace applies to the thread that enters it and to the threads that it starts.
        let thread = std::thread::Builder::new().name("harness".to_string());
        let work = move || -> anyhow::Result<u8> {
            let device = enter_network()?;
            processors.join_servers()?;
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .enable_all()
                .build()?;
            let code = runtime.block_on(async {
                tokio::select! {
                    code = self.compare(&binary, costs, &dir, device, processors) => code,
                    _ = tokio::signal::ctrl_c() => bail!("interrupted; all processes end"),
                }
            });
            runtime.shutdown_timeout(Duration::from_secs(2));
            code
        };
        let ran = thread.spawn(work)?.join();
        ran.map_err(|_| anyhow::anyhow!("the harness panicked"))?
    }

    async fn compare(
        &self,
        binary: &Path,
        costs: Option<Costs>,
        dir: &Path,
        device: HarnessDevice,
        processors: Processors,
    ) -> anyhow::Result<u8> {
        let mut cluster = Cluster::start(binary, dir, device, processors).await?;
        let costs = match costs {
            Some(costs) => costs,
            None => measure_costs(&mut cluster, dir).await?,
        };
        say!("costs: {}", costs.summary());
        say!("{}", compare::HEADING);
        let load = |traffic, in_sync, reads| Load {
            traffic,
            in_sync,
            reads,
            clients: self.clients,
            ..Load::default()
        };
        let direct = [false, true].map(|in_sync| load(Traffic::Direct, in_sync, 0.5));
        let rows = self
            .measure_all(&mut cluster, &direct, &self.delays, &self.loads, costs)
            .await?;
        // These run with the first two delays, at the peak and at the middle load.
        let others = [
            load(Traffic::Forwarded, true, 0.5),
            load(Traffic::Transfers, true, 0.0),
        ];
        let (delays, middle) = (
            &self.delays[..self.delays.len().min(2)],
            [self.loads[self.loads.len() / 2]],
        );
        let mut other_rows = self
            .measure_all(&mut cluster, &others, delays, &middle, costs)
            .await?;
        let old = [Load {
            full_log: true,
            ..direct[0]
        }];
        other_rows.extend(
            self.measure_all(&mut cluster, &old, &delays[..1], &middle, costs)
                .await?,
        );
        say!("gRPC: {}", compare::counts(&rows));
        say!(
            "HTTP, transfers and a full log: {}",
            compare::counts(&other_rows)
        );
        let mut misses: Vec<String> = rows
            .iter()
            .chain(&other_rows)
            .flat_map(Row::misses)
            .collect();
        misses.extend(compare::wrong_choices(&rows));
        if self.advise {
            misses.extend(advice::check(&mut cluster, binary, self.length()).await?);
        }
        cluster.end().await;
        match misses.is_empty() {
            true => say!("all forecasts fit"),
            false => say!("forecasts that do not fit:"),
        }
        misses.iter().for_each(|miss| say!("  {miss}"));
        Ok(u8::from(!misses.is_empty()))
    }

    /// Measures each load with each delay: first its peak, and then these percentages of the peak.
    async fn measure_all(
        &self,
        cluster: &mut Cluster,
        loads: &[Load],
        delays: &[u64],
        percents: &[u64],
        costs: Costs,
    ) -> anyhow::Result<Vec<Row>> {
        let mut rows = Vec::new();
        for load in loads {
            for delay_ms in delays {
                cluster.set_delay(*delay_ms);
                let peak = self.measure(cluster, *load, None, costs).await?;
                let peak_rate = peak.median(|sample| sample.per_second);
                rows.push(peak);
                for percent in percents {
                    let per_second = Some(peak_rate * *percent as f64 / 100.0);
                    let load = Load {
                        per_second,
                        ..*load
                    };
                    rows.push(self.measure(cluster, load, Some(*percent), costs).await?);
                }
            }
        }
        Ok(rows)
    }

    async fn measure(
        &self,
        cluster: &mut Cluster,
        load: Load,
        percent: Option<u64>,
        costs: Costs,
    ) -> anyhow::Result<Row> {
        let mut measured = Vec::new();
        for repeat in 1..=u64::from(self.times) {
            measured.push(cluster.testbed.measure(load, self.length(), repeat).await?);
        }
        let transactions = ((SIMULATED_S * measured[0].per_second) as u32).max(TRANSACTIONS_MIN);
        let scenario = load.scenario(&cluster.testbed.setup, &costs, transactions)?;
        let row = Row {
            load,
            delay_ms: cluster.delay_ms(),
            percent,
            measured,
            forecast: tokio::task::spawn_blocking(move || scenario.forecast()).await?,
        };
        say!("{}", row.to_string().trim_end());
        Ok(row)
    }

    fn length(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

fn read_costs(path: &Path) -> anyhow::Result<Costs> {
    let name = path.display().to_string();
    let text = std::fs::read_to_string(path).with_context(|| name.clone())?;
    Ok(Scenario::read(&name, &format!("{text}\n[site.a]\n"))?[0].costs)
}

/// Does what `understudy bench costs` does, on this cluster and with this program's clients.
async fn measure_costs(cluster: &mut Cluster, dir: &Path) -> anyhow::Result<Costs> {
    note!("measuring the disk");
    let disk = tokio::task::block_in_place(|| disk::measure(Some(dir), 1))?;
    cluster.set_delay(CALIBRATION_DELAY_MS);
    let (costs, _) = calibrate(&mut cluster.testbed, disk, CALIBRATION_LENGTH, false).await?;
    Ok(costs)
}
