//! The registration of one open connection. The connection receives the signal to close through this registration.

use super::certificate::Certificate;
use super::handle::Tls;
use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::oneshot;

/// A connection's registration. The owner keeps it with the connection, and polls it to learn when to close.
pub struct OpenConnection {
    tls: Tls,
    id: u64,
    close_rx: oneshot::Receiver<String>,
    is_closed: bool,
}

impl Tls {
    /// Registers a connection to the peer with this certificate, or a plain-text connection if it is `None`.
    pub fn hold(&self, certificate: Option<Arc<Certificate>>) -> OpenConnection {
        let (id, end) = self.open_connections().add(certificate);
        OpenConnection {
            tls: self.clone(),
            id,
            close_rx: end,
            is_closed: false,
        }
    }
}

impl OpenConnection {
    /// Returns the reason once the connection must close. The owner polls this on every read.
    pub fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        let why = match self.is_closed {
            true => Ok(String::new()),
            false => match Pin::new(&mut self.close_rx).poll(context) {
                Poll::Ready(why) => why,
                Poll::Pending => return Poll::Pending,
            },
        };
        self.is_closed = true;
        let why = why.unwrap_or_default();
        Poll::Ready(io::Error::new(io::ErrorKind::ConnectionAborted, why))
    }
}

impl fmt::Debug for OpenConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OpenConnection({})", self.id)
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.tls.open_connections().remove(self.id);
    }
}
