//! The delay of watches: from when a put is sent until a watch tells of it. Each value begins with that time.

use crate::etcd_clients::{EtcdCaller, What};
use crate::etcd_loads::{Asked, PER_STREAM};
use crate::load::{Caller, Data, Measured, Seen, Window, Work, beside, key, works};
use crate::stage::VALUE_BYTES;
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

/// From which the times in values count.
static ZERO: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Puts values that tell when they were sent.
struct Stamping(EtcdCaller);

impl Caller for Stamping {
    async fn call(&mut self, key: &Bytes, value: &Bytes) -> anyhow::Result<()> {
        let now = (ZERO.elapsed().as_nanos() as u64).to_be_bytes();
        let value = [&now[..], &value[now.len()..]].concat().into();
        self.0.call(key, &value).await
    }
}

/// One watch of all keys at each member, while clients put as fast as they can.
pub async fn under_load(asked: &Asked<'_>) -> anyhow::Result<Measured> {
    let all = || vec![("key-".into(), "key.".into())];
    let streams = (0..asked.members.ports.len()).map(|number| open(asked, number, all()));
    let streams = try_join_all(streams).await?;
    let writers = asked.members.callers(CLIENTS, What::Put).await?;
    let writers = writers.into_iter().map(Stamping).collect();
    measure(asked, streams, writers, Data::new(VALUE_BYTES)).await
}

/// Many watches of one key each, and each put is for one of them.
pub async fn many(asked: &Asked<'_>) -> anyhow::Result<Measured> {
    let keys: Vec<Bytes> = (0..asked.many).map(key).collect();
    let streams = keys.chunks(PER_STREAM).enumerate().map(|(number, keys)| {
        let single = keys.iter().map(|key| (key.clone(), Bytes::new()));
        open(asked, number, single.collect())
    });
    let streams = try_join_all(streams).await?;
    let writers = asked.slow_writers(Stamping).await?;
    measure(asked, streams, writers, Data::of(keys, VALUE_BYTES)).await
}

async fn measure<C: Caller>(
    asked: &Asked<'_>,
    streams: Vec<Streaming<WatchResponse>>,
    writers: Vec<C>,
    data: Arc<Data>,
) -> anyhow::Result<Measured> {
    let window = Window::open(asked.span);
    let mut all = beside(works(writers, &data, window));
    let listen = |answers| -> Work { Box::pin(listen(answers, window)) };
    all.extend(streams.into_iter().map(listen));
    asked.through(all, window).await
}

/// A stream with a watch for each key and end of a range, when all are made.
async fn open(
    asked: &Asked<'_>,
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
    let mut client = WatchClient::new(asked.members.connect(number).await?);
    let requests = stream::iter(requests).chain(stream::pending());
    let mut answers = client.watch(requests).await?.into_inner();
    for _ in 0..count {
        let answer = answers.message().await?.context("a stream ended")?;
        ensure!(
            answer.created && !answer.canceled,
            "a watch is answered with {answer:?}"
        );
    }
    Ok(answers)
}

async fn listen(mut answers: Streaming<WatchResponse>, window: Window) -> anyhow::Result<Seen> {
    let mut seen = Seen::new();
    while let Ok(answer) = timeout_at(window.to.into(), answers.message()).await {
        let answer = answer?.context("a stream ended")?;
        ensure!(!answer.canceled, "a watch ended: {}", answer.cancel_reason);
        for changed in answer.events.into_iter().filter_map(|event| event.kv) {
            let sent = changed
                .value
                .first_chunk()
                .context("a value without a time")?;
            seen.note(
                *ZERO + Duration::from_nanos(u64::from_be_bytes(*sent)),
                window,
            );
        }
    }
    Ok(seen)
}
