//! Tests `understudy advise` with writers at another site than the primaries. It must recommend the command that helps,
//! and the gain measured after that command must match the predicted gain.

use super::cluster::Cluster;
use crate::say;
use anyhow::{Context, bail};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::Instant;
use understudy_devcluster::testbed::{Load, SITES, Testbed, Traffic};

const DELAY_MS: u64 = 20;
const WATCHED_S: u64 = 10;
/// The timeout for the primaries to move to their writers.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the mismatches between the advice and the measurements.
pub async fn check(
    cluster: &mut Cluster,
    binary: &Path,
    length: Duration,
) -> anyhow::Result<Vec<String>> {
    cluster.set_delay(DELAY_MS);
    let load = Load {
        traffic: Traffic::Distant,
        clients: 8,
        per_second: Some(200.0),
        reads: 0.5,
        ..Load::default()
    };
    let (namespace, endpoints) = (load.namespace(), cluster.endpoints().join(","));
    let flags = [
        "--endpoints",
        &endpoints,
        "--namespace",
        &namespace,
        "--site",
        SITES[0],
    ];
    let testbed = &mut cluster.testbed;
    let before = testbed.measure(load, length, 1).await?;
    let watched = Duration::from_secs(WATCHED_S + 5);
    let seconds = WATCHED_S.to_string();
    let args = ["advise", "--for", &seconds, "-o", "json"];
    let (load_result, advice) = tokio::join!(
        testbed.measure(load, watched, 2),
        understudy(binary, &args, &flags)
    );
    load_result?;
    let advice: Value = serde_json::from_str(&advice?).context("the answer of advise")?;
    let best = &advice["advice"][0];
    let command = best["command"].as_str().unwrap_or_default();
    let expected = format!("understudy namespace alter {namespace} --primary-near-writers");
    say!("advise: {command}");
    if command != expected {
        return Ok(vec![format!(
            "advise names '{command}' and not '{expected}'"
        )]);
    }
    let args: Vec<&str> = command.split(' ').skip(1).collect();
    understudy(binary, &args, &flags).await?;
    wait_for_primaries(testbed, load).await?;
    let after = testbed.measure(load, length, 3).await?;
    let gain = before.mean_ms - after.mean_ms;
    let predicted = best["gain_ms"].as_f64().unwrap_or_default();
    let within = best["within_ms"].as_f64().unwrap_or_default();
    say!(
        "advise: a gain of {predicted:.1} ± {within:.1} ms was predicted, and {gain:.1} ms were measured"
    );
    let fits = (gain - predicted).abs() <= within;
    let miss = format!(
        "advise predicts a gain of {predicted:.1} ± {within:.1} ms, and it is {gain:.1} ms"
    );
    Ok(Vec::from_iter((!fits).then_some(miss)))
}

/// Runs `understudy`, and returns its stdout.
async fn understudy(binary: &Path, args: &[&str], flags: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(binary);
    command.args(args).args(flags);
    let output = command.kill_on_drop(true).output().await;
    let output = output.with_context(|| args.join(" "))?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        bail!("understudy {}: {}", args.join(" "), why.trim());
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Waits until the primaries are at the clients' site. Keeps writing, because primaries follow only active writers.
async fn wait_for_primaries(testbed: &mut Testbed, load: Load) -> anyhow::Result<()> {
    let control = testbed.control.clone();
    let manager = control.cluster();
    let nodes = manager.nodes().await?.nodes;
    let near = nodes.iter().find(|node| node.site == SITES[0]);
    let near = near.context("no node is at the clients' site")?.node;
    let until = Instant::now() + TIMEOUT;
    loop {
        testbed.measure(load, Duration::from_secs(2), 4).await?;
        let shards = manager.shards(Some(&load.namespace())).await?.shards;
        if shards.iter().all(|shard| shard.primary == near) {
            return Ok(());
        }
        if Instant::now() >= until {
            bail!("the primaries do not follow their writers");
        }
    }
}
