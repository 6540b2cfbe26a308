//! Measures the servers' resources over the run, and checks that they level off.

use super::scale::DAYS;
use crate::checker::page::Curve;
use crate::say;
use crate::system::Host;
use futures::future::join_all;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;
use understudy_devcluster::measure::{metrics, procfs};

pub const SAMPLES_PER_DAY: u32 = 10;
/// A frozen server does not respond.
const TIMEOUT: Duration = Duration::from_millis(900);
const MIB: f64 = 1_048_576.0;
/// The resolution of a process's CPU time.
const CPU_TICK: Duration = Duration::from_millis(10);

/// The last days are compared with each of these periods, and may cost this factor more. The first period shows what the
/// faults have left behind. No process restarts after the second has begun, so that period shows leaks.
const EARLIER_DAYS: [(Range<u32>, f64); 2] = [(3..6, 1.5), (18..22, 1.2)];
const LAST_DAYS: Range<u32> = 26..DAYS;

/// The name of each figure, and an increase that is too small to count. The speed of a shared machine changes during a run, so
/// the servers' CPU time is judged relative to that of the clients, which run in this process.
const FIGURES: [(&str, f64); 10] = [
    ("memory of the largest node, MiB", 8.0),
    ("memory of the largest manager, MiB", 8.0),
    ("disk space of all nodes, MiB", 16.0),
    ("disk space of the largest manager, MiB", 16.0),
    ("open files of all servers", 30.0),
    ("remembered outcomes, in seconds of load", 10.0),
    ("bytes read for an operation", 2_000.0),
    ("servers' CPU, in % of the clients'", 2.0),
    ("servers' CPU for an operation, µs", f64::INFINITY),
    ("operations a second", f64::INFINITY),
];

/// Positions in `FIGURES`.
const PER_OPERATION: Range<usize> = 5..RATE;
const RATE: usize = 9;

/// The state of one process.
#[derive(Clone, Copy, Default)]
struct Reading {
    pid: u32,
    memory: f64,
    files: f64,
    outcomes: f64,
    cpu_us: f64,
    read_bytes: f64,
}

/// The state of the whole run.
#[derive(Clone, Default)]
struct Snapshot {
    at_ns: i64,
    operations: u64,
    clients_cpu: Duration,
    /// The managers come first.
    servers: Vec<Reading>,
}

#[derive(Default)]
pub struct Resources {
    previous: Option<Snapshot>,
    samples: Vec<(i64, [f64; FIGURES.len()])>,
}

impl Resources {
    /// Takes a sample. The first call only sets the starting point.
    pub async fn sample(&mut self, hosts: &[Host], managers: usize, now_ns: i64, operations: u64) {
        let readings = hosts.iter().enumerate().map(|(member, host)| async move {
            let reading = timeout(TIMEOUT, read(host, member >= managers)).await;
            reading.ok().flatten().unwrap_or_default()
        });
        let snapshot = Snapshot {
            at_ns: now_ns,
            operations,
            servers: join_all(readings).await,
            clients_cpu: procfs::cpu_time(&[std::process::id()]).unwrap_or_default(),
        };
        self.record(hosts, managers, snapshot);
    }

    fn record(&mut self, hosts: &[Host], managers: usize, snapshot: Snapshot) {
        let Some(before) = self.previous.replace(snapshot.clone()) else {
            return;
        };
        let now = &snapshot.servers;
        let operations = (snapshot.operations - before.operations) as f64;
        let rate = operations * 1e9 / (snapshot.at_ns - before.at_ns).max(1) as f64;
        let clients_cpu = snapshot.clients_cpu.saturating_sub(before.clients_cpu);
        let increase = |counter: fn(&Reading) -> f64| {
            let running = now
                .iter()
                .zip(&before.servers)
                .filter(|(now, then)| now.pid == then.pid);
            running
                .map(|(now, then)| counter(now) - counter(then))
                .sum::<f64>()
        };
        let memory =
            |readings: &[Reading]| readings.iter().map(|it| it.memory).fold(0.0, f64::max) / MIB;
        let disk = |host: &Host| disk_bytes(&host.folder) as f64 / MIB;
        let figures = [
            memory(&now[managers..]),
            memory(&now[..managers]),
            hosts[managers..].iter().map(disk).sum(),
            hosts[..managers].iter().map(disk).fold(0.0, f64::max),
            now.iter().map(|it| it.files).sum(),
            now.iter().map(|it| it.outcomes).sum::<f64>() / rate.max(1.0),
            increase(|it| it.read_bytes) / operations.max(1.0),
            100.0 * increase(|it| it.cpu_us) / clients_cpu.max(CPU_TICK).as_micros() as f64,
            increase(|it| it.cpu_us) / operations.max(1.0),
            rate,
        ];
        self.samples.push((snapshot.at_ns, figures));
    }

    pub fn curves(&self) -> Vec<Curve> {
        let points = |figure: usize| {
            self.samples
                .iter()
                .map(|(at, all)| (*at, all[figure]))
                .collect()
        };
        (0..)
            .zip(FIGURES)
            .map(|(figure, (name, _))| (name.to_string(), points(figure)))
            .collect()
    }

    fn mean(&self, figure: usize, days: &Range<u32>) -> f64 {
        let [from, to] = [days.start, days.end].map(|day| (day * SAMPLES_PER_DAY) as usize);
        let (mut sum, mut weights) = (0.0, 0.0);
        for (_, all) in &self.samples[from..to] {
            // Otherwise one sample without operations would dominate the mean.
            let weight = if PER_OPERATION.contains(&figure) {
                all[RATE].max(1.0)
            } else {
                1.0
            };
            sum += all[figure] * weight;
            weights += weight;
        }
        sum / weights
    }

    /// Prints the means of the compared periods, and returns a sentence for each figure that keeps growing.
    pub fn check(&self) -> Vec<String> {
        let label = |days: &Range<u32>| format!("days {} to {}", days.start + 1, days.end);
        let periods = [&EARLIER_DAYS[0].0, &EARLIER_DAYS[1].0, &LAST_DAYS];
        say!(
            "{:40}{}",
            "",
            periods.map(|days| format!("{:>16}", label(days))).concat()
        );
        let mut findings = Vec::new();
        for (figure, (name, noise)) in FIGURES.into_iter().enumerate() {
            say!(
                "{name:40}{}",
                periods
                    .map(|days| format!("{:16.0}", self.mean(figure, days)))
                    .concat()
            );
            let last = self.mean(figure, &LAST_DAYS);
            findings.extend(EARLIER_DAYS.iter().find_map(|(days, factor)| {
                let earlier = self.mean(figure, days);
                let grows = last > (earlier * factor).max(earlier + noise);
                grows.then(|| {
                    format!(
                        "'{name}' does not level off: {earlier:.0} on {}, and {last:.0} on {}",
                        label(days),
                        label(&LAST_DAYS)
                    )
                })
            }));
        }
        findings
    }
}

/// Returns `None` if the process is down.
async fn read(host: &Host, is_node: bool) -> Option<Reading> {
    let admin = host.port + 2;
    let status: serde_json::Value = metrics::get(admin, "/status").await.ok()?.parse().ok()?;
    let pid = status["pid"].as_u64()? as u32;
    let [outcomes] = match is_node {
        true => metrics::scrape(&[admin], ["understudy_store_outcomes"])
            .await
            .ok()?,
        false => [0.0],
    };
    Some(Reading {
        pid,
        memory: procfs::rss_anon(pid).ok()? as f64,
        files: std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count() as f64,
        outcomes,
        cpu_us: procfs::cpu_time(&[pid]).ok()?.as_micros() as f64,
        read_bytes: procfs::read_bytes(&[pid]).ok()? as f64,
    })
}

/// Files may disappear during the walk.
fn disk_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|it| disk_bytes(&it.path())).sum(),
        Err(_) => path.metadata().map_or(0, |it| it.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn levels_off(value_on: fn(f64) -> f64) -> bool {
        let days = (0..DAYS * SAMPLES_PER_DAY).map(|it| f64::from(it) / f64::from(SAMPLES_PER_DAY));
        let samples = days
            .map(|day| (0, [value_on(day); FIGURES.len()]))
            .collect();
        Resources {
            samples,
            ..Resources::default()
        }
        .check()
        .is_empty()
    }

    /// The factors by which a run changes from day 25 on.
    #[derive(Clone, Copy)]
    struct Change {
        servers_cpu: f64,
        clients_cpu: f64,
        rate: f64,
        outcome_lifetime: f64,
    }

    const UNCHANGED: Change = Change {
        servers_cpu: 1.0,
        clients_cpu: 1.0,
        rate: 1.0,
        outcome_lifetime: 1.0,
    };

    fn findings_after(late: Change) -> Vec<String> {
        let (mut resources, mut now) = (Resources::default(), Snapshot::default());
        now.servers.push(Reading::default());
        for sample in 0..=DAYS * SAMPLES_PER_DAY {
            let is_late = sample >= 24 * SAMPLES_PER_DAY;
            let change = if is_late { late } else { UNCHANGED };
            let operations = 200.0 * change.rate;
            now.at_ns += 1_000_000_000;
            now.operations += operations as u64;
            now.clients_cpu += Duration::from_secs_f64(operations * change.clients_cpu / 1e3);
            now.servers[0].cpu_us += operations * change.servers_cpu * 4e3;
            now.servers[0].outcomes = operations * change.outcome_lifetime * 1e3;
            resources.record(&[], 0, now.clone());
        }
        resources.check()
    }

    #[test]
    fn a_slower_or_faster_machine_is_not_a_finding() {
        for slowdown in [2.0, 0.5] {
            let change = Change {
                servers_cpu: slowdown,
                clients_cpu: slowdown,
                rate: 1.0 / slowdown,
                ..UNCHANGED
            };
            assert_eq!(findings_after(change), [""; 0]);
        }
    }

    #[test]
    fn slower_servers_and_outcomes_that_stay_longer_are_found() {
        let changed = |apply: fn(&mut Change)| {
            let mut change = UNCHANGED;
            apply(&mut change);
            change
        };
        for (figure, change) in [
            ("CPU", changed(|it| it.servers_cpu = 1.3)),
            ("CPU", changed(|it| it.clients_cpu = 0.5)),
            ("outcomes", changed(|it| it.outcome_lifetime = 1.3)),
        ] {
            let findings = findings_after(change);
            assert!(
                matches!(&findings[..], [only] if only.contains(figure)),
                "{findings:?}"
            );
        }
    }

    #[test]
    fn growth_is_found_also_if_a_restart_resets_it_or_a_fault_causes_it() {
        assert!(levels_off(|day| 100.0 * day.min(2.0) + 50.0 * (day % 1.0)));
        assert!(!levels_off(|day| 100.0 + 3.0 * day));
        assert!(!levels_off(|day| 100.0 + 4.0 * (day % 16.0)));
        assert!(!levels_off(|day| if day < 10.0 { 100.0 } else { 160.0 }));
    }
}
