//! Measures how fast a fourth node gets its share of many small shards, and how much that delays puts.
//!
//! Rebalancing begins a minute after the node joins. The puts of that minute are the baseline.

use super::{load_few_keys, puts_during};
use crate::figures::{ELAPSED, Measured, P99_BEFORE, P99_DURING};
use crate::runner::Runner;
use crate::servers::Servers;
use crate::understudy::{TIMEOUT, Understudy};
use anyhow::{Context, ensure};
use std::time::Instant;
use understudy_client::v1::NodeInfo;

pub const SHARDS: u32 = 256;
const PUTS_PER_SECOND: u32 = 1_000;
const NEW_NODE: &str = "new";

pub async fn measure(understudy: &Understudy, runner: &Runner) -> anyhow::Result<Measured> {
    let writer = understudy.namespace().await?;
    let data = load_few_keys(&writer).await?;
    let mut servers = Servers::new(&runner.data_dir)?;
    let arguments = vec![
        "node".to_string(),
        "--port-base=0".to_string(),
        format!("--name={NEW_NODE}"),
        format!("--managers={}", understudy.managers()),
        format!("--data-dir={}", servers.create_dir(NEW_NODE)?.display()),
    ];
    servers.start(NEW_NODE, &runner.binary, arguments).await?;

    let begun = servers.wait_until(TIMEOUT, || check_share(understudy, 0.0));
    let (before, _) = puts_during(&writer, &data, PUTS_PER_SECOND, begun).await?;
    let began = Instant::now();
    let balanced = servers.wait_until(TIMEOUT, || check_share(understudy, 0.9));
    let (during, replicas) = puts_during(&writer, &data, PUTS_PER_SECOND, balanced).await?;
    Ok(vec![
        (ELAPSED, began.elapsed().as_secs_f64() * 1e3),
        ("replicas moved", replicas.into()),
        (P99_BEFORE, before),
        (P99_DURING, during),
    ])
}

/// Checks that the new node has a replica, and this fraction of its share of both roles. Returns its number of replicas.
async fn check_share(understudy: &Understudy, fraction: f64) -> anyhow::Result<u32> {
    let nodes = understudy.cluster().nodes().await?.nodes;
    let new = nodes.iter().find(|node| node.name == NEW_NODE);
    let new = new.context("the new node has not joined")?;
    let has_share = |role: fn(&NodeInfo) -> u32| {
        let total: u32 = nodes.iter().map(role).sum();
        f64::from(role(new)) >= fraction * f64::from(total) / nodes.len() as f64
    };
    let replicas = new.primaries + new.secondaries;
    ensure!(
        replicas > 0 && has_share(|node| node.primaries) && has_share(|node| node.secondaries),
        "the new node has only {replicas} replicas"
    );
    Ok(replicas)
}
