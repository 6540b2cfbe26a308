//! How a process reaches others: an address becomes a channel, in plain text or over TLS.

use crate::config::Network;
use crate::identity;
use crate::share::MEMBER;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};

type Find = dyn Fn(&str) -> Result<Endpoint, String> + Send + Sync;

/// How other processes are reached: where a host:port is, and over what. Clones are the same.
#[derive(Clone)]
pub struct Connector {
    find: Arc<Find>,
    open: Arc<dyn Fn(&Endpoint) -> Channel + Send + Sync>,
    ending: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    /// Whether a member of the cluster connects.
    member: bool,
    network: Network,
}

impl Connector {
    /// In plain text.
    pub fn plain() -> Connector {
        Connector::new(|address| {
            Endpoint::from_shared(format!("http://{address}")).map_err(|e| e.to_string())
        })
    }

    /// In plain text. `find`: where the address really is.
    pub fn new(
        find: impl Fn(&str) -> Result<Endpoint, String> + Send + Sync + 'static,
    ) -> Connector {
        Connector {
            find: Arc::new(find),
            open: Arc::new(Endpoint::connect_lazy),
            ending: Arc::new(Vec::new),
            member: false,
            network: Network::default(),
        }
    }

    /// For a manager, a node or an agent, to which the bounds of clients do not apply.
    pub fn of_member(self) -> Connector {
        Connector {
            member: true,
            ..self
        }
    }

    /// `open`: makes a channel that connects when it is first used. `ending`: whose certificates end soon, a sentence each.
    pub fn over(
        open: impl Fn(&Endpoint) -> Channel + Send + Sync + 'static,
        ending: impl Fn() -> Vec<String> + Send + Sync + 'static,
    ) -> Connector {
        Connector {
            open: Arc::new(open),
            ending: Arc::new(ending),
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

    /// Whose certificates end soon, among those that take part in connections here.
    pub fn ending(&self) -> Vec<String> {
        (self.ending)()
    }

    /// A new channel to that host:port, which connects when it is first used. `shape`: its limits. An error: that is no address.
    pub fn channel(
        &self,
        address: &str,
        shape: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, String> {
        Ok((self.open)(&self.endpoint(address, shape)?))
    }

    /// Like [`Connector::channel`], for a connection to a particular cluster or member.
    pub fn checked_channel(
        &self,
        address: &str,
        shape: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<identity::Channel, String> {
        let (endpoint, open) = (self.endpoint(address, shape)?, self.open.clone());
        Ok(identity::Channel::new(address, move || open(&endpoint)))
    }

    fn endpoint(
        &self,
        address: &str,
        shape: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Endpoint, String> {
        let mut endpoint = shape((self.find)(address)?);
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

/// The limits of a connection that stays: whoever says nothing for so long is asked, and given up when it does not answer for as long.
pub fn kept_alive(endpoint: Endpoint, silence: Duration) -> Endpoint {
    endpoint
        .connect_timeout(silence)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(silence)
        .keep_alive_timeout(silence)
        .keep_alive_while_idle(true)
}
