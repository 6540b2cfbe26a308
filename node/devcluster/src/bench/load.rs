//! Runs a `Workload` of puts and gets against a cluster, in a closed or an open loop (see `measure::load`).
//!
//! Errors are counted and do not stop the load. An open loop keeps its timetable only if it has more workers than the rate needs.

use super::args::Workload;
use super::keys::{Keys, key, key_in_same_shard, load_objects};
use super::measured::{Latency, Measured};
use crate::measure::load::{Latencies, VALUES, Window, drive, micros_each, random_value};
use crate::measure::procfs;
use futures::StreamExt;
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use understudy_client::{Client, Namespace, Settings};
use understudy_proto::failure::Applied;

/// The deadline of a request, which also bounds the wait for the last requests of a load.
const DEADLINE: Duration = Duration::from_secs(20);
/// Requests that each client sends before the load. This many keys usually reach every node.
const FIRST_REQUESTS: u64 = 8;
/// The number of clients that send their first requests concurrently.
const CONNECTING: usize = 32;
/// Further clients share the `Samples` of the first ones.
const SAMPLES_MAX: u32 = 64;

/// The results of some clients' workers. They share the histograms, which are too large to keep per worker.
#[derive(Default)]
struct Samples {
    puts: Latencies,
    gets: Latencies,
    /// Requests that succeeded inside the window.
    operations: u64,
    failed: u64,
    unknown: u64,
}

struct Worker {
    namespace: Namespace,
    workload: Workload,
    keys: Arc<Keys>,
    values: Arc<Vec<bytes::Bytes>>,
    rng: ChaCha8Rng,
    window: Window,
    /// The next due time and the interval between requests, in an open loop.
    timetable: Option<(Instant, Duration)>,
    samples: Arc<Mutex<Samples>>,
}

/// Runs the workload, and measures the CPU time of the server processes `pids`.
pub async fn run(
    endpoints: &[String],
    pids: &[u32],
    workload: &Workload,
) -> anyhow::Result<Measured> {
    let clients = connect(endpoints, workload).await?;
    if workload.puts < 1.0 {
        fill(endpoints, workload).await?;
    }
    let keys = Arc::new(Keys::new(workload));
    let mut rng = ChaCha8Rng::seed_from_u64(workload.seed);
    let values = Arc::new(
        (0..VALUES)
            .map(|_| random_value(&mut rng, workload.value_size))
            .collect(),
    );
    let samples: Vec<Arc<Mutex<Samples>>> = (0..workload.clients.min(SAMPLES_MAX))
        .map(|_| Arc::default())
        .collect();
    let (begin, window) = workload.window();
    let mut workers = JoinSet::new();
    for (client, namespace) in (0..workload.clients).zip(clients) {
        let client_samples = &samples[(client % SAMPLES_MAX) as usize];
        for worker in 0..workload.in_flight {
            let number = client * workload.in_flight + worker;
            let worker = Worker {
                namespace: namespace.clone(),
                workload: workload.clone(),
                keys: keys.clone(),
                values: Arc::clone(&values),
                rng: ChaCha8Rng::seed_from_u64(workload.seed.wrapping_add(1 + u64::from(number))),
                window,
                timetable: timetable(workload, begin, number),
                samples: client_samples.clone(),
            };
            workers.spawn(worker.run());
        }
    }
    let cpu = || async { procfs::cpu_time(pids) };
    let (_, (before, after)) = drive(workers, window, cpu).await?;
    let cpu = (!pids.is_empty()).then(|| after.saturating_sub(before));
    Ok(summarize(workload, &samples, cpu))
}

/// Connects the clients, and returns each one's namespace. Every client contacts the servers before the load starts, because thousands of
/// simultaneous new connections would keep the servers busy for longer than the warm-up.
async fn connect(endpoints: &[String], workload: &Workload) -> anyhow::Result<Vec<Namespace>> {
    let mut clients = Vec::new();
    let names = workload.all_namespaces();
    for (_, name) in (0..workload.clients).zip(names.iter().cycle()) {
        let settings = Settings {
            transport: workload.transport(),
            tls: workload.tls.clone(),
            ..Settings::default()
        };
        let client = Client::connect_with(endpoints, settings).await?;
        clients.push(client.namespace(name));
    }
    let (writes, requests) = (workload.puts > 0.0, FIRST_REQUESTS.min(workload.keys));
    let warm_up = |namespace: Namespace| async move {
        for rank in 0..requests {
            // Errors are ignored here. If they persist, the load counts them.
            let _ = match writes {
                true => namespace.put(key(rank), "").await.map(drop),
                false => namespace.get(key(rank)).await.map(drop),
            };
        }
    };
    futures::stream::iter(clients.clone())
        .for_each_concurrent(CONNECTING, warm_up)
        .await;
    Ok(clients)
}

/// Writes every key, so that the gets find objects.
async fn fill(endpoints: &[String], workload: &Workload) -> anyhow::Result<()> {
    let settings = Settings {
        tls: workload.tls.clone(),
        ..Settings::default()
    };
    let client = Client::connect_with(endpoints, settings).await?;
    for name in workload.all_namespaces() {
        load_objects(
            &client.namespace(&name),
            workload.keys,
            workload.value_size,
            workload.seed,
        )
        .await?;
    }
    Ok(())
}

/// Returns a worker's first due time and interval. The requests of an open loop go to the workers round-robin.
fn timetable(workload: &Workload, begin: Instant, number: u32) -> Option<(Instant, Duration)> {
    let rate = workload.rate.filter(|rate| *rate > 0.0)?;
    let step = Duration::from_secs_f64(1.0 / rate);
    Some((begin + step * number, step * workload.workers()))
}

impl Worker {
    async fn run(mut self) -> anyhow::Result<()> {
        while let Some(started) = self.window.next_start(self.timetable.as_mut()).await {
            self.request(started).await;
        }
        Ok(())
    }

    async fn request(&mut self, started: Instant) {
        let key = self.keys.draw(&mut self.rng);
        let put =
            self.workload.puts >= 1.0 || self.rng.random_bool(self.workload.puts.clamp(0.0, 1.0));
        let result = if put {
            let value = self.values[self.rng.random_range(0..VALUES)].clone();
            let mut write = self.namespace.put(key.clone(), value.clone());
            for number in 1..self.workload.transaction_puts {
                write = write.put(key_in_same_shard(&key, number), value.clone());
            }
            write = write.copies(self.workload.copies);
            if let Some(ttl_ms) = self.workload.ttl_ms {
                write = write.ttl(Duration::from_millis(ttl_ms));
            }
            if self.workload.idempotency_keys {
                // The time keeps the keys apart from those of an earlier run with the same seed.
                let unique = (started, self.rng.random::<u64>());
                write = write.idempotency_key(format!("{unique:?}"));
            }
            write.deadline(DEADLINE).await.map(|_| ())
        } else {
            let read = self.namespace.get(key).deadline(DEADLINE);
            read.send().await.map(|_| ())
        };
        let end = Instant::now();
        let mut samples = self.samples.lock();
        if self.window.contains(end) {
            match &result {
                Ok(()) => samples.operations += 1,
                Err(error) if error.applied() == Applied::Unknown => samples.unknown += 1,
                Err(_) => samples.failed += 1,
            }
        }
        // A request that started in the window has its latency recorded even if it ends later, so that a final stall is not hidden.
        match result {
            Ok(()) if started < self.window.from => {}
            Ok(()) if put => samples.puts.record(end - started),
            Ok(()) => samples.gets.record(end - started),
            Err(_) => {}
        }
    }
}

fn summarize(
    workload: &Workload,
    samples: &[Arc<Mutex<Samples>>],
    cpu: Option<Duration>,
) -> Measured {
    let samples: Vec<_> = samples.iter().map(|samples| samples.lock()).collect();
    let puts = Latencies::merge(samples.iter().map(|client| &client.puts));
    let gets = Latencies::merge(samples.iter().map(|client| &client.gets));
    let operations = samples.iter().map(|client| client.operations).sum();
    let mixed = puts.count() > 0 && gets.count() > 0;
    let name = format!("understudy {:?}", workload.transport).to_lowercase();
    let measured = Measured::new(&name, workload, &Latencies::merge([&puts, &gets]));
    Measured {
        rate: workload.rate,
        operations,
        per_second: operations as f64 / measured.seconds,
        puts: mixed.then(|| Latency::of(&puts)),
        gets: mixed.then(|| Latency::of(&gets)),
        failed: samples.iter().map(|client| client.failed).sum(),
        unknown: samples.iter().map(|client| client.unknown).sum(),
        server_cpu_us_per_operation: cpu.map(|cpu| micros_each(cpu, operations)),
        ..measured
    }
}
