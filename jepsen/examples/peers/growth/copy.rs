//! What it takes until a node that lost its folder has all objects again.
//!
//! The measurement begins when the killed node counts as down and others have its primaries. So no change of a primary that is
//! counted is due to the kill. The primaries choose what they send: records while their logs reach back, else a full copy.

use super::{Found, NAMESPACE, cpu_percent, namespace, server_cpu};
use crate::load::Span;
use crate::servers::{START_LIMIT, metric, metrics};
use crate::understudy::{NODES, PATIENCE, Understudy, node_name};
use anyhow::{Context, ensure};
use std::time::Instant;
use tokio::time::timeout;
use understudy_client::v1::NodeInfo;
use understudy_jepsen::note;

const CPU_AIM_S: f64 = 13.0;
/// For other numbers there is no aim.
const CPU_AIM_OBJECTS: u64 = 1_000_000;
/// The ways in which a copy catches up, and their metrics.
const WAYS: [(&str, &str); 3] = [
    ("sent as records", "understudy_sent_record_bytes_total"),
    ("sent as deltas", "understudy_sent_delta_bytes_total"),
    (
        "sent as full copies",
        "understudy_sent_full_copy_bytes_total",
    ),
];

pub async fn round(
    understudy: &Understudy,
    objects: u64,
    span: Span,
) -> anyhow::Result<Vec<Found>> {
    let idle = cpu_percent(understudy, span.measured).await?;
    let (servers, name) = (understudy.servers(), node_name(NODES));
    servers.kill(&name).await?;
    let old = servers.until(START_LIMIT, || is_gone(understudy, &name));
    let old = old.await?;
    std::fs::remove_dir_all(servers.folder().join(&name))?;
    servers.folder_of(&name)?;

    let (epochs_before, sent_before) = (epochs(understudy).await?, sent(understudy).await?);
    let (began, cpu_before) = (Instant::now(), server_cpu(understudy)?);
    servers.start_again(&name).await?;
    let is_back = || has_all(understudy, &old, epochs_before.len());
    servers.until(PATIENCE, is_back).await?;
    let (took, cpu) = (began.elapsed(), server_cpu(understudy)? - cpu_before);
    let changes = changes_since(understudy, &epochs_before).await?;
    let sent = sent(understudy).await?;

    let verified = timeout(PATIENCE, verify(understudy, objects)).await;
    verified.context("the copies are not compared in time")??;
    let cpu = Found {
        aim_max: (objects == CPU_AIM_OBJECTS).then_some(CPU_AIM_S),
        ..Found::new("CPU meanwhile", cpu, "s")
    };
    let mut found = vec![
        Found::new("until the node has all copies", took.as_secs_f64(), "s"),
        cpu,
        Found::new("changes of primaries meanwhile", changes as f64, "changes").aim(0.0),
        Found::new("CPU at rest before", idle, "% of a processor"),
    ];
    for (((what, _), after), before) in WAYS.into_iter().zip(sent).zip(sent_before) {
        found.push(Found::new(what, (after - before) / 1e6, "MB"));
    }
    Ok(found)
}

async fn is_gone(understudy: &Understudy, name: &str) -> anyhow::Result<NodeInfo> {
    let node = node(understudy, name).await?;
    ensure!(node.state == "down", "the killed {name} is {}", node.state);
    let status = understudy.cluster().status().await?;
    let without = status.shards_without_primary;
    ensure!(without == 0, "{without} shards lack a primary");
    Ok(node)
}

async fn has_all(understudy: &Understudy, old: &NodeInfo, shards: usize) -> anyhow::Result<()> {
    let name = &old.name;
    let node = node(understudy, name).await?;
    ensure!(node.store_id != old.store_id, "{name} has no new store");
    let copies = (node.primaries + node.secondaries) as usize;
    ensure!(copies == shards, "{name} has {copies} of {shards} copies");
    understudy.is_whole().await
}

async fn node(understudy: &Understudy, name: &str) -> anyhow::Result<NodeInfo> {
    let nodes = understudy.cluster().nodes().await?.nodes;
    let found = nodes.into_iter().find(|node| node.name == name);
    found.with_context(|| format!("the managers know no {name}"))
}

/// Of each shard, by its index.
async fn epochs(understudy: &Understudy) -> anyhow::Result<Vec<u64>> {
    let list = understudy.cluster().shards(Some(NAMESPACE)).await?;
    Ok(list.shards.iter().map(|shard| shard.epoch).collect())
}

/// Counted by the epochs, for the managers' list of failovers may have holes. That list tells the reasons.
async fn changes_since(understudy: &Understudy, before: &[u64]) -> anyhow::Result<u64> {
    let now: u64 = epochs(understudy).await?.iter().sum();
    let list = understudy.cluster().failovers(Some(NAMESPACE), 0).await?;
    for one in list.failovers.iter().rev() {
        let (shard, from, to) = (one.index as usize, one.from, one.to);
        if before.get(shard).is_some_and(|epoch| one.epoch > *epoch) {
            note!(
                "shard {shard} went from node {from} to {to}: {}",
                one.reason
            );
        }
    }
    Ok(now - before.iter().sum::<u64>())
}

/// By the other nodes, in each way.
async fn sent(understudy: &Understudy) -> anyhow::Result<[f64; WAYS.len()]> {
    let mut sent = [0.0; WAYS.len()];
    for number in 1..NODES {
        let text = metrics(understudy.admin_port(&node_name(number))?).await?;
        for (sum, (_, name)) in sent.iter_mut().zip(WAYS) {
            *sum += metric(&text, name)?;
        }
    }
    Ok(sent)
}

/// Every copy has every object, as its primary has it.
async fn verify(understudy: &Understudy, objects: u64) -> anyhow::Result<()> {
    let namespace = namespace(understudy).await?;
    let mut found = 0;
    for shard in 0..namespace.route().await?.shard_count() {
        let verified = namespace.verify(shard).await?;
        ensure!(
            verified.is_whole() && verified.copies.len() == NODES - 1,
            "the copies of shard {shard} are not whole: {verified:?}"
        );
        found += verified.objects;
    }
    ensure!(found == objects, "{found} of {objects} objects are there");
    Ok(())
}
