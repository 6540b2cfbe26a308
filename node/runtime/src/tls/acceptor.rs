//! Accepts TLS handshakes at the ports of a process, and logs refused connections at a limited rate.

use super::{Speaks, Tls};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::{Accept, TlsAcceptor};

/// The window in which an identical refusal is logged only once.
const LOG_WINDOW: Duration = Duration::from_secs(60);
/// The maximum number of refusals logged per window.
const LOGGED_MAX: usize = 20;

/// The TLS acceptor of a process. Clones share the state.
#[derive(Clone, Debug)]
pub struct Acceptor {
    tls: Tls,
    /// Whether a client may present a token instead of a certificate.
    allows_tokens: bool,
    logged: Arc<Mutex<Logged>>,
}

#[derive(Debug)]
struct Logged {
    since: Instant,
    refusals: BTreeSet<(Option<IpAddr>, String)>,
}

impl Acceptor {
    pub fn new(tls: Tls) -> Acceptor {
        let logged = Logged {
            since: Instant::now(),
            refusals: BTreeSet::new(),
        };
        Acceptor {
            tls,
            allows_tokens: false,
            logged: Arc::new(Mutex::new(logged)),
        }
    }

    /// Returns an acceptor for a port at which clients may present a token instead of a certificate.
    pub fn with_tokens(self) -> Acceptor {
        Acceptor {
            allows_tokens: true,
            ..self
        }
    }

    pub fn tls(&self) -> &Tls {
        &self.tls
    }

    /// Begins a handshake.
    pub(super) fn accept(&self, stream: TcpStream, speaks: Speaks) -> Accept<TcpStream> {
        TlsAcceptor::from(self.tls.server(speaks, self.allows_tokens)).accept(stream)
    }

    /// Logs a refused connection. Repeats are suppressed, so that a reconnecting client cannot flood the log.
    pub(super) fn log_refusal(&self, from: Option<SocketAddr>, why: String) {
        let mut logged = self.logged.lock();
        if logged.since.elapsed() >= LOG_WINDOW {
            logged.since = Instant::now();
            logged.refusals.clear();
        }
        let from = from.map(|from| from.ip());
        if logged.refusals.len() < LOGGED_MAX && logged.refusals.insert((from, why.clone())) {
            let from = from.map(|from| from.to_string()).unwrap_or_default();
            tracing::warn!(from, why, "TLS port refused a connection");
        }
    }
}
