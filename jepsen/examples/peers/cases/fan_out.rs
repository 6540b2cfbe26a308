//! Measures the memory of a watch and the CPU time of a scan, which both fan out to every shard.
//!
//! The calls use HTTP, so that a node does the fan-out, and not the client. The figures are sums over the nodes.

use crate::figures::Measured;
use crate::load::Timing;
use crate::understudy::{NAMESPACE, Understudy};
use anyhow::ensure;
use serde_json::Value;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use understudy_devcluster::http::{self, Connections, Response};
use understudy_devcluster::measure::procfs;

const WATCHES: usize = 40;
/// The time for the nodes to finish the work of the previous step.
const SETTLE: Duration = Duration::from_secs(3);

pub async fn measure(understudy: &Understudy, timing: Timing) -> anyhow::Result<Measured> {
    super::load_few_keys(&understudy.namespace().await?).await?;
    let (address, nodes) = (&understudy.addresses()[0], understudy.pids_of("node"));
    let watch = kib_per_watch(address, &nodes).await?;
    let page = cpu_ms_per_page(address, &nodes, timing.measured).await?;
    Ok(vec![("watch: KiB", watch), ("page: CPU ms", page)])
}

async fn kib_per_watch(address: &str, nodes: &[u32]) -> anyhow::Result<f64> {
    let memory = async || -> anyhow::Result<u64> {
        sleep(SETTLE).await;
        nodes.iter().copied().map(procfs::rss_anon).sum()
    };
    let (before, mut watches) = (memory().await?, Vec::new());
    let request = format!("GET /v1/{NAMESPACE}/watch HTTP/1.1");
    for _ in 0..WATCHES {
        let mut watch = http::open(address, &request, "").await?;
        let status = Response::read_head(&mut watch).await?.status;
        ensure!(status == 200, "a watch was refused with status {status}");
        watches.push(watch);
    }
    Ok((memory().await? as f64 - before as f64) / 1_024.0 / WATCHES as f64)
}

/// Returns the CPU time for a page of ten keys, without the time that the nodes use at rest.
async fn cpu_ms_per_page(address: &str, nodes: &[u32], time: Duration) -> anyhow::Result<f64> {
    sleep(SETTLE).await;
    let before = procfs::cpu_time(nodes)?;
    sleep(time).await;
    let (started, rested) = (Instant::now(), procfs::cpu_time(nodes)?);
    let (node, mut page, mut pages) = (Connections::new(address), Value::Null, 0.0);
    while started.elapsed() < time {
        let token = page["page_token"].as_str().unwrap_or_default();
        let request = format!("GET /v1/{NAMESPACE}/objects?limit=10&page_token={token} HTTP/1.1");
        page = serde_json::from_str(&node.send(&request, "").await?)?;
        pages += 1.0;
    }
    let cpu = (procfs::cpu_time(nodes)? - rested).saturating_sub(rested - before);
    Ok(cpu.as_secs_f64() * 1e3 / pages)
}
