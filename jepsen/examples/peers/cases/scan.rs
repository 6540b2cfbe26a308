//! Measures put latency during a scan of all objects with their values.

use super::puts_during;
use crate::figures::{ELAPSED, Measured, P99_BEFORE, P99_DURING};
use crate::load::{Dataset, Timing};
use crate::understudy::{TIMEOUT, Understudy};
use anyhow::{Context, ensure};
use futures::FutureExt;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use understudy_client::Namespace;

/// This rate is far from saturating a core.
const PUTS_PER_SECOND: u32 = 200;

pub async fn measure(
    understudy: &Understudy,
    data: &Dataset,
    objects: u64,
    timing: Timing,
) -> anyhow::Result<Measured> {
    let (writer, reader) = (understudy.namespace().await?, understudy.namespace().await?);
    let put_for = |time| puts_during(&writer, data, PUTS_PER_SECOND, sleep(time).map(Ok));
    put_for(timing.warm_up).await?;
    let (before, ()) = put_for(timing.measured).await?;
    // The scan has its own task, so that decoding a page does not delay a put.
    let scans = tokio::spawn(scan_for(reader, objects, timing.measured));
    let (during, took) =
        puts_during(&writer, data, PUTS_PER_SECOND, async { scans.await? }).await?;
    Ok(vec![
        (ELAPSED, took.as_secs_f64() * 1e3),
        (P99_BEFORE, before),
        (P99_DURING, during),
    ])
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
