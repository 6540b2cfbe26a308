//! `understudy bench memory`: measures the nodes' resident memory before and after loading many objects.

use super::args::MemoryArgs;
use super::keys::load_objects;
use super::{print_json, start};
use crate::local_cluster::ready::wait_healthy;
use crate::measure::procfs;
use crate::terminal::report;
use serde::Serialize;
use std::time::{Duration, Instant};

const NAMESPACE: &str = "bench";
/// The time for the secondaries to catch up, and for write buffers and caches to reach their steady size.
const SETTLE: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize)]
struct Memory {
    objects: u64,
    value_size: u32,
    load_seconds: f64,
    objects_per_second: f64,
    /// The resident memory of each node before the load.
    nodes_empty_bytes: Vec<u64>,
    nodes_loaded_bytes: Vec<u64>,
    /// The largest loaded node minus the smallest empty node, divided by the objects. Every node has a replica of every object.
    bytes_per_object: f64,
}

pub async fn run(args: &MemoryArgs) -> anyhow::Result<()> {
    let (local, client) = start(&args.cluster, NAMESPACE).await?;
    let empty = resident(&local.node_pids())?;
    let started = Instant::now();
    load_objects(
        &client.namespace(NAMESPACE),
        args.objects,
        args.value_size,
        1,
    )
    .await?;
    let load_seconds = started.elapsed().as_secs_f64();
    tokio::time::sleep(SETTLE).await;
    wait_healthy(&client, 3, Duration::from_secs(60)).await?;
    let loaded = resident(&local.node_pids())?;
    drop(local);
    let largest = loaded.iter().copied().max().unwrap_or(0);
    let smallest = empty.iter().copied().min().unwrap_or(0);
    let memory = Memory {
        objects: args.objects,
        value_size: args.value_size,
        load_seconds,
        objects_per_second: args.objects as f64 / load_seconds,
        bytes_per_object: largest.saturating_sub(smallest) as f64 / args.objects.max(1) as f64,
        nodes_empty_bytes: empty,
        nodes_loaded_bytes: loaded,
    };
    if args.cluster.is_json() {
        return print_json(&memory);
    }
    report!(
        "{} objects of {} B loaded in {:.1} s ({:.0}/s)",
        memory.objects,
        memory.value_size,
        memory.load_seconds,
        memory.objects_per_second
    )?;
    report!("nodes empty    {}", mebibytes(&memory.nodes_empty_bytes))?;
    report!("nodes loaded   {}", mebibytes(&memory.nodes_loaded_bytes))?;
    report!("per object     {:.0} B", memory.bytes_per_object)?;
    Ok(())
}

fn resident(pids: &[u32]) -> anyhow::Result<Vec<u64>> {
    pids.iter().map(|pid| procfs::rss(*pid)).collect()
}

fn mebibytes(bytes: &[u64]) -> String {
    let each = bytes.iter().map(|bytes| format!("{} MiB", bytes >> 20));
    each.collect::<Vec<_>>().join(", ")
}
