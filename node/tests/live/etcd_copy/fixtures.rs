//! Fixtures for the copy tests: a store at each end, and the command as a process.

use crate::{cluster, run_cli};
use bytes::Bytes;
use serde_json::Value;
use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use understudy_devcluster::local_cluster::LocalCluster;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::lease_client::LeaseClient;
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::*;

pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster that serves the etcd API. It is also used as the source, so that the tests run without etcd.
pub struct Store {
    cluster: LocalCluster,
    pub address: String,
    pub kv: KvClient<Channel>,
    pub leases: LeaseClient<Channel>,
    _dir: TempDir,
}

impl Store {
    pub async fn start() -> Store {
        let (cluster, dir) = cluster::cluster(1, 1, &[]).await;
        let enable = ["etcd", "enable", "--copies", "1"];
        let enabled = run_cli::ask(&cluster.endpoints().join(","), &enable, b"");
        assert_eq!(enabled.status, 0, "{}", enabled.stderr);
        let node = cluster.member("node-1").unwrap().endpoint();
        let channel = Endpoint::from_shared(node.clone()).unwrap().connect_lazy();
        Store {
            cluster,
            address: node.replace("http://", ""),
            kv: KvClient::new(channel.clone()).max_decoding_message_size(64 << 20),
            leases: LeaseClient::new(channel),
            _dir: dir,
        }
    }

    pub fn endpoints(&self) -> String {
        self.cluster.endpoints().join(",")
    }

    /// Puts all pairs in one transaction, and returns its revision.
    pub async fn put_all(&mut self, all: impl Iterator<Item = (Bytes, Bytes)>, lease: i64) -> i64 {
        let put = |(key, value)| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key,
                value,
                lease,
                ..PutRequest::default()
            })),
        };
        let request = TxnRequest {
            success: all.map(put).collect(),
            ..TxnRequest::default()
        };
        let response = self.kv.txn(request).await.unwrap().into_inner();
        response.header.unwrap().revision
    }

    pub async fn put(&mut self, key: &str, value: &str, lease: i64) -> i64 {
        let pair = (key.to_string().into(), value.to_string().into());
        self.put_all([pair].into_iter(), lease).await
    }

    pub async fn delete(&mut self, key: &'static str, end: &'static str) -> i64 {
        let request = DeleteRangeRequest {
            key: key.into(),
            range_end: end.into(),
            prev_kv: false,
        };
        let response = self.kv.delete_range(request).await.unwrap().into_inner();
        response.header.unwrap().revision
    }

    pub async fn grant(&mut self, id: i64, ttl: i64) {
        let request = LeaseGrantRequest { id, ttl };
        self.leases.lease_grant(request).await.unwrap();
    }

    /// Returns the granted TTL, or 0 if the lease does not exist.
    pub async fn granted(&mut self, id: i64) -> i64 {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let response = self.leases.lease_time_to_live(request).await.unwrap();
        response.into_inner().granted_ttl
    }

    pub async fn revoke(&mut self, id: i64) {
        let request = LeaseRevokeRequest { id };
        self.leases.lease_revoke(request).await.unwrap();
    }

    /// Returns values and leases by key, without the copy command's own key.
    pub async fn all(&mut self) -> BTreeMap<Bytes, (Bytes, i64)> {
        let request = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..RangeRequest::default()
        };
        let found = self.kv.range(request).await.unwrap().into_inner().kvs;
        let found = found.into_iter();
        let found = found.filter(|it| !it.key.starts_with(b"understudy-etcd-copy/"));
        found.map(|it| (it.key, (it.value, it.lease))).collect()
    }
}

pub struct Copying {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
    /// All events so far.
    pub events: Vec<Value>,
}

impl Copying {
    pub fn start(from: &str, to: &Store) -> Copying {
        let args = ["etcd", "copy", "--from", from, "-o", "json"];
        let mut command = tokio::process::Command::from(run_cli::command(&to.endpoints(), &args));
        let command = command.stdout(Stdio::piped()).kill_on_drop(true);
        let mut process = command.spawn().unwrap();
        Copying {
            lines: BufReader::new(process.stdout.take().unwrap()).lines(),
            process,
            events: Vec::new(),
        }
    }

    /// Waits for the next event of this kind with at least this revision. An event without a revision counts as 0.
    pub async fn until(&mut self, event: &str, revision: i64) -> Value {
        loop {
            let line = timeout(TIMEOUT, self.lines.next_line()).await;
            let line = line.ok().and_then(Result::unwrap);
            let line = line.unwrap_or_else(|| panic!("no {event} after {:?}", self.events));
            let parsed: Value = serde_json::from_str(&line).unwrap();
            self.events.push(parsed.clone());
            if parsed["event"] == event && parsed["revision"].as_i64().unwrap_or(0) >= revision {
                return parsed;
            }
        }
    }

    /// Sends SIGINT, like Ctrl-C.
    pub fn interrupt(&self) {
        let pid = rustix::process::Pid::from_raw(self.process.id().unwrap() as i32);
        rustix::process::kill_process(pid.unwrap(), rustix::process::Signal::INT).unwrap();
    }

    pub async fn kill(mut self) {
        self.process.kill().await.unwrap();
    }

    pub async fn status(mut self) -> Option<i32> {
        let ended = timeout(TIMEOUT, self.process.wait()).await;
        ended.expect("it ends").unwrap().code()
    }
}
