//! Clients for the etcd v3 API. The same code runs against etcd and against Understudy's nodes.
//!
//! Unary requests go to the leader, which would have to handle them anyway. Streams are spread over all members.

use crate::load::Caller;
use anyhow::{Context, ensure};
use bytes::Bytes;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::maintenance_client::MaintenanceClient;
use understudy_etcd::messages::etcdserverpb::{PutRequest, RangeRequest, StatusRequest};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub struct Members {
    /// The members' client ports on loopback.
    pub ports: Vec<u16>,
    /// The leader's index in `ports`.
    pub leader: usize,
}

/// The operation that a caller repeats.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Op {
    Put,
    /// A linearizable read, for which the leader confirms its leadership.
    Get,
}

pub struct EtcdCaller {
    leader: KvClient<Channel>,
    op: Op,
}

impl Members {
    /// Finds the leader. Fails unless all members agree on it.
    pub async fn discover(ports: &[u16]) -> anyhow::Result<Members> {
        let mut leaders = Vec::new();
        let mut leader = None;
        for (index, port) in ports.iter().enumerate() {
            let mut member = MaintenanceClient::new(connect(url(*port)).await?);
            let status = member.status(StatusRequest {}).await?.into_inner();
            ensure!(status.leader != 0, "a member knows no leader");
            if status
                .header
                .context("a status without a header")?
                .member_id
                == status.leader
            {
                leader = Some(index);
            }
            leaders.push(status.leader);
        }
        leaders.dedup();
        ensure!(
            leaders.len() == 1,
            "the members disagree on the leader: {leaders:?}"
        );
        Ok(Members {
            ports: ports.to_vec(),
            leader: leader.context("no member is the leader")?,
        })
    }

    /// Opens a new connection to a member. `number` wraps around the members.
    pub async fn connect(&self, number: usize) -> anyhow::Result<Channel> {
        connect(url(self.ports[number % self.ports.len()])).await
    }

    pub async fn callers(&self, count: usize, op: Op) -> anyhow::Result<Vec<EtcdCaller>> {
        let mut callers = Vec::new();
        for _ in 0..count {
            let leader = KvClient::new(self.connect(self.leader).await?);
            callers.push(EtcdCaller { leader, op });
        }
        Ok(callers)
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

pub async fn connect(url: String) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(url)?;
    let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).tcp_nodelay(true);
    Ok(endpoint.connect().await?)
}

pub fn put(key: Bytes, value: Bytes) -> PutRequest {
    PutRequest {
        key,
        value,
        ..PutRequest::default()
    }
}

impl Caller for EtcdCaller {
    async fn call(&mut self, key: &Bytes, value: &Bytes) -> anyhow::Result<()> {
        let key = key.clone();
        match self.op {
            Op::Put => drop(self.leader.put(put(key, value.clone())).await?),
            Op::Get => {
                let request = RangeRequest {
                    key,
                    ..RangeRequest::default()
                };
                let found = self.leader.range(request).await?.into_inner().kvs;
                let found = found.first().map(|found| found.value.len());
                ensure!(
                    found == Some(value.len()),
                    "a get returned a value of unexpected size: {found:?}"
                );
            }
        }
        Ok(())
    }
}
