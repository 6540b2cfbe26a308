//! Clients that speak etcd v3: the same code for etcd and for Understudy's nodes. They ask the member that leads, for it would get every
//! request anyway; streams are spread over all members.

use crate::load::Caller;
use anyhow::{Context, ensure};
use bytes::Bytes;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::maintenance_client::MaintenanceClient;
use understudy_etcd::messages::etcdserverpb::{PutRequest, RangeRequest, StatusRequest};

const CONNECT_LIMIT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub struct Members {
    /// For clients, on loopback.
    pub ports: Vec<u16>,
    /// Its place among them.
    pub leader: usize,
}

/// What a caller asks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum What {
    Put,
    /// Linearizable: the leader makes sure that it still leads.
    Get,
}

pub struct EtcdCaller {
    leader: KvClient<Channel>,
    what: What,
}

impl Members {
    /// If all follow the same one.
    pub async fn ask(ports: &[u16]) -> anyhow::Result<Members> {
        let mut leaders = Vec::new();
        let mut found = None;
        for (place, port) in ports.iter().enumerate() {
            let mut member = MaintenanceClient::new(connect(*port).await?);
            let status = member.status(StatusRequest {}).await?.into_inner();
            ensure!(status.leader != 0, "a member knows no leader");
            if status
                .header
                .context("a status without a header")?
                .member_id
                == status.leader
            {
                found = Some(place);
            }
            leaders.push(status.leader);
        }
        leaders.dedup();
        ensure!(leaders.len() == 1, "the members follow {leaders:?}");
        Ok(Members {
            ports: ports.to_vec(),
            leader: found.context("nobody says that it leads")?,
        })
    }

    /// A connection of its own; numbers count round the members.
    pub async fn connect(&self, number: usize) -> anyhow::Result<Channel> {
        connect(self.ports[number % self.ports.len()]).await
    }

    pub async fn callers(&self, count: usize, what: What) -> anyhow::Result<Vec<EtcdCaller>> {
        let mut callers = Vec::new();
        for _ in 0..count {
            let leader = KvClient::new(self.connect(self.leader).await?);
            callers.push(EtcdCaller { leader, what });
        }
        Ok(callers)
    }
}

async fn connect(port: u16) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}"))?;
    let endpoint = endpoint.connect_timeout(CONNECT_LIMIT).tcp_nodelay(true);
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
        match self.what {
            What::Put => drop(self.leader.put(put(key, value.clone())).await?),
            What::Get => {
                let asked = RangeRequest {
                    key,
                    ..RangeRequest::default()
                };
                let found = self.leader.range(asked).await?.into_inner().kvs;
                let found = found.first().map(|found| found.value.len());
                ensure!(found == Some(value.len()), "a get finds {found:?} bytes");
            }
        }
        Ok(())
    }
}
