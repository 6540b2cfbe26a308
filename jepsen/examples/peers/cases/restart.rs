//! Measures a node's restart after SIGKILL, from the start of its process until `/readyz` succeeds.
//!
//! 64 clients overwrite the loaded objects at full speed, before the kill and during the restart. The node with the most primaries is
//! killed and restarted at once.

use crate::figures::{ELAPSED, Measured};
use crate::load::{Dataset, Timing, Window, workers};
use crate::servers::START_TIMEOUT;
use crate::understudy::{NAMESPACE, TIMEOUT, Understudy};
use anyhow::{Context, bail, ensure};
use std::sync::Arc;
use std::time::Instant;
use tokio::task::JoinSet;
use tokio::time::sleep;
use understudy_devcluster::measure::metrics::{get, scrape};

pub async fn measure(
    understudy: &Understudy,
    data: &Arc<Dataset>,
    timing: Timing,
) -> anyhow::Result<Measured> {
    let callers = understudy.writers(NAMESPACE).await?;
    // The window is longer than needed. The load stops when it is dropped.
    let window = Window::open(Timing {
        measured: timing.measured + TIMEOUT,
        ..timing
    });
    let mut load = JoinSet::from_iter(workers(callers, data, window));
    tokio::select! {
        found = kill_and_start(understudy, timing) => found,
        Some(ended) = load.join_next() => {
            ended?.context("the load")?;
            bail!("the load ended before the node was ready")
        }
    }
}

async fn kill_and_start(understudy: &Understudy, timing: Timing) -> anyhow::Result<Measured> {
    let nodes = understudy.cluster().nodes().await?.nodes;
    let busiest = nodes.into_iter().max_by_key(|node| node.primaries);
    let name = busiest.context("the managers know no node")?.name;
    let port = understudy.admin_port(&name)?;
    sleep(timing.warm_up).await;
    let (from, before) = (Instant::now(), records(port).await?);
    sleep(timing.measured).await;
    let per_second = (records(port).await? - before) / from.elapsed().as_secs_f64();
    ensure!(per_second > 0.0, "the load does not reach {name}");

    understudy.kill(&name)?;
    let started = Instant::now();
    understudy.restart(&name)?;
    understudy
        .wait_until(START_TIMEOUT, || get(port, "/readyz"))
        .await?;
    let took_ms = started.elapsed().as_secs_f64() * 1e3;
    Ok(vec![(ELAPSED, took_ms), ("records/s before", per_second)])
}

async fn records(port: u16) -> anyhow::Result<f64> {
    Ok(scrape(&[port], ["understudy_store_records_total"]).await?[0])
}
