//! The workers of a run. Each runs one operation at a time, and records its invocation and completion.

use super::lane::Lane;
use super::pace::Pace;
use super::recheck::Goals;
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

    pub(super) fn functions(&self) -> Vec<&'static str> {
        self.0.keys().copied().collect()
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
    tasks: JoinSet<anyhow::Result<Worker>>,
}

/// The workers after the load's time, with their clients and generators.
pub struct IdleWorkers(Vec<Worker>);

struct Worker {
    number: usize,
    load: Load,
    client: Box<dyn Client>,
    workload: Arc<dyn Workload>,
    generator: Box<dyn Generator>,
    rng: SeededRng,
    lane: Lane,
    pace: Arc<Pace>,
    counts: Counts,
}

impl Workers {
    pub async fn start(
        load: Load,
        system: &dyn System,
        workload: &Arc<dyn Workload>,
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
                workload: workload.clone(),
                rng: SeededRng::new(load.seed, Purpose::Workers, number as u64),
                lane: Lane::new(number, load.workers, recorder),
                pace: pace.clone(),
                counts: Counts::default(),
            });
        }
        let work = |mut worker: Worker| async move {
            let (began, pace) = (Instant::now(), worker.pace.clone());
            let end = || began + load.time + pace.delay();
            worker.work(end, |_, _| {}).await.map(|()| worker)
        };
        let tasks = ready.into_iter().map(work).collect();
        Ok(Workers { tasks })
    }

    pub async fn end(mut self) -> anyhow::Result<(Counts, IdleWorkers)> {
        let (mut counts, mut idle) = (Counts::default(), Vec::new());
        while let Some(result) = self.tasks.join_next().await {
            let mut worker = result.context("a worker panicked")??;
            counts.merge(std::mem::take(&mut worker.counts));
            idle.push(worker);
        }
        Ok((counts, IdleWorkers(idle)))
    }
}

impl IdleWorkers {
    /// Continues the workload until the goals are met, or until the timeout.
    pub async fn resume(self, goals: &Arc<Goals>, timeout: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        let work = |mut worker: Worker| {
            let (goals, number) = (goals.clone(), worker.number);
            async move {
                let end = || {
                    began
                        + if goals.are_met() {
                            Duration::ZERO
                        } else {
                            timeout
                        }
                };
                let learn = |op: &Op, done: &Completion| goals.learn(number, op, done);
                worker.work(end, learn).await.map(|()| worker)
            }
        };
        let tasks = self.0.into_iter().map(work).collect();
        Workers { tasks }.end().await.map(drop)
    }
}

impl Worker {
    async fn work(
        &mut self,
        end: impl Fn() -> Instant,
        learn: impl Fn(&Op, &Completion),
    ) -> anyhow::Result<()> {
        let interval = Duration::from_secs_f64(self.load.workers as f64 / self.load.rate);
        let mut next = Instant::now() + interval.mul_f64(self.rng.below(1_000) as f64 / 1_000.0);
        loop {
            sleep_until(next.min(end())).await;
            if Instant::now() >= end() {
                return Ok(());
            }
            let op = self.generator.next(&mut self.rng);
            self.generator.check()?;
            let done = self.invoke(&op).await?;
            self.generator.learn(&op, &done);
            learn(&op, &done);
            // Add jitter, so that workers do not run in lockstep. Operations missed during a fault are not made up.
            let pause = interval.mul_f64(0.5 + self.rng.below(1_000) as f64 / 1_000.0);
            next = (next + pause).max(Instant::now());
        }
    }

    async fn invoke(&mut self, op: &Op) -> anyhow::Result<Completion> {
        let began = Instant::now();
        let done = self.lane.invoke(&mut *self.client, op).await?;
        self.counts.add(op.f, done.kind, began.elapsed());
        if done.kind == Type::Ok && self.workload.writes(op.f, &op.value) {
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
