//! Measures how long a node that lost its data directory needs to get all objects back.
//!
//! The measurement starts when the killed node is marked down and its shards have new primaries, so no counted primary change is due to the
//! kill. The primaries choose what to send: records if their logs reach back far enough, otherwise a snapshot.

use super::{cpu_percent, server_cpu};
use crate::figures::{ELAPSED, Figure, Measured};
use crate::load::Timing;
use crate::servers::START_TIMEOUT;
use crate::understudy::{NAMESPACE, NODES, TIMEOUT, Understudy, node_name};
use anyhow::{Context, ensure};
use std::time::Instant;
use tokio::time::timeout;
use understudy_client::v1::NodeInfo;
use understudy_devcluster::measure::metrics::scrape;
use understudy_jepsen::note;

/// The figure and the metric of each method by which a replica catches up.
const METHODS: [(Figure, &str); 3] = [
    ("MB as records", "understudy_sent_record_bytes_total"),
    ("MB as deltas", "understudy_sent_delta_bytes_total"),
    ("MB as snapshots", "understudy_sent_full_copy_bytes_total"),
];

pub async fn measure(
    understudy: &Understudy,
    objects: u64,
    timing: Timing,
) -> anyhow::Result<Measured> {
    let idle = cpu_percent(understudy, timing.measured).await?;
    let name = node_name(NODES);
    understudy.kill(&name)?;
    let old = understudy.wait_until(START_TIMEOUT, || check_down(understudy, &name));
    let old = old.await?;
    std::fs::remove_dir_all(understudy.dir().join(&name))?;

    let (epochs_before, sent_before) = (epochs(understudy).await?, sent(understudy).await?);
    let (started, cpu_before) = (Instant::now(), server_cpu(understudy)?);
    understudy.restart(&name)?;
    let rebuilt = || check_rebuilt(understudy, &old, epochs_before.len());
    understudy.wait_until(TIMEOUT, rebuilt).await?;
    let (took, cpu) = (started.elapsed(), server_cpu(understudy)? - cpu_before);
    let changes = changes_since(understudy, &epochs_before).await?;
    let sent = sent(understudy).await?;

    let verified = timeout(TIMEOUT, verify(understudy, objects)).await;
    verified.context("verifying the copies timed out")??;
    let mut measured = vec![
        (ELAPSED, took.as_secs_f64() * 1e3),
        ("server CPU s", cpu),
        ("idle CPU %", idle),
        ("new primaries", changes as f64),
    ];
    for (((figure, _), after), before) in METHODS.into_iter().zip(sent).zip(sent_before) {
        measured.push((figure, (after - before) / 1e6));
    }
    Ok(measured)
}

async fn check_down(understudy: &Understudy, name: &str) -> anyhow::Result<NodeInfo> {
    let node = node(understudy, name).await?;
    ensure!(node.state == "down", "the killed {name} is {}", node.state);
    let status = understudy.cluster().status().await?;
    let without = status.shards_without_primary;
    ensure!(without == 0, "{without} shards lack a primary");
    Ok(node)
}

async fn check_rebuilt(
    understudy: &Understudy,
    old: &NodeInfo,
    shards: usize,
) -> anyhow::Result<()> {
    let name = &old.name;
    let node = node(understudy, name).await?;
    ensure!(node.store_id != old.store_id, "{name} has no new store");
    let copies = (node.primaries + node.secondaries) as usize;
    ensure!(copies == shards, "{name} has {copies} of {shards} copies");
    understudy.check_healthy().await
}

async fn node(understudy: &Understudy, name: &str) -> anyhow::Result<NodeInfo> {
    let nodes = understudy.cluster().nodes().await?.nodes;
    let node = nodes.into_iter().find(|node| node.name == name);
    node.with_context(|| format!("the managers do not know {name}"))
}

/// Returns each shard's epoch, in shard order.
async fn epochs(understudy: &Understudy) -> anyhow::Result<Vec<u64>> {
    let list = understudy.cluster().shards(Some(NAMESPACE)).await?;
    Ok(list.shards.iter().map(|shard| shard.epoch).collect())
}

/// No primary should change. Counts the changes by epochs, because the managers' failover history may have gaps.
/// That history only supplies the logged reasons.
async fn changes_since(understudy: &Understudy, before: &[u64]) -> anyhow::Result<u64> {
    let now: u64 = epochs(understudy).await?.iter().sum();
    let list = understudy.cluster().failovers(Some(NAMESPACE), 0).await?;
    for failover in list.failovers.iter().rev() {
        let (shard, from, to) = (failover.index as usize, failover.from, failover.to);
        if before
            .get(shard)
            .is_some_and(|epoch| failover.epoch > *epoch)
        {
            note!(
                "the primary of shard {shard} moved from node {from} to {to}: {}",
                failover.reason
            );
        }
    }
    Ok(now - before.iter().sum::<u64>())
}

/// Returns the bytes that the surviving nodes have sent by each method.
async fn sent(understudy: &Understudy) -> anyhow::Result<[f64; METHODS.len()]> {
    scrape(
        &understudy.admin_ports()[..NODES - 1],
        METHODS.map(|(_, metric)| metric),
    )
    .await
}

/// Checks that every replica has every object and matches its primary.
async fn verify(understudy: &Understudy, objects: u64) -> anyhow::Result<()> {
    let namespace = understudy.namespace().await?;
    let mut total = 0;
    for shard in 0..namespace.route().await?.shard_count() {
        let verified = namespace.verify(shard).await?;
        ensure!(
            verified.is_whole() && verified.copies.len() == NODES - 1,
            "the copies of shard {shard} are incomplete or differ: {verified:?}"
        );
        total += verified.objects;
    }
    ensure!(total == objects, "only {total} of {objects} objects exist");
    Ok(())
}
