//! The loads that run over the etcd API against both etcd and Understudy: unary calls, a failover, many leases and a long list. The watch
//! loads are in `etcd_watches`, and single requests on a large prefix in `etcd_ranges`.

use crate::etcd_clients::{EtcdCaller, Members, Op, put};
use crate::etcd_ranges::{self, Read};
use crate::etcd_watches;
use crate::figures::{ELAPSED, Measured};
use crate::load::*;
use crate::runner::Runner;
use crate::subjects::CLIENTS;
use crate::usage::Usage;
use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use rustix::process::{Pid, Signal, kill_process};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, sleep_until, timeout};
use tonic::transport::Channel;
use understudy_devcluster::measure::statistics::median;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::lease_client::LeaseClient;
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// The number of leases or watches per stream.
pub const PER_STREAM: usize = 100;
/// The renewal interval that clients use for a 10 s lease. The leases are granted for longer, so that none expires during the setup.
const RENEW_EVERY: Duration = Duration::from_millis(3_333);
const LEASE_SECONDS: i64 = 120;
/// The number of keys in the list, as a multiple of `Target::many`.
const LIST_FACTOR: usize = 10;
/// The page size that Kubernetes uses.
pub const PAGE_KEYS: i64 = 500;
const FILL_BATCH: usize = 100;
/// Together the paced writers send 1,000 puts a second.
const WRITERS: usize = 20;
const WRITE_EVERY: Duration = Duration::from_millis(20);
const PROBE_EVERY: Duration = Duration::from_millis(10);
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Load {
    /// An operation, and the number of clients.
    Calls(Op, usize),
    WatchDelay,
    Failover,
    Leases,
    Watches,
    List,
    Read(Read),
    DeletePrefix,
}

/// A cluster that serves the etcd API, and the parameters of its loads.
pub struct Target {
    pub members: Members,
    /// The process ids of all servers. The members come first, in the order of `members.ports`.
    pub pids: Vec<u32>,
    pub timing: Timing,
    /// The number of leases or watches.
    pub many: usize,
}

impl Target {
    pub fn new(members: Members, pids: Vec<u32>, runner: &Runner) -> Target {
        Target {
            members,
            pids,
            timing: runner.timing(),
            many: runner.many as usize,
        }
    }

    /// Only unary calls report the system's own `usage`. The other loads report what the kernel counts.
    pub async fn measure(
        &self,
        load: Load,
        usage: impl AsyncFn() -> anyhow::Result<Usage>,
    ) -> anyhow::Result<Measured> {
        match load {
            Load::Calls(op, clients) => {
                let data = Dataset::new(VALUE_BYTES);
                if op == Op::Get {
                    fill(self.members.callers(CLIENTS, Op::Put).await?, &data).await?;
                }
                let callers = self.members.callers(clients, op).await?;
                run(callers, &data, self.timing, usage).await
            }
            Load::WatchDelay => etcd_watches::under_load(self).await,
            Load::Failover => self.failover().await,
            Load::Leases => self.leases().await,
            Load::Watches => etcd_watches::many(self).await,
            Load::List => self.list().await,
            Load::Read(read) => etcd_ranges::read(self, read).await,
            Load::DeletePrefix => etcd_ranges::delete(self).await,
        }
    }

    /// Returns the keys of a large prefix, in ascending order.
    pub fn many_keys(&self) -> Vec<Bytes> {
        (0..self.many * LIST_FACTOR).map(key).collect()
    }

    pub async fn run_workers(
        &self,
        workers: Vec<Worker>,
        window: Window,
    ) -> anyhow::Result<Measured> {
        measure(workers, window, async || Usage::read(&self.pids)).await
    }

    /// Returns paced writers, which leave the servers capacity for the measured work.
    pub async fn paced_writers<C>(
        &self,
        wrap: impl Fn(EtcdCaller) -> C,
    ) -> anyhow::Result<Vec<Paced<C>>> {
        let writers = self.members.callers(WRITERS, Op::Put).await?.into_iter();
        let paced = |(number, writer)| {
            let first = WRITE_EVERY * number / WRITERS as u32;
            Paced::new(wrap(writer), first, WRITE_EVERY)
        };
        Ok((0..).zip(writers).map(paced).collect())
    }

    /// Measures the time from the leader's SIGKILL to the first acknowledged put. A put that is forwarded to the dead leader may hang, so
    /// the probes do not wait for each other.
    async fn failover(&self) -> anyhow::Result<Measured> {
        let leader = self.members.leader;
        let probe = || put("probe".into(), "".into());
        let mut others = Vec::new();
        for number in leader + 1..leader + self.members.ports.len() {
            let mut other = KvClient::new(self.members.connect(number).await?);
            other.put(probe()).await?;
            others.push(other);
        }
        // Kill the leader at a random point between two heartbeats.
        sleep(self.timing.warm_up.mul_f64(rand::random_range(0.5..1.0))).await;
        let killed = Instant::now();
        let pid = Pid::from_raw(self.pids[leader].cast_signed());
        kill_process(pid.context("the leader has no process id")?, Signal::KILL)?;
        let (mut probes, mut due) = (JoinSet::new(), interval(PROBE_EVERY));
        let probing = async {
            for mut other in others.into_iter().cycle() {
                tokio::select! {
                    Some(Ok(true)) = probes.join_next() => return,
                    _ = due.tick() => probes.spawn(async move { other.put(probe()).await.is_ok() }),
                };
            }
        };
        let probed = timeout(FAILOVER_TIMEOUT, probing).await;
        probed.context("no put was acknowledged after the leader was killed")?;
        Ok(vec![(ELAPSED, killed.elapsed().as_secs_f64() * 1e3)])
    }

    /// Measures the renewal of many leases, each with one key attached.
    async fn leases(&self) -> anyhow::Result<Measured> {
        let granting = (0..self.many / PER_STREAM).map(|number| async move {
            let channel = self.members.connect(number).await?;
            let ids = grant(&channel, number).await?;
            anyhow::Ok((channel, ids))
        });
        let streams = try_join_all(granting).await?;
        let window = Window::open(self.timing);
        let worker = |(channel, ids)| -> Worker { Box::pin(renew(channel, ids, window)) };
        self.run_workers(streams.into_iter().map(worker).collect(), window)
            .await
    }

    /// Measures the latency of single pages and of complete lists, while writers update the listed keys.
    async fn list(&self) -> anyhow::Result<Measured> {
        let keys = self.many_keys();
        let data = Dataset::of(keys.clone(), VALUE_BYTES);
        let kv = KvClient::new(self.members.connect(self.members.leader).await?);
        put_keys(&kv, &keys, data.value(0)).await?;
        let writers = self.paced_writers(|writer| writer).await?;
        let window = Window::open(self.timing);
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let mut all = background(workers(writers, &data, window));
        all.push(Box::pin(async move {
            let mut latencies = Latencies::default();
            sleep_until(window.from.into()).await;
            while Instant::now() < window.to {
                sender.send(list(kv.clone(), keys.len(), &mut latencies, window).await?)?;
            }
            Ok(latencies)
        }));
        let mut measured = self.run_workers(all, window).await?;
        let took = median(std::iter::from_fn(|| receiver.try_recv().ok()));
        measured.extend(took.map(|ms| (ELAPSED, ms)));
        Ok(measured)
    }
}

/// Grants the leases of one stream, and attaches a key to each.
async fn grant(channel: &Channel, stream: usize) -> anyhow::Result<Vec<i64>> {
    let (mut kv, mut leases) = (
        KvClient::new(channel.clone()),
        LeaseClient::new(channel.clone()),
    );
    let mut ids = Vec::new();
    for rank in stream * PER_STREAM..(stream + 1) * PER_STREAM {
        let request = LeaseGrantRequest {
            ttl: LEASE_SECONDS,
            id: 0,
        };
        let lease = leases.lease_grant(request).await?.into_inner().id;
        let value = Bytes::from_static(&[1; VALUE_BYTES]);
        let with_lease = PutRequest {
            lease,
            ..put(key(rank), value)
        };
        kv.put(with_lease).await?;
        ids.push(lease);
    }
    Ok(ids)
}

async fn renew(channel: Channel, ids: Vec<i64>, window: Window) -> anyhow::Result<Latencies> {
    let every = RENEW_EVERY / ids.len() as u32;
    sleep(every.mul_f64(rand::random())).await;
    let (sender, mut receiver) = mpsc::channel(1);
    // etcd sends the response headers only after the first request.
    sender.send(LeaseKeepAliveRequest { id: ids[0] }).await?;
    let requests = stream::poll_fn(move |context| receiver.poll_recv(context));
    let mut responses = LeaseClient::new(channel).lease_keep_alive(requests).await?;
    let (mut latencies, mut due, mut started) =
        (Latencies::default(), interval(every), Instant::now());
    for &id in ids.iter().cycle().skip(1) {
        let response = responses.get_mut().message().await?;
        ensure!(
            response.is_some_and(|response| response.ttl > 0),
            "a lease has expired"
        );
        latencies.on_response(started, window);
        due.tick().await;
        started = Instant::now();
        if started >= window.to {
            break;
        }
        sender.send(LeaseKeepAliveRequest { id }).await?;
    }
    Ok(latencies)
}

/// Writes the keys in concurrent transactions, and returns the revision of the last one.
pub async fn put_keys(
    kv: &KvClient<Channel>,
    keys: &[Bytes],
    value: &Bytes,
) -> anyhow::Result<i64> {
    let batches = stream::iter(keys.chunks(FILL_BATCH));
    let batches = batches.map(|keys| put_batch(kv.clone(), keys, value));
    let revisions: Vec<i64> = batches.buffer_unordered(8).try_collect().await?;
    revisions.into_iter().max().context("no keys to write")
}

async fn put_batch(
    mut kv: KvClient<Channel>,
    keys: &[Bytes],
    value: &Bytes,
) -> anyhow::Result<i64> {
    let op = |key: &Bytes| RequestOp {
        request: Some(Request::RequestPut(put(key.clone(), value.clone()))),
    };
    let request = TxnRequest {
        success: keys.iter().map(op).collect(),
        ..TxnRequest::default()
    };
    let header = kv.txn(request).await?.into_inner().header;
    Ok(header.context("a response without a header")?.revision)
}

/// Lists all keys at the revision of the first page, and returns the duration in milliseconds.
async fn list(
    mut kv: KvClient<Channel>,
    keys: usize,
    latencies: &mut Latencies,
    window: Window,
) -> anyhow::Result<f64> {
    let mut request = RangeRequest {
        key: "key-".into(),
        range_end: "key.".into(),
        limit: PAGE_KEYS,
        ..RangeRequest::default()
    };
    let (first, mut listed) = (Instant::now(), 0);
    loop {
        let started = Instant::now();
        let page = kv.range(request.clone()).await?.into_inner();
        latencies.on_response(started, window);
        if request.revision == 0 {
            request.revision = page.header.context("a page without a header")?.revision;
        }
        let is_newer = page.kvs.iter().any(|it| it.mod_revision > request.revision);
        ensure!(
            !is_newer,
            "a page has a key that is newer than the list's revision"
        );
        listed += page.kvs.len();
        match page.kvs.last() {
            Some(last) if page.more => request.key = [&last.key[..], &[0]].concat().into(),
            _ => break,
        }
    }
    ensure!(listed == keys, "a list has {listed} of {keys} keys");
    Ok(first.elapsed().as_secs_f64() * 1e3)
}
