//! Measures fan-out to many subscribers without caches behind relays: the time until the last one has an update, the cost of an update, and
//! the cost of idle subscribers.

use super::fleet::Fleet;
use super::relays::Relay;
use super::{Figure, Setup, TIMEOUT, VALUE_BYTES, figure, mebibytes, numbered};
use crate::bench::args::Workload;
use crate::bench::floor::echo_client;
use crate::measure::echo::EchoProcess;
use crate::measure::load::Latencies;
use crate::measure::procfs;
use anyhow::Context;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const PREFIX: &str = "all/";
/// The time for allocators and buffers to reach their steady size.
const SETTLE: Duration = Duration::from_secs(3);
/// The duration of an idle measurement. It covers two of each subscriber's periodic reports.
const IDLE_DURATION: Duration = Duration::from_secs(10);

pub async fn measure(setup: &Setup<'_>) -> anyhow::Result<Vec<Figure>> {
    let echo_us = echo_cpu_us().await?;
    let (size, updates) = (setup.args.subscribers, setup.args.updates);
    let mut relays = Vec::new();
    for number in 0..setup.args.relays as usize {
        relays.push(Relay::start(setup, number).await?);
    }
    let servers = match relays.is_empty() {
        true => setup
            .local
            .node_members()
            .map(|node| node.endpoint())
            .collect(),
        false => relays.iter().map(Relay::endpoint).collect::<Vec<_>>(),
    };
    let mut pids = setup.local.pids();
    for relay in &relays {
        pids.push(relay.pid()?);
    }
    sleep(SETTLE).await;
    let (rss_before, idle_before) = (resident(&pids)?, idle_cores(&pids).await?);
    let (mut fleet, _) = Fleet::start(&servers, size, PREFIX).await?;
    sleep(SETTLE).await;
    let idle = idle_cores(&pids).await?;
    let rss_growth = resident(&pids)?.saturating_sub(rss_before);

    let received = |relays: &[Relay]| relays.iter().map(Relay::received).sum::<u64>();
    let (used, started, sent) = (procfs::cpu_time(&pids)?, Instant::now(), received(&relays));
    let mut latency = Latencies::default();
    for number in 1..=u64::from(updates) {
        fleet.expect(number);
        let value = numbered(number, VALUE_BYTES);
        let write = setup.namespace.put(format!("{PREFIX}value"), value);
        let published = Instant::now();
        write.deadline(TIMEOUT).await?;
        let (_, last) = fleet.wait_all().await?;
        latency.record(last - published);
    }
    let sent = received(&relays) - sent;
    let used = (procfs::cpu_time(&pids)? - used).as_secs_f64();
    // Idle CPU time is reported as a separate figure.
    let used = (used - idle * started.elapsed().as_secs_f64()).max(0.0);
    let cpu_us = used * 1e6 / (f64::from(size) * f64::from(updates));

    let topology = match relays.len() {
        0 => "at the nodes".to_string(),
        count => format!("behind {count} relays"),
    };
    let last = latency.quantile_ms(0.99);
    let mut figures = vec![
        figure(
            format!("{size} without caches {topology}: the last has it, p99"),
            last,
            "ms",
            1_000.0,
        ),
        figure(
            "server CPU for each subscriber and update, beside a unary echo",
            cpu_us,
            "us",
            (echo_us * 10.0).round() / 10.0,
        ),
        figure(
            format!("the {size} idle: memory of all servers, more by"),
            mebibytes(rss_growth),
            "MiB",
            500.0,
        ),
        figure(
            format!("the {size} idle: CPU of all servers, more by"),
            (idle - idle_before).max(0.0) * 100.0,
            "% of a core",
            20.0,
        ),
    ];
    if !relays.is_empty() {
        let payload = VALUE_BYTES as f64 * f64::from(updates) * relays.len() as f64;
        figures.push(figure(
            "bytes that nodes send for an update, to its size for each relay",
            sent as f64 / payload,
            "times",
            1.2,
        ));
    }
    Ok(figures)
}

/// Returns the server CPU time of a unary echo with values of the same size.
async fn echo_cpu_us() -> anyhow::Result<f64> {
    let workload = Workload {
        value_size: VALUE_BYTES as u32,
        warm_up: 1.0,
        duration: 4.0,
        ..Workload::default()
    };
    let echo = EchoProcess::start(&std::env::current_exe()?)?;
    let measured = echo_client::unary(&echo, &workload).await?;
    let cpu = measured.server_cpu_us_per_operation;
    cpu.context("the echo's CPU time was not measured")
}

/// Returns the number of cores that the processes use while idle.
async fn idle_cores(pids: &[u32]) -> anyhow::Result<f64> {
    let (used, started) = (procfs::cpu_time(pids)?, Instant::now());
    sleep(IDLE_DURATION).await;
    Ok((procfs::cpu_time(pids)? - used).div_duration_f64(started.elapsed()))
}

fn resident(pids: &[u32]) -> anyhow::Result<u64> {
    pids.iter().map(|pid| procfs::rss(*pid)).sum()
}
