//! The commands `fuzz` and `replay`, which run many seeds of the simulator or a single one. `mutants` has its own file.
//! A *future* is an alternative continuation of a seed's run, with other random choices.

mod mutants;

pub use mutants::Mutants;

use super::growth::{self, Growth, GrowthCounts};
use super::seeds::{self, COVERAGE_SEEDS_MIN, Options, Summary};
use super::transactions::{self, FIRST_SEED, Transactions};
use super::world::World;
use super::{Future, SeedResult, TraceMode};
use crate::{duration, say};
use anyhow::Context;
use clap::Args;
use std::time::Duration;
use understudy_protocol::invariants::TransactionCounts;
use understudy_protocol::mutant;

/// The default number of seeds.
const SEEDS: u64 = 100;
/// The number of final trace lines printed for a failed seed.
const LINES_SHOWN: usize = 40;

/// The text below the flags in `fuzz --help`.
const FAILURES: &str = "\
Exit status:
  0  clean
  1  an invariant is broken, or two runs of a seed differ. Or 100 seeds and more showed too little:
     too few deltas, damaged copies, requests that never ran, updates with consent, transactions or growths
  2  wrong usage
  3  the code under test panicked
  4  the cluster did not converge, or never came to rest

A failure names an invariant of docs/internals/protocol.md (the file of the invariant says what it checks), or:
  bounded staleness  a bounded read misses a write that was acknowledged before its bound
  determinism        two runs of a seed have different traces
  DAMAGE             a copy with damaged data answered a read, or offered itself for a promotion
  REST               something changed although all was well and nobody did anything
  SCRUB, FORWARD     copies differ, though no simulated disk has changed data
  TICKS              a tick had an effect on a copy that had not asked for it. A real node would not have
                     sent this tick
  UPGRADE            the feature level did not stay at its cap during an upgrade
  LEASES             a write was refused because the primary had no lease, long after the last fault near
                     its managers or witnesses. Or a primary without a lease was not replaced";

#[derive(Args)]
#[command(after_long_help = FAILURES)]
pub struct Fuzz {
    /// How many seeds [default: 100]
    #[arg(long, conflicts_with = "time")]
    seeds: Option<u64>,
    /// How long instead: 90s, 5m, 1h
    #[arg(long = "for", id = "time", value_parser = duration::parse)]
    time: Option<Duration>,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    start: u64,
    /// Run the seeds with transactions across shards. They begin at 1000000000, which is added to a lower --start
    #[arg(long)]
    transactions: bool,
    /// Run the seeds in which a namespace grows. They begin at 2000000000, which is added to a lower --start
    #[arg(long, conflicts_with = "transactions")]
    growth: bool,
    /// Seeds at a time [default: one for each core]
    #[arg(long)]
    threads: Option<usize>,
    /// Run each seed twice and compare the traces
    #[arg(long)]
    twice: bool,
    /// Continue after a seed fails, and list all failed seeds
    #[arg(long)]
    keep_going: bool,
    /// Write the hash of each seed's trace to this file, one line each
    #[arg(long)]
    hashes: Option<std::path::PathBuf>,
    /// How many alternative futures to run for a clean seed that came close to losing a write
    #[arg(long, default_value_t = 0)]
    futures: u64,
    /// Only worlds that have this word in what `replay` prints first, such as dense or DiskIsFull. Can be given several times
    #[arg(long, value_name = "WORD")]
    only: Vec<String>,
    /// Enable this mutant, a bug that is built in on purpose
    #[arg(long, env = "UNDERSTUDY_MUTANT")]
    mutant: Option<String>,
}

#[derive(Args)]
pub struct Replay {
    seed: u64,
    /// An alternative future of the seed, as `fuzz` prints it: NUMBER@MICROSECONDS
    #[arg(long)]
    future: Option<Future>,
    /// Enable this mutant, a bug that is built in on purpose
    #[arg(long, env = "UNDERSTUDY_MUTANT")]
    mutant: Option<String>,
    /// Write what the clients saw to this file, one JSON line each
    #[arg(long)]
    history: Option<std::path::PathBuf>,
}

/// Enables the mutant for the rest of the process.
fn choose_mutant(name: Option<&str>) -> anyhow::Result<()> {
    mutant::choose(name.unwrap_or_default()).map_err(anyhow::Error::msg)
}

impl Fuzz {
    pub fn run(&self) -> anyhow::Result<u8> {
        choose_mutant(self.mutant.as_deref())?;
        seeds::catch_panics();
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let first = match (self.growth, self.transactions) {
            (true, _) => growth::FIRST_SEED,
            (_, true) => FIRST_SEED,
            _ => 0,
        };
        let start = match self.start < first {
            true => first + self.start,
            false => self.start,
        };
        let options = Options {
            start,
            count: self.seeds.or(self.time.is_none().then_some(SEEDS)),
            time: self.time,
            threads: self.threads.unwrap_or(cores),
            twice: self.twice,
            hashes: self.hashes.is_some(),
            keep_going: self.keep_going,
            futures: self.futures,
            only: &self.only,
        };
        let (summary, counts) = seeds::run_many_and_count(options);
        if let Some(file) = &self.hashes {
            let line = |(seed, hash): &(u64, u64)| format!("{seed} {hash:016x}\n");
            let lines: String = summary.hashes.iter().map(line).collect();
            std::fs::write(file, lines).with_context(|| format!("writing {}", file.display()))?;
        }
        for (seed, future, result) in &summary.failed {
            self.print_failure(*seed, *future, result, summary.failed.len() == 1);
        }
        say!("{}", describe(&summary, options.threads));
        anyhow::ensure!(
            summary.seeds > 0,
            "no seed ran: no world matches the options"
        );
        let gap = if Growth::is_enabled(start) {
            say!("{}", describe_growths(counts.growths));
            let gap = counts.growths.coverage_gap(summary.seeds);
            gap.filter(|_| summary.seeds >= COVERAGE_SEEDS_MIN)
        } else if Transactions::is_enabled(start) {
            say!("{}", describe_transactions(counts.transactions));
            let gap = transactions::coverage_gap(counts.transactions, summary.seeds);
            gap.filter(|_| summary.seeds >= COVERAGE_SEEDS_MIN)
        } else {
            summary.coverage_gap()
        };
        if let Some(what) = gap.filter(|_| self.only.is_empty()) {
            say!("{what}");
            return Ok(summary.exit_code().max(1));
        }
        Ok(summary.exit_code())
    }

    fn print_failure(
        &self,
        seed: u64,
        future: Option<Future>,
        result: &SeedResult,
        with_trace: bool,
    ) {
        say!("seed {seed}: {}", result.describe());
        if with_trace {
            for line in seeds::run_future(seed, future, TraceMode::Last(LINES_SHOWN)).last_lines {
                say!("    {line}");
            }
        }
        let mutant = self.mutant.as_ref().map(|name| format!(" --mutant {name}"));
        let future = future.map(|future| format!(" --future {future}"));
        say!(
            "  repeat: understudy-jepsen replay {seed}{}{}",
            future.unwrap_or_default(),
            mutant.unwrap_or_default()
        );
    }
}

fn describe(summary: &Summary, threads: usize) -> String {
    let minutes = summary.took.as_secs_f64() / 60.0;
    let rate = summary.seeds as f64 / minutes.max(1e-9);
    let s = summary.statistics;
    let minima = summary.minima.unwrap_or_default();
    format!(
        "{} seeds, {} failed, {} events (a seed at least {}), {} faults (a seed at least {}), {} acknowledged writes, {} orphans left, {} recorded again, {} conflicts and {} of them decided, {} outcomes expired and {} orphans met that, {} acknowledged without managers, {} refused for want of a lease, {} promotions forced, {} pages of copies compared, {} deltas, {} records sent as operations and {} with objects, {} copies broken, {} requests that nobody had and that never ran, {} updates with consent and {} declined, {} objects expired, {} orphans merged, {} changes of mode, {:.1} virtual hours; \
         {:.0} seeds a minute with {threads} threads",
        summary.seeds,
        summary.failed.len(),
        s.events,
        minima.0,
        s.faults,
        minima.1,
        s.acknowledged,
        s.orphans,
        s.recorded_again,
        s.conflicts,
        s.decided,
        s.forgotten,
        s.may_have_run,
        s.without_managers,
        s.no_lease,
        s.forced,
        s.compared,
        s.deltas,
        s.operations,
        s.with_objects,
        s.broken,
        s.never,
        s.consented,
        s.declined,
        s.expired,
        s.merged,
        s.mode_changes,
        s.virtual_us as f64 / 3.6e9,
        rate
    )
}

fn describe_transactions(counts: TransactionCounts) -> String {
    format!(
        "across shards: {} transactions applied, {} failed, {} that only read, {} reads, {} forced promotions that lost records, {} parts that became conflicts",
        counts.applied,
        counts.failed,
        counts.read_only,
        counts.snapshots,
        counts.losses,
        counts.reported
    )
}

fn describe_growths(counts: GrowthCounts) -> String {
    format!(
        "growth: {} switches, {} of them under faults, {} children began with open transactions, {} cancellations",
        counts.switches, counts.under_faults, counts.with_transactions, counts.cancellations
    )
}

impl Replay {
    pub fn run(&self) -> anyhow::Result<u8> {
        choose_mutant(self.mutant.as_deref())?;
        seeds::catch_panics();
        say!("{:?}", World::draw(self.seed).tuning);
        let report = seeds::run_future(self.seed, self.future, TraceMode::Print);
        if let Some(path) = &self.history {
            std::fs::write(path, report.history.to_json_lines())?;
        }
        say!("seed {}: {}", self.seed, report.result.describe());
        say!("trace {:016x}, {:?}", report.hash, report.statistics);
        Ok(report.result.exit_code())
    }
}
