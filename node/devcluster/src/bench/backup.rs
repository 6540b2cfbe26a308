//! `understudy bench backup`: measures the write throughput and memory that a backup costs, and the time to restore it into a new cluster.
//!
//! The same load runs alternately without and during backups. The backups are made by the real `understudy backup` command.

use super::args::{BackupArgs, Workload};
use super::keys::load_objects;
use super::measured::{Measured, table};
use super::{NODES, cluster_options, load, print_json, start};
use crate::local_cluster::TemporaryCluster;
use crate::local_cluster::ready::wait_healthy;
use crate::measure::procfs;
use crate::measure::statistics::upper_median;
use crate::measure::temp_dir;
use crate::terminal::{note, report};
use anyhow::Context;
use serde::Serialize;
use serde_json::Value;
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(120);
/// The interval between memory samples.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize)]
struct BackupCost {
    objects: u64,
    value_size: u32,
    backup_bytes: u64,
    backup_seconds: f64,
    /// The loads, alternately without and during a backup.
    measured: Vec<Measured>,
    /// Median throughput without a backup. The next field is the median during backups.
    without_per_second: f64,
    beside_per_second: f64,
    /// The percentage by which backups lower the median throughput.
    fewer_percent: f64,
    /// The growth of each server's peak memory during backups, summed over the servers.
    servers_more_bytes: u64,
    /// The backup command's peak memory, without the executable that it shares with the servers.
    command_bytes: u64,
    restore_seconds: f64,
}

pub async fn run(args: &BackupArgs) -> anyhow::Result<()> {
    let dir = temp_dir("understudy-", args.cluster.data_dir.as_deref())?;
    let workload = Workload {
        keys: args.workload.keys.min(args.objects),
        ..args.workload.clone()
    };
    let (local, client) = start(&args.cluster, &workload.namespace).await?;
    let namespace = client.namespace(&workload.namespace);
    load_objects(&namespace, args.objects, workload.value_size, workload.seed).await?;
    wait_healthy(&client, u32::from(NODES), TIMEOUT).await?;

    let mut rounds = Rounds::new(&local, dir.path());
    for round in 1..=args.rounds {
        rounds.run(&workload, round).await?;
    }
    let Rounds {
        measured,
        rss_without,
        rss_during,
        backups,
        command_bytes,
        ..
    } = rounds;
    let newest = backups.last().context("no backup was made")?;
    let servers_more_bytes = rss_during.iter().zip(&rss_without);
    let servers_more_bytes =
        servers_more_bytes.map(|(with, baseline)| with.saturating_sub(*baseline));
    let servers_more_bytes = servers_more_bytes.sum();
    local.stop().await;
    let restore_seconds = restore(args, &newest.dir).await?;
    if args.cluster.keep {
        note!("the backup is kept in {}", dir.keep().display());
    }
    let median_of = |name: &str| {
        let named = measured.iter().filter(|it| it.name.starts_with(name));
        upper_median(named.map(|it| it.per_second))
    };
    let (without_per_second, beside_per_second) = (median_of(WITHOUT), median_of(DURING));
    let cost = BackupCost {
        objects: args.objects,
        value_size: workload.value_size,
        backup_bytes: newest.bytes,
        backup_seconds: upper_median(backups.iter().map(|backups| backups.seconds)),
        without_per_second,
        beside_per_second,
        fewer_percent: 100.0 * (1.0 - beside_per_second / without_per_second.max(1.0)),
        measured,
        servers_more_bytes,
        command_bytes,
        restore_seconds,
    };
    print(args, &cost)
}

const WITHOUT: &str = "without";
const DURING: &str = "beside a backup";

/// A backup that was taken under load.
struct Backup {
    dir: PathBuf,
    seconds: f64,
    bytes: u64,
}

struct Rounds<'a> {
    local: &'a TemporaryCluster,
    dir: &'a Path,
    pids: Vec<u32>,
    measured: Vec<Measured>,
    /// Each server's peak resident memory without a backup. The next field is the peak during backups.
    rss_without: Vec<u64>,
    rss_during: Vec<u64>,
    backups: Vec<Backup>,
    command_bytes: u64,
}

impl Rounds<'_> {
    fn new<'a>(local: &'a TemporaryCluster, dir: &'a Path) -> Rounds<'a> {
        let pids = local.pids();
        Rounds {
            local,
            dir,
            measured: Vec::new(),
            rss_without: vec![0; pids.len()],
            rss_during: vec![0; pids.len()],
            backups: Vec::new(),
            command_bytes: 0,
            pids,
        }
    }

    async fn run(&mut self, workload: &Workload, round: u32) -> anyhow::Result<()> {
        let endpoints = self.local.endpoints();
        let baseline = load::run(&endpoints, &self.pids, workload);
        let baseline = track_peak_rss(&self.pids, &mut self.rss_without, baseline).await??;
        let name = format!("{WITHOUT} {round}");
        self.measured.push(Measured { name, ..baseline });

        let load_done = Cell::new(false);
        let load = async {
            let measured = load::run(&endpoints, &self.pids, workload).await;
            load_done.set(true);
            measured
        };
        let backup_loop = async {
            // Backups run back to back, so that one is always in progress during the load.
            let mut peak = 0;
            while !load_done.get() {
                let dir = self.dir.join(self.backups.len().to_string());
                let started = Instant::now();
                let path = dir.to_string_lossy();
                let args = ["backup", "create", &*path];
                let (document, bytes) = run_command(&endpoints, &args).await?;
                peak = peak.max(bytes);
                if let Some(previous) = self.backups.last() {
                    std::fs::remove_dir_all(&previous.dir)?;
                }
                self.backups.push(Backup {
                    seconds: started.elapsed().as_secs_f64(),
                    bytes: document["bytes"].as_u64().unwrap_or_default(),
                    dir,
                });
            }
            anyhow::Ok(peak)
        };
        let both = async { tokio::join!(load, backup_loop) };
        let (during, peak) = track_peak_rss(&self.pids, &mut self.rss_during, both).await?;
        let name = format!("{DURING} {round}");
        self.measured.push(Measured { name, ..during? });
        self.command_bytes = self.command_bytes.max(peak?);
        Ok(())
    }
}

/// Runs `work`, and raises each entry of `peak` to the largest resident memory sampled for that process.
async fn track_peak_rss<T>(
    pids: &[u32],
    peak: &mut [u64],
    work: impl Future<Output = T>,
) -> anyhow::Result<T> {
    let mut work = pin!(work);
    let mut tick = tokio::time::interval(POLL_INTERVAL);
    loop {
        tokio::select! {
            done = &mut work => return Ok(done),
            _ = tick.tick() => for (peak, pid) in peak.iter_mut().zip(pids) {
                *peak = procfs::rss(*pid)?.max(*peak);
            }
        }
    }
}

/// Runs a subcommand of this executable, and returns its JSON output and its peak memory.
async fn run_command(endpoints: &[String], args: &[&str]) -> anyhow::Result<(Value, u64)> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(args).args(["--output", "json"]);
    command.args(["--endpoints", &endpoints.join(",")]);
    command.stdin(Stdio::null()).stderr(Stdio::piped());
    let child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let pid = child.id().context("the command has no process id")?;
    let (mut output, mut peak) = (pin!(child.wait_with_output()), 0);
    let mut tick = tokio::time::interval(POLL_INTERVAL);
    let output = loop {
        tokio::select! {
            output = &mut output => break output?,
            // The read fails if the command has just exited.
            _ = tick.tick() => peak = procfs::rss_anon(pid).unwrap_or_default().max(peak),
        }
    };
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{}: {stderr}", args.join(" "));
    Ok((serde_json::from_slice(&output.stdout)?, peak))
}

/// Restores the backup into a new cluster, and returns the seconds that the command took.
async fn restore(args: &BackupArgs, backup: &Path) -> anyhow::Result<f64> {
    let local = TemporaryCluster::start(&cluster_options(&args.cluster, false)).await?;
    let path = backup.to_string_lossy();
    let started = Instant::now();
    let (document, _) = run_command(&local.endpoints(), &["restore", &*path]).await?;
    let seconds = started.elapsed().as_secs_f64();
    local.stop().await;
    let objects = document["objects"].as_u64().unwrap_or_default();
    anyhow::ensure!(
        objects == args.objects,
        "{objects} of {} objects were restored",
        args.objects
    );
    Ok(seconds)
}

fn print(args: &BackupArgs, cost: &BackupCost) -> anyhow::Result<()> {
    if args.cluster.is_json() {
        return print_json(cost);
    }
    report!("{}", table(&cost.measured).trim_end())?;
    report!(
        "{} objects of {} B: a backup of {} MiB in {:.1} s",
        cost.objects,
        cost.value_size,
        cost.backup_bytes >> 20,
        cost.backup_seconds
    )?;
    report!(
        "throughput  {:.0} a second beside it, {:.0} without (medians): {:.1} % {}",
        cost.beside_per_second,
        cost.without_per_second,
        cost.fewer_percent.abs(),
        if cost.fewer_percent < 0.0 {
            "more"
        } else {
            "less"
        }
    )?;
    report!(
        "memory      {} MiB more in all servers, and {} MiB for the command",
        cost.servers_more_bytes >> 20,
        cost.command_bytes >> 20
    )?;
    report!("restore     {:.1} s", cost.restore_seconds)?;
    Ok(())
}
