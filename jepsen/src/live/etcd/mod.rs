//! Clients that speak etcd v3, for whichever system answers it: Understudy's nodes, or the members of an etcd (`jepsen/examples/etcd`).
//!
//! Each client speaks to one member for the whole run and follows nobody to another one: so an old primary has clients, too. `client` has
//! the workloads of keys, `locks` and `watches` those that only this protocol has; `calls` says what a call without an answer means.

mod calls;
mod client;
mod locks;
mod watches;

use super::system::{Client, Host};
use super::workload::Interface;
use client::EtcdClient;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};
use watches::Followers;

/// Of the workloads that these clients understand.
pub const INTERFACES: &[Interface] = &[
    Interface::Register,
    Interface::Set,
    Interface::Append,
    Interface::Lock,
    Interface::Watch,
];

const CONNECT_LIMIT: Duration = Duration::from_secs(1);

/// The members of a system, as its clients reach them.
pub struct Members {
    channels: Vec<Channel>,
    followers: Arc<Followers>,
}

impl Members {
    /// Each answers at its first port.
    pub fn at(hosts: &[Host]) -> anyhow::Result<Members> {
        let mut channels = Vec::new();
        for host in hosts {
            let endpoint = Endpoint::from_shared(format!("http://{}:{}", host.address, host.port))?;
            channels.push(endpoint.connect_timeout(CONNECT_LIMIT).connect_lazy());
        }
        Ok(Members {
            followers: Arc::new(Followers::new(channels.clone())),
            channels,
        })
    }

    pub fn channels(&self) -> &[Channel] {
        &self.channels
    }

    /// `serializable`: its reads are answered from what its member has.
    pub fn client(
        &self,
        number: usize,
        interface: Interface,
        serializable: bool,
    ) -> Box<dyn Client> {
        Box::new(EtcdClient {
            channel: self.channels[number % self.channels.len()].clone(),
            interface,
            serializable,
            followers: self.followers.clone(),
        })
    }
}
