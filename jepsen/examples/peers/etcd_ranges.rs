//! Measures the cost of single requests on a prefix with many keys: reads with small responses, and the deletion of the prefix.
//!
//! Each measurement gets a new cluster, so its first read finds no index or cache that an earlier read has built. Every response is checked.

use crate::etcd_loads::{PAGE_KEYS, Target, put_keys};
use crate::figures::{ELAPSED, FIRST, FIRST_SERVER_CPU, Measured, P50, SERVER_CPU};
use crate::load::{Dataset, VALUE_BYTES, key};
use crate::thread_times::ThreadTimes;
use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tonic::transport::Channel;
use understudy_devcluster::measure::procfs;
use understudy_devcluster::measure::statistics::median;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::response_op::Response;
use understudy_etcd::messages::etcdserverpb::{
    DeleteRangeRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};

/// One in this many keys is overwritten after the older revision.
const OVERWRITE_EVERY: usize = 10;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The servers count as idle if a sample is at most this much above one and a half times that of the empty cluster.
const IDLE_CPU_MARGIN: Duration = Duration::from_millis(25);
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Read {
    FirstKey,
    Page,
    Count,
    KeysOnly,
    LastKey,
    NewestKey,
    OldKey,
    OldPage,
    FirstKeyInTransaction,
}

/// Measures the first read, and then repeats it from one client.
pub async fn read(target: &Target, read: Read) -> anyhow::Result<Measured> {
    let mut prefix = Prefix::fill(target).await?;
    let before = ThreadTimes::read(&target.pids)?;
    let first_ms = prefix.timed_read(read).await?;
    let after_first = ThreadTimes::read(&target.pids)?;
    let (started, mut latencies) = (Instant::now(), Vec::new());
    while started.elapsed() < target.timing.measured {
        latencies.push(prefix.timed_read(read).await?);
    }
    let cpu = ThreadTimes::read(&target.pids)?.since(&after_first);
    let count = latencies.len() as f64;
    let p50_ms = median(latencies.into_iter()).context("no read was repeated")?;
    Ok(vec![
        (FIRST, first_ms),
        (FIRST_SERVER_CPU, millis(after_first.since(&before))),
        (P50, p50_ms),
        (SERVER_CPU, cpu.as_secs_f64() * 1e6 / count),
    ])
}

/// Measures the time until the deletion's response, and the CPU time until the servers have finished their background work.
pub async fn delete(target: &Target) -> anyhow::Result<Measured> {
    let mut prefix = Prefix::fill(target).await?;
    let RangeRequest { key, range_end, .. } = all_keys();
    let request = DeleteRangeRequest {
        key,
        range_end,
        prev_kv: false,
    };
    let (before, started) = (procfs::cpu_time(&target.pids)?, Instant::now());
    let deleted = prefix.kv.delete_range(request).await?.into_inner().deleted;
    let took = started.elapsed();
    wait_until_idle(&target.pids, prefix.idle_cpu).await?;
    let cpu = procfs::cpu_time(&target.pids)?.saturating_sub(before);
    let left = prefix.kv.range(all_keys()).await?.into_inner().count;
    ensure!(
        (deleted as usize, left) == (prefix.keys, 0),
        "{deleted} keys were deleted, and {left} are left"
    );
    let cpu_us = cpu.as_secs_f64() * 1e6;
    Ok(vec![(ELAPSED, millis(took)), (SERVER_CPU, cpu_us)])
}

/// The stored keys, and a connection to the leader.
struct Prefix {
    kv: KvClient<Channel>,
    keys: usize,
    /// The revision at which all keys existed, and none had been overwritten.
    old_revision: i64,
    /// A sample of the empty cluster's CPU time.
    idle_cpu: Duration,
}

impl Prefix {
    /// Writes all keys, overwrites some of them, and writes the middle key last.
    async fn fill(target: &Target) -> anyhow::Result<Prefix> {
        let idle_cpu = sample_cpu(&target.pids).await?;
        let channel = target.members.connect(target.members.leader).await?;
        let kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);
        let (keys, data) = (target.many_keys(), Dataset::new(VALUE_BYTES));
        let old_revision = put_keys(&kv, &keys, data.value(0)).await?;
        let some: Vec<Bytes> = keys.iter().step_by(OVERWRITE_EVERY).cloned().collect();
        put_keys(&kv, &some, data.value(1)).await?;
        put_keys(&kv, &[key(keys.len() / 2)], data.value(2)).await?;
        wait_until_idle(&target.pids, idle_cpu).await?;
        Ok(Prefix {
            kv,
            keys: keys.len(),
            old_revision,
            idle_cpu,
        })
    }

    /// Returns the latency in milliseconds.
    async fn timed_read(&mut self, read: Read) -> anyhow::Result<f64> {
        let (request, started) = (self.request(read), Instant::now());
        let response = match read {
            Read::FirstKeyInTransaction => self.range_in_transaction(request).await?,
            _ => self.kv.range(request).await?.into_inner(),
        };
        let took = started.elapsed();
        self.check(read, &response)?;
        Ok(millis(took))
    }

    fn request(&self, read: Read) -> RangeRequest {
        let mut request = all_keys();
        match read {
            Read::FirstKey | Read::FirstKeyInTransaction => request.limit = 1,
            Read::Page => request.limit = PAGE_KEYS,
            Read::Count => request.count_only = true,
            Read::KeysOnly => request.keys_only = true,
            Read::LastKey => {
                request.limit = 1;
                request.set_sort_order(SortOrder::Descend);
            }
            Read::NewestKey => {
                request.limit = 1;
                request.set_sort_order(SortOrder::Descend);
                request.set_sort_target(SortTarget::Mod);
            }
            Read::OldKey => {
                (request.key, request.range_end) = (key(self.keys / 2), Bytes::new());
                request.revision = self.old_revision;
            }
            Read::OldPage => {
                request.limit = PAGE_KEYS;
                request.revision = self.old_revision;
            }
        }
        request
    }

    async fn range_in_transaction(&mut self, range: RangeRequest) -> anyhow::Result<RangeResponse> {
        let request = TxnRequest {
            success: vec![RequestOp {
                request: Some(Request::RequestRange(range)),
            }],
            ..TxnRequest::default()
        };
        let mut responses = self.kv.txn(request).await?.into_inner().responses;
        match responses.pop().and_then(|op| op.response) {
            Some(Response::ResponseRange(response)) => Ok(response),
            other => bail!("a transaction returned {other:?} instead of a range"),
        }
    }

    fn check(&self, read: Read, response: &RangeResponse) -> anyhow::Result<()> {
        let (first, returned, count) = match read {
            Read::FirstKey | Read::FirstKeyInTransaction => (Some(0), 1, self.keys),
            Read::Page | Read::OldPage => (Some(0), PAGE_KEYS as usize, self.keys),
            Read::Count => (None, 0, self.keys),
            Read::KeysOnly => (Some(0), self.keys, self.keys),
            Read::LastKey => (Some(self.keys - 1), 1, self.keys),
            Read::NewestKey => (Some(self.keys / 2), 1, self.keys),
            Read::OldKey => (Some(self.keys / 2), 1, 1),
        };
        let expected = (first.map(key), returned, count);
        let first = response.kvs.first().map(|kv| kv.key.clone());
        let found = (first, response.kvs.len(), response.count as usize);
        ensure!(
            found == expected,
            "the first key, the number of keys and the count are {found:?} instead of {expected:?}"
        );
        if matches!(read, Read::OldKey | Read::OldPage) {
            let newest = response.kvs.iter().map(|kv| kv.mod_revision).max();
            ensure!(
                newest <= Some(self.old_revision),
                "a key is newer than the requested revision"
            );
        }
        Ok(())
    }
}

fn all_keys() -> RangeRequest {
    RangeRequest {
        key: "key-".into(),
        range_end: "key.".into(),
        ..RangeRequest::default()
    }
}

/// Returns the CPU time that the servers use in the next `SAMPLE_INTERVAL`.
async fn sample_cpu(pids: &[u32]) -> anyhow::Result<Duration> {
    let before = ThreadTimes::read(pids)?;
    sleep(SAMPLE_INTERVAL).await;
    Ok(ThreadTimes::read(pids)?.since(&before))
}

async fn wait_until_idle(pids: &[u32], idle_cpu: Duration) -> anyhow::Result<()> {
    let started = Instant::now();
    while started.elapsed() < IDLE_TIMEOUT {
        if sample_cpu(pids).await? <= idle_cpu * 3 / 2 + IDLE_CPU_MARGIN {
            return Ok(());
        }
    }
    bail!("the servers are still busy {IDLE_TIMEOUT:?} after the last request")
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
