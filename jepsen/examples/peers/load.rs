//! The closed-loop workload that every system gets, built on `understudy_devcluster::measure::load`.
//!
//! All systems get the same keys and values, the same timing code and the same runtime. Resource usage is read at the start and the end of
//! the measurement window.

use crate::usage::Usage;
use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{Interval, MissedTickBehavior, interval_at};
use understudy_devcluster::measure::load::{VALUES, drive, micros_each, random_value};

pub use understudy_devcluster::measure::load::{Latencies, Timing, Window};

/// The number of keys: few enough to load in seconds on every system, and far more than there are requests in flight.
pub const KEYS: usize = 10_000;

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

/// The result of one measurement. CPU times and byte counts are per request, except for memory.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Measured {
    pub per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// User and system time, summed over all servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_cpu_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_cpu_us: Option<f64>,
    /// The part of `server_cpu_us` that Understudy spends on drain, flush and compaction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maintenance_cpu_us: Option<f64>,
    /// Bytes written to disk, summed over all servers.
    pub disk_bytes: f64,
    /// The size of the value times the number of replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_bytes: Option<f64>,
    /// Bytes sent to each secondary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_bytes: Option<f64>,
    /// Bytes that each replica wrote to its store, by the store's own count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub syncs: Option<f64>,
    /// The requests that the servers received for each one that was completed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests: Option<f64>,
    /// TCP segments with data, including those from and to the clients.
    pub segments: f64,
    /// The total memory of all servers at the end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resident_bytes: Option<f64>,
    /// The mean memory of one of Understudy's nodes at the end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_resident_bytes: Option<f64>,
    /// The duration of an operation that spans several requests, such as a failover or a complete list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub took_ms: Option<f64>,
    /// The latency of the first request, if the other figures exclude it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_ms: Option<f64>,
    /// The CPU time of all servers during that request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_server_cpu_ms: Option<f64>,
    /// The lowest number of requests that one worker completed within the window.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_requests_min: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_requests_max: Option<u64>,
}

/// Runs the workers until the end of the window. `probe` returns the cumulative resource usage of servers and clients.
pub async fn measure<F>(
    workers: Vec<Worker>,
    window: Window,
    probe: impl Fn() -> F,
) -> anyhow::Result<Measured>
where
    F: Future<Output = anyhow::Result<Usage>>,
{
    let (results, (before, after)) = drive(workers.into_iter().collect(), window, probe).await?;
    let (latencies, usage) = (Latencies::merge(&results), after.since(&before));
    let requests = latencies.count().max(1) as f64;
    Ok(Measured {
        per_second: latencies.count() as f64 / (window.to - window.from).as_secs_f64(),
        p50_ms: latencies.quantile_ms(0.5),
        p99_ms: latencies.quantile_ms(0.99),
        server_cpu_us: Some(micros_each(usage.server_cpu, latencies.count())),
        client_cpu_us: Some(micros_each(usage.client_cpu, latencies.count())),
        maintenance_cpu_us: (usage.maintenance_cpu).map(|cpu| micros_each(cpu, latencies.count())),
        disk_bytes: usage.disk_bytes as f64 / requests,
        sent_bytes: usage.sent_bytes.map(|bytes| bytes / requests),
        stored_bytes: usage.stored_bytes.map(|bytes| bytes / requests),
        syncs: usage.syncs.map(|syncs| syncs / requests),
        requests: usage.requests.map(|received| received / requests),
        segments: usage.segments as f64 / requests,
        resident_bytes: Some(usage.resident_bytes as f64),
        node_resident_bytes: usage.node_resident_bytes,
        client_requests_min: results.iter().map(Latencies::count).min(),
        client_requests_max: results.iter().map(Latencies::count).max(),
        ..Measured::default()
    })
}
