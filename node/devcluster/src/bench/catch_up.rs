//! `understudy bench catch-up`: stops a node, updates few objects many times, and restarts the node.
//!
//! The result is the time until the node has caught up, and the bytes sent to it compared with the size of the records that it missed.

use super::args::CatchUpArgs;
use super::keys::{key, load_objects};
use super::{print_json, session_read, start};
use crate::local_cluster::TemporaryCluster;
use crate::local_cluster::ready::wait_healthy;
use crate::measure::{load::random_value, metrics::scrape};
use crate::terminal::report;
use anyhow::Context;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use understudy_client::{Client, Namespace};
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::v1::ReadRequest;
use understudy_proto::v1::objects_client::ObjectsClient;

const NAMESPACE: &str = "bench";
/// The node that is stopped and has to catch up.
const STOPPED: &str = "node-3";
const NODES: u32 = 3;
const TIMEOUT: Duration = Duration::from_secs(600);
const DEADLINE: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize)]
struct CaughtUp {
    updates: u64,
    objects: u64,
    value_size: u32,
    updates_per_second: f64,
    /// The size of the missed records, as sent to the replica that stayed up.
    record_bytes: u64,
    /// Bytes sent to bring the node up to date. This and the next two fields split them by method.
    sent_as_deltas: u64,
    sent_as_records: u64,
    sent_as_full_copies: u64,
    /// `record_bytes` divided by all bytes sent for the catch-up.
    times_fewer: f64,
    /// The time from the start of the process until the node serves the last update of every shard.
    seconds: f64,
}

/// Bytes sent for replication, summed over the nodes that stayed up.
#[derive(Clone, Copy, Default)]
struct SentBytes {
    records: u64,
    deltas: u64,
    full_copies: u64,
}

pub async fn run(args: &CatchUpArgs) -> anyhow::Result<()> {
    let (mut local, client) = start(&args.cluster, NAMESPACE).await?;
    let namespace = client.namespace(NAMESPACE);
    load_objects(&namespace, args.objects, args.value_size, 1).await?;
    wait_healthy(&client, NODES, TIMEOUT).await?;

    let endpoint = local.named(STOPPED)?.endpoint();
    local.stop_one(STOPPED).await?;
    let before = sent_bytes(&local).await?;
    let started = Instant::now();
    update(args, &local).await?;
    let updating = started.elapsed();
    let last = last_of_each_shard(args, &namespace).await?;
    // Let the secondary that stayed up receive all records, so that their size is counted in full.
    wait_idle(&local).await?;
    let at_restart = sent_bytes(&local).await?;

    let started = Instant::now();
    local.restart(STOPPED)?;
    for request in last {
        wait_readable(&endpoint, request).await?;
    }
    let seconds = started.elapsed().as_secs_f64();
    wait_healthy(&client, NODES, TIMEOUT).await?;
    let after = sent_bytes(&local).await?;
    drop(local);
    let record_bytes = at_restart.records - before.records;
    let (as_records, as_deltas, as_full_copies) = (
        after.records - at_restart.records,
        after.deltas - at_restart.deltas,
        after.full_copies - at_restart.full_copies,
    );
    let total = (as_records + as_deltas + as_full_copies).max(1);
    let caught_up = CaughtUp {
        updates: args.updates,
        objects: args.objects,
        value_size: args.value_size,
        updates_per_second: args.updates as f64 / updating.as_secs_f64(),
        record_bytes,
        sent_as_deltas: as_deltas,
        sent_as_records: as_records,
        sent_as_full_copies: as_full_copies,
        times_fewer: record_bytes as f64 / total as f64,
        seconds,
    };
    print(args, &caught_up)
}

/// Performs the updates, spread over all clients and their in-flight requests.
async fn update(args: &CatchUpArgs, local: &TemporaryCluster) -> anyhow::Result<()> {
    let next = Arc::new(AtomicU64::new(0));
    let (updates, objects, size) = (args.updates, args.objects.max(1), args.value_size);
    let mut workers = JoinSet::new();
    for number in 0..args.clients {
        let endpoints = local.endpoints();
        let client = Client::connect(endpoints).await?;
        for lane in 0..args.in_flight {
            let (namespace, next) = (client.namespace(NAMESPACE), next.clone());
            let seed = u64::from(number) << 32 | u64::from(lane);
            workers.spawn(async move {
                let value = random_value(&mut ChaCha8Rng::seed_from_u64(seed), size);
                loop {
                    let index = next.fetch_add(1, Relaxed);
                    if index >= updates {
                        return Ok(());
                    }
                    let write = namespace.put(key(index % objects), value.clone());
                    write.deadline(DEADLINE).await?;
                }
            });
        }
    }
    while let Some(joined) = workers.join_next().await {
        joined?.map_err(|error: understudy_client::Error| error)?;
    }
    Ok(())
}

/// Writes one more update to each shard that has a key, and returns for each a read that waits for that update.
async fn last_of_each_shard(
    args: &CatchUpArgs,
    namespace: &Namespace,
) -> anyhow::Result<Vec<ReadRequest>> {
    let shards = namespace.route().await?.shard_count();
    let keys = (0..args.objects).map(key);
    let key_by_shard: BTreeMap<u32, bytes::Bytes> =
        keys.map(|key| (shard_index(&key, shards), key)).collect();
    let mut last = Vec::new();
    for key in key_by_shard.into_values() {
        let write = namespace.put(key.clone(), "last").deadline(DEADLINE);
        last.push(session_read(NAMESPACE, key, &write.await?, 1_000));
    }
    Ok(last)
}

/// Waits until the nodes have sent no records for a second.
async fn wait_idle(local: &TemporaryCluster) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut previous = u64::MAX;
    loop {
        let now = sent_bytes(local).await?.records;
        if now == previous {
            return Ok(());
        }
        anyhow::ensure!(
            started.elapsed() < TIMEOUT,
            "timed out waiting for replication to become idle"
        );
        previous = now;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Retries the read at the given node until its replica has caught up.
async fn wait_readable(endpoint: &str, request: ReadRequest) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let attempt = async {
            let mut objects = ObjectsClient::connect(endpoint.to_string()).await?;
            objects.read(request.clone()).await?;
            anyhow::Ok(())
        };
        match attempt.await {
            Ok(()) => return Ok(()),
            Err(error) if started.elapsed() > TIMEOUT => {
                return Err(error).context("the restarted node did not catch up in time");
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

async fn sent_bytes(local: &TemporaryCluster) -> anyhow::Result<SentBytes> {
    let nodes = local.node_members().filter(|node| node.name != STOPPED);
    let ports: Vec<u16> = nodes.map(|node| node.ports.admin).collect();
    let names = [
        "understudy_sent_record_bytes_total",
        "understudy_sent_delta_bytes_total",
        "understudy_sent_full_copy_bytes_total",
    ];
    let [records, deltas, full_copies] = scrape(&ports, names).await?.map(|bytes| bytes as u64);
    Ok(SentBytes {
        records,
        deltas,
        full_copies,
    })
}

fn print(args: &CatchUpArgs, caught_up: &CaughtUp) -> anyhow::Result<()> {
    if args.cluster.is_json() {
        return print_json(caught_up);
    }
    report!(
        "{} updates of {} objects of {} B missed, at {:.0}/s",
        caught_up.updates,
        caught_up.objects,
        caught_up.value_size,
        caught_up.updates_per_second
    )?;
    report!("their records  {:>14} B", caught_up.record_bytes)?;
    report!("sent as deltas {:>14} B", caught_up.sent_as_deltas)?;
    report!("   as records  {:>14} B", caught_up.sent_as_records)?;
    report!("   as copies   {:>14} B", caught_up.sent_as_full_copies)?;
    report!(
        "{:.1} times fewer bytes; caught up after {:.2} s, the start of the process included",
        caught_up.times_fewer,
        caught_up.seconds
    )?;
    Ok(())
}
