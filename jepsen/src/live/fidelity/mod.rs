//! The `fidelity` command: compares forecasts with measurements of real processes on a network with added delay.
//!
//! `cluster` starts three nodes at three sites, `load` runs clients, and `processors` measures CPU time. `calibrate`
//! fits the cost model to the first load, `compare` forecasts and checks all other loads, and `advice` tests that
//! `understudy advise` detects writers that moved.
//!
//! The first load is lazy and has no delay. It measures the CPU time of the servers, the clients and the harness's
//! network. The costs of messages and clients are fitted to it and then stay fixed. For each delay and mode, the peak
//! is measured with 64 clients, then 30, 60 and 90 % of the peak, three times each. A forecast fits if throughput and
//! medians are within 25 %, or within the spread of the measurements if that is larger.

mod advice;
mod calibrate;
mod cluster;
mod compare;
mod load;
mod processors;

use super::machines::{HarnessDevice, enter_network};
use super::sandbox::why_not_isolated;
use super::understudy::Mode;
use crate::{note, say};
use anyhow::{Context, bail};
use calibrate::calibrated;
use cluster::Cluster;
use compare::{Conditions, Row};
use load::{Clients, Pace};
use std::path::{Path, PathBuf};
use std::time::Duration;
use understudy_forecast::Scenario;
use understudy_forecast::scenario::Costs;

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
    /// The output of `understudy bench costs` on this machine [default: run it first]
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
        let costs = self.costs(&binary)?;
        let scratch = tempfile::Builder::new()
            .prefix("understudy-fidelity-")
            .tempdir()?;
        let dir = scratch.path().to_path_buf();
        // A network namespace applies to the thread that enters it and to the threads that it starts.
        let thread = std::thread::Builder::new().name("harness".to_string());
        let work = move || -> anyhow::Result<u8> {
            let device = enter_network()?;
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .enable_all()
                .build()?;
            let code = runtime.block_on(self.until_interrupted(&binary, costs, &dir, device));
            runtime.shutdown_timeout(Duration::from_secs(2));
            code
        };
        let ran = thread.spawn(work)?.join();
        ran.map_err(|_| anyhow::anyhow!("the harness panicked"))?
    }

    fn costs(&self, binary: &Path) -> anyhow::Result<Costs> {
        let text = match &self.costs {
            Some(path) => {
                std::fs::read_to_string(path).with_context(|| path.display().to_string())?
            }
            None => {
                note!("measuring costs");
                let mut command = std::process::Command::new(binary);
                // All nodes share this machine's disk.
                command.args(["bench", "costs", "--stores", "3"]);
                let output = command.output().context("understudy bench costs")?;
                let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
                note!("{}", stderr.trim_end());
                anyhow::ensure!(output.status.success(), "understudy bench costs failed");
                String::from_utf8(output.stdout)?
            }
        };
        let scenarios = Scenario::read("costs", &format!("{text}\n[site.a]\n"))?;
        Ok(scenarios[0].costs)
    }

    async fn until_interrupted(
        self,
        binary: &Path,
        costs: Costs,
        dir: &Path,
        device: HarnessDevice,
    ) -> anyhow::Result<u8> {
        tokio::select! {
            code = self.compare(binary, costs, dir, device) => code,
            _ = tokio::signal::ctrl_c() => bail!("interrupted; all processes end"),
        }
    }

    async fn compare(
        &self,
        binary: &Path,
        mut costs: Costs,
        dir: &Path,
        device: HarnessDevice,
    ) -> anyhow::Result<u8> {
        let cluster = Cluster::start(binary, dir, device).await?;
        for mode in [Mode::Lazy, Mode::InSync] {
            cluster.create(mode.name(), mode, ["a", "b", "c"]).await?;
        }
        // First measure the CPU time of a load on this machine, including the network, without delay.
        let lazy = Mode::Lazy.name();
        let clients = Clients::connect(&cluster, lazy, self.clients).await?;
        let baseline = clients.run(Pace::Closed, self.length(), 0).await?;
        say!(
            "a transaction takes {:.0} us of the servers' processor time, {:.0} us of the harness's clients and {:.0} us of its network; \
             message_us and client_us are calibrated to that",
            baseline.server_us,
            baseline.client_us,
            baseline.network_us
        );
        let conditions = Conditions::closed(lazy, 0, self.clients, costs);
        costs = calibrated(&conditions, &baseline)?;
        say!("costs: {}", costs.summary());
        say!("{}", compare::HEADING);
        let mut rows: Vec<Row> = Vec::new();
        for delay_ms in &self.delays {
            let delay_rule = cluster.add_delay(Duration::from_millis(*delay_ms));
            for mode in [Mode::Lazy, Mode::InSync] {
                let new = self
                    .measure_setting(&cluster, mode, *delay_ms, costs)
                    .await?;
                rows.extend(new);
            }
            cluster.remove_delay(delay_rule);
        }
        let mut misses: Vec<String> = rows.iter().flat_map(Row::misses).collect();
        misses.extend(compare::wrong_choices(&rows));
        if self.advise {
            misses.extend(advice::check(&cluster, binary, self.length()).await?);
        }
        cluster.end().await;
        match misses.is_empty() {
            true => say!("all forecasts fit"),
            false => say!("forecasts that do not fit:"),
        }
        misses.iter().for_each(|miss| say!("  {miss}"));
        Ok(u8::from(!misses.is_empty()))
    }

    /// Measures the peak and the partial loads for one mode and delay.
    async fn measure_setting(
        &self,
        cluster: &Cluster,
        mode: Mode,
        delay_ms: u64,
        costs: Costs,
    ) -> anyhow::Result<Vec<Row>> {
        let clients = Clients::connect(cluster, mode.name(), self.clients).await?;
        let peak = Conditions::closed(mode.name(), delay_ms, self.clients, costs);
        let mut rows = vec![self.measure(&clients, peak.clone()).await?];
        let per_second = rows[0].per_second();
        for load in &self.loads {
            let conditions = Conditions {
                load: format!("{load} %"),
                per_second: Some(per_second * *load as f64 / 100.0),
                ..peak.clone()
            };
            rows.push(self.measure(&clients, conditions).await?);
        }
        Ok(rows)
    }

    async fn measure(&self, clients: &Clients, conditions: Conditions) -> anyhow::Result<Row> {
        let pace = conditions.per_second.map_or(Pace::Closed, Pace::Open);
        let mut measured = Vec::new();
        for repeat in 0..self.times {
            measured.push(
                clients
                    .run(pace, self.length(), u64::from(repeat) + 1)
                    .await?,
            );
        }
        let forecasting = conditions.clone();
        let forecast = tokio::task::spawn_blocking(move || forecasting.forecast()).await??;
        let row = Row {
            conditions,
            measured,
            forecast,
        };
        say!("{row}");
        for sample in &row.measured {
            note!(
                "processor time of a transaction: servers {:.0} us, clients {:.0} us, network {:.0} us",
                sample.server_us,
                sample.client_us,
                sample.network_us
            );
        }
        Ok(row)
    }

    fn length(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}
