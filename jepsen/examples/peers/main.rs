//! Understudy beside Redis and etcd, on this machine and in one run: `make bench-peers` gets all of them and starts this.
//!
//!     peers                    rows of figures, each with its ratio to ours, in about a quarter of an hour
//!     peers --rows 1,4 --json
//!     peers at-rest            what a cluster keeps and uses while nothing happens, with much in it
//!     peers growth             what work costs beside many watches, many objects and large objects
//!
//! `rows` says what is compared, `subjects` who is measured in which order, `stage` starts them, `load` is the one load for all.
//! `understudy`, `redis` (with `resp`), `etcd` and `echo` start their servers and have a client each. That of etcd
//! (`etcd_clients`) also asks Understudy, with the loads of `etcd_loads` and `etcd_watches`.
//!
//! For Understudy, the bytes sent are from the metric `understudy_sent_record_bytes_total`, and the bytes on disk from
//! `understudy_store_bytes_total`.

mod at_rest;
mod echo;
mod etcd;
mod etcd_clients;
mod etcd_loads;
mod etcd_watches;
mod growth;
mod load;
mod loaded;
mod redis;
mod resp;
mod rows;
mod servers;
mod stage;
mod subjects;
mod unary;
mod understudy;
mod used;
mod writer;

use anyhow::{Context, ensure};
use at_rest::{Amounts, Rest};
use clap::{Args, Parser, Subcommand};
use load::{Measured, Span};
use rows::{Filled, ROWS, Row};
use serde::Serialize;
use stage::{Places, Stage};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;
use subjects::{ORDER, Subject};
use tokio::signal::unix::{SignalKind, signal};
use understudy_jepsen::{note, say};

const WARM_UP: Duration = Duration::from_secs(1);
/// How long the last write to a disk is waited for when the run is stopped.
const END_LIMIT: Duration = Duration::from_secs(5);

/// Measure Understudy beside Redis and etcd, all on this machine
#[derive(Parser)]
#[command(name = "peers", args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    kind: Option<Kind>,
    #[command(flatten)]
    beside: Beside,
}

#[derive(Subcommand)]
enum Kind {
    /// What a cluster keeps and uses while nothing happens, and what many objects, shards and clients cost
    AtRest(AtRest),
    /// What writes, a copy and a start cost beside many watches, many objects and large objects
    Growth(Growth),
}

#[derive(Args)]
struct Beside {
    /// Only these rows, 1 to 16
    #[arg(long, value_delimiter = ',', value_name = "LIST", value_parser = clap::value_parser!(u8).range(1..=16))]
    rows: Vec<u8>,
    /// Leases in row 14 and watches in row 15, in whole hundreds; row 16 has ten times as many keys
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(100..=50_000))]
    many: u32,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct AtRest {
    #[command(flatten)]
    amounts: Amounts,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Growth {
    #[command(flatten)]
    chosen: growth::Chosen,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Common {
    /// How long each measurement takes, after a second of warming up
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// How often everything is measured; medians are told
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
    /// Folders for data are made in this one, on the disk that is to be measured, and removed [default: for temporary files]
    #[arg(long, value_name = "FOLDER")]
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
        let runtime = tokio::runtime::Runtime::new()?;
        let ended = runtime.block_on(async {
            let work = async {
                match &self.kind {
                    None => self.beside.run().await,
                    Some(Kind::AtRest(at_rest)) => at_rest.run().await,
                    Some(Kind::Growth(growth)) => growth.run().await,
                }
            };
            // Servers and folders end with the work, whether it came to its end or not.
            tokio::select! {
                ended = work => ended,
                stopped = stopped() => stopped,
            }
        });
        runtime.shutdown_timeout(END_LIMIT);
        ended
    }
}

/// Ctrl-C, or somebody else who wants this to end.
async fn stopped() -> anyhow::Result<()> {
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
    found: T,
}

#[derive(Serialize)]
struct Rows {
    rows: Vec<Filled>,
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

impl Beside {
    async fn run(&self) -> anyhow::Result<()> {
        let many = self.many as usize;
        ensure!(
            many.is_multiple_of(etcd_loads::PER_STREAM),
            "--many takes whole hundreds"
        );
        let (places, programs) = self.common.look_around()?;
        let chosen = |row: &&Row| self.rows.is_empty() || self.rows.contains(&row.number);
        let rows: Vec<&Row> = ROWS.iter().filter(chosen).collect();
        let needed = |subject: &&Subject| {
            let mut lines = rows.iter().flat_map(|row| row.lines);
            lines.any(|(_, one)| one == *subject)
        };
        let subjects: Vec<Subject> = ORDER.iter().filter(needed).copied().collect();
        let mut found = vec![Vec::new(); subjects.len()];
        let mut stage = Stage::new(places, self.common.span(), many);
        for round in 1..=self.common.rounds {
            for (subject, found) in subjects.iter().zip(&mut found) {
                let measured = measure(&mut stage, *subject).await?;
                let (per_second, p50) = (measured.per_second, measured.p50_ms);
                match measured.took_ms {
                    Some(took) => note!("round {round}: {subject:?}: {took:.0} ms"),
                    None => note!(
                        "round {round}: {subject:?}: {per_second:.0} a second, p50 {p50:.2} ms"
                    ),
                }
                found.push(measured);
            }
            stage.clear();
        }
        let of = |subject: Subject| {
            let at = subjects.iter().position(|one| *one == subject);
            at.map_or(&[][..], |at| found[at].as_slice())
        };
        let rows: Vec<Filled> = rows.iter().map(|row| row.fill(of)).collect();
        match self.common.json {
            true => self.common.print_json(programs, Rows { rows }),
            false => {
                say!(
                    "{}\n\n{}",
                    programs.join("\n"),
                    rows::table(&rows).trim_end()
                );
                Ok(())
            }
        }
    }
}

/// Minutes of measuring are not given up for one answer that failed: whoever gave it is started anew, once.
async fn measure(stage: &mut Stage, subject: Subject) -> anyhow::Result<Measured> {
    let error = match stage.measure(subject).await {
        Ok(measured) => return Ok(measured),
        Err(error) => error,
    };
    note!("{subject:?} is measured again: {error:#}");
    stage.clear();
    let again = stage.measure(subject).await;
    again.with_context(|| format!("{subject:?}"))
}

impl AtRest {
    async fn run(&self) -> anyhow::Result<()> {
        let common = &self.common;
        let (places, programs) = common.look_around()?;
        if !common.json {
            say!("{}\n", programs.join("\n"));
        }
        let rest = Rest::new(places, common.span(), common.rounds, !common.json);
        let facts = rest.run(&self.amounts).await?;
        match common.json {
            true => common.print_json(programs, Facts { facts }),
            false => Ok(()),
        }
    }
}

impl Growth {
    async fn run(&self) -> anyhow::Result<()> {
        let common = &self.common;
        let places = common.places()?;
        let program = version_of(&places.understudy)?;
        if !common.json {
            say!("{program}\n");
        }
        let mut bench = growth::Bench::new(common.span(), common.rounds, !common.json);
        bench.run(&places, &self.chosen).await?;
        let found = Figures {
            objects: self.chosen.objects,
            figures: bench.into_figures(),
        };
        match common.json {
            true => common.print_json(vec![program], found),
            false => Ok(()),
        }
    }
}

impl Common {
    fn span(&self) -> Span {
        Span {
            warm_up: WARM_UP,
            measured: Duration::from_secs(self.seconds),
        }
    }

    /// Where everything is, and which versions they are.
    fn look_around(&self) -> anyhow::Result<(Places, Vec<String>)> {
        let places = self.places()?;
        let programs = [&places.understudy, &places.redis, &places.etcd];
        let versions: anyhow::Result<Vec<String>> = programs
            .into_iter()
            .map(|program| version_of(program))
            .collect();
        Ok((places, versions?))
    }

    fn places(&self) -> anyhow::Result<Places> {
        let places = Places {
            understudy: match &self.binary {
                Some(binary) => binary.clone(),
                None => beside_this()?,
            },
            redis: self.redis.clone(),
            etcd: self.etcd.clone(),
            data: self.data_dir.clone().unwrap_or_else(std::env::temp_dir),
        };
        std::fs::create_dir_all(&places.data)
            .with_context(|| format!("the folder {}", places.data.display()))?;
        if is_memory(&places.data)? {
            let data = places.data.display();
            note!(
                "{data} is in memory, where a sync costs nothing: --data-dir names a folder on a disk"
            );
        }
        Ok(places)
    }

    fn print_json<T: Serialize>(&self, programs: Vec<String>, found: T) -> anyhow::Result<()> {
        let report = Report {
            programs,
            processors: std::thread::available_parallelism()?.get(),
            seconds: self.seconds,
            rounds: self.rounds,
            found,
        };
        say!("{}", serde_json::to_string_pretty(&report)?);
        Ok(())
    }
}

/// cargo puts examples into a folder below that of the programs.
fn beside_this() -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe()?;
    let folder = own.parent().and_then(Path::parent);
    Ok(folder
        .context("this program is in no folder")?
        .join("understudy"))
}

/// The first line of what it says of itself.
fn version_of(program: &Path) -> anyhow::Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.with_context(|| {
        let program = program.display();
        format!("{program} cannot be run; `make bench-peers` gets everything that is needed")
    })?;
    ensure!(
        output.status.success(),
        "{} --version fails",
        program.display()
    );
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().next().unwrap_or_default().to_string())
}

fn is_memory(folder: &Path) -> anyhow::Result<bool> {
    let kind = rustix::fs::statfs(folder)?.f_type;
    Ok(kind as u64 == libc::TMPFS_MAGIC as u64)
}
