//! The workers of a run. Each runs one operation at a time, and records its invocation and completion.

use super::lane::Lane;
use super::pace::Pace;
use super::recorder::Recorder;
use super::system::{Client, Completion, Op, System};
use super::workload::{Generator, Workload};
use crate::checker::history::event::Type;
use crate::rng::{Purpose, SeededRng};
use anyhow::{Context, bail};
use hdrhistogram::Histogram;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

const SETUP_TIMEOUT: Duration = Duration::from_secs(120);
const MICROSECONDS_MAX: u64 = 120_000_000;

/// The outcomes of the operations of one function.
#[derive(Clone, Debug)]
pub struct FunctionCounts {
    pub ok: u64,
    pub fail: u64,
    pub info: u64,
    /// The latencies of the successful operations, in microseconds.
    pub took: Histogram<u64>,
}

#[derive(Clone, Default, Debug)]
pub struct Counts(pub BTreeMap<&'static str, FunctionCounts>);

impl Counts {
    fn add(&mut self, f: &'static str, kind: Type, took: Duration) {
        let counted = self.0.entry(f).or_insert_with(|| FunctionCounts {
            ok: 0,
            fail: 0,
            info: 0,
            took: Histogram::new_with_max(MICROSECONDS_MAX, 2)
                .expect("two digits and such a range are allowed"),
        });
        match kind {
            Type::Ok => {
                counted.ok += 1;
                counted.took.saturating_record(took.as_micros() as u64);
            }
            Type::Fail => counted.fail += 1,
            Type::Info | Type::Invoke => counted.info += 1,
        }
    }

    fn merge(&mut self, other: Counts) {
        for (f, more) in other.0 {
            match self.0.get_mut(f) {
                None => drop(self.0.insert(f, more)),
                Some(counted) => {
                    counted.ok += more.ok;
                    counted.fail += more.fail;
                    counted.info += more.info;
                    counted.took += more.took;
                }
            }
        }
    }

    /// Returns the totals (ok, fail, info) over all functions.
    pub fn sums(&self) -> (u64, u64, u64) {
        self.0
            .values()
            .fold((0, 0, 0), |(ok, fail, info), counted| {
                (ok + counted.ok, fail + counted.fail, info + counted.info)
            })
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Load {
    pub workers: usize,
    /// Operations per second, for all workers together.
    pub rate: f64,
    pub time: Duration,
    pub seed: u64,
}

/// The running workers. They stop when the load's time and the delay of the faults are over.
pub struct Workers {
    tasks: JoinSet<anyhow::Result<Counts>>,
}

struct Worker {
    number: usize,
    load: Load,
    client: Box<dyn Client>,
    generator: Box<dyn Generator>,
    lane: Lane,
    pace: Arc<Pace>,
    counts: Counts,
}

impl Workers {
    pub async fn start(
        load: Load,
        system: &dyn System,
        workload: &dyn Workload,
        recorder: &Recorder,
        pace: &Arc<Pace>,
    ) -> anyhow::Result<Workers> {
        let mut ready = Vec::new();
        for number in 0..load.workers {
            ready.push(Worker {
                number,
                load,
                client: system.client(number).await?,
                generator: workload.generator(number, load.workers),
                lane: Lane::new(number, load.workers, recorder),
                pace: pace.clone(),
                counts: Counts::default(),
            });
        }
        let mut tasks = JoinSet::new();
        for worker in ready {
            tasks.spawn(worker.work());
        }
        Ok(Workers { tasks })
    }

    pub async fn end(mut self) -> anyhow::Result<Counts> {
        let mut counts = Counts::default();
        while let Some(result) = self.tasks.join_next().await {
            counts.merge(result.context("a worker panicked")??);
        }
        Ok(counts)
    }
}

impl Worker {
    async fn work(mut self) -> anyhow::Result<Counts> {
        let mut rng = SeededRng::new(self.load.seed, Purpose::Workers, self.number as u64);
        let began = Instant::now();
        let interval = Duration::from_secs_f64(self.load.workers as f64 / self.load.rate);
        let mut next = began + interval.mul_f64(rng.below(1_000) as f64 / 1_000.0);
        loop {
            sleep_until(next.min(began + self.load.time + self.pace.delay())).await;
            if began.elapsed() >= self.load.time + self.pace.delay() {
                return Ok(self.counts);
            }
            let op = self.generator.next(&mut rng);
            self.generator.check()?;
            let done = self.invoke(&op).await?;
            self.generator.learn(&op, &done);
            // Add jitter, so that workers do not run in lockstep. Operations missed during a fault are not made up.
            let pause = interval.mul_f64(0.5 + rng.below(1_000) as f64 / 1_000.0);
            next = (next + pause).max(Instant::now());
        }
    }

    async fn invoke(&mut self, op: &Op) -> anyhow::Result<Completion> {
        let began = Instant::now();
        let done = self.lane.invoke(&mut *self.client, op).await?;
        self.counts.add(op.f, done.kind, began.elapsed());
        if done.kind == Type::Ok && op.f != "read" {
            self.pace.on_write();
        }
        Ok(done)
    }
}

/// Runs the workload's setup operations, which are not part of the history.
pub async fn set_up(mut client: Box<dyn Client>, workload: &dyn Workload) -> anyhow::Result<()> {
    let until = Instant::now() + SETUP_TIMEOUT;
    for op in workload.setup() {
        let done = timeout_at(until, client.invoke(&op)).await;
        let done = done.with_context(|| format!("{} takes too long", op.f))?;
        if done.kind != Type::Ok {
            bail!("the workload cannot be set up: {}: {}", op.f, done.note);
        }
    }
    Ok(())
}
