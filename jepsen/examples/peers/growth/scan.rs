//! Measures put latency during a scan of all objects with their values.
//!
//! The puts form an open loop: each is sent when it is due, without waiting for the previous one. A stall therefore counts for every put
//! that it delays.

use super::{Sample, apply, namespace};
use crate::load::{Dataset, Timing, worker_rng};
use crate::loaded;
use crate::understudy::{TIMEOUT, Understudy};
use anyhow::{Context, ensure};
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};
use understudy_client::Namespace;

/// 200 puts a second, which is far from saturating a core.
const PUT_EVERY: Duration = Duration::from_millis(5);

pub async fn round(
    understudy: &Understudy,
    objects: u64,
    timing: Timing,
) -> anyhow::Result<Vec<Sample>> {
    let (writer, reader) = (namespace(understudy).await?, namespace(understudy).await?);
    let data = loaded::data(objects);
    p99_ms_during(&writer, &data, sleep(timing.warm_up)).await?;
    let (baseline, ()) = p99_ms_during(&writer, &data, sleep(timing.measured)).await?;
    // The scan has its own task, so that decoding a page does not delay a put.
    let scans = tokio::spawn(scan_for(reader, objects, timing.measured));
    let (during, scanned) = p99_ms_during(&writer, &data, scans).await?;
    Ok(vec![
        Sample::new("p99 of 200 puts a second", baseline, "ms"),
        Sample::new("p99 of them beside a scan", during, "ms"),
        Sample::new("ratio", during / baseline, "times"),
        Sample::new("one scan takes", scanned??.as_secs_f64(), "s"),
    ])
}

/// Sends puts until `work` completes, and returns their p99 latency with the result of `work`.
async fn p99_ms_during<T>(
    namespace: &Namespace,
    data: &Dataset,
    work: impl Future<Output = T>,
) -> anyhow::Result<(f64, T)> {
    let (mut work, mut due, mut rng) = (pin!(work), interval(PUT_EVERY), worker_rng(0));
    let mut puts = JoinSet::new();
    let output = loop {
        let (key, value) = data.draw(&mut rng);
        let (put, started) = (namespace.put(key.clone(), value.clone()), Instant::now());
        puts.spawn(async move { apply(put).await.map(|_| started.elapsed()) });
        tokio::select! {
            ended = &mut work => break ended,
            _ = due.tick() => {}
        }
    };
    let times: anyhow::Result<Vec<Duration>> = puts.join_all().await.into_iter().collect();
    let mut times = times?;
    times.sort_unstable();
    Ok((times[times.len() * 99 / 100].as_secs_f64() * 1e3, output))
}

/// Repeats full scans for at least `time`, and returns the mean duration of one.
async fn scan_for(namespace: Namespace, objects: u64, time: Duration) -> anyhow::Result<Duration> {
    let (started, mut scans) = (Instant::now(), 0);
    while scans == 0 || started.elapsed() < time {
        let seen = timeout(TIMEOUT, count(&namespace)).await;
        let seen = seen.context("a scan timed out")??;
        ensure!(seen == objects, "a scan saw {seen} of {objects} objects");
        scans += 1;
    }
    Ok(started.elapsed() / scans)
}

async fn count(namespace: &Namespace) -> anyhow::Result<u64> {
    let (mut scan, mut seen) = (namespace.scan(), 0);
    while let Some(page) = scan.next_page().await.context("a scan")? {
        let with_value = page.objects.iter().filter(|one| one.value().is_some());
        seen += with_value.count() as u64;
    }
    Ok(seen)
}
