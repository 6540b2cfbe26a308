//! Opens channels to other processes, in plaintext or over TLS.

use crate::config::Network;
use crate::identity;
use crate::share::MEMBER;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};

type Resolve = dyn Fn(&str) -> Result<Endpoint, String> + Send + Sync;

/// Resolves a `host:port` and opens a channel to it. Clones behave the same.
#[derive(Clone)]
pub struct Connector {
    resolve: Arc<Resolve>,
    open: Arc<dyn Fn(&Endpoint) -> Channel + Send + Sync>,
    expiring: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    /// Whether this process is a member of the cluster.
    member: bool,
    network: Network,
}

impl Connector {
    /// Returns a plaintext connector.
    pub fn plain() -> Connector {
        Connector::new(|address| {
            Endpoint::from_shared(format!("http://{address}")).map_err(|e| e.to_string())
        })
    }

    /// Returns a plaintext connector that maps each address to an endpoint with `resolve`.
    pub fn new(
        resolve: impl Fn(&str) -> Result<Endpoint, String> + Send + Sync + 'static,
    ) -> Connector {
        Connector {
            resolve: Arc::new(resolve),
            open: Arc::new(Endpoint::connect_lazy),
            expiring: Arc::new(Vec::new),
            member: false,
            network: Network::default(),
        }
    }

    /// Marks the connections as those of a manager, node or agent, to which the per-client limits do not apply.
    pub fn for_member(self) -> Connector {
        Connector {
            member: true,
            ..self
        }
    }

    /// Returns a connector with a custom transport. `open` creates a channel that connects on first use. `expiring`
    /// returns one sentence for each certificate that expires soon.
    pub fn with_transport(
        open: impl Fn(&Endpoint) -> Channel + Send + Sync + 'static,
        expiring: impl Fn() -> Vec<String> + Send + Sync + 'static,
    ) -> Connector {
        Connector {
            open: Arc::new(open),
            expiring: Arc::new(expiring),
            ..Connector::plain()
        }
    }

    pub fn with_timeouts(self, network: &Network) -> Connector {
        let network = network.clone();
        Connector { network, ..self }
    }

    pub fn timeouts(&self) -> &Network {
        &self.network
    }

    /// Describes the certificates seen on this process's connections that expire soon.
    pub fn expiring(&self) -> Vec<String> {
        (self.expiring)()
    }

    /// Returns a new channel to `host:port`, which connects on first use. `configure` sets its limits. Fails if the
    /// address is invalid.
    pub fn channel(
        &self,
        address: &str,
        configure: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, String> {
        Ok((self.open)(&self.endpoint(address, configure)?))
    }

    /// Like [`Connector::channel`], for a connection to a particular cluster or member.
    pub fn checked_channel(
        &self,
        address: &str,
        configure: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<identity::Channel, String> {
        let (endpoint, open) = (self.endpoint(address, configure)?, self.open.clone());
        Ok(identity::Channel::new(address, move || open(&endpoint)))
    }

    fn endpoint(
        &self,
        address: &str,
        configure: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Endpoint, String> {
        let mut endpoint = configure((self.resolve)(address)?);
        if self.member {
            endpoint = endpoint.user_agent(MEMBER).map_err(|e| e.to_string())?;
        }
        Ok(endpoint)
    }
}

impl Default for Connector {
    fn default() -> Connector {
        Connector::plain()
    }
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Connector")
    }
}

/// A request of this size gets a connection for transfers. On an ordinary one it could hold up a ping, and so break the connection.
pub const LARGE_REQUEST_BYTES: usize = 64 * 1024;

/// Configures a long-lived connection: it is pinged after `silence` without traffic, and closed if the ping gets no
/// response within the same time.
pub fn kept_alive(endpoint: Endpoint, silence: Duration) -> Endpoint {
    endpoint
        .connect_timeout(silence)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(silence)
        .keep_alive_timeout(silence)
        .keep_alive_while_idle(true)
}
