//! The workloads that every system gets, built on `understudy_devcluster::measure::load`.
//!
//! All systems get the same keys and values, the same timing code and the same runtime. Resource usage is read at the start and the end of
//! the measurement window.

use crate::figures::{FEWEST_OF_CLIENT, MOST_OF_CLIENT, Measured, P50, P99, PER_SECOND};
use crate::usage::Usage;
use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior, interval, interval_at};
use understudy_devcluster::measure::load::{VALUES, drive, random_value};

pub use understudy_devcluster::measure::load::{Latencies, Timing, Window};

/// The number of keys: few enough to load in seconds on every system, and far more than there are requests in flight.
pub const KEYS: usize = 10_000;
pub const VALUE_BYTES: usize = 256;

/// A client with one request in flight.
pub trait Caller: Send + 'static {
    fn call(
        &mut self,
        key: &Bytes,
        value: &Bytes,
    ) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// The keys and values of a load.
#[derive(Debug)]
pub struct Dataset {
    keys: Vec<Bytes>,
    values: Vec<Bytes>,
}

impl Dataset {
    pub fn new(value_bytes: usize) -> Arc<Dataset> {
        Dataset::of((0..KEYS).map(key).collect(), value_bytes)
    }

    pub fn of(keys: Vec<Bytes>, value_bytes: usize) -> Arc<Dataset> {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        Arc::new(Dataset {
            values: (0..VALUES)
                .map(|_| random_value(&mut rng, value_bytes as u32))
                .collect(),
            keys,
        })
    }

    pub fn value(&self, number: usize) -> &Bytes {
        &self.values[number % VALUES]
    }

    /// Picks a random key and a random value.
    pub fn draw(&self, rng: &mut ChaCha8Rng) -> (&Bytes, &Bytes) {
        let key = &self.keys[rng.random_range(0..self.keys.len())];
        (key, self.value(rng.random_range(0..VALUES)))
    }
}

/// Returns a key of 20 bytes.
pub fn key(rank: usize) -> Bytes {
    format!("key-{rank:016x}").into()
}

/// A task that runs until the end of the window, and returns the latencies of its requests.
pub type Worker = BoxFuture<'static, anyhow::Result<Latencies>>;

/// Creates one closed-loop worker per caller.
pub fn workers<C: Caller>(callers: Vec<C>, data: &Arc<Dataset>, window: Window) -> Vec<Worker> {
    let worker = |(number, caller)| -> Worker {
        Box::pin(repeat(caller, data.clone(), worker_rng(number), window))
    };
    (0..).zip(callers).map(worker).collect()
}

/// Turns workers into background load, whose latencies are discarded.
pub fn background(workers: Vec<Worker>) -> Vec<Worker> {
    let discard = |worker: Worker| -> Worker {
        Box::pin(async { worker.await.map(|_| Latencies::default()) })
    };
    workers.into_iter().map(discard).collect()
}

/// A caller that is limited to one request per interval. Missed intervals are skipped.
pub struct Paced<C> {
    caller: C,
    due: Interval,
}

impl<C> Paced<C> {
    pub fn new(caller: C, first: Duration, every: Duration) -> Paced<C> {
        let mut due = interval_at((Instant::now() + first).into(), every);
        due.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Paced { caller, due }
    }
}

impl<C: Caller> Caller for Paced<C> {
    async fn call(&mut self, key: &Bytes, value: &Bytes) -> anyhow::Result<()> {
        self.due.tick().await;
        self.caller.call(key, value).await
    }
}

/// Returns the random generator of one worker.
pub fn worker_rng(number: u64) -> ChaCha8Rng {
    ChaCha8Rng::seed_from_u64(2 + number)
}

async fn repeat<C: Caller>(
    mut caller: C,
    data: Arc<Dataset>,
    mut rng: ChaCha8Rng,
    window: Window,
) -> anyhow::Result<Latencies> {
    let mut latencies = Latencies::default();
    while let Some(started) = window.next_start(None).await {
        let (key, value) = data.draw(&mut rng);
        caller.call(key, value).await?;
        latencies.on_response(started, window);
    }
    Ok(latencies)
}

/// Lets each caller send enough requests to reach all servers.
pub async fn connect<C: Caller>(callers: &mut [C], data: &Dataset) -> anyhow::Result<()> {
    let calls = (0..).zip(callers).map(async |(number, caller)| {
        let mut rng = worker_rng(number);
        for _ in 0..16 {
            let (key, value) = data.draw(&mut rng);
            caller.call(key, value).await?;
        }
        anyhow::Ok(())
    });
    try_join_all(calls).await.map(drop)
}

/// Writes every key once, dividing the keys among the callers.
pub async fn fill<C: Caller>(callers: Vec<C>, data: &Arc<Dataset>) -> anyhow::Result<()> {
    let count = callers.len();
    let fills = callers.into_iter().enumerate().map(|(number, mut caller)| {
        let data = data.clone();
        tokio::spawn(async move {
            for key in data.keys.iter().skip(number).step_by(count) {
                caller.call(key, data.value(number)).await?;
            }
            anyhow::Ok(())
        })
    });
    let filled = try_join_all(fills).await?;
    filled.into_iter().collect()
}

/// Runs the callers in a closed loop, and measures them.
pub async fn run(
    callers: Vec<impl Caller>,
    data: &Arc<Dataset>,
    timing: Timing,
    usage: impl AsyncFn() -> anyhow::Result<Usage>,
) -> anyhow::Result<Measured> {
    let window = Window::open(timing);
    measure(workers(callers, data, window), window, usage).await
}

/// Runs the workers until the end of the window. `usage` reads the resource usage of servers and clients.
pub async fn measure(
    workers: Vec<Worker>,
    window: Window,
    usage: impl AsyncFn() -> anyhow::Result<Usage>,
) -> anyhow::Result<Measured> {
    let workers = workers.into_iter().collect();
    let (results, (before, after)) = drive(workers, window, || usage()).await?;
    let (latencies, time) = (Latencies::merge(&results), window.to - window.from);
    let requests = latencies.count();
    anyhow::ensure!(requests > 0, "nothing completed during the measurement");
    let counts = || results.iter().map(Latencies::count);
    let speed = vec![
        (PER_SECOND, requests as f64 / time.as_secs_f64()),
        (P50, latencies.quantile_ms(0.5)),
        (P99, latencies.quantile_ms(0.99)),
        (FEWEST_OF_CLIENT, counts().min().unwrap_or_default() as f64),
        (MOST_OF_CLIENT, counts().max().unwrap_or_default() as f64),
    ];
    Ok([speed, after.since(&before, requests, time)].concat())
}

/// One request of an open loop.
pub type Request = BoxFuture<'static, anyhow::Result<()>>;

/// Starts requests at a fixed rate until `work` completes. Returns the start and the end of each, with the output of `work`.
///
/// A request does not wait for the previous one, so a stall counts for every request that it delays. The first error ends the loop.
pub async fn open_loop<T>(
    per_second: u32,
    mut request: impl FnMut() -> Request,
    work: impl Future<Output = T>,
) -> anyhow::Result<(Vec<Range<Instant>>, T)> {
    let (mut work, mut due) = (pin!(work), interval(Duration::from_secs(1) / per_second));
    let (mut pending, mut completed) = (JoinSet::new(), Vec::new());
    let output = loop {
        tokio::select! {
            output = &mut work => break output,
            Some(ended) = pending.join_next() => completed.push(ended??),
            _ = due.tick() => {
                let (request, started) = (request(), Instant::now());
                pending.spawn(async move { request.await.map(|()| started..Instant::now()) });
            }
        }
    };
    while let Some(ended) = pending.join_next().await {
        completed.push(ended??);
    }
    Ok((completed, output))
}

pub fn p99_ms(requests: &[Range<Instant>]) -> f64 {
    let mut latencies = Latencies::default();
    for request in requests {
        latencies.record(request.end - request.start);
    }
    latencies.quantile_ms(0.99)
}
