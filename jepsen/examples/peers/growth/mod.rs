//! `peers growth`: what work costs beside many watches, many objects and large objects. Each case is a file.
//!
//! `watches` and `parts` have a new cluster each. `scan`, `copy` and `restart` share one, into which the objects are loaded once.
//! CPU is that of all six servers together, with what they use at rest. A case checks that its work was done before it tells a
//! figure. A missed aim is no error.

mod copy;
mod parts;
mod restart;
mod scan;
mod watches;

use crate::load::Span;
use crate::loaded;
use crate::rows::median;
use crate::stage::{Places, VALUE_BYTES};
use crate::understudy::{Mode, PATIENCE, Understudy};
use crate::used::cpu;
use anyhow::{Context, ensure};
use clap::ValueEnum;
use serde::Serialize;
use std::time::{Duration, Instant};
use understudy_client::{Namespace, Settings, Write, Written};
use understudy_jepsen::{note, say};

/// Lazy, with three copies and the servers' default number of shards.
const NAMESPACE: &str = "growth";
/// Of one call, and of each attempt: a slow answer is to be measured, not asked for again.
const DEADLINE: Duration = Duration::from_secs(60);
/// Of a processor. Twice what six idle servers use on a slow machine, and less than a compaction.
const CALM_PERCENT: f64 = 50.0;
const CALM_FOR: Duration = Duration::from_secs(1);

#[derive(clap::Args, Clone, Debug)]
pub struct Chosen {
    /// Only these cases
    #[arg(long, value_delimiter = ',', value_name = "LIST")]
    cases: Vec<Case>,
    /// Objects of 256 B in the cases scan, copy and restart
    #[arg(long, default_value_t = 1_000_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub objects: u64,
}

/// In the order in which they run. `Restart` is the last, for its load makes the logs longer that `Copy` sends.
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

/// What one round found.
struct Found {
    what: &'static str,
    value: f64,
    unit: &'static str,
    aim_max: Option<f64>,
}

impl Found {
    fn new(what: &'static str, value: f64, unit: &'static str) -> Found {
        Found {
            what,
            value,
            unit,
            aim_max: None,
        }
    }

    fn aim(mut self, at_most: f64) -> Found {
        self.aim_max = Some(at_most);
        self
    }
}

/// What all rounds found.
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
    span: Span,
    rounds: u32,
    figures: Vec<Figure>,
    /// Lines go out while the work goes on.
    aloud: bool,
}

impl Bench {
    pub fn new(span: Span, rounds: u32, aloud: bool) -> Bench {
        Bench {
            span,
            rounds,
            figures: Vec::new(),
            aloud,
        }
    }

    pub async fn run(&mut self, places: &Places, chosen: &Chosen) -> anyhow::Result<()> {
        let wanted = |case: &Case| chosen.cases.is_empty() || chosen.cases.contains(case);
        for case in [Case::Watches, Case::Parts].into_iter().filter(wanted) {
            self.measure(case, &start(places).await?, 0).await?;
        }
        let with_objects = [Case::Scan, Case::Copy, Case::Restart];
        if !with_objects.iter().any(wanted) {
            return Ok(());
        }
        let (understudy, objects) = (start(places).await?, chosen.objects);
        note!("loading {objects} objects of {VALUE_BYTES} B");
        let loading = loaded::load(&understudy, NAMESPACE, objects);
        loading.await.context("loading the objects")?;
        for case in with_objects.into_iter().filter(wanted) {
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
            let found = self.round(case, understudy, objects).await;
            rounds.push(found.with_context(|| format!("{name}, round {round}"))?);
        }
        let figures = sum_up(case, &rounds);
        if self.aloud {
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
    ) -> anyhow::Result<Vec<Found>> {
        settle(understudy).await?;
        match case {
            Case::Watches => watches::round(understudy, self.span).await,
            Case::Parts => parts::round(understudy).await,
            Case::Scan => scan::round(understudy, objects, self.span).await,
            Case::Copy => copy::round(understudy, objects, self.span).await,
            Case::Restart => restart::round(understudy, objects, self.span).await,
        }
    }
}

async fn start(places: &Places) -> anyhow::Result<Understudy> {
    let understudy = Understudy::start(&places.understudy, &places.data).await?;
    understudy.make(NAMESPACE, Mode::Lazy, 0).await?;
    Ok(understudy)
}

/// Until all copies have everything, and the servers are done with what came before.
async fn settle(understudy: &Understudy) -> anyhow::Result<()> {
    let is_calm = || async {
        let percent = cpu_percent(understudy, CALM_FOR).await?;
        ensure!(
            percent < CALM_PERCENT,
            "the servers do not come to rest: they use {percent:.0} % of a processor"
        );
        understudy.is_whole().await?;
        let list = understudy.cluster().shards(None).await?;
        let behind = list.shards.iter().flat_map(|shard| shard.behind.values());
        let behind: u64 = behind.sum();
        ensure!(behind == 0, "copies lack {behind} records");
        Ok(())
    };
    understudy.servers().until(PATIENCE, is_calm).await
}

/// How much of one processor the servers use from now on.
async fn cpu_percent(understudy: &Understudy, time: Duration) -> anyhow::Result<f64> {
    let (began, before) = (Instant::now(), server_cpu(understudy)?);
    tokio::time::sleep(time).await;
    let used = server_cpu(understudy)? - before;
    Ok(100.0 * used / began.elapsed().as_secs_f64())
}

/// In seconds, of the servers that run now.
fn server_cpu(understudy: &Understudy) -> anyhow::Result<f64> {
    Ok(cpu(&understudy.servers().pids())?.as_secs_f64())
}

/// At a new client, which does not take a busy server for a broken one.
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
    ensure!(written.applied(), "a write comes to {:?}", written.outcome);
    Ok(written)
}

/// All rounds of a case find the same things, in the same order.
fn sum_up(case: Case, rounds: &[Vec<Found>]) -> Vec<Figure> {
    let figure = |(place, first): (usize, &Found)| {
        let values: Vec<f64> = rounds.iter().map(|round| round[place].value).collect();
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
