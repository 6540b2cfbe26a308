//! The benchmark runner. It compares Understudy with Redis, etcd and PostgreSQL on this machine, and measures how its costs grow with its
//! contents. `make bench-peers` installs the other systems and starts this program.
//!
//! ```text
//! peers                    all rows of figures, with ratios; takes hours
//! peers --rows 1,4 --json
//! peers --baseline OLD     also measures the program OLD in every round
//! ```
//!
//! A measurement is a system under a load (`subjects`), and `rows` says which of them are compared. `rounds` repeats them. `results`
//! computes and formats the `figures` of each row.
//! `runner` starts the systems and runs the workloads of `load`. `understudy`, `redis` (with `resp`), `etcd` and `minimal` adapt one system
//! each. The etcd client (`etcd_clients`) also runs against Understudy, with the loads of `etcd_loads`, `etcd_ranges` and `etcd_watches`.
//! `payments` defines payments and transfers, which `http_payer`, `redis` and `postgres` (with `postgres_wire`) send. `cases` has the
//! measurements of Understudy alone.
//!
//! Clients and servers share the processors, so a client's CPU time lowers its system's throughput. The clients of all three ledgers
//! therefore write to their sockets directly. The usual crates for Redis and PostgreSQL pass each request through a channel to another task.

mod cases;
mod etcd;
mod etcd_clients;
mod etcd_loads;
mod etcd_ranges;
mod etcd_watches;
mod figures;
mod http_payer;
mod load;
mod loaded;
mod minimal;
mod payments;
mod postgres;
mod postgres_wire;
mod redis;
mod resp;
mod results;
mod rounds;
mod rows;
mod runner;
mod servers;
mod steal;
mod subjects;
mod thread_times;
mod understudy;
mod usage;
mod writer;

use anyhow::{Context, ensure};
use clap::{Parser, value_parser};
use rounds::Comparison;
use runner::Runner;
use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::json;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use understudy_jepsen::{note, say};

/// The time allowed for a pending disk write when the run is stopped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Measure Understudy beside Redis, etcd and PostgreSQL, all on this machine
#[derive(Parser)]
#[command(name = "peers", args_override_self = true)]
struct Arguments {
    /// Only these rows, 1 to 40
    #[arg(long, value_delimiter = ',', value_name = "LIST", value_parser = value_parser!(u8).range(1..=40))]
    rows: Vec<u8>,
    /// How often everything is measured; the results are medians
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u8).range(1..=100))]
    rounds: u8,
    /// Discard and repeat a round in which the host took more than this share of the processors' time (steal in /proc/stat)
    #[arg(long, default_value_t = 5, value_name = "PERCENT", value_parser = value_parser!(u8).range(0..=100))]
    steal_max: u8,
    /// Another build of Understudy's program, which every round measures as well
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,
    /// One JSON document instead of a table
    #[arg(long)]
    json: bool,
    /// Only print the names of the other systems that the rows need
    #[arg(long)]
    list_peers: bool,
    #[command(flatten)]
    runner: Runner,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match arguments.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            note!("peers: {error:#}");
            ExitCode::FAILURE
        }
    }
}

impl Arguments {
    fn run(&self) -> anyhow::Result<()> {
        // With the default interval, some of thousands of busy connections would wait for seconds.
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.global_queue_interval(1).enable_all().build()?;
        let result = runtime.block_on(async {
            // Dropping the work stops its servers and removes their directories, whether or not it has finished.
            tokio::select! {
                result = self.measure() => result,
                error = wait_for_signal() => error,
            }
        });
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        result
    }

    async fn measure(&self) -> anyhow::Result<()> {
        let mut rows = rows::all();
        rows.retain(|row| self.rows.is_empty() || self.rows.contains(&row.number));
        let subjects = rows::subjects(&rows);
        let peers: BTreeSet<&str> = subjects.iter().filter_map(|it| it.peer()).collect();
        if self.list_peers {
            peers.iter().for_each(|peer| say!("{peer}"));
            return Ok(());
        }
        let programs = self.versions(&peers)?;
        self.prepare_machine()?;
        let baseline = self.baseline.clone().map(|binary| Runner {
            binary,
            ..self.runner.clone()
        });
        let comparison = Comparison {
            subjects,
            runner: self.runner.clone(),
            baseline,
        };
        let rounds = comparison.run(self.rounds.into(), self.steal_max).await?;
        let rows: Vec<_> = rows.iter().map(|row| row.fill(&rounds)).collect();
        let (kept, discarded, steal_max) = (rounds.kept.len(), rounds.discarded, self.steal_max);
        if self.json {
            let report = json!({
                "programs": programs,
                "processors": std::thread::available_parallelism()?.get(),
                "seconds": self.runner.seconds,
                "kept_rounds": kept,
                "discarded_rounds": discarded,
                "rows": rows,
            });
            say!("{report:#}");
        } else {
            say!("{}\n\n{}", programs.join("\n"), results::table(&rows));
            say!(
                "Rounds kept: {kept}. Rounds discarded for more than {steal_max} % steal: {discarded}."
            );
        }
        Ok(())
    }

    /// Returns the versions of the programs that will run.
    fn versions(&self, peers: &BTreeSet<&str>) -> anyhow::Result<Vec<String>> {
        let runner = &self.runner;
        let mut versions = vec![version_of(&runner.binary)?];
        let programs = [&runner.redis, &runner.etcd, &runner.postgres];
        for (peer, program) in ["redis", "etcd", "postgres"].into_iter().zip(programs) {
            if peers.contains(peer) {
                versions.push(version_of(program)?);
            }
        }
        if let Some(program) = &self.baseline {
            versions.push(format!("baseline: {}", version_of(program)?));
        }
        Ok(versions)
    }

    fn prepare_machine(&self) -> anyhow::Result<()> {
        let is_whole = (self.runner.many as usize).is_multiple_of(etcd_loads::PER_STREAM);
        ensure!(is_whole, "--many must be a multiple of 100");
        // Each connection needs a file descriptor. If the limit stays too low, the clients report the error when they connect.
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = limit.maximum;
        let _ = setrlimit(Resource::Nofile, limit);
        let (dir, name) = (&self.runner.data_dir, self.runner.data_dir.display());
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {name}"))?;
        if rustix::fs::statfs(dir)?.f_type as u64 == libc::TMPFS_MAGIC as u64 {
            note!(
                "{name} is on tmpfs, where a sync costs nothing; pass --data-dir with a directory on a disk"
            );
        }
        Ok(())
    }
}

/// Waits for SIGINT, SIGTERM or SIGHUP, and returns an error.
async fn wait_for_signal() -> anyhow::Result<()> {
    let mut interrupted = signal(SignalKind::interrupt())?;
    let mut terminated = signal(SignalKind::terminate())?;
    let mut hung_up = signal(SignalKind::hangup())?;
    tokio::select! {
        _ = interrupted.recv() => {}
        _ = terminated.recv() => {}
        _ = hung_up.recv() => {}
    }
    anyhow::bail!("stopped by a signal")
}

/// Returns the first line of the program's `--version` output.
fn version_of(program: &Path) -> anyhow::Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.with_context(|| {
        let program = program.display();
        format!("cannot run {program}; `make bench-peers` installs everything that is needed")
    })?;
    ensure!(
        output.status.success(),
        "{} --version failed",
        program.display()
    );
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().next().unwrap_or_default().to_string())
}
