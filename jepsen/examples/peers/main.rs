//! Compares Understudy with Redis, etcd and PostgreSQL on this machine, in one run. `make bench-peers` installs them and starts this program.
//!
//! ```text
//! peers                    all rows of figures, with ratios; takes about 50 minutes
//! peers --rows 1,4 --json
//! peers --baseline OLD     also measures the program OLD in every round
//! peers at-rest            idle resource usage, also with many objects, shards and clients
//! peers growth             how costs grow with many watches, many objects and large objects
//! ```
//!
//! `subjects` lists the measurements, each a system with a load, and `rows` says which of them are compared. `rounds` repeats them.
//! `results` computes and formats the `figures` of each row.
//! `runner` starts the systems and runs the workload of `load`. `understudy`, `redis` (with `resp`), `etcd` and `minimal` adapt one system
//! each. The etcd client (`etcd_clients`) also runs against Understudy, with the loads of `etcd_loads`, `etcd_ranges` and `etcd_watches`.
//! `payments` defines the payment, which `http_payer`, `redis` and `postgres` (with `postgres_wire`) send. `transfers` defines the
//! transfer between two accounts.
//!
//! For Understudy, the bytes sent come from the metric `understudy_sent_record_bytes_total`, and the bytes stored from
//! `understudy_store_bytes_total`.

mod at_rest;
mod etcd;
mod etcd_clients;
mod etcd_loads;
mod etcd_ranges;
mod etcd_watches;
mod figures;
mod growth;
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
mod transfers;
mod understudy;
mod usage;
mod writer;

use anyhow::{Context, ensure};
use at_rest::{IdleBench, Sizes};
use clap::{Args, Parser, Subcommand};
use load::Timing;
use results::RowResult;
use rounds::Comparison;
use rows::{ROWS, Row};
use runner::{Paths, Runner};
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;
use subjects::{ORDER, Subject};
use tokio::signal::unix::{SignalKind, signal};
use understudy_jepsen::{note, say};

const WARM_UP: Duration = Duration::from_secs(1);
/// The time allowed for a pending disk write when the run is stopped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Measure Understudy beside Redis, etcd and PostgreSQL, all on this machine
#[derive(Parser)]
#[command(name = "peers", args_conflicts_with_subcommands = true)]
#[command(mut_arg("rounds", |rounds| rounds.default_value("5")))]
struct Arguments {
    #[command(subcommand)]
    kind: Option<Kind>,
    #[command(flatten)]
    compare: Compare,
}

#[derive(Subcommand)]
enum Kind {
    /// What a cluster keeps and uses while nothing happens, and what many objects, shards and clients cost
    AtRest(AtRest),
    /// What writes, a new replica and a start cost beside many watches, many objects and large objects
    Growth(Growth),
}

#[derive(Args)]
struct Compare {
    /// Only these rows, 1 to 28
    #[arg(long, value_delimiter = ',', value_name = "LIST", value_parser = clap::value_parser!(u8).range(1..=28))]
    rows: Vec<u8>,
    /// Leases in row 14 and watches in row 15, in whole hundreds; rows 16 and 18 have ten times as many keys
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(100..=50_000))]
    many: u32,
    /// Discard and repeat a round in which the host took more than this share of the processors' time (steal in /proc/stat)
    #[arg(long, default_value_t = 5, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100))]
    steal_max: u8,
    /// Another build of Understudy's program, which every round measures as well
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct AtRest {
    #[command(flatten)]
    sizes: Sizes,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Growth {
    #[command(flatten)]
    selection: growth::Selection,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Common {
    /// How long each measurement takes, after a second of warming up
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// How often everything is measured; the results are medians
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// One JSON document instead of a table
    #[arg(long)]
    json: bool,
    /// Understudy's program, of a release [default: beside this one]
    #[arg(long, value_name = "PROGRAM")]
    binary: Option<PathBuf>,
    #[arg(long, default_value = "redis-server", value_name = "PROGRAM")]
    redis: PathBuf,
    #[arg(long, default_value = "etcd", value_name = "PROGRAM")]
    etcd: PathBuf,
    /// PostgreSQL's server, with initdb and pg_basebackup beside it
    #[arg(long, default_value = "postgres", value_name = "PROGRAM")]
    postgres: PathBuf,
    /// Directories for data are made in this one, on the disk that is to be measured, and removed [default: for temporary files]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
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
            let work = async {
                match &self.kind {
                    None => self.compare.run().await,
                    Some(Kind::AtRest(at_rest)) => at_rest.run().await,
                    Some(Kind::Growth(growth)) => growth.run().await,
                }
            };
            // Dropping the work stops its servers and removes their directories, whether or not it has finished.
            tokio::select! {
                result = work => result,
                error = wait_for_signal() => error,
            }
        });
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        result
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

#[derive(Serialize)]
struct Report<T> {
    programs: Vec<String>,
    processors: usize,
    seconds: u64,
    rounds: u32,
    #[serde(flatten)]
    results: T,
}

#[derive(Serialize)]
struct Rows {
    /// The number of rounds in `rows`.
    kept_rounds: usize,
    /// The number of further rounds, which had too much steal time.
    discarded_rounds: usize,
    rows: Vec<RowResult>,
}

#[derive(Serialize)]
struct Facts {
    facts: Vec<at_rest::Fact>,
}

#[derive(Serialize)]
struct Figures {
    objects: u64,
    figures: Vec<growth::Figure>,
}

impl Compare {
    async fn run(&self) -> anyhow::Result<()> {
        at_rest::raise_file_limit();
        let many = self.many as usize;
        ensure!(
            many.is_multiple_of(etcd_loads::PER_STREAM),
            "--many must be a multiple of 100"
        );
        let (paths, mut programs) = self.common.paths_and_versions()?;
        let selection = |row: &&Row| self.rows.is_empty() || self.rows.contains(&row.number);
        let rows: Vec<&Row> = ROWS.iter().filter(selection).collect();
        let needed = |subject: &&Subject| {
            let mut lines = rows.iter().flat_map(|row| row.lines);
            lines.any(|(_, one)| one == *subject)
        };
        let subjects: Vec<Subject> = ORDER.iter().filter(needed).copied().collect();
        if subjects.iter().any(|subject| subject.measures_postgres()) {
            programs.push(version_of(&paths.postgres)?);
        }
        let runner = |paths| Runner::new(paths, self.common.timing(), many);
        let mut baseline = None;
        if let Some(program) = &self.baseline {
            programs.push(format!("baseline: {}", version_of(program)?));
            baseline = Some(runner(Paths {
                understudy: program.clone(),
                ..paths.clone()
            }));
        }
        let comparison = Comparison {
            subjects,
            runner: runner(paths),
            baseline,
        };
        let (count, steal_max) = (self.common.rounds as usize, self.steal_max);
        let rounds = comparison.run(count, steal_max).await?;
        let (kept_rounds, discarded_rounds) = (rounds.kept.len(), rounds.discarded);
        let rows: Vec<RowResult> = rows.iter().map(|row| row.fill(&rounds)).collect();
        match self.common.json {
            true => self.common.print_json(
                programs,
                Rows {
                    kept_rounds,
                    discarded_rounds,
                    rows,
                },
            ),
            false => {
                say!(
                    "{}\n\n{}",
                    programs.join("\n"),
                    results::table(&rows).trim_end()
                );
                say!(
                    "Rounds kept: {kept_rounds}. Rounds discarded for more than {steal_max} % steal: {discarded_rounds}."
                );
                Ok(())
            }
        }
    }
}

impl AtRest {
    async fn run(&self) -> anyhow::Result<()> {
        let common = &self.common;
        let (paths, programs) = common.paths_and_versions()?;
        if !common.json {
            say!("{}\n", programs.join("\n"));
        }
        let bench = IdleBench::new(paths, common.timing(), common.rounds, !common.json);
        let facts = bench.run(&self.sizes).await?;
        match common.json {
            true => common.print_json(programs, Facts { facts }),
            false => Ok(()),
        }
    }
}

impl Growth {
    async fn run(&self) -> anyhow::Result<()> {
        let common = &self.common;
        let paths = common.paths()?;
        let program = version_of(&paths.understudy)?;
        if !common.json {
            say!("{program}\n");
        }
        let mut bench = growth::Bench::new(common.timing(), common.rounds, !common.json);
        bench.run(&paths, &self.selection).await?;
        let results = Figures {
            objects: self.selection.objects,
            figures: bench.into_figures(),
        };
        match common.json {
            true => common.print_json(vec![program], results),
            false => Ok(()),
        }
    }
}

impl Common {
    fn timing(&self) -> Timing {
        Timing {
            warm_up: WARM_UP,
            measured: Duration::from_secs(self.seconds),
        }
    }

    /// Returns the paths, and the versions of Understudy, Redis and etcd.
    fn paths_and_versions(&self) -> anyhow::Result<(Paths, Vec<String>)> {
        let paths = self.paths()?;
        let programs = [&paths.understudy, &paths.redis, &paths.etcd];
        let versions: anyhow::Result<Vec<String>> = programs
            .into_iter()
            .map(|program| version_of(program))
            .collect();
        Ok((paths, versions?))
    }

    fn paths(&self) -> anyhow::Result<Paths> {
        let paths = Paths {
            understudy: match &self.binary {
                Some(binary) => binary.clone(),
                None => default_binary()?,
            },
            redis: self.redis.clone(),
            etcd: self.etcd.clone(),
            postgres: self.postgres.clone(),
            data: self.data_dir.clone().unwrap_or_else(std::env::temp_dir),
        };
        std::fs::create_dir_all(&paths.data)
            .with_context(|| format!("cannot create {}", paths.data.display()))?;
        if is_tmpfs(&paths.data)? {
            let data = paths.data.display();
            note!(
                "{data} is on tmpfs, where a sync costs nothing; pass --data-dir with a directory on a disk"
            );
        }
        Ok(paths)
    }

    fn print_json<T: Serialize>(&self, programs: Vec<String>, results: T) -> anyhow::Result<()> {
        let report = Report {
            programs,
            processors: std::thread::available_parallelism()?.get(),
            seconds: self.seconds,
            rounds: self.rounds,
            results,
        };
        say!("{}", serde_json::to_string_pretty(&report)?);
        Ok(())
    }
}

/// Returns the path of `understudy` in the target directory. Cargo puts examples one level below it.
fn default_binary() -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe()?;
    let dir = own.parent().and_then(Path::parent);
    Ok(dir
        .context("cannot find the target directory of this program")?
        .join("understudy"))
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

fn is_tmpfs(dir: &Path) -> anyhow::Result<bool> {
    let kind = rustix::fs::statfs(dir)?.f_type;
    Ok(kind as u64 == libc::TMPFS_MAGIC as u64)
}
