//! `understudy bench expiry`: measures how long the deletion of many objects takes that expire at the same moment, and how it delays other
//! writes to the same shards.
//!
//! The duration of the load is not known in advance. So the objects get one expiry time in the past while expiry is paused, and all become
//! due when it resumes. Progress is observed with scans and counts, which delete nothing.

use super::args::ExpiryArgs;
use super::keys::key;
use super::measured::Latency;
use super::{NODES, print_json, start};
use crate::local_cluster::bulk_load;
use crate::local_cluster::ready::{START_TIMEOUT, wait_healthy};
use crate::measure::load::{Latencies, random_value};
use crate::terminal::report;
use anyhow::Context;
use futures::future::try_join_all;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use understudy_client::{Client, Namespace, ReadLevel};
use understudy_proto::v1::NamespacePolicy;

const NAMESPACE: &str = "bench";
/// The prefix of the expiring objects' keys.
const PREFIX: &str = "key-";
/// An expiry time that is in the past on every clock.
const EXPIRES_AT_MS: u64 = 1;
/// The time for the nodes to learn a setting, or to finish the background work of the load.
const SETTLE: Duration = Duration::from_secs(3);
const BASELINE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(600);
const DEADLINE: Duration = Duration::from_secs(60);
const WRITERS: u32 = 64;

#[derive(Debug, Serialize)]
struct Expired {
    objects: u64,
    /// The time until a count returned 0.
    seconds: f64,
    writes_before: Latency,
    writes_during: Latency,
}

pub async fn run(args: &ExpiryArgs) -> anyhow::Result<()> {
    let (local, client) = start(&args.cluster, NAMESPACE).await?;
    let namespace = client.namespace(NAMESPACE);
    set_paused(&client, true).await?;
    sleep(SETTLE).await;
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let rows = (0..args.objects).map(|rank| (key(rank), random_value(&mut rng, args.value_size)));
    bulk_load::load_expiring(&namespace, rows, Some(EXPIRES_AT_MS)).await?;
    wait_healthy(&client, u32::from(NODES), START_TIMEOUT).await?;
    let objects = count(&namespace, ReadLevel::Primary).await?;
    anyhow::ensure!(
        objects == args.objects,
        "only {objects} objects exist while expiry is paused"
    );
    sleep(SETTLE).await;

    let baseline = async {
        sleep(BASELINE).await;
        Ok(())
    };
    let (writes_before, _) = write_during(&namespace, args.rate, baseline).await?;
    let expiry = async {
        set_paused(&client, false).await?;
        let gone = timeout(EXPIRY_TIMEOUT, wait_until_gone(&namespace)).await;
        gone.with_context(|| format!("objects remain after {EXPIRY_TIMEOUT:?}"))?
    };
    let (writes_during, took) = write_during(&namespace, args.rate, expiry).await?;
    drop(local);
    let expired = Expired {
        objects,
        seconds: took.as_secs_f64(),
        writes_before,
        writes_during,
    };
    if args.cluster.is_json() {
        return print_json(&expired);
    }
    let ms = |us: u64| us as f64 / 1e3;
    let (before, during) = (
        ms(expired.writes_before.p99_us),
        ms(expired.writes_during.p99_us),
    );
    report!("{objects} objects were gone after {:.1} s", expired.seconds)?;
    let ratio = during / before;
    report!("p99 of other writes: {before:.2} ms before, {during:.2} ms meanwhile, {ratio:.2} x")?;
    Ok(())
}

async fn set_paused(client: &Client, paused: bool) -> anyhow::Result<()> {
    let policy = NamespacePolicy {
        expiry_paused: Some(paused),
        ..NamespacePolicy::default()
    };
    client.cluster().alter_namespace(NAMESPACE, policy).await?;
    Ok(())
}

async fn count(namespace: &Namespace, level: ReadLevel) -> anyhow::Result<u64> {
    let count = namespace.count().prefix(PREFIX).level(level);
    Ok(count.deadline(DEADLINE).send().await?)
}

/// Waits until a count returns 0. Counting many objects would itself delay the writes, so each poll first fetches only the highest key,
/// which is deleted last.
async fn wait_until_gone(namespace: &Namespace) -> anyhow::Result<()> {
    loop {
        sleep(POLL_INTERVAL).await;
        let scan = namespace.scan().prefix(PREFIX).reverse().page_size(1);
        let page = scan.deadline(DEADLINE).next_page().await?;
        let is_empty = page.is_none_or(|page| page.objects.is_empty());
        if is_empty && count(namespace, ReadLevel::Any).await? == 0 {
            return Ok(());
        }
    }
}

/// Puts other objects in an open loop until `phase` ends. Returns their latency, and the duration of the phase.
async fn write_during(
    namespace: &Namespace,
    rate: u32,
    phase: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<(Latency, Duration)> {
    let (began, step) = (Instant::now(), Duration::from_secs(1) / rate);
    let (ended, latencies) = (
        &Cell::new(None::<Instant>),
        &RefCell::new(Latencies::default()),
    );
    let writer = |number: u32| async move {
        let mut due = began + step * number;
        loop {
            sleep_until(due).await;
            if ended.get().is_some_and(|ended| due >= ended) {
                return anyhow::Ok(());
            }
            let put = namespace.put(format!("other-{number}"), "value");
            put.deadline(DEADLINE).send().await?;
            latencies.borrow_mut().record(due.elapsed());
            due += step * WRITERS;
        }
    };
    let timed = async {
        phase.await?;
        ended.set(Some(Instant::now()));
        anyhow::Ok(began.elapsed())
    };
    let (_, took) = tokio::try_join!(try_join_all((0..WRITERS).map(writer)), timed)?;
    Ok((Latency::of(&latencies.take()), took))
}
