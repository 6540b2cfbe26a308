//! The load, the same for everybody: each worker sends its next request when the last one is answered (a closed loop).
//!
//! Whoever is measured gets the same keys and values, the same clock around each request, and the same runtime. What the servers
//! and the clients use meanwhile is read from the kernel when the measurement begins and when it ends.

use crate::used::Used;
use anyhow::Context;
use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use hdrhistogram::Histogram;
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{Interval, MissedTickBehavior, interval_at};

/// So few that they are loaded in a few seconds everywhere, and far more than there are requests on the way.
pub const KEYS: usize = 10_000;
/// Drawn before, so that drawing is not measured.
const VALUES: usize = 64;
/// The longest latency that is told apart.
const LONGEST_US: u64 = 600_000_000;

/// One client that asks one question at a time.
pub trait Caller: Send + 'static {
    fn call(
        &mut self,
        key: &Bytes,
        value: &Bytes,
    ) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// What is written and read.
#[derive(Debug)]
pub struct Data {
    keys: Vec<Bytes>,
    values: Vec<Bytes>,
}

impl Data {
    pub fn new(value_bytes: usize) -> Arc<Data> {
        Data::of((0..KEYS).map(key).collect(), value_bytes)
    }

    pub fn of(keys: Vec<Bytes>, value_bytes: usize) -> Arc<Data> {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let value = |rng: &mut ChaCha8Rng| {
            let mut value = vec![0; value_bytes];
            rng.fill_bytes(&mut value);
            Bytes::from(value)
        };
        Arc::new(Data {
            values: (0..VALUES).map(|_| value(&mut rng)).collect(),
            keys,
        })
    }

    pub fn value(&self, number: usize) -> &Bytes {
        &self.values[number % VALUES]
    }

    /// A key and a value.
    pub fn draw(&self, rng: &mut ChaCha8Rng) -> (&Bytes, &Bytes) {
        let key = &self.keys[rng.random_range(0..self.keys.len())];
        (key, self.value(rng.random_range(0..VALUES)))
    }
}

/// Twenty bytes.
pub fn key(rank: usize) -> Bytes {
    format!("key-{rank:016x}").into()
}

/// How long a measurement takes.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    pub warm_up: Duration,
    pub measured: Duration,
}

/// When it begins and ends.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    pub from: Instant,
    pub to: Instant,
}

impl Window {
    /// From now on, after the warm-up.
    pub fn open(span: Span) -> Window {
        let from = Instant::now() + span.warm_up;
        Window {
            from,
            to: from + span.measured,
        }
    }
}

/// What one worker saw.
#[derive(Debug)]
pub struct Seen {
    latency: Histogram<u64>,
    /// Answered inside the window.
    answered: u64,
}

impl Seen {
    pub fn new() -> Seen {
        Seen {
            latency: histogram(),
            answered: 0,
        }
    }

    /// A request was answered now.
    pub fn note(&mut self, began: Instant, window: Window) {
        let now = Instant::now();
        if now >= window.from && now < window.to {
            self.answered += 1;
            let elapsed = now - began;
            self.latency.saturating_record(elapsed.as_micros() as u64);
        }
    }
}

/// Works until the window is over.
pub type Work = BoxFuture<'static, anyhow::Result<Seen>>;

/// A worker for each caller.
pub fn works<C: Caller>(callers: Vec<C>, data: &Arc<Data>, window: Window) -> Vec<Work> {
    let work =
        |(number, caller)| -> Work { Box::pin(repeat(caller, data.clone(), dice(number), window)) };
    (0..).zip(callers).map(work).collect()
}

/// Workers whose own requests are not what is measured.
pub fn beside(works: Vec<Work>) -> Vec<Work> {
    let unseen = |work: Work| -> Work { Box::pin(async { work.await.map(|_| Seen::new()) }) };
    works.into_iter().map(unseen).collect()
}

/// A caller that asks no more often than it is due.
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

/// What one worker draws by.
pub fn dice(number: u64) -> ChaCha8Rng {
    ChaCha8Rng::seed_from_u64(2 + number)
}

async fn repeat<C: Caller>(
    mut caller: C,
    data: Arc<Data>,
    mut rng: ChaCha8Rng,
    window: Window,
) -> anyhow::Result<Seen> {
    let mut seen = Seen::new();
    loop {
        let began = Instant::now();
        if began >= window.to {
            return Ok(seen);
        }
        let (key, value) = data.draw(&mut rng);
        caller.call(key, value).await?;
        seen.note(began, window);
    }
}

/// Writes every key once; the callers share them.
pub async fn fill<C: Caller>(callers: Vec<C>, data: &Arc<Data>) -> anyhow::Result<()> {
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

/// The result of one measurement. Bytes and times are for each request.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Measured {
    pub per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// User and system time of all servers together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_cpu_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_cpu_us: Option<f64>,
    /// What all servers together gave to the disk.
    pub disk_bytes: f64,
    /// The values alone, as often as there are copies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_bytes: Option<f64>,
    /// What was sent to each further copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_bytes: Option<f64>,
    /// What each copy put into its store, as the store counts it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<f64>,
    /// What all servers together have in memory at the end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resident_bytes: Option<f64>,
    /// Of what is more than one request: a failover, a whole list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub took_ms: Option<f64>,
}

/// Runs the workers through the window. `used` tells what servers and clients have used so far.
pub async fn measure<F>(
    works: Vec<Work>,
    window: Window,
    used: impl Fn() -> F,
) -> anyhow::Result<Measured>
where
    F: Future<Output = anyhow::Result<Used>>,
{
    let mut workers = tokio::task::JoinSet::new();
    for work in works {
        workers.spawn(work);
    }
    let watched = async {
        tokio::time::sleep_until(window.from.into()).await;
        let before = used().await?;
        tokio::time::sleep_until(window.to.into()).await;
        anyhow::Ok(used().await?.since(&before))
    };
    let worked = async {
        let mut all = Seen::new();
        while let Some(seen) = workers.join_next().await {
            let seen = seen??;
            all.answered += seen.answered;
            all.latency.add(&seen.latency).context("a histogram")?;
        }
        anyhow::Ok(all)
    };
    // A worker that fails ends both.
    let (used, seen) = tokio::try_join!(watched, worked)?;
    Ok(sum_up(&seen, &used, window))
}

fn sum_up(seen: &Seen, used: &Used, window: Window) -> Measured {
    let answered = seen.answered.max(1) as f64;
    let ms = |quantile| seen.latency.value_at_quantile(quantile) as f64 / 1_000.0;
    let micros = |cpu: Duration| cpu.as_secs_f64() * 1e6 / answered;
    Measured {
        per_second: seen.answered as f64 / (window.to - window.from).as_secs_f64(),
        p50_ms: ms(0.5),
        p99_ms: ms(0.99),
        server_cpu_us: Some(micros(used.server_cpu)),
        client_cpu_us: Some(micros(used.client_cpu)),
        disk_bytes: used.disk_bytes as f64 / answered,
        value_bytes: None,
        sent_bytes: used.sent_bytes.map(|bytes| bytes / answered),
        stored_bytes: used.stored_bytes.map(|bytes| bytes / answered),
        resident_bytes: Some(used.resident_bytes as f64),
        took_ms: None,
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LONGEST_US, 3).expect("the bounds are in order")
}
