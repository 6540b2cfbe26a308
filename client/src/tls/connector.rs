//! How a channel connects over TLS.
//!
//! The connection counts as made when the server has answered our [first words](super::first_words), which it does once it accepted our
//! certificate. So whoever is refused hears it before anything was asked, and knows that nothing ran.

use super::certificate::Certificate;
use super::errors::{speaks_no_tls, why};
use super::first_words::{self, PREFACE};
use super::handle::Tls;
use super::open_connection::OpenConnection;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::{Channel, Endpoint, Uri};
use understudy_proto::limits::FIRST_WORDS_MS_MAX;

/// For the handshake and the first words, where the channel has no shorter limit.
const HANDSHAKE_MAX: Duration = Duration::from_millis(FIRST_WORDS_MS_MAX);

/// For the connection, the handshake and the server's first words; and another connection while a cluster moves.
const ROUND_TRIPS: u32 = 4;

impl Tls {
    /// A channel to that endpoint, which connects when it is first used.
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        let limit = endpoint.get_connect_timeout();
        let connector = Connector::new(self.clone(), limit);
        // The limit is meant for one round trip, as a connection in plain text needs.
        let endpoint = match limit {
            Some(limit) => endpoint
                .clone()
                .connect_timeout(limit.saturating_mul(ROUND_TRIPS)),
            None => endpoint.clone(),
        };
        endpoint.connect_with_connector_lazy(connector)
    }

    /// One connection of such a channel. `limit`: for one round trip.
    pub(crate) async fn connect_within(
        &self,
        uri: &Uri,
        limit: Duration,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
        let tcp = Connector::new(self.clone(), Some(limit)).tcp;
        let connected = timeout(limit.saturating_mul(ROUND_TRIPS), connect(self, tcp, uri)).await;
        connected.map_err(|elapsed| io::Error::new(io::ErrorKind::TimedOut, elapsed))?
    }
}

struct Connector {
    tls: Tls,
    /// As a channel in plain text has it: it tries all addresses of a name.
    tcp: HttpConnector,
}

impl Connector {
    /// `limit`: for the connection below TLS.
    fn new(tls: Tls, limit: Option<Duration>) -> Connector {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(limit);
        Connector { tls, tcp }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = BoxFuture<TokioIo<Stream>, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (tls, tcp) = (self.tls.clone(), self.tcp.clone());
        Box::pin(async move {
            let stream = connect(&tls, tcp, &uri).await?;
            Ok(TokioIo::new(stream))
        })
    }
}

async fn connect(tls: &Tls, mut tcp: HttpConnector, uri: &Uri) -> io::Result<Stream> {
    let stream = open(&mut tcp, uri).await?;
    let speaking = timeout(HANDSHAKE_MAX, encrypted(tls, uri, stream));
    let error = match speaking.await {
        Ok(Ok(stream)) => return Ok(stream),
        Ok(Err(error)) => error,
        Err(_) => io::Error::new(io::ErrorKind::TimedOut, "it does not answer to a handshake"),
    };
    if tls.plain_until().is_none() || !speaks_no_tls(&error) {
        return Err(io::Error::new(error.kind(), why(&error)));
    }
    Ok(Stream {
        wire: Wire::Plain(open(&mut tcp, uri).await?),
        first_words: Vec::new(),
        said: 0,
        held: tls.hold(None),
    })
}

async fn open(tcp: &mut HttpConnector, uri: &Uri) -> io::Result<TcpStream> {
    let stream = tcp.call(uri.clone()).await;
    stream.map(TokioIo::into_inner).map_err(io::Error::other)
}

async fn encrypted(tls: &Tls, uri: &Uri, stream: TcpStream) -> io::Result<Stream> {
    let host = uri.host().unwrap_or_default();
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let config = tls.configs().client.clone();
    let mut stream = tls.shake_hands(config, host, stream).await?;
    let first_words = first_words::exchange(&mut stream).await?;
    let shown = Certificate::shown(stream.get_ref().1.peer_certificates());
    let shown = shown.map_err(io::Error::other)?;
    Ok(Stream {
        wire: Wire::Encrypted(Box::new(stream)),
        first_words,
        said: PREFACE.len(),
        held: tls.hold(Some(Arc::new(shown))),
    })
}

/// An open connection.
struct Stream {
    wire: Wire,
    /// What was read before anybody asked for it.
    first_words: Vec<u8>,
    /// So much of what is written next was said already.
    said: usize,
    held: OpenConnection,
}

impl Stream {
    /// What of this need not be written any more.
    fn leave_out(&mut self, data: &[u8]) -> Option<usize> {
        let left_out = self.said.min(data.len());
        self.said -= left_out;
        (left_out > 0).then_some(left_out)
    }
}

enum Wire {
    Encrypted(Box<TlsStream<TcpStream>>),
    Plain(TcpStream),
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(ended) = self.held.poll_end(context) {
            return Poll::Ready(Err(ended));
        }
        if !self.first_words.is_empty() {
            let fitting = self.first_words.len().min(buffer.remaining());
            buffer.put_slice(&self.first_words[..fitting]);
            self.first_words.drain(..fitting);
            return Poll::Ready(Ok(()));
        }
        match &mut self.wire {
            Wire::Encrypted(stream) => {
                let read = ready!(Pin::new(stream).poll_read(context, buffer));
                Poll::Ready(read.map_err(|error| io::Error::new(error.kind(), why(&error))))
            }
            Wire::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(left_out) = self.leave_out(data) {
            return Poll::Ready(Ok(left_out));
        }
        match &mut self.wire {
            Wire::Encrypted(stream) => Pin::new(stream).poll_write(context, data),
            Wire::Plain(stream) => Pin::new(stream).poll_write(context, data),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.wire {
            Wire::Encrypted(stream) => Pin::new(stream).poll_flush(context),
            Wire::Plain(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.wire {
            Wire::Encrypted(stream) => Pin::new(stream).poll_shutdown(context),
            Wire::Plain(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let first = data.iter().find(|part| !part.is_empty());
        if let Some(left_out) = first.and_then(|first| self.leave_out(first)) {
            return Poll::Ready(Ok(left_out));
        }
        match &mut self.wire {
            Wire::Encrypted(stream) => Pin::new(stream).poll_write_vectored(context, data),
            Wire::Plain(stream) => Pin::new(stream).poll_write_vectored(context, data),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}
