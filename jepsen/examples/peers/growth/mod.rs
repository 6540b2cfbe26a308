//! `peers growth`: measures how costs grow with many watches, many objects and large objects. Each case has its own file.
//!
//! `watches` and `parts` each start a new cluster. `scan`, `copy` and `restart` share one, into which the objects are loaded once. CPU time
//! is the total of all six servers, including their idle usage. A case verifies its work before it reports a figure. A missed target
//! (`aim`) is not an error.

mod copy;
mod parts;
mod restart;
mod scan;
mod watches;

use crate::load::Timing;
use crate::loaded;
use crate::runner::{Paths, VALUE_BYTES};
use crate::understudy::{Mode, TIMEOUT, Understudy};
use anyhow::{Context, ensure};
use clap::ValueEnum;
use serde::Serialize;
use std::time::{Duration, Instant};
use understudy_client::{Namespace, Settings, Write, Written};
use understudy_devcluster::measure::procfs;
use understudy_devcluster::measure::statistics::median;
use understudy_jepsen::{note, say};

/// A lazy namespace with three replicas and the default number of shards.
const NAMESPACE: &str = "growth";
/// The deadline of a call and of each attempt. A slow response should be measured, not retried.
const DEADLINE: Duration = Duration::from_secs(60);
/// The share of one core below which the cluster counts as idle. It is twice the usage of six idle servers on a slow machine, and less than
/// a compaction uses.
const IDLE_PERCENT: f64 = 50.0;
const IDLE_DURATION: Duration = Duration::from_secs(1);

#[derive(clap::Args, Clone, Debug)]
pub struct Selection {
    /// Only these cases
    #[arg(long, value_delimiter = ',', value_name = "LIST")]
    cases: Vec<Case>,
    /// Objects of 256 B in the cases scan, copy and restart
    #[arg(long, default_value_t = 1_000_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub objects: u64,
}

/// The cases, in the order in which they run. `Restart` is last, because its load lengthens the logs that `Copy` sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum Case {
    /// A put beside 1,000 watches of other keys
    Watches,
    /// Changing a small part of a large object
    Parts,
    /// Puts beside a scan of all objects
    Scan,
    /// Copying all objects to an empty node
    Copy,
    /// The start of a node that was killed under load
    Restart,
}

/// One quantity measured in one round.
struct Sample {
    what: &'static str,
    value: f64,
    unit: &'static str,
    aim_max: Option<f64>,
}

impl Sample {
    fn new(what: &'static str, value: f64, unit: &'static str) -> Sample {
        Sample {
            what,
            value,
            unit,
            aim_max: None,
        }
    }

    /// Sets the target: the value should not exceed `at_most`.
    fn aim(mut self, at_most: f64) -> Sample {
        self.aim_max = Some(at_most);
        self
    }
}

/// One quantity over all rounds.
#[derive(Serialize)]
pub struct Figure {
    case: Case,
    what: &'static str,
    median: f64,
    rounds: Vec<f64>,
    unit: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    aim_max: Option<f64>,
}

pub struct Bench {
    timing: Timing,
    rounds: u32,
    figures: Vec<Figure>,
    /// Whether figures are printed as they are measured.
    print: bool,
}

impl Bench {
    pub fn new(timing: Timing, rounds: u32, print: bool) -> Bench {
        Bench {
            timing,
            rounds,
            figures: Vec::new(),
            print,
        }
    }

    pub async fn run(&mut self, paths: &Paths, selection: &Selection) -> anyhow::Result<()> {
        let selected = |case: &Case| selection.cases.is_empty() || selection.cases.contains(case);
        for case in [Case::Watches, Case::Parts].into_iter().filter(selected) {
            self.measure(case, &start(paths).await?, 0).await?;
        }
        let with_objects = [Case::Scan, Case::Copy, Case::Restart];
        if !with_objects.iter().any(selected) {
            return Ok(());
        }
        let (understudy, objects) = (start(paths).await?, selection.objects);
        note!("loading {objects} objects of {VALUE_BYTES} B");
        let loading = loaded::load(&understudy, NAMESPACE, objects);
        loading.await.context("loading the objects")?;
        for case in with_objects.into_iter().filter(selected) {
            self.measure(case, &understudy, objects).await?;
        }
        Ok(())
    }

    pub fn into_figures(self) -> Vec<Figure> {
        self.figures
    }

    async fn measure(
        &mut self,
        case: Case,
        understudy: &Understudy,
        objects: u64,
    ) -> anyhow::Result<()> {
        let name = format!("{case:?}").to_lowercase();
        let mut rounds = Vec::new();
        for round in 1..=self.rounds {
            note!("round {round}: {name}");
            let samples = self.round(case, understudy, objects).await;
            rounds.push(samples.with_context(|| format!("{name}, round {round}"))?);
        }
        let figures = summarize(case, &rounds);
        if self.print {
            let lines: Vec<String> = figures.iter().map(line).collect();
            say!("{name}\n{}", lines.join("\n"));
        }
        self.figures.extend(figures);
        Ok(())
    }

    async fn round(
        &self,
        case: Case,
        understudy: &Understudy,
        objects: u64,
    ) -> anyhow::Result<Vec<Sample>> {
        settle(understudy).await?;
        match case {
            Case::Watches => watches::round(understudy, self.timing).await,
            Case::Parts => parts::round(understudy).await,
            Case::Scan => scan::round(understudy, objects, self.timing).await,
            Case::Copy => copy::round(understudy, objects, self.timing).await,
            Case::Restart => restart::round(understudy, objects, self.timing).await,
        }
    }
}

async fn start(paths: &Paths) -> anyhow::Result<Understudy> {
    let understudy = Understudy::start(&paths.understudy, &paths.data).await?;
    understudy
        .create_namespace(NAMESPACE, Mode::Lazy, 0)
        .await?;
    Ok(understudy)
}

/// Waits until all replicas have caught up and the servers are idle.
async fn settle(understudy: &Understudy) -> anyhow::Result<()> {
    let check_idle = || async {
        let percent = cpu_percent(understudy, IDLE_DURATION).await?;
        ensure!(
            percent < IDLE_PERCENT,
            "the servers are not idle: they use {percent:.0} % of a core"
        );
        understudy.check_healthy().await?;
        let list = understudy.cluster().shards(None).await?;
        let behind = list.shards.iter().flat_map(|shard| shard.behind.values());
        let behind: u64 = behind.sum();
        ensure!(behind == 0, "copies lack {behind} records");
        Ok(())
    };
    understudy.wait_until(TIMEOUT, check_idle).await
}

/// Returns the servers' CPU usage during the next `time`, as a percentage of one core.
async fn cpu_percent(understudy: &Understudy, time: Duration) -> anyhow::Result<f64> {
    let (started, before) = (Instant::now(), server_cpu(understudy)?);
    tokio::time::sleep(time).await;
    let usage = server_cpu(understudy)? - before;
    Ok(100.0 * usage / started.elapsed().as_secs_f64())
}

/// Returns the CPU seconds used so far by the servers that are running.
fn server_cpu(understudy: &Understudy) -> anyhow::Result<f64> {
    Ok(procfs::cpu_time_with_children(&understudy.pids())?.as_secs_f64())
}

/// Returns the namespace on a new client whose long timeouts do not mistake a busy server for a failed one.
async fn namespace(understudy: &Understudy) -> anyhow::Result<Namespace> {
    let settings = Settings {
        deadline: DEADLINE,
        attempt_timeout: DEADLINE,
        connect_timeout: DEADLINE,
        keepalive_timeout: DEADLINE,
        ..Settings::default()
    };
    Ok(understudy.client(settings).await?.namespace(NAMESPACE))
}

async fn apply(write: Write) -> anyhow::Result<Written> {
    let written = write.send().await?;
    ensure!(
        written.applied(),
        "a write was not applied: {:?}",
        written.outcome
    );
    Ok(written)
}

/// Combines the rounds of a case. Every round has the same quantities in the same order.
fn summarize(case: Case, rounds: &[Vec<Sample>]) -> Vec<Figure> {
    let figure = |(index, first): (usize, &Sample)| {
        let values: Vec<f64> = rounds.iter().map(|round| round[index].value).collect();
        Figure {
            case,
            what: first.what,
            median: median(values.iter().copied()).expect("there is a first round"),
            rounds: values,
            unit: first.unit,
            aim_max: first.aim_max,
        }
    };
    rounds[0].iter().enumerate().map(figure).collect()
}

fn line(figure: &Figure) -> String {
    let (what, median, unit) = (figure.what, figure.median, figure.unit);
    let mut line = format!("   {what:<48} {median:>10.2} {unit}");
    if figure.rounds.len() > 1 {
        line += &format!("  {:.2?}", figure.rounds);
    }
    if let Some(aim) = figure.aim_max {
        line += &format!("  (aim: at most {aim})");
    }
    line
}
