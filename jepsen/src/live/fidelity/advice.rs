//! Tests `understudy advise` with writers at another site than the primaries. It must recommend the command that helps,
//! and the gain measured after that command must match the predicted gain.

use super::cluster::{Cluster, SITES};
use super::load::{Clients, Pace};
use crate::say;
use crate::understudy::Mode;
use anyhow::{Context, bail};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

const NAMESPACE: &str = "moved";
const DELAY: Duration = Duration::from_millis(20);
const CLIENTS: u32 = 8;
const PER_SECOND: f64 = 200.0;
const WATCHED_S: u64 = 10;
/// The timeout for the primaries to move to their writers.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the mismatches between the advice and the measurements.
pub async fn check(
    cluster: &Cluster,
    binary: &Path,
    length: Duration,
) -> anyhow::Result<Vec<String>> {
    let delay_rule = cluster.add_delay(DELAY);
    // The clients are at the first site, the primaries at the second.
    let sites = [SITES[1], SITES[0], SITES[2]];
    cluster.create(NAMESPACE, Mode::Lazy, sites).await?;
    let clients = Clients::connect(cluster, NAMESPACE, CLIENTS).await?;
    let pace = Pace::Open(PER_SECOND);
    let before = clients.run(pace, length, 1).await?;
    let watched = Duration::from_secs(WATCHED_S + 5);
    let seconds = WATCHED_S.to_string();
    let args = ["advise", "--for", &seconds, "-o", "json"];
    let (load_result, advice) = tokio::join!(
        clients.run(pace, watched, 2),
        understudy(cluster, binary, &args)
    );
    load_result?;
    let advice: Value = serde_json::from_str(&advice?).context("the answer of advise")?;
    let best = &advice["advice"][0];
    let command = best["command"].as_str().unwrap_or_default();
    let expected = format!("understudy namespace alter {NAMESPACE} --primary-near-writers");
    say!("advise: {command}");
    if command != expected {
        return Ok(vec![format!(
            "advise names '{command}' and not '{expected}'"
        )]);
    }
    let args: Vec<&str> = command.split(' ').skip(1).collect();
    understudy(cluster, binary, &args).await?;
    wait_for_primaries(cluster, &clients, pace).await?;
    let after = clients.run(pace, length, 3).await?;
    cluster.remove_delay(delay_rule);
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

/// Runs `understudy` as an operator at the clients' site would, and returns its stdout.
async fn understudy(cluster: &Cluster, binary: &Path, args: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(binary);
    command
        .args(args)
        .args(["--endpoints", &cluster.endpoints().join(",")]);
    command.args(["--namespace", NAMESPACE, "--site", SITES[0]]);
    let output = command.kill_on_drop(true).output().await;
    let output = output.with_context(|| args.join(" "))?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        bail!("understudy {}: {}", args.join(" "), why.trim());
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Waits until the primaries are at the clients' site. Keeps writing, because primaries follow only active writers.
async fn wait_for_primaries(
    cluster: &Cluster,
    clients: &Clients,
    pace: Pace,
) -> anyhow::Result<()> {
    let manager = cluster.client().cluster();
    let nodes = manager.nodes().await?.nodes;
    let near = nodes.iter().find(|node| node.site == SITES[0]);
    let near = near.context("no node is at the clients' site")?.node;
    let until = Instant::now() + TIMEOUT;
    loop {
        clients.run(pace, Duration::from_secs(1), 4).await?;
        let shards = manager.shards(Some(NAMESPACE)).await?.shards;
        if shards.iter().all(|shard| shard.primary == near) {
            return Ok(());
        }
        if Instant::now() >= until {
            bail!("the primaries do not follow their writers");
        }
        sleep(Duration::from_millis(100)).await;
    }
}
