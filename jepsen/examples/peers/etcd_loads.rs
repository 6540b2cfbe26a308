//! What is measured by etcd's protocol, at etcd and at Understudy alike: calls, a failover, many leases, a long list. Watches are in
//! `etcd_watches`.

use crate::etcd_clients::{EtcdCaller, Members, What, put};
use crate::etcd_watches;
use crate::load::{
    self, Data, Measured, Paced, Seen, Span, Window, Work, beside, fill, key, works,
};
use crate::rows::median;
use crate::servers::Servers;
use crate::stage::{VALUE_BYTES, run};
use crate::subjects::CLIENTS;
use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, sleep_until, timeout};
use tonic::transport::Channel;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::lease_client::LeaseClient;
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// Leases or watches of one stream.
pub const PER_STREAM: usize = 100;
/// As often as clients renew a lease of 10 s. It is granted for longer, so that it outlives the granting of all others.
const RENEW_EVERY: Duration = Duration::from_millis(3_333);
const LEASE_SECONDS: i64 = 120;
/// A list has so many times as many keys as there are leases or watches.
const LISTED_TIMES: usize = 10;
/// As Kubernetes asks for them.
const PAGE_KEYS: i64 = 500;
const FILLED_TOGETHER: usize = 100;
/// Together they write 1,000 times a second.
const WRITERS: usize = 20;
const WRITE_EVERY: Duration = Duration::from_millis(20);
const PROBE_EVERY: Duration = Duration::from_millis(10);
const FAILOVER_LIMIT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Load {
    Calls(What),
    WatchDelay,
    Failover,
    Leases,
    Watches,
    List,
}

/// A cluster that answers etcd's protocol.
pub struct Asked<'a> {
    pub members: &'a Members,
    pub servers: &'a Servers,
    /// Its members' processes are called so, with `-1` and so on behind it.
    pub name: &'static str,
    pub span: Span,
    /// Leases, or watches.
    pub many: usize,
}

impl Load {
    /// Whether it needs a cluster that has done nothing else: its memory is told.
    pub fn needs_new_cluster(self) -> bool {
        matches!(self, Load::Leases | Load::Watches | Load::List)
    }
}

impl Asked<'_> {
    pub async fn measure(&self, load: Load) -> anyhow::Result<Measured> {
        match load {
            Load::Calls(what) => self.calls(what).await,
            Load::WatchDelay => etcd_watches::under_load(self).await,
            Load::Failover => self.failover().await,
            Load::Leases => self.leases().await,
            Load::Watches => etcd_watches::many(self).await,
            Load::List => self.list().await,
        }
    }

    pub async fn through(&self, works: Vec<Work>, window: Window) -> anyhow::Result<Measured> {
        let measured = load::measure(works, window, || async { self.servers.used() }).await?;
        ensure!(
            measured.per_second > 0.0,
            "nothing came in the measured time"
        );
        Ok(measured)
    }

    /// Writers that leave the servers time for something else.
    pub async fn slow_writers<C>(
        &self,
        wrap: impl Fn(EtcdCaller) -> C,
    ) -> anyhow::Result<Vec<Paced<C>>> {
        let writers = self.members.callers(WRITERS, What::Put).await?.into_iter();
        let paced = |(number, writer)| {
            let first = WRITE_EVERY * number / WRITERS as u32;
            Paced::new(wrap(writer), first, WRITE_EVERY)
        };
        Ok((0..).zip(writers).map(paced).collect())
    }

    async fn calls(&self, what: What) -> anyhow::Result<Measured> {
        let data = Data::new(VALUE_BYTES);
        if what == What::Get {
            fill(self.members.callers(CLIENTS, What::Put).await?, &data).await?;
        }
        let callers = self.members.callers(CLIENTS, what).await?;
        run(callers, &data, self.span, || async { self.servers.used() }).await
    }

    /// From the leader's SIGKILL to the first acknowledged put. A put that went to the dead leader may hang, so the next one does not wait.
    async fn failover(&self) -> anyhow::Result<Measured> {
        let leader = self.members.leader;
        let probe = || put("probe".into(), "".into());
        let mut others = Vec::new();
        for number in leader + 1..leader + self.members.ports.len() {
            let mut other = KvClient::new(self.members.connect(number).await?);
            other.put(probe()).await?;
            others.push(other);
        }
        // At any moment between two heartbeats.
        sleep(self.span.warm_up.mul_f64(rand::random_range(0.5..1.0))).await;
        let killed = Instant::now();
        let name = format!("{}-{}", self.name, leader + 1);
        self.servers.kill(&name).await?;
        let (mut probes, mut due) = (JoinSet::new(), interval(PROBE_EVERY));
        let probing = async {
            for mut other in others.into_iter().cycle() {
                tokio::select! {
                    Some(Ok(true)) = probes.join_next() => return,
                    _ = due.tick() => probes.spawn(async move { other.put(probe()).await.is_ok() }),
                };
            }
        };
        let probed = timeout(FAILOVER_LIMIT, probing).await;
        probed.context("no put is acknowledged after the leader's end")?;
        Ok(Measured {
            took_ms: Some(killed.elapsed().as_secs_f64() * 1e3),
            ..Measured::default()
        })
    }

    /// Each with a key. What is timed is a renewal.
    async fn leases(&self) -> anyhow::Result<Measured> {
        let granting = (0..self.many / PER_STREAM).map(|number| async move {
            let channel = self.members.connect(number).await?;
            let ids = grant(&channel, number).await?;
            anyhow::Ok((channel, ids))
        });
        let streams = try_join_all(granting).await?;
        let window = Window::open(self.span);
        let work = |(channel, ids)| -> Work { Box::pin(renew(channel, ids, window)) };
        self.through(streams.into_iter().map(work).collect(), window)
            .await
    }

    /// What is timed is a page, and a whole list. The writers change keys of the list.
    async fn list(&self) -> anyhow::Result<Measured> {
        let keys: Vec<Bytes> = (0..self.many * LISTED_TIMES).map(key).collect();
        let data = Data::of(keys.clone(), VALUE_BYTES);
        let kv = KvClient::new(self.members.connect(self.members.leader).await?);
        let filled = stream::iter(keys.chunks(FILLED_TOGETHER));
        let filled = filled.map(|keys| put_all(kv.clone(), keys, data.value(0)));
        filled.buffer_unordered(8).try_collect::<()>().await?;
        let writers = self.slow_writers(|writer| writer).await?;
        let window = Window::open(self.span);
        let (tell, mut told) = mpsc::unbounded_channel();
        let mut all = beside(works(writers, &data, window));
        all.push(Box::pin(async move {
            let mut seen = Seen::new();
            sleep_until(window.from.into()).await;
            while Instant::now() < window.to {
                tell.send(list(kv.clone(), keys.len(), &mut seen, window).await?)?;
            }
            Ok(seen)
        }));
        let measured = self.through(all, window).await?;
        Ok(Measured {
            took_ms: median(std::iter::from_fn(|| told.try_recv().ok())),
            ..measured
        })
    }
}

/// The leases of one stream.
async fn grant(channel: &Channel, stream: usize) -> anyhow::Result<Vec<i64>> {
    let (mut kv, mut leases) = (
        KvClient::new(channel.clone()),
        LeaseClient::new(channel.clone()),
    );
    let mut ids = Vec::new();
    for rank in stream * PER_STREAM..(stream + 1) * PER_STREAM {
        let asked = LeaseGrantRequest {
            ttl: LEASE_SECONDS,
            id: 0,
        };
        let lease = leases.lease_grant(asked).await?.into_inner().id;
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

async fn renew(channel: Channel, ids: Vec<i64>, window: Window) -> anyhow::Result<Seen> {
    let every = RENEW_EVERY / ids.len() as u32;
    sleep(every.mul_f64(rand::random())).await;
    let (ask, mut asked) = mpsc::channel(1);
    // etcd begins its answer only when something was asked.
    ask.send(LeaseKeepAliveRequest { id: ids[0] }).await?;
    let asked = stream::poll_fn(move |context| asked.poll_recv(context));
    let mut answers = LeaseClient::new(channel).lease_keep_alive(asked).await?;
    let (mut seen, mut due, mut began) = (Seen::new(), interval(every), Instant::now());
    for &id in ids.iter().cycle().skip(1) {
        let answer = answers.get_mut().message().await?;
        ensure!(
            answer.is_some_and(|answer| answer.ttl > 0),
            "a lease has ended"
        );
        seen.note(began, window);
        due.tick().await;
        began = Instant::now();
        if began >= window.to {
            break;
        }
        ask.send(LeaseKeepAliveRequest { id }).await?;
    }
    Ok(seen)
}

async fn put_all(mut kv: KvClient<Channel>, keys: &[Bytes], value: &Bytes) -> anyhow::Result<()> {
    let op = |key: &Bytes| RequestOp {
        request: Some(Request::RequestPut(put(key.clone(), value.clone()))),
    };
    let asked = TxnRequest {
        success: keys.iter().map(op).collect(),
        ..TxnRequest::default()
    };
    kv.txn(asked).await?;
    Ok(())
}

/// All keys at the revision of the first page. Tells the milliseconds that it took.
async fn list(
    mut kv: KvClient<Channel>,
    keys: usize,
    seen: &mut Seen,
    window: Window,
) -> anyhow::Result<f64> {
    let mut asked = RangeRequest {
        key: "key-".into(),
        range_end: "key.".into(),
        limit: PAGE_KEYS,
        ..RangeRequest::default()
    };
    let (first, mut listed) = (Instant::now(), 0);
    loop {
        let began = Instant::now();
        let page = kv.range(asked.clone()).await?.into_inner();
        seen.note(began, window);
        if asked.revision == 0 {
            asked.revision = page.header.context("a page without a header")?.revision;
        }
        let is_newer = page.kvs.iter().any(|it| it.mod_revision > asked.revision);
        ensure!(!is_newer, "a page is newer than its list");
        listed += page.kvs.len();
        match page.kvs.last() {
            Some(last) if page.more => asked.key = [&last.key[..], &[0]].concat().into(),
            _ => break,
        }
    }
    ensure!(listed == keys, "a list has {listed} of {keys} keys");
    Ok(first.elapsed().as_secs_f64() * 1e3)
}
