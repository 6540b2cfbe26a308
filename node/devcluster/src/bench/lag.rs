//! `understudy bench lag`: measures replication lag.
//!
//! As soon as the primary acknowledges a probe write, each secondary gets a session read for that write. A secondary responds once its
//! replica has the write.

use super::args::LagArgs;
use super::measured::Latency;
use super::{load, print_json, session_read, start};
use crate::measure::load::{Latencies, Window, random_value};
use crate::terminal::report;
use anyhow::Context;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use understudy_client::Client;
use understudy_proto::v1::objects_client::ObjectsClient;

/// The interval between probe writes.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const READ_DEADLINE_MS: u32 = 10_000;
/// The duration of the load that measures peak throughput.
const PEAK_SECONDS: f64 = 5.0;

type Objects = ObjectsClient<tonic::transport::Channel>;

#[derive(Debug, Serialize)]
struct Lag {
    /// Closed-loop throughput with the same clients, or `None` if `--rate` was given.
    peak_per_second: Option<f64>,
    /// The target rate of the background writes. `per_second` is the rate achieved.
    rate: f64,
    per_second: f64,
    /// The time from the acknowledgement to a secondary's response, including the read's round trip.
    lag: Latency,
    /// The round trip alone: the same read, repeated when the replica already has the write.
    way: Latency,
}

pub async fn run(args: &LagArgs) -> anyhow::Result<()> {
    let mut workload = args.workload.clone();
    let (local, client) = start(&args.cluster, &workload.namespace).await?;
    let endpoints = local.endpoints();
    let mut peak_per_second = None;
    if workload.rate.is_none() {
        let mut peak = workload.clone();
        peak.duration = PEAK_SECONDS;
        let measured = load::run(&endpoints, &[], &peak).await?;
        peak_per_second = Some(measured.per_second);
        workload.rate = Some(measured.per_second / 2.0);
    }
    let probes = probe(&client, args, Window::open(workload.timing()));
    let (measured, probes) = tokio::join!(load::run(&endpoints, &[], &workload), probes);
    let (measured, (lag, round_trip)) = (measured?, probes?);
    drop(local);
    let lag = Lag {
        peak_per_second,
        rate: workload.rate.unwrap_or_default(),
        per_second: measured.per_second,
        lag: Latency::of(&lag),
        way: Latency::of(&round_trip),
    };
    if args.cluster.is_json() {
        return print_json(&lag);
    }
    if let Some(peak) = lag.peak_per_second {
        report!("peak {peak:.0} writes/s; half of it goes on meanwhile")?;
    }
    report!(
        "{:.0} writes/s of {:.0} that were due",
        lag.per_second,
        lag.rate
    )?;
    for (what, latency) in [
        ("from the acknowledgement to a secondary's answer", &lag.lag),
        ("of it the question and the answer", &lag.way),
    ] {
        report!(
            "{what:<50} p50 {:.2} ms, p99 {:.2} ms, p99.9 {:.2} ms, most {:.2} ms",
            latency.p50_us as f64 / 1e3,
            latency.p99_us as f64 / 1e3,
            latency.p999_us as f64 / 1e3,
            latency.max_us as f64 / 1e3
        )?;
    }
    Ok(())
}

/// Writes a probe at regular intervals and reads it at every secondary. Returns the lags and the round-trip times.
async fn probe(
    client: &Client,
    args: &LagArgs,
    window: Window,
) -> anyhow::Result<(Latencies, Latencies)> {
    let name = &args.workload.namespace;
    let namespace = client.namespace(name);
    let shards = client.cluster().shards(Some(name)).await?.shards;
    let mut nodes: BTreeMap<u64, Objects> = BTreeMap::new();
    for node in client.cluster().nodes().await?.nodes {
        let endpoint = format!("http://{}", node.inside_address);
        nodes.insert(node.node, ObjectsClient::connect(endpoint).await?);
    }
    let value = random_value(&mut ChaCha8Rng::seed_from_u64(3), args.workload.value_size);
    let (mut lag, mut round_trip) = (Latencies::default(), Latencies::default());
    let (mut next, end) = (Instant::from(window.from), Instant::from(window.to));
    tokio::time::sleep_until(next).await;
    for rank in 0u64.. {
        if Instant::now() >= end {
            break;
        }
        let key = format!("look-{}", rank % 997);
        let written = namespace.put(key.clone(), value.clone()).await?;
        let acknowledged = Instant::now();
        let shard =
            understudy_proto::shard_of_key::shard_index(key.as_bytes(), shards.len() as u32);
        let shard = shards.iter().find(|s| s.index == shard);
        let secondaries = shard.context("a shard is missing")?.secondaries.iter();
        let reads = secondaries
            .filter_map(|node| nodes.get(node))
            .map(|objects| {
                let request = session_read(name, key.clone().into(), &written, READ_DEADLINE_MS);
                async {
                    objects.clone().read(request.clone()).await?;
                    let took = acknowledged.elapsed();
                    let resent_at = Instant::now();
                    objects.clone().read(request).await?;
                    anyhow::Ok((took, resent_at.elapsed()))
                }
            });
        for (took, trip) in futures::future::try_join_all(reads).await? {
            lag.record(took);
            round_trip.record(trip);
        }
        next = Instant::now().max(next + PROBE_INTERVAL);
        tokio::time::sleep_until(next).await;
    }
    Ok((lag, round_trip))
}
