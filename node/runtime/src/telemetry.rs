//! The log of a process (standard error, as text or JSON), and the metrics that every role has.
//!
//! Only this module touches the global state of `tracing`. Components register their own metrics. Logging never blocks
//! on the log's reader (`stderr`), and repeated lines are rate-limited (`repeats`).

mod repeats;
mod stderr;

use crate::admin::Admin;
use crate::clock;
use crate::config::LogSettings;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use repeats::RepeatLimiter;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::IsTerminal;
use std::time::Duration;
use stderr::Lines;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// How long an exiting process waits for its last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The log targets of the packages that log.
const PACKAGES: [&str; 6] = [
    "understudy_cli",
    "understudy_managers",
    "understudy_runtime",
    "understudy_server",
    "understudy_store",
    "understudy_devcluster",
];

/// The log of this process. Dropping it flushes all lines, unless the reader is stalled.
pub struct Log {
    lines: Lines,
    limiter: RepeatLimiter,
}

/// Starts the log. A second call, as in tests, leaves the first log in place.
pub fn start_log(settings: &LogSettings) -> Result<Log, String> {
    let filter = filter(&settings.level)?;
    let dropped = |lines| tracing::warn!(lines, "log lines dropped: the reader of the log stalled");
    let lines = Lines::start(std::io::stderr(), dropped);
    let no_thread = |error| format!("no thread can be started: {error}");
    let lines = lines.map_err(no_thread)?;
    let limiter = RepeatLimiter::start().map_err(no_thread)?;
    let writer = lines.clone();
    let writer = move || writer.clone();
    let registry = tracing_subscriber::registry()
        .with(filter)
        .with(limiter.clone());
    let started = match settings.format.as_str() {
        "json" => {
            let layer = fmt::layer().json().flatten_event(true);
            registry.with(layer.with_writer(writer)).try_init()
        }
        _ => {
            let layer = fmt::layer().with_ansi(use_colour());
            registry.with(layer.with_writer(writer)).try_init()
        }
    };
    drop(started);
    log_panics(lines.clone());
    Ok(Log { lines, limiter })
}

/// Parses a log filter. The target `understudy_node` (the program's package) selects all packages of Understudy:
/// `understudy_node=debug`, or `understudy_node::shard=debug` for a module in any of them.
fn filter(level: &str) -> Result<Targets, String> {
    let filter: Targets = level
        .parse()
        .map_err(|error| format!("log.level '{level}': {error}"))?;
    let expanded = filter.iter().filter_map(|(target, level)| {
        let module = target.strip_prefix("understudy_node")?;
        Some(PACKAGES.map(|package| (format!("{package}{module}"), level)))
    });
    let targets: Vec<_> = expanded.flatten().collect();
    Ok(filter.with_targets(targets))
}

/// Prints panics as the standard library does, but through the log's queue, so that a panicking thread does not block
/// on the reader.
fn log_panics(lines: Lines) {
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("<unnamed>");
        let trace = Backtrace::capture();
        let trace = match trace.status() {
            BacktraceStatus::Captured => format!("{trace}"),
            _ => String::new(),
        };
        lines.push(format!("thread '{name}' {panic}\n{trace}").as_bytes());
        // Wait for the line, because a second panic would abort the process at once.
        lines.wait_written(FLUSH_TIMEOUT);
    }));
}

impl Log {
    /// Writes a line verbatim, after everything that was logged before.
    pub fn write_line(&self, line: &str) {
        self.lines.push(format!("{line}\n").as_bytes());
    }

    /// Registers the metrics for missing lines. While its reader is stalled, the log itself cannot report them.
    pub fn register(&self, admin: &Admin) {
        let missing = MissingLines {
            lines: self.lines.clone(),
            limiter: self.limiter.clone(),
        };
        admin.register(|registry| registry.register_collector(Box::new(missing)));
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.limiter.log_summaries();
        self.lines.wait_written(FLUSH_TIMEOUT);
    }
}

impl std::fmt::Debug for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log").finish_non_exhaustive()
    }
}

/// Exports the counts of dropped and suppressed lines as metrics.
struct MissingLines {
    lines: Lines,
    limiter: RepeatLimiter,
}

impl std::fmt::Debug for MissingLines {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MissingLines").finish_non_exhaustive()
    }
}

impl Collector for MissingLines {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let counters = [
            (
                "log_lines_dropped",
                "Log lines that were dropped because the reader of standard error was too slow",
                self.lines.dropped_total(),
            ),
            (
                "log_lines_suppressed",
                "Repeated log lines that the rate limit suppressed",
                self.limiter.suppressed_total(),
            ),
        ];
        for (name, help, count) in counters {
            let counter = ConstCounter::new(count);
            counter.encode(encoder.encode_descriptor(
                name,
                help,
                None,
                counter.metric_type(),
            )?)?;
        }
        Ok(())
    }
}

/// Whether to use colours: only on a terminal, and not if NO_COLOR is set (https://no-color.org).
fn use_colour() -> bool {
    std::io::stderr().is_terminal()
        && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Registers the metrics that every role has: its version and start time.
pub fn register_process(admin: &Admin, role: &'static str) {
    let started: Gauge = Gauge::default();
    started.set((clock::unix_ms() / 1_000) as i64);
    admin.register(|registry| {
        let build = Info::new(vec![("version", env!("CARGO_PKG_VERSION")), ("role", role)]);
        registry.register("build", "The version and the role of this process", build);
        registry.register(
            "start_time_seconds",
            "When the process started, seconds since 1970",
            started,
        );
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;

    #[test]
    fn a_filter_for_the_program_applies_to_all_packages() {
        let shows =
            |level: &str, target| filter(level).unwrap().would_enable(target, &Level::DEBUG);
        let (shard, raft) = (
            "understudy_server::shard::host",
            "understudy_managers::raft",
        );
        assert!(shows("info,understudy_node=debug", shard));
        assert!(shows("info,understudy_node=debug", raft));
        assert!(shows("info,understudy_node::raft=debug", raft));
        assert!(!shows("info,understudy_node::raft=debug", shard));
        assert!(!shows("info,understudy_node=debug", "openraft::core"));
        assert!(filter("understudy_node=loud").is_err());
    }
}
