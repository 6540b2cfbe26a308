//! A bound port, and what a process wants of it: TLS, HTTP/1, shares, permissions.

use crate::access::Access;
use crate::identity::OwnId;
use crate::share::Shares;
use crate::tls::Acceptor;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use tokio::net::TcpListener;

/// A bound port, and what it takes: plain text, as long as nothing else is said.
#[derive(Debug)]
pub struct Listener {
    pub(super) port: TcpListener,
    pub(super) tls: Option<Acceptor>,
    /// Speaks HTTP/1 with whoever does, beside gRPC.
    pub(super) http1: bool,
    pub(super) shares: Option<Arc<Shares>>,
    pub(super) access: Access,
    pub(super) own_id: OwnId,
}

impl Listener {
    pub fn over(port: TcpListener, tls: Option<Acceptor>) -> Listener {
        Listener {
            port,
            tls,
            http1: false,
            shares: None,
            access: Access::default(),
            own_id: OwnId::default(),
        }
    }

    /// Who calls may do what these tell.
    pub fn guarded(self, access: Access) -> Listener {
        Listener { access, ..self }
    }

    /// Requests for another cluster or member are refused.
    pub fn identified(self, own_id: OwnId) -> Listener {
        Listener { own_id, ..self }
    }

    pub fn access(&self) -> &Access {
        &self.access
    }

    /// With TLS, whoever shows no certificate may show a token.
    pub fn and_tokens(self) -> Listener {
        Listener {
            tls: self.tls.map(Acceptor::and_tokens),
            ..self
        }
    }

    /// Each client gets its share at most.
    pub fn shared(self, shares: Arc<Shares>) -> Listener {
        Listener {
            shares: Some(shares),
            ..self
        }
    }

    pub fn and_http1(self) -> Listener {
        Listener {
            http1: true,
            ..self
        }
    }

    /// The same socket under another descriptor.
    pub fn try_clone(&self) -> io::Result<Listener> {
        let shared = self.port.as_fd().try_clone_to_owned()?;
        Ok(Listener {
            port: TcpListener::from_std(std::net::TcpListener::from(shared))?,
            tls: self.tls.clone(),
            http1: self.http1,
            shares: self.shares.clone(),
            access: self.access.clone(),
            own_id: self.own_id.clone(),
        })
    }
}

impl From<TcpListener> for Listener {
    fn from(port: TcpListener) -> Listener {
        Listener::over(port, None)
    }
}
