//! etcd v3 clients for Understudy's nodes.
//!
//! Each client uses one member for the whole run and never fails over, so an old primary keeps its clients. `client`
//! has the key-value workloads, `locks` and `watches` the etcd-only workloads, and `calls` classifies failed calls.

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

/// The workloads that these clients support.
pub const INTERFACES: &[Interface] = &[
    Interface::Register,
    Interface::Set,
    Interface::Append,
    Interface::Lock,
    Interface::Watch,
];

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Client connections to the members of a system.
pub struct Members {
    channels: Vec<Channel>,
    followers: Arc<Followers>,
}

impl Members {
    /// Connects lazily to the first port of each host.
    pub fn at(hosts: &[Host]) -> anyhow::Result<Members> {
        let mut channels = Vec::new();
        for host in hosts {
            let endpoint = Endpoint::from_shared(format!("http://{}:{}", host.address, host.port))?;
            channels.push(endpoint.connect_timeout(CONNECT_TIMEOUT).connect_lazy());
        }
        Ok(Members {
            followers: Arc::new(Followers::new(channels.clone())),
            channels,
        })
    }

    pub fn channels(&self) -> &[Channel] {
        &self.channels
    }

    /// Creates a client. With `serializable`, its member serves reads from local state.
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
