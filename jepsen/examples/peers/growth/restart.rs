//! How long a node needs after SIGKILL, from the start of its process until `/readyz` says yes.
//!
//! 64 clients write the loaded objects again as fast as they can, before the kill and during the start. The node with the most
//! primaries is killed, and started again at once.

use super::{Found, NAMESPACE};
use crate::load::{Span, Window, works};
use crate::loaded;
use crate::servers::{START_LIMIT, get, metric, metrics};
use crate::subjects::CLIENTS;
use crate::understudy::{PATIENCE, Understudy, What};
use anyhow::{Context, bail, ensure};
use std::time::Instant;
use tokio::task::JoinSet;
use tokio::time::sleep;

const START_AIM_S: f64 = 3.0;

pub async fn round(
    understudy: &Understudy,
    objects: u64,
    span: Span,
) -> anyhow::Result<Vec<Found>> {
    let callers = understudy.callers(CLIENTS, 1, NAMESPACE, What::Put).await?;
    let data = loaded::data(objects);
    // Longer than is needed: the load ends when it is dropped.
    let window = Window::open(Span {
        measured: span.measured + PATIENCE,
        ..span
    });
    let mut load = JoinSet::from_iter(works(callers, &data, window));
    tokio::select! {
        found = kill_and_start(understudy, span) => found,
        Some(ended) = load.join_next() => {
            ended?.context("the load")?;
            bail!("the load ended before the node was ready")
        }
    }
}

async fn kill_and_start(understudy: &Understudy, span: Span) -> anyhow::Result<Vec<Found>> {
    let nodes = understudy.cluster().nodes().await?.nodes;
    let busiest = nodes.into_iter().max_by_key(|node| node.primaries);
    let name = busiest.context("the managers know no node")?.name;
    let (servers, port) = (understudy.servers(), understudy.admin_port(&name)?);
    sleep(span.warm_up).await;
    let (from, before) = (Instant::now(), records(port).await?);
    sleep(span.measured).await;
    let per_second = (records(port).await? - before) / from.elapsed().as_secs_f64();
    ensure!(per_second > 0.0, "the load does not reach {name}");

    servers.kill(&name).await?;
    let began = Instant::now();
    servers.start_again(&name).await?;
    servers.until(START_LIMIT, || get(port, "/readyz")).await?;
    let took = began.elapsed().as_secs_f64();
    Ok(vec![
        Found::new("until the node is ready", took, "s").aim(START_AIM_S),
        Found::new("records that it took before", per_second, "a second"),
    ])
}

async fn records(port: u16) -> anyhow::Result<f64> {
    metric(&metrics(port).await?, "understudy_store_records_total")
}
