//! How long puts take beside a scan of all objects, with their values.
//!
//! A put is sent when it is due, whether the last one is answered or not (an open loop). So a stall counts for all puts that meet it.

use super::{Found, apply, namespace};
use crate::load::{Data, Span, dice};
use crate::loaded;
use crate::understudy::{PATIENCE, Understudy};
use anyhow::{Context, ensure};
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};
use understudy_client::Namespace;

/// 200 a second, which keep no processor busy.
const PUT_EVERY: Duration = Duration::from_millis(5);

pub async fn round(
    understudy: &Understudy,
    objects: u64,
    span: Span,
) -> anyhow::Result<Vec<Found>> {
    let (writer, reader) = (namespace(understudy).await?, namespace(understudy).await?);
    let data = loaded::data(objects);
    p99_ms_during(&writer, &data, sleep(span.warm_up)).await?;
    let (alone, ()) = p99_ms_during(&writer, &data, sleep(span.measured)).await?;
    // A task of its own, so that no put waits while a page is taken apart.
    let scans = tokio::spawn(scan_for(reader, objects, span.measured));
    let (beside, scanned) = p99_ms_during(&writer, &data, scans).await?;
    Ok(vec![
        Found::new("p99 of 200 puts a second", alone, "ms"),
        Found::new("p99 of them beside a scan", beside, "ms"),
        Found::new("ratio", beside / alone, "times"),
        Found::new("one scan takes", scanned??.as_secs_f64(), "s"),
    ])
}

/// Of the puts that are sent until the other work ends.
async fn p99_ms_during<T>(
    namespace: &Namespace,
    data: &Data,
    work: impl Future<Output = T>,
) -> anyhow::Result<(f64, T)> {
    let (mut work, mut due, mut rng) = (pin!(work), interval(PUT_EVERY), dice(0));
    let mut puts = JoinSet::new();
    let ended = loop {
        let (key, value) = data.draw(&mut rng);
        let (put, began) = (namespace.put(key.clone(), value.clone()), Instant::now());
        puts.spawn(async move { apply(put).await.map(|_| began.elapsed()) });
        tokio::select! {
            ended = &mut work => break ended,
            _ = due.tick() => {}
        }
    };
    let times: anyhow::Result<Vec<Duration>> = puts.join_all().await.into_iter().collect();
    let mut times = times?;
    times.sort_unstable();
    Ok((times[times.len() * 99 / 100].as_secs_f64() * 1e3, ended))
}

/// Whole scans, one after the other, for at least so long. Gives the time of one.
async fn scan_for(namespace: Namespace, objects: u64, time: Duration) -> anyhow::Result<Duration> {
    let (began, mut scans) = (Instant::now(), 0);
    while scans == 0 || began.elapsed() < time {
        let seen = timeout(PATIENCE, count(&namespace)).await;
        let seen = seen.context("a scan does not end in time")??;
        ensure!(seen == objects, "a scan saw {seen} of {objects} objects");
        scans += 1;
    }
    Ok(began.elapsed() / scans)
}

async fn count(namespace: &Namespace) -> anyhow::Result<u64> {
    let (mut scan, mut seen) = (namespace.scan(), 0);
    while let Some(page) = scan.next_page().await.context("a scan")? {
        let with_value = page.objects.iter().filter(|one| one.value().is_some());
        seen += with_value.count() as u64;
    }
    Ok(seen)
}
