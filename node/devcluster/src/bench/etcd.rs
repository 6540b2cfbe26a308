//! `understudy bench etcd`: puts or gets through the etcd v3 API of a running cluster, in a closed loop.
//!
//! Each client has its own connection to the leader and one request in flight. The first error ends the load.

use super::args::{EtcdArgs, Workload};
use super::keys::{Keys, key};
use super::measured::Measured;
use crate::measure::load::{Latencies, Window, drive, random_value};
use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::maintenance_client::MaintenanceClient;
use understudy_etcd::messages::etcdserverpb::{PutRequest, RangeRequest, StatusRequest};

/// The timeout of connecting and of a request, which also bounds the wait for the last requests of a load.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The number of puts in flight while the keys for gets are written.
const FILL_CONCURRENCY: usize = 128;

pub async fn run(args: &EtcdArgs) -> anyhow::Result<()> {
    let workload = args.workload();
    let leader = find_leader(&args.endpoints).await?;
    if args.gets {
        fill(connect(leader).await?, &workload).await?;
    }
    let connecting = (0..workload.clients).map(|_| connect(leader));
    let channels = futures::future::try_join_all(connecting).await?;
    let window = workload.window().1;
    let mut workers = JoinSet::new();
    for (seed, channel) in (workload.seed..).zip(channels) {
        workers.spawn(call_repeatedly(
            channel,
            workload.clone(),
            args.gets,
            seed,
            window,
        ));
    }
    let (latencies, _) = drive(workers, window, || async { Ok(()) }).await?;
    let name = if args.gets { "etcd get" } else { "etcd put" };
    Measured::new(name, &workload, &Latencies::merge(&latencies)).print(args.output.is_json())
}

/// Returns the leader's endpoint. Any other member would forward each request to the leader.
async fn find_leader(endpoints: &[String]) -> anyhow::Result<&str> {
    for endpoint in endpoints {
        let mut member = MaintenanceClient::new(connect(endpoint).await?);
        let status = member.status(StatusRequest {}).await;
        let status =
            status.with_context(|| format!("cannot read the etcd status of {endpoint}"))?;
        let status = status.into_inner();
        if status.header.map(|header| header.member_id) == Some(status.leader) {
            return Ok(endpoint);
        }
    }
    bail!("none of the endpoints is the leader; list all nodes in --endpoints")
}

async fn connect(url: &str) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(url.to_string());
    let endpoint = endpoint.with_context(|| format!("{url} is not a URL"))?;
    let endpoint = endpoint.connect_timeout(TIMEOUT).timeout(TIMEOUT);
    let connected = endpoint.tcp_nodelay(true).connect().await;
    connected.with_context(|| format!("cannot connect to {url}"))
}

async fn fill(channel: Channel, workload: &Workload) -> anyhow::Result<()> {
    let mut rng = ChaCha8Rng::seed_from_u64(workload.seed);
    let value = random_value(&mut rng, workload.value_size);
    let puts = stream::iter(0..workload.keys).map(move |rank| {
        let (mut stub, value) = (KvClient::new(channel.clone()), value.clone());
        async move { put(&mut stub, key(rank), value).await }
    });
    puts.buffer_unordered(FILL_CONCURRENCY).try_collect().await
}

async fn call_repeatedly(
    channel: Channel,
    workload: Workload,
    gets: bool,
    seed: u64,
    window: Window,
) -> anyhow::Result<Latencies> {
    let (mut stub, keys) = (KvClient::new(channel), Keys::new(&workload));
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let value = random_value(&mut rng, workload.value_size);
    let mut latencies = Latencies::default();
    while let Some(started) = window.next_start(None).await {
        let key = keys.draw(&mut rng);
        match gets {
            true => get(&mut stub, key).await?,
            false => put(&mut stub, key, value.clone()).await?,
        }
        latencies.on_response(started, window);
    }
    Ok(latencies)
}

async fn put(stub: &mut KvClient<Channel>, key: Bytes, value: Bytes) -> anyhow::Result<()> {
    let request = PutRequest {
        key,
        value,
        ..PutRequest::default()
    };
    stub.put(request).await.context("an etcd put failed")?;
    Ok(())
}

async fn get(stub: &mut KvClient<Channel>, key: Bytes) -> anyhow::Result<()> {
    let request = RangeRequest {
        key,
        ..RangeRequest::default()
    };
    let response = stub.range(request).await.context("an etcd get failed")?;
    ensure!(
        response.get_ref().kvs.len() == 1,
        "an etcd get did not find its key"
    );
    Ok(())
}
