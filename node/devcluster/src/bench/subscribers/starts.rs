//! Measures subscriber start-up: 1,000 subscribers at once at one relay, a restart after few of many objects changed, and a start from the
//! cache without a server.

use super::fleet::{Fleet, begin, connect};
use super::relays::Relay;
use super::{Figure, NAMESPACE, Setup, TIMEOUT, VALUE_BYTES, figure, mebibytes, numbered};
use crate::local_cluster::bulk_load;
use crate::measure::procfs;
use anyhow::Context;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_client::object::pair;
use understudy_client::{Subscriber, Subscription};
use understudy_proto::limits::SUBSCRIBER_RECORDS_MAX;
use understudy_proto::v1::subscribe_request::Has;
use understudy_proto::v1::subscribe_response::Kind as ResponseKind;

const AT_ONCE: u32 = 1_000;
const LARGE: &str = "large/";
/// The large objects add up to 1 MiB.
const LARGE_OBJECTS: u64 = 16;
const LARGE_BYTES: usize = 64 * 1_024;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const MANY: &str = "many/";
const MANY_OBJECTS: u64 = 10_000;
const CHANGED: u64 = 10;
const IN_FLIGHT: usize = 128;
const GETS: u64 = 1_000_000;

/// Measures many subscribers that start simultaneously, as after a mass reboot.
pub async fn at_once(setup: &Setup<'_>) -> anyhow::Result<Vec<Figure>> {
    let large = (0..LARGE_OBJECTS).map(|index| (key(LARGE, index), numbered(0, LARGE_BYTES)));
    bulk_load::load(&setup.namespace, large).await?;
    // The fan-out part uses the lower relay numbers.
    let relay = Relay::start(setup, setup.args.relays as usize).await?;
    let pid = relay.pid()?;
    let before = procfs::rss(pid)?;
    let mut peak = before;
    let sampling = async {
        loop {
            peak = peak.max(procfs::rss(pid)?);
            sleep(POLL_INTERVAL).await;
        }
    };
    let servers = [relay.endpoint()];
    let took = tokio::select! {
        fleet = Fleet::start(&servers, AT_ONCE, LARGE) => fleet?.1,
        error = sampling => return error,
    };
    let label = "1,000 start at one relay at once, 1 MiB each";
    Ok(vec![
        figure(label, took.as_secs_f64(), "s", 10.0),
        figure(
            "memory of that relay, more by at most",
            mebibytes(peak - before),
            "MiB",
            64.0,
        ),
    ])
}

/// Measures the bytes sent to a returning subscriber when the log no longer covers the changes that it missed.
pub async fn after_changes(setup: &Setup<'_>) -> anyhow::Result<Vec<Figure>> {
    load_many(setup).await?;
    let (full, state) = current_state(setup, None).await?;
    // Write more records than a subscriber is served from the log. Each request makes one record.
    let others = (0..SUBSCRIBER_RECORDS_MAX + 1).map(|_| (key("other/", 0), numbered(0, 8)));
    let changed = (0..CHANGED).map(|index| (key(MANY, index * 997), numbered(1, VALUE_BYTES)));
    let writes = others.chain(changed).map(|(key, value)| {
        let write = setup.namespace.put(key, value).deadline(TIMEOUT);
        Ok::<_, understudy_client::Error>(write.send())
    });
    let writes = stream::iter(writes).try_buffer_unordered(IN_FLIGHT);
    writes.try_for_each(|_| async { Ok(()) }).await?;
    let (delta, _) = current_state(setup, Some(state)).await?;
    let what =
        "10 of 10,000 objects changed, log trimmed: bytes, of those of a start without cache";
    let percent = delta as f64 * 100.0 / full as f64;
    Ok(vec![figure(what, percent, "%", 5.0)])
}

/// Stops the cluster, and measures a start from the cache. This part has to run last.
pub async fn without_servers(setup: Setup<'_>) -> anyhow::Result<Vec<Figure>> {
    load_many(&setup).await?;
    let (dir, servers) = (tempfile::tempdir()?, setup.local.endpoints());
    let subscription = || {
        Subscription::to(NAMESPACE, &servers)
            .scope([MANY])
            .cache(dir.path())
    };
    drop(subscription().fresh().start().await?);
    setup.local.stop().await;
    let started = Instant::now();
    let subscriber = subscription().start().await?;
    let took = started.elapsed();
    let each_us = get_all(&subscriber)?;
    let what = "10,000 objects from the cache, no server";
    Ok(vec![
        figure(what, took.as_secs_f64() * 1e3, "ms", 200.0),
        figure("get of one of them", each_us, "us", 1.0),
    ])
}

/// Returns the mean duration of a get from the subscriber's cache, in microseconds.
fn get_all(subscriber: &Subscriber) -> anyhow::Result<f64> {
    let names: Vec<String> = (0..MANY_OBJECTS)
        .map(|index| format!("{index:08}"))
        .collect();
    let started = Instant::now();
    for index in 0..GETS {
        let name = &names[(index * 7_919 % MANY_OBJECTS) as usize];
        let value = subscriber.get(name)?;
        std::hint::black_box(value.context("an object is missing")?);
    }
    Ok(started.elapsed().as_secs_f64() * 1e6 / GETS as f64)
}

fn key(prefix: &str, index: u64) -> bytes::Bytes {
    format!("{prefix}{index:08}").into()
}

async fn load_many(setup: &Setup<'_>) -> anyhow::Result<()> {
    let many = (0..MANY_OBJECTS).map(|index| (key(MANY, index), numbered(0, VALUE_BYTES)));
    bulk_load::load(&setup.namespace, many).await?;
    Ok(())
}

/// Returns the bytes needed to bring a subscriber up to date with all writes so far, and its resulting state. It retries because a replica
/// without subscribers may lag briefly.
async fn current_state(setup: &Setup<'_>, state: Option<Has>) -> anyhow::Result<(usize, Has)> {
    let last = setup.namespace.put("other/last", "").await?.pair;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let (bytes, reached) = first_state(setup, state.clone()).await?;
        if pair(reached.at) >= last {
            return Ok((bytes, reached));
        }
        anyhow::ensure!(Instant::now() < deadline, "a copy did not catch up in time");
        sleep(POLL_INTERVAL).await;
    }
}

/// Subscribes once, starting from `state`. Returns the bytes received until the first complete state, and that state.
async fn first_state(setup: &Setup<'_>, state: Option<Has>) -> anyhow::Result<(usize, Has)> {
    let node = setup.local.node_members().next();
    let node = node.context("there is no node")?.endpoint();
    let mut stub = connect(&node).await?;
    let begin = begin(MANY, state);
    let scope = vec![bytes::Bytes::from_static(MANY.as_bytes())];
    // The subscriber sends nothing else, and disconnects once it has its state.
    let requests = stream::iter([begin]).chain(stream::pending());
    let mut responses = stub.subscribe(requests).await?.into_inner();
    let (mut bytes, mut state) = (0, Has::default());
    while let Some(message) = responses.message().await? {
        bytes += message.encoded_len();
        match message.kind {
            Some(ResponseKind::Begun(begun)) => {
                state.cluster_id = begun.cluster_id;
                state.namespace_id = begun.namespace_id;
            }
            Some(ResponseKind::Update(update)) if !update.more => {
                (state.at, state.scope) = (update.through, scope);
                return Ok((bytes, state));
            }
            _ => {}
        }
    }
    anyhow::bail!("the node closed the stream before it sent a complete state")
}
