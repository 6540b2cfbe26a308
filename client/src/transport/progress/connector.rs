//! Connects with or without TLS, and puts a [`Socket`] on top.

use super::link::{Congestion, Link};
use super::monitor::Monitor;
use super::socket::{KeepAlive, Socket};
use crate::resolver::Resolver;
use crate::tls::Tls;
use hyper_util::rt::TokioIo;
use std::io;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::{Channel, Endpoint, Uri};

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Makes connections that report to one [`Monitor`].
#[derive(Clone, Debug)]
pub struct Connector {
    tls: Option<Tls>,
    connect_timeout: Duration,
    keep_alive: Option<KeepAlive>,
    reduces_idle_pings: bool,
    link: Link,
    resolver: Resolver,
}

impl Connector {
    pub fn new(
        tls: Option<Tls>,
        connect_timeout: Duration,
        keep_alive: Option<KeepAlive>,
        congestion: Congestion,
    ) -> Connector {
        Connector {
            tls,
            connect_timeout,
            keep_alive,
            reduces_idle_pings: false,
            link: Link::new(congestion),
            resolver: Resolver::default(),
        }
    }

    pub(crate) fn with_resolver(self, resolver: Resolver) -> Connector {
        Connector { resolver, ..self }
    }

    /// For a connection on which nothing urgent arrives unless it was requested.
    pub(crate) fn with_idle_pings_reduced(mut self, reduces: bool) -> Connector {
        self.reduces_idle_pings = reduces;
        self
    }

    /// Returns a channel that connects when it is first used. `endpoint` must have no connect timeout or keep-alive of
    /// its own.
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(ConnectService(self.clone()))
    }

    /// Returns the monitor for the calls on this connector's channels.
    pub fn monitor(&self) -> Monitor {
        Monitor::new(self.link.clone())
    }

    async fn connect(self, uri: Uri) -> io::Result<Socket<Box<dyn Stream>>> {
        let congestion = &self.link.congestion;
        let limit = congestion.extend(self.connect_timeout, Instant::now());
        let stream: Box<dyn Stream> = match &self.tls {
            Some(tls) => Box::new(tls.connect_within(&uri, self.resolver, limit).await?),
            None => {
                // This limit is divided among the addresses of a name. The outer one also covers resolving the name.
                let mut tcp = self.resolver.connector(Some(limit));
                let connected = timeout(limit, tcp.call(uri)).await;
                let connected =
                    connected.map_err(|e| io::Error::new(io::ErrorKind::TimedOut, e))?;
                Box::new(connected.map_err(io::Error::other)?.into_inner())
            }
        };
        Ok(Socket::new(
            stream,
            self.link,
            self.keep_alive,
            self.reduces_idle_pings,
        ))
    }
}

struct ConnectService(Connector);

impl Service<Uri> for ConnectService {
    type Response = TokioIo<Socket<Box<dyn Stream>>>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = self.0.clone().connect(uri);
        Box::pin(async move { connecting.await.map(TokioIo::new) })
    }
}
