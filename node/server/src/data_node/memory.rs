//! The thread that measures the node's memory, and reacts as it nears the limit:
//!
//! | memory in use | reaction |
//! |---|---|
//! | above 3/4 | the heaps release their free pages. If that is not enough, the store's cache shrinks |
//! | above 7/8 | the throttle admits new work only at a low rate, and stalled clients are evicted |
//!
//! The thread also divides the memory for replication among the current primaries and peers, and releases the free
//! pages of an idle node. It is not a task, because it must run when all runtimes are overloaded.

use super::node::Node;
use crate::directory::Directory;
use crate::shard::NodePace;
use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};
use understudy_proto::{ProcessId, Revision};
use understudy_runtime::admin::Admin;
use understudy_runtime::machine::Machine;
use understudy_runtime::memory::heap::{self, Meter};
use understudy_runtime::memory::pool::POOL;
use understudy_runtime::memory::{Budget, THROTTLE};
use understudy_store::storage::Database;

/// The next check is due before memory that grows at this rate could reach the limit.
const GROWTH_BYTES_PER_MS: u64 = 4 * 1024 * 1024;
const INTERVAL_MS_MIN: u64 = 10;
const INTERVAL_MS_MAX: u64 = 250;
/// The interval at which the primaries are counted, and an idle node releases memory.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(5);
/// A release locks the heaps, so the pause after it is a multiple of its duration.
const GROWING_REST_FACTOR: u32 = 4;
const STEADY_REST_FACTOR: u32 = 100;
const IDLE_REST_FACTOR: u32 = 1_000;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// With more memory than this, the large blocks that the C library keeps do not matter.
const SMALL_TARGET_BYTES: u64 = 512 * 1024 * 1024;

/// Logs the budget, and sets the heaps up for it. Called before the store is opened.
pub(super) fn prepare(budget: &Budget) {
    tracing::info!(
        limit_bytes = budget.limit,
        cache_bytes = budget.cache_bytes,
        open_files = budget.open_files,
        data_threads = budget.data_threads,
        "node: memory budget"
    );
    if let Some(cgroup_bytes) = Machine::current().memory_bytes()
        && budget.limit >= Some(cgroup_bytes)
    {
        tracing::warn!(
            cgroup_bytes,
            "node: the memory limit is not below the cgroup's, so the kernel may kill this process; raise the cgroup's limit, or \
             unset memory_bytes"
        );
    }
    POOL.set_limit(budget.pool_bytes());
    if budget.target < SMALL_TARGET_BYTES {
        heap::unmap_large_blocks();
    }
}

/// Starts the thread, which ends when the returned sender is dropped.
pub(super) fn watch(node: &Node, budget: Budget, admin: &Admin) -> io::Result<Sender<()>> {
    let meter = Meter::open().inspect_err(|error| {
        tracing::warn!(%error, "node: cannot measure the memory; the limit only sizes caches and queues");
    });
    let now = Instant::now();
    let watcher = Watcher {
        budget,
        meter: meter.ok(),
        me: node.me,
        database: node.database.clone(),
        directory: node.directory.clone(),
        pace: node.pace.clone(),
        cache_bytes: budget.cache_bytes,
        counted_at: Revision::ZERO,
        written_bytes: 0,
        last_release: (now, Duration::ZERO),
        used_after_release: 0,
        next_warning: now,
        used: Gauge::default(),
        throttled: Counter::default(),
    };
    watcher.register(admin);
    let (stop, stopped) = channel();
    let thread = std::thread::Builder::new().name("memory".into());
    thread.spawn(move || watcher.run(&stopped))?;
    Ok(stop)
}

struct Watcher {
    budget: Budget,
    meter: Option<Meter>,
    me: ProcessId,
    database: Arc<Database>,
    directory: Arc<RwLock<Directory>>,
    pace: Arc<NodePace>,
    /// The current capacity of the store's cache.
    cache_bytes: u64,
    /// The revision of the tables in which the primaries were last counted.
    counted_at: Revision,
    /// The store's count of written bytes at the last housekeeping.
    written_bytes: u64,
    /// The start and the duration of the last release.
    last_release: (Instant, Duration),
    used_after_release: u64,
    next_warning: Instant,
    used: Gauge,
    throttled: Counter<f64, AtomicU64>,
}

impl Watcher {
    fn register(&self, admin: &Admin) {
        let limit: Gauge = Gauge::default();
        limit.set(
            self.budget
                .limit
                .unwrap_or(0)
                .try_into()
                .unwrap_or(i64::MAX),
        );
        admin.register(|registry| {
            let help = "The node's memory limit; 0 if it has none";
            registry.register("memory_limit_bytes", help, limit);
            let help =
                "Resident memory, excluding mapped files. The memory limit applies to this value";
            registry.register("memory_used_bytes", help, self.used.clone());
            let help =
                "Time for which the node slowed clients down because it was near its memory limit";
            registry.register("memory_throttled_seconds", help, self.throttled.clone());
        });
    }

    fn run(mut self, stopped: &Receiver<()>) {
        let (mut pause, mut checked) = (Duration::ZERO, Instant::now());
        let mut next_housekeeping = checked;
        while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            let now = Instant::now();
            let used = self.check(now - std::mem::replace(&mut checked, now));
            if now >= next_housekeeping {
                next_housekeeping = now + HOUSEKEEPING_INTERVAL;
                self.count_primaries();
                self.release_if_idle();
            }
            let free = self
                .budget
                .target
                .abs_diff(used)
                .min(self.limit().saturating_sub(used));
            let pause_ms = (free / GROWTH_BYTES_PER_MS).clamp(INTERVAL_MS_MIN, INTERVAL_MS_MAX);
            pause = Duration::from_millis(pause_ms);
        }
        THROTTLE.update(false, Duration::ZERO);
    }

    /// Measures and reacts. Returns the bytes in use.
    fn check(&mut self, elapsed: Duration) -> u64 {
        if THROTTLE.is_on() {
            self.throttled.inc_by(elapsed.as_secs_f64());
        }
        self.pace.check_send_queues();
        POOL.relieve();
        let mut used = self.measure();
        // The throttle comes first, because a release may take long.
        THROTTLE.update(used > self.limit() / 8 * 7, elapsed);
        // Until a release, much of the memory may be free pages.
        if used > self.budget.target / 4 * 3 {
            let has_grown = used > self.used_after_release + self.budget.target / 64;
            let rest_factor = match has_grown || THROTTLE.is_on() {
                true => GROWING_REST_FACTOR,
                false => STEADY_REST_FACTOR,
            };
            if !self.release(rest_factor) {
                return used;
            }
            used = self.used_after_release;
            THROTTLE.update(used > self.limit() / 8 * 7, Duration::ZERO);
        }
        let cache_bytes = next_cache_bytes(&self.budget, self.cache_bytes, used);
        if std::mem::replace(&mut self.cache_bytes, cache_bytes) != cache_bytes {
            self.database.set_cache_bytes(cache_bytes as usize);
        }
        if THROTTLE.is_on() && Instant::now() >= self.next_warning {
            self.next_warning = Instant::now() + WARNING_INTERVAL;
            tracing::warn!(
                used_bytes = used,
                limit_bytes = self.limit(),
                "node: near the memory limit, slowing clients down; if this persists, give the node more memory"
            );
        }
        used
    }

    fn limit(&self) -> u64 {
        self.budget.limit.unwrap_or(u64::MAX)
    }

    fn measure(&self) -> u64 {
        let used = self.meter.as_ref().and_then(Meter::used_bytes).unwrap_or(0);
        self.used.set(used as i64);
        used
    }

    /// Releases the heaps' free pages, unless the last release is too recent. Returns whether it did.
    fn release(&mut self, rest_factor: u32) -> bool {
        let (now, (began, took)) = (Instant::now(), self.last_release);
        let is_due = now >= began + took * rest_factor;
        if is_due {
            heap::release();
            self.last_release = (now, now.elapsed());
            self.used_after_release = self.measure();
        }
        is_due
    }

    fn release_if_idle(&mut self) {
        let written = self.database.written_bytes();
        if std::mem::replace(&mut self.written_bytes, written) == written {
            self.release(IDLE_REST_FACTOR);
        }
    }

    fn count_primaries(&mut self) {
        let directory = self.directory.read();
        if std::mem::replace(&mut self.counted_at, directory.revision) != directory.revision {
            let shards = directory.shards();
            let own = shards.filter(|(_, entry)| entry.primary == Some(self.me));
            self.pace.set_primaries(own.count());
        }
    }
}

/// Shrinks the cache by the memory above three quarters of the limit, and lets it grow back in small steps. The write
/// buffers and a quarter of the rest always stay, for the indexes and filters that every read needs.
fn next_cache_bytes(budget: &Budget, current: u64, used: u64) -> u64 {
    let wanted = budget.limit.unwrap_or(u64::MAX) / 4 * 3;
    let next = match used > wanted {
        true => current.saturating_sub(used - wanted),
        false => current.saturating_add((wanted - used) / 64),
    };
    let for_blocks = budget.cache_bytes.saturating_sub(budget.write_buffer_bytes);
    next.clamp(budget.cache_bytes - for_blocks / 4 * 3, budget.cache_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_yields_to_other_memory_and_grows_back() {
        let budget = Budget {
            limit: Some(4_000),
            target: 4_000,
            cache_bytes: 1_000,
            open_files: 512,
            write_buffer_bytes: 200,
            processors: 2,
            data_threads: 1,
        };
        assert_eq!(next_cache_bytes(&budget, 1_000, 2_000), 1_000);
        assert_eq!(next_cache_bytes(&budget, 1_000, 3_100), 900);
        assert_eq!(next_cache_bytes(&budget, 900, 9_000), 400);
        assert_eq!(next_cache_bytes(&budget, 400, 2_360), 410);
    }
}
