//! The result of a load (throughput, latency percentiles and CPU time), and its output as a table or as JSON.

use super::args::Workload;
use crate::measure::load::Latencies;
use crate::terminal::report;
use anyhow::Context;
use serde::Serialize;

/// Latencies in microseconds.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Latency {
    pub count: u64,
    pub mean_us: f64,
    pub p50_us: u64,
    pub p99_us: u64,
    pub p999_us: u64,
    pub max_us: u64,
}

impl Latency {
    pub fn of(latencies: &Latencies) -> Latency {
        let histogram = latencies.histogram();
        Latency {
            count: histogram.len(),
            mean_us: (histogram.mean() * 10.0).round() / 10.0,
            p50_us: histogram.value_at_quantile(0.5),
            p99_us: histogram.value_at_quantile(0.99),
            p999_us: histogram.value_at_quantile(0.999),
            max_us: histogram.max(),
        }
    }
}

/// The result of one load.
#[derive(Clone, Debug, Serialize)]
pub struct Measured {
    pub name: String,
    pub clients: u32,
    pub in_flight: u32,
    /// The requested rate, or `None` for a closed loop.
    pub rate: Option<f64>,
    pub seconds: f64,
    pub operations: u64,
    pub per_second: f64,
    pub latency: Latency,
    /// The latency of puts alone, if the load had both puts and gets. `gets` is its counterpart.
    pub puts: Option<Latency>,
    pub gets: Option<Latency>,
    /// Operations that certainly did not run.
    pub failed: u64,
    /// Writes whose outcome is unknown to the client.
    pub unknown: u64,
    /// CPU time summed over all measured server processes.
    pub server_cpu_us_per_operation: Option<f64>,
}

impl Measured {
    /// Returns the result of a closed loop with one kind of operation and no errors.
    pub fn new(name: &str, workload: &Workload, latency: &Latencies) -> Measured {
        let (seconds, operations) = (workload.timing().measured.as_secs_f64(), latency.count());
        Measured {
            name: name.to_string(),
            clients: workload.clients,
            in_flight: workload.in_flight,
            rate: None,
            seconds,
            operations,
            per_second: operations as f64 / seconds,
            latency: Latency::of(latency),
            puts: None,
            gets: None,
            failed: 0,
            unknown: 0,
            server_cpu_us_per_operation: None,
        }
    }

    pub fn print(&self, json: bool) -> anyhow::Result<()> {
        if json {
            return super::print_json(self);
        }
        report!("{}", table(std::slice::from_ref(self)).trim_end())?;
        Ok(())
    }
}

/// Returns the servers' CPU time per operation, over all loads whose name starts with `name`.
pub fn cpu_per_operation(measured: &[Measured], name: &str) -> anyhow::Result<f64> {
    let runs = measured.iter().filter(|run| run.name.starts_with(name));
    let (mut used, mut operations) = (0.0, 0);
    for run in runs {
        let each = run.server_cpu_us_per_operation;
        used += each.context("no CPU time was measured")? * run.operations as f64;
        operations += run.operations;
    }
    anyhow::ensure!(operations > 0, "no operation succeeded");
    Ok(used / operations as f64)
}

/// Formats the results as a table with one line per load.
pub fn table(all: &[Measured]) -> String {
    let mut text = format!(
        "{:<28} {:>11} {:>9} {:>9} {:>9} {:>9} {:>11} {:>7} {:>7}\n",
        "",
        "per second",
        "p50 ms",
        "p99 ms",
        "p99.9 ms",
        "max ms",
        "CPU us/op",
        "failed",
        "unknown"
    );
    for measured in all {
        text.push_str(&line(&measured.name, measured, &measured.latency));
        for (name, latency) in [("  puts", &measured.puts), ("  gets", &measured.gets)] {
            if let Some(latency) = latency {
                let columns = percentiles(latency);
                text.push_str(&format!("{name:<28} {:>11} {columns}\n", ""));
            }
        }
    }
    text
}

fn line(name: &str, measured: &Measured, latency: &Latency) -> String {
    let cpu = measured.server_cpu_us_per_operation;
    let cpu = cpu.map_or("-".to_string(), |cpu| format!("{cpu:.1}"));
    format!(
        "{name:<28} {:>11.0} {} {cpu:>11} {:>7} {:>7}\n",
        measured.per_second,
        percentiles(latency),
        measured.failed,
        measured.unknown
    )
}

fn percentiles(latency: &Latency) -> String {
    let ms = |us: u64| us as f64 / 1_000.0;
    format!(
        "{:>9.2} {:>9.2} {:>9.2} {:>9.2}",
        ms(latency.p50_us),
        ms(latency.p99_us),
        ms(latency.p999_us),
        ms(latency.max_us)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn latencies_of_all_sizes_are_accurate_to_a_thousandth() {
        let mut histogram = Latencies::default();
        for ms in [1, 20, 150, 30_000] {
            histogram.record(Duration::from_millis(ms));
        }
        let latency = Latency::of(&histogram);
        for (reported, actual) in [
            (latency.p50_us, 20_000),
            (latency.p99_us, 30_000_000),
            (latency.max_us, 30_000_000),
        ] {
            assert!(
                reported.abs_diff(actual) <= actual / 1_000,
                "{reported} for {actual}"
            );
        }
    }
}
