//! The demo's timeline: records events and throughput, and shows them live.
//!
//! The live output goes to standard error, and only if that is a terminal. In a pipe, the demo is silent until its
//! result.

use crate::local_cluster::load_monitor::{BUCKET, LoadMonitor};
use crate::terminal::note;
use serde::Serialize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::task::JoinHandle;

/// How often the throughput is printed.
const SHOW_EVERY: Duration = Duration::from_millis(500);
/// The width of the longest bar, in characters.
const BAR: usize = 50;

/// An event during the load.
#[derive(Clone, Debug, Serialize)]
pub struct Event {
    pub at_ms: u64,
    pub what: String,
}

/// The load over time.
#[derive(Clone, Debug, Serialize)]
pub struct Series {
    pub load_ms: u64,
    pub bucket_ms: u64,
    pub events: Vec<Event>,
    /// The number of acknowledgements, by time bucket and then by shard.
    pub acknowledged_by_shard: Vec<Vec<u32>>,
}

#[derive(Debug)]
pub struct Timeline {
    /// Whether events and throughput are printed as they happen.
    live: bool,
    monitor: Mutex<Option<Arc<LoadMonitor>>>,
    events: Mutex<Vec<Event>>,
    printer: Mutex<Option<JoinHandle<()>>>,
}

impl Timeline {
    pub fn new(live: bool) -> Timeline {
        Timeline {
            live,
            monitor: Mutex::default(),
            events: Mutex::default(),
            printer: Mutex::default(),
        }
    }

    /// Prints a message outside the load phase.
    pub fn print(&self, what: &str) {
        if self.live {
            note!("          {what}");
        }
    }

    /// Prints an event of the load phase, and records it for the report.
    pub fn event(&self, what: &str) {
        let now = lock(&self.monitor)
            .as_ref()
            .map_or(Duration::ZERO, |monitor| monitor.now());
        if self.live {
            note!("{:>7.2} s {what}", now.as_secs_f64());
        }
        lock(&self.events).push(Event {
            at_ms: now.as_millis() as u64,
            what: what.to_string(),
        });
    }

    /// Marks the start of the load, and starts printing the throughput.
    pub fn begin(&self, monitor: &Arc<LoadMonitor>) {
        *lock(&self.monitor) = Some(monitor.clone());
        if self.live {
            *lock(&self.printer) = Some(tokio::spawn(print_throughput(monitor.clone())));
        }
    }

    /// Marks the end of the load, and returns its events and throughput.
    pub fn end(&self, monitor: &LoadMonitor) -> Series {
        if let Some(printer) = lock(&self.printer).take() {
            printer.abort();
        }
        let load = monitor.now();
        let buckets = load.div_duration_f64(BUCKET).ceil() as usize;
        let buckets = 0..buckets.min(monitor.buckets());
        Series {
            load_ms: load.as_millis() as u64,
            bucket_ms: BUCKET.as_millis() as u64,
            events: lock(&self.events).clone(),
            acknowledged_by_shard: buckets.map(|bucket| monitor.bucket(bucket)).collect(),
        }
    }
}

async fn print_throughput(monitor: Arc<LoadMonitor>) {
    let mut ticks = tokio::time::interval(SHOW_EVERY);
    ticks.tick().await;
    let mut previous = monitor.total();
    let mut fastest = 1.0_f64;
    loop {
        ticks.tick().await;
        let total = monitor.total();
        let speed = (total - previous) as f64 / SHOW_EVERY.as_secs_f64();
        previous = total;
        fastest = fastest.max(speed);
        let bar = "#".repeat((speed / fastest * BAR as f64).round() as usize);
        let now = monitor.now().as_secs_f64();
        note!("{now:>7.2} s {bar:<BAR$} {speed:>7.0} acknowledged/s");
    }
}

/// Ignores poisoning: each guarded value is consistent between calls.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
