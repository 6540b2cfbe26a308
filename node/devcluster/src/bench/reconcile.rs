//! `understudy bench reconcile`: measures the recovery of orphans, which are acknowledged writes that a failover left on the old primary
//! only.
//!
//! One node acknowledges many writes alone, is killed, and returns after the other nodes took over. The result is the time until all
//! orphans are resubmitted, the nodes' memory, and the effect on another client.

use super::args::ReconcileArgs;
use super::keys::key;
use super::{print_json, start};
use crate::local_cluster::TemporaryCluster;
use crate::local_cluster::ready::wait_healthy;
use crate::measure::procfs;
use crate::measure::{load::random_value, metrics::scrape};
use crate::terminal::report;
use anyhow::Context;
use futures::{StreamExt, TryStreamExt};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use understudy_client::{Client, Namespace};
use understudy_proto::shard_of_key::shard_index;

const NAMESPACE: &str = "bench";
/// The node that acknowledges the writes alone and later holds the orphans.
const OLD_PRIMARY: &str = "node-1";
const OTHERS: [&str; 2] = ["node-2", "node-3"];
const NODES: u32 = 3;
const TIMEOUT: Duration = Duration::from_secs(300);
const DEADLINE: Duration = Duration::from_secs(60);
const IN_FLIGHT: usize = 512;
/// The pause between writes of the background client.
const PAUSE: Duration = Duration::from_millis(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize)]
struct Reconciled {
    orphans: u64,
    value_size: u32,
    /// The orphans that the new primaries applied again.
    recorded_again: u64,
    conflicts: u64,
    /// Objects of the orphaned writes that do not exist at the end.
    missing: u64,
    /// The time from the restart of the node with the orphans until no node has any.
    seconds: f64,
    /// The largest resident memory of a node before that restart. The next field is the peak after it.
    resident_before_bytes: u64,
    resident_most_bytes: u64,
    /// Acknowledged writes of the background client, which writes up to 200 times a second.
    served: u64,
    failed: u64,
    longest_ms: f64,
}

/// The nodes' counters of resubmitted orphans.
#[derive(Clone, Copy, Default)]
struct OrphanCounts {
    applied: u64,
    conflicts: u64,
}

/// The results of the background client.
#[derive(Debug, Default)]
struct BackgroundStats {
    acknowledged: AtomicU64,
    failed: AtomicU64,
    longest_us: AtomicU64,
}

pub async fn run(args: &ReconcileArgs) -> anyhow::Result<()> {
    anyhow::ensure!(
        !args.cluster.in_sync,
        "only lazy namespaces acknowledge writes that one copy has; omit --in-sync"
    );
    let (mut local, client) = start(&args.cluster, NAMESPACE).await?;
    let namespace = client.namespace(NAMESPACE);
    for name in OTHERS {
        kill(&mut local, name).await?;
    }
    wait_for_primaries(&client, &[OLD_PRIMARY]).await?;
    write_all(args, &namespace).await?;
    kill(&mut local, OLD_PRIMARY).await?;
    for name in OTHERS {
        local.restart(name)?;
    }
    wait_for_primaries(&client, &OTHERS).await?;

    let stats = Arc::new(BackgroundStats::default());
    let background = tokio::spawn(write_in_background(
        Client::connect(local.endpoints())
            .await?
            .namespace(NAMESPACE),
        args.value_size,
        stats.clone(),
    ));
    let resident_before_bytes = largest_rss(&local)?;
    let before = orphan_counts(&local).await?;
    let started = Instant::now();
    local.restart(OLD_PRIMARY)?;
    let mut peak = resident_before_bytes;
    let after = loop {
        peak = peak.max(largest_rss(&local)?);
        let now = orphan_counts(&local).await?;
        let done = now.applied + now.conflicts - before.applied - before.conflicts;
        if done >= args.orphans && client.cluster().status().await?.orphans == Some(0) {
            break now;
        }
        anyhow::ensure!(
            started.elapsed() < TIMEOUT,
            "timed out: only {done} of {} orphans were resubmitted",
            args.orphans
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let seconds = started.elapsed().as_secs_f64();
    background.abort();
    wait_healthy(&client, NODES, TIMEOUT).await?;
    let missing = count_missing(args, &namespace).await?;
    drop(local);
    let reconciled = Reconciled {
        orphans: args.orphans,
        value_size: args.value_size,
        recorded_again: after.applied - before.applied,
        conflicts: after.conflicts - before.conflicts,
        missing,
        seconds,
        resident_before_bytes,
        resident_most_bytes: peak,
        served: stats.acknowledged.load(Relaxed),
        failed: stats.failed.load(Relaxed),
        longest_ms: stats.longest_us.load(Relaxed) as f64 / 1_000.0,
    };
    print(args, &reconciled)
}

async fn kill(local: &mut TemporaryCluster, name: &str) -> anyhow::Result<()> {
    let pid = local.pid_of(name).await?;
    local
        .kill(name, pid.with_context(|| format!("{name} is not running"))?)
        .await
}

/// Waits until every shard is served by a primary on one of these nodes.
async fn wait_for_primaries(client: &Client, names: &[&str]) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let nodes = client.cluster().nodes().await?.nodes;
        let id_of = |name: &&str| nodes.iter().find(|n| n.name == **name).map(|n| n.node);
        let ids: Vec<u64> = names.iter().filter_map(id_of).collect();
        let shards = client.cluster().shards(Some(NAMESPACE)).await?.shards;
        if shards.iter().all(|shard| ids.contains(&shard.primary)) {
            break;
        }
        anyhow::ensure!(
            started.elapsed() < TIMEOUT,
            "{names:?} did not become the primaries in time"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // The assignments name the new primaries. A write to each shard proves that they are serving.
    let namespace = client.namespace(NAMESPACE);
    let shards = namespace.route().await?.shard_count();
    for shard in 0..shards {
        let mut keys = (0u64..).map(|rank| format!("{names:?}-{rank}"));
        let key = keys.find(|key| shard_index(key.as_bytes(), shards) == shard);
        let write = namespace.put(key.unwrap_or_default(), "x");
        write.deadline(DEADLINE).await?;
    }
    Ok(())
}

async fn write_all(args: &ReconcileArgs, namespace: &Namespace) -> anyhow::Result<()> {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let value = random_value(&mut rng, args.value_size);
    let writes = (0..args.orphans).map(|rank| {
        let write = namespace.put(key(rank), value.clone()).deadline(DEADLINE);
        async move { write.await.map(drop) }
    });
    let all = futures::stream::iter(writes).buffer_unordered(IN_FLIGHT);
    all.try_collect::<Vec<()>>().await?;
    Ok(())
}

/// Writes until it is cancelled. Its keys differ from those of the orphans, so they cause no conflicts.
async fn write_in_background(namespace: Namespace, value_size: u32, stats: Arc<BackgroundStats>) {
    let mut rng = ChaCha8Rng::seed_from_u64(2);
    let value = random_value(&mut rng, value_size);
    for rank in (0..1_000).cycle() {
        let started = Instant::now();
        let written = namespace.put(format!("other-{rank}"), value.clone());
        match written.deadline(DEADLINE).await {
            Ok(_) => stats.acknowledged.fetch_add(1, Relaxed),
            Err(_) => stats.failed.fetch_add(1, Relaxed),
        };
        let took = started.elapsed().as_micros() as u64;
        stats.longest_us.fetch_max(took, Relaxed);
        tokio::time::sleep(PAUSE).await;
    }
}

fn largest_rss(local: &TemporaryCluster) -> anyhow::Result<u64> {
    let each = local.node_pids().into_iter().map(procfs::rss);
    let each = each.collect::<anyhow::Result<Vec<_>>>()?;
    Ok(each.into_iter().max().unwrap_or(0))
}

/// Returns the counters, summed over the nodes that took over.
async fn orphan_counts(local: &TemporaryCluster) -> anyhow::Result<OrphanCounts> {
    let ports = OTHERS.iter().map(|name| Ok(local.named(name)?.ports.admin));
    let ports = ports.collect::<anyhow::Result<Vec<u16>>>()?;
    let names = [
        "understudy_orphans_applied_total",
        "understudy_orphans_conflicts_total",
    ];
    let [applied, conflicts] = scrape(&ports, names).await?.map(|count| count as u64);
    Ok(OrphanCounts { applied, conflicts })
}

async fn count_missing(args: &ReconcileArgs, namespace: &Namespace) -> anyhow::Result<u64> {
    let mut count = 0;
    let scan = namespace.scan().prefix("key-").keys_only();
    let mut objects = pin!(scan.page_size(10_000).objects());
    while objects.try_next().await?.is_some() {
        count += 1;
    }
    Ok(args.orphans.saturating_sub(count))
}

fn print(args: &ReconcileArgs, reconciled: &Reconciled) -> anyhow::Result<()> {
    if args.cluster.is_json() {
        return print_json(reconciled);
    }
    report!(
        "{} writes of {} B cut off: {} recorded again, {} conflicts, {} missing, in {:.1} s from the start of their process",
        reconciled.orphans,
        reconciled.value_size,
        reconciled.recorded_again,
        reconciled.conflicts,
        reconciled.missing,
        reconciled.seconds
    )?;
    report!(
        "the largest node: {} MiB before, {} MiB at most",
        reconciled.resident_before_bytes >> 20,
        reconciled.resident_most_bytes >> 20
    )?;
    report!(
        "meanwhile {} writes of another client acknowledged, {} failed, the longest {:.0} ms",
        reconciled.served,
        reconciled.failed,
        reconciled.longest_ms
    )?;
    Ok(())
}
