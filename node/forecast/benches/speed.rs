//! Measures the speed of forecasts: `cargo bench --package understudy-forecast [-- PART]`.
//!
//! The single-core figures show the throughput of the code. The others show how long a user waits.
#![allow(clippy::disallowed_types, clippy::disallowed_methods)] // A benchmark needs the real clock.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Instant;
use understudy_forecast::{Forecast, Scenario};

const THREE: &str = "[site.a]\nservers = 3\nclients = 20\n[load]\nevery_ms = 10\nreads = 0\n";

/// One primary and one secondary with a client each, and packets of two sizes.
const PACKETS: &str = "[site.a]\nservers = 2\nclients = 1
[load]\nevery_ms = 2000\narrivals = \"steady\"\noperations = 5\nreads = 0.4\nsame_mix = true\nvalue_bytes = 5000\nshards = 1
[run]\ntransactions = 15\nwarm_up = 0
[compare]\nlink.lan.packet_bytes = [100, 1000]\n";

const ALGORITHMS: &str = include_str!("../scenarios/algorithms.toml");

/// 100 combinations of 10,000 transactions.
const MANY: &str =
    "[site.eu]\nservers = 2\nclients = 40\n[site.us]\nclients = 20\n[link.eu-us]\nlatency_ms = 45
[load]\nevery_ms = 200\nreads = 0.5
[run]\ntransactions = 100
[compare]
algorithm = [\"lazy\", \"in_sync\", \"lazy_primary\", \"eager_primary\", \"eager_everywhere\"]
copies = [1, 2]\nprimaries = [\"eu\", \"near_writers\"]
link.eu-us.latency_ms = [5, 20, 45, 100, 200]\n";

const LARGE: &str = "[site.a]\nservers = 500\nclients = 10\n[site.b]\nservers = 500\nclients = 10
[link.a-b]\nlatency_ms = 20
[load]\nobjects = 100_000\nshards = 1000\nreads = 0.5
[run]\ntransactions = 10\n";

fn main() {
    // cargo adds a flag of its own.
    let part = std::env::args().skip(1).find(|part| !part.starts_with('-'));
    let selected = |name: &str| part.as_deref().is_none_or(|part| part == name);
    for name in ["lazy", "in_sync"] {
        if selected("product") {
            let text =
                format!("{THREE}[run]\ntransactions = 2000\n[replication]\nalgorithm = \"{name}\"");
            let (seconds, forecasts) = run(&text, 1);
            let updates = forecasts[0]
                .updates
                .as_ref()
                .map_or(0, |updates| updates.count);
            println!(
                "{name}, three copies: {:.0} updates/s",
                updates as f64 / 0.9 / seconds
            );
        }
    }
    for name in [
        "lazy_primary",
        "eager_primary",
        "lazy_everywhere",
        "eager_everywhere",
    ] {
        if selected("models") {
            let text = format!(
                "{THREE}[run]\ntransactions = 10_000\n[replication]\nalgorithm = \"{name}\""
            );
            let (seconds, forecasts) = run(&text, 1);
            println!(
                "{name}: {:.0} events/s",
                forecasts[0].events as f64 / seconds
            );
        }
    }
    for (name, text, threads) in [
        ("packets", PACKETS, 1),
        ("algorithms", ALGORITHMS, 1),
        ("many", MANY, 2),
        ("large", LARGE, 1),
    ] {
        if selected(name) {
            let (seconds, forecasts) = run(text, threads);
            let count = forecasts.len();
            println!(
                "{name}: {count} combinations in {seconds:.2} s, {}",
                memory()
            );
        }
    }
}

/// Computes all combinations, and returns the elapsed seconds with the forecasts.
fn run(text: &str, threads: usize) -> (f64, Vec<Forecast>) {
    let scenarios = Scenario::read("speed", text).unwrap_or_else(|wrong| panic!("{wrong}"));
    let began = Instant::now();
    let next = AtomicUsize::new(0);
    let work = || {
        let take = || scenarios.get(next.fetch_add(1, Relaxed));
        std::iter::from_fn(take)
            .map(Scenario::forecast)
            .collect::<Vec<_>>()
    };
    let forecasts = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        let done = threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("it ends"));
        done.collect()
    });
    (began.elapsed().as_secs_f64(), forecasts)
}

/// Returns the peak memory use of this process.
fn memory() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let peak = status.lines().find(|line| line.starts_with("VmHWM"));
    peak.unwrap_or("memory unknown").replace('\t', " ")
}
