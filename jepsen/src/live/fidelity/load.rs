//! The measured load: clients that read and write small objects in equal shares, and their throughput and latencies.
//!
//! The open loop has random arrivals and many requests in flight per client, so it cannot use the measuring kit's
//! timetable, which has a fixed interval and one request in flight per worker.

use super::cluster::Cluster;
use super::processors::CpuTime;
use crate::rng::{Purpose, SeededRng};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep_until;
use understudy_client::Namespace;
use understudy_devcluster::measure::load::{Timing, Window, micros_each};
use understudy_devcluster::measure::statistics::upper_median;

pub const VALUE_BYTES: usize = 256;
const OBJECTS: u64 = 10_000;
/// The time before each measurement that is not counted.
const WARM_UP: Duration = Duration::from_millis(1_000);
/// The maximum number of in-flight requests per client in an open loop.
const IN_FLIGHT_MAX: usize = 500;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Pace {
    /// Each client sends its next request when the previous response arrives.
    Closed,
    /// The clients together send this many requests per second at random times, without waiting for responses.
    Open(f64),
}

/// The result of one measurement. `read_ms` and `update_ms` are medians.
#[derive(Clone, Copy, Default, Debug)]
pub struct Sample {
    pub per_second: f64,
    pub read_ms: f64,
    pub update_ms: f64,
    pub mean_ms: f64,
    /// CPU time per request: in the clients, the network and the servers.
    pub client_us: f64,
    pub network_us: f64,
    pub server_us: f64,
}

/// The load's clients, each with its own connections.
pub struct Clients {
    namespaces: Vec<Namespace>,
    /// The process ids of the servers.
    servers: Vec<u32>,
}

#[derive(Default)]
struct Times {
    reads: Vec<f64>,
    updates: Vec<f64>,
    /// The number of responses within the measurement window.
    answered: u64,
    failed: u64,
    last_error: String,
}

struct Worker {
    namespace: Namespace,
    rng: SeededRng,
    times: Arc<Mutex<Times>>,
    window: Window,
}

impl Clients {
    pub async fn connect(cluster: &Cluster, name: &str, count: u32) -> anyhow::Result<Clients> {
        let mut namespaces = Vec::new();
        for _ in 0..count {
            let client = cluster.new_client().await?;
            namespaces.push(client.namespace(name));
        }
        Ok(Clients {
            namespaces,
            servers: cluster.pids(),
        })
    }

    pub async fn run(&self, pace: Pace, length: Duration, seed: u64) -> anyhow::Result<Sample> {
        let times = Arc::new(Mutex::new(Times::default()));
        let window = Window::open(Timing {
            warm_up: WARM_UP,
            measured: length,
        });
        let workers = (0..)
            .zip(&self.namespaces)
            .map(|(number, namespace)| Worker {
                namespace: namespace.clone(),
                rng: SeededRng::new(seed, Purpose::Workers, number),
                times: times.clone(),
                window,
            });
        let workers: Vec<Worker> = workers.collect();
        let clients = workers.len() as f64;
        let tasks = tokio::task::spawn_blocking(move || match pace {
            Pace::Closed => workers.into_iter().map(Worker::closed_loop).collect(),
            Pace::Open(per_second) => open_loop(workers, 1e3 * clients / per_second),
        });
        sleep_until(window.from.into()).await;
        let before = CpuTime::now(&self.servers)?;
        sleep_until(window.to.into()).await;
        let used = CpuTime::now(&self.servers)?.since(before);
        let mut tasks: JoinSet<()> = tasks.await?;
        while let Some(result) = tasks.join_next().await {
            result?;
        }
        let times = times.lock().unwrap_or_else(PoisonError::into_inner);
        times.sample(length, used)
    }
}

impl Times {
    fn sample(&self, length: Duration, used: CpuTime) -> anyhow::Result<Sample> {
        let (answered, failed) = (self.answered, self.failed);
        anyhow::ensure!(
            answered > 0 && failed * 100 <= answered,
            "{failed} requests failed and {answered} were answered: {}",
            self.last_error
        );
        let all = self.reads.iter().chain(&self.updates);
        let count = (self.reads.len() + self.updates.len()).max(1);
        let mean_us = |used| micros_each(used, answered);
        Ok(Sample {
            per_second: answered as f64 / length.as_secs_f64(),
            mean_ms: all.sum::<f64>() / count as f64,
            client_us: mean_us(used.clients),
            network_us: mean_us(used.network),
            server_us: mean_us(used.servers),
            read_ms: upper_median(self.reads.iter().copied()),
            update_ms: upper_median(self.updates.iter().copied()),
        })
    }
}

impl Worker {
    async fn closed_loop(mut self) {
        while Instant::now() < self.window.to {
            let (key, writes) = self.next_request();
            request(&self.namespace, key, writes, &self.times, self.window).await;
        }
    }

    fn next_request(&mut self) -> (String, bool) {
        let key = format!("key-{}", self.rng.below(OBJECTS));
        (key, self.rng.permille(500))
    }
}

/// Makes each worker send on average every `every_ms`. Uses a sleeping thread, because the runtime's timers have
/// millisecond resolution and would send requests in bursts.
fn open_loop(mut workers: Vec<Worker>, every_ms: f64) -> JoinSet<()> {
    let pause =
        |worker: &mut Worker| Duration::from_secs_f64(worker.rng.exponential(every_ms) / 1e3);
    let began = Instant::now();
    let first = workers.iter_mut().enumerate();
    let first = first.map(|(number, worker)| Reverse((began + pause(worker), number)));
    let mut due: BinaryHeap<_> = first.collect();
    let new_semaphore = || Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    let permits: Vec<_> = workers.iter().map(|_| new_semaphore()).collect();
    let mut in_flight = JoinSet::new();
    while let Some(Reverse((at, number))) = due.pop() {
        let worker = &mut workers[number];
        if at >= worker.window.to {
            break;
        }
        std::thread::sleep(at.saturating_duration_since(Instant::now()));
        let (key, writes) = worker.next_request();
        let (namespace, times) = (worker.namespace.clone(), worker.times.clone());
        let window = worker.window;
        due.push(Reverse((at + pause(worker), number)));
        let Ok(permit) = permits[number].clone().try_acquire_owned() else {
            // Waiting for a permit would add latency that no measurement shows.
            let why = format!("{IN_FLIGHT_MAX} requests of a client were in flight");
            record_failure(&times, why);
            continue;
        };
        in_flight.spawn(async move {
            request(&namespace, key, writes, &times, window).await;
            drop(permit);
        });
        while in_flight.try_join_next().is_some() {}
    }
    in_flight
}

/// Sends one request, and records it if it falls within the measurement `window`.
async fn request(
    namespace: &Namespace,
    key: String,
    writes: bool,
    times: &Mutex<Times>,
    window: Window,
) {
    let began = Instant::now();
    let result = match writes {
        true => namespace.put(key, vec![b'v'; VALUE_BYTES]).await.map(drop),
        false => namespace.get(key).await.map(drop),
    };
    let (ended, took) = (Instant::now(), began.elapsed().as_secs_f64() * 1e3);
    if let Err(error) = result {
        return record_failure(times, error.to_string());
    }
    let mut times = times.lock().unwrap_or_else(PoisonError::into_inner);
    times.answered += u64::from(window.contains(ended));
    if window.contains(began) {
        match writes {
            true => times.updates.push(took),
            false => times.reads.push(took),
        }
    }
}

fn record_failure(times: &Mutex<Times>, why: String) {
    let mut times = times.lock().unwrap_or_else(PoisonError::into_inner);
    times.failed += 1;
    times.last_error = why;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_with_too_many_failures_is_rejected() {
        let mut times = Times {
            reads: vec![3.0, 1.0, 2.0],
            updates: vec![10.0],
            answered: 200,
            failed: 2,
            last_error: "it broke".to_string(),
        };
        let used = CpuTime {
            servers: Duration::from_millis(40),
            clients: Duration::from_millis(20),
            ..CpuTime::default()
        };
        let sample = times.sample(Duration::from_secs(2), used).unwrap();
        assert_eq!((sample.per_second, sample.client_us), (100.0, 100.0));
        assert_eq!(sample.server_us, 200.0);
        assert_eq!(
            (sample.read_ms, sample.update_ms, sample.mean_ms),
            (2.0, 10.0, 4.0)
        );
        times.failed = 3;
        let why = times.sample(Duration::from_secs(2), used).unwrap_err();
        assert!(why.to_string().ends_with("it broke"));
    }
}
