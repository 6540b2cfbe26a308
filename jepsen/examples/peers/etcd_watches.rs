//! Measures watch latency: the time from sending a put until a watch reports it. Each value starts with its send time.

use crate::etcd_clients::{EtcdCaller, Op};
use crate::etcd_loads::{PER_STREAM, Target};
use crate::figures::Measured;
use crate::load::{
    Caller, Dataset, Latencies, VALUE_BYTES, Window, Worker, background, key, workers,
};
use crate::subjects::CLIENTS;
use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, stream};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::time::timeout_at;
use tonic::Streaming;
use understudy_etcd::messages::etcdserverpb::watch_client::WatchClient;
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd::messages::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};

/// The origin of the timestamps in values.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// A caller that writes the send time into each value.
struct Stamping(EtcdCaller);

impl Caller for Stamping {
    async fn call(&mut self, key: &Bytes, value: &Bytes) -> anyhow::Result<()> {
        let now = (ORIGIN.elapsed().as_nanos() as u64).to_be_bytes();
        let value = [&now[..], &value[now.len()..]].concat().into();
        self.0.call(key, &value).await
    }
}

/// Measures one watch of all keys at each member, while clients put at full speed.
pub async fn under_load(target: &Target) -> anyhow::Result<Measured> {
    let all = || vec![("key-".into(), "key.".into())];
    let streams = (0..target.members.ports.len()).map(|number| open(target, number, all()));
    let streams = try_join_all(streams).await?;
    let writers = target.members.callers(CLIENTS, Op::Put).await?;
    let writers = writers.into_iter().map(Stamping).collect();
    measure(target, streams, writers, Dataset::new(VALUE_BYTES)).await
}

/// Measures many watches of one key each. Every put triggers one of them.
pub async fn many(target: &Target) -> anyhow::Result<Measured> {
    let keys: Vec<Bytes> = (0..target.many).map(key).collect();
    let streams = keys.chunks(PER_STREAM).enumerate().map(|(number, keys)| {
        let single = keys.iter().map(|key| (key.clone(), Bytes::new()));
        open(target, number, single.collect())
    });
    let streams = try_join_all(streams).await?;
    let writers = target.paced_writers(Stamping).await?;
    measure(target, streams, writers, Dataset::of(keys, VALUE_BYTES)).await
}

async fn measure<C: Caller>(
    target: &Target,
    streams: Vec<Streaming<WatchResponse>>,
    writers: Vec<C>,
    data: Arc<Dataset>,
) -> anyhow::Result<Measured> {
    let window = Window::open(target.timing);
    let mut all = background(workers(writers, &data, window));
    let listen = |responses| -> Worker { Box::pin(listen(responses, window)) };
    all.extend(streams.into_iter().map(listen));
    target.run_workers(all, window).await
}

/// Opens a stream with one watch per `(key, range_end)`, and waits until all watches are created.
async fn open(
    target: &Target,
    number: usize,
    ranges: Vec<(Bytes, Bytes)>,
) -> anyhow::Result<Streaming<WatchResponse>> {
    let count = ranges.len();
    let requests = ranges.into_iter().map(|(key, range_end)| WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key,
            range_end,
            ..WatchCreateRequest::default()
        })),
    });
    let mut client = WatchClient::new(target.members.connect(number).await?);
    let requests = stream::iter(requests).chain(stream::pending());
    let mut responses = client.watch(requests).await?.into_inner();
    for _ in 0..count {
        let response = responses.message().await?.context("a stream ended")?;
        ensure!(
            response.created && !response.canceled,
            "a watch was not created: {response:?}"
        );
    }
    Ok(responses)
}

async fn listen(
    mut responses: Streaming<WatchResponse>,
    window: Window,
) -> anyhow::Result<Latencies> {
    let mut latencies = Latencies::default();
    while let Ok(response) = timeout_at(window.to.into(), responses.message()).await {
        let response = response?.context("a stream ended")?;
        ensure!(
            !response.canceled,
            "a watch was cancelled: {}",
            response.cancel_reason
        );
        for changed in response.events.into_iter().filter_map(|event| event.kv) {
            let sent = changed
                .value
                .first_chunk()
                .context("a value without a time")?;
            latencies.on_response(
                *ORIGIN + Duration::from_nanos(u64::from_be_bytes(*sent)),
                window,
            );
        }
    }
    Ok(latencies)
}
