//! An accepted connection: enforces the timeout for its first bytes (the preface), and detects its protocol from them.

use super::coalesced::Holdable;
use super::half_close::HalfClose;
use super::write_timeout::WriteTimeout;
use crate::client_limits::ConnectionSlot;
use crate::tls::{Caller, ServerStream};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep};
use tonic::transport::server::Connected;

/// The HTTP/2 connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(super) const PREFACE_BYTES: usize = PREFACE.len();

/// The response to an HTTP/1 request at a gRPC-only port.
const NO_HTTP1: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
this port of an understudy process speaks gRPC; the public ports of nodes speak HTTP, too; /metrics, /readyz and /status are on its \
admin port\n";

fn is_http1(first_bytes: &[u8]) -> bool {
    let methods: [&[u8]; 6] = [
        b"GET ",
        b"HEAD ",
        b"POST ",
        b"PUT ",
        b"DELETE ",
        b"OPTIONS ",
    ];
    methods.iter().any(|method| first_bytes.starts_with(method))
}

/// An accepted connection. It counts towards the port's limit until it is dropped.
#[derive(Debug)]
pub struct Connection {
    stream: ServerStream,
    /// The preface timeout. `None` once the client has sent enough bytes.
    preface_wait: Option<PrefaceWait>,
    /// Whether HTTP/1 clients are served.
    pub(super) accepts_http1: bool,
    injected: InjectedPreface,
    /// Set once the connection is known to use HTTP/1.
    write_timeout: Option<WriteTimeout>,
    pub(super) half_close: HalfClose,
    /// The connection's entry in the per-client limits, if the port has such limits.
    pub(super) slot: Option<Arc<ConnectionSlot>>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug)]
struct PrefaceWait {
    missing: usize,
    timer: Pin<Box<Sleep>>,
}

impl PrefaceWait {
    /// Whether `received` continues the HTTP/2 preface.
    fn is_http2(&self, received: &[u8]) -> bool {
        let offset = PREFACE_BYTES.saturating_sub(self.missing);
        let mut pairs = received.iter().zip(&PREFACE[offset..]);
        pairs.all(|(one, other)| one == other)
    }
}

/// The progress of preface injection, which is used when the TLS handshake has negotiated HTTP/2.
///
/// A TLS client waits for the server's first bytes, which confirm that its certificate was accepted. A server that also
/// supports HTTP/1 waits for the client's first bytes to detect the protocol. To break this deadlock, the connection
/// gives the server the preface in advance (`delivered`), and then consumes the client's real preface (`consumed`).
#[derive(Debug, Default)]
struct InjectedPreface {
    delivered: usize,
    consumed: usize,
}

impl Connection {
    pub(super) fn new(
        stream: ServerStream,
        missing: usize,
        limit: Duration,
        permit: OwnedSemaphorePermit,
    ) -> Connection {
        Connection {
            stream,
            preface_wait: Some(PrefaceWait {
                missing,
                timer: Box::pin(sleep(limit)),
            }),
            accepts_http1: false,
            injected: InjectedPreface::default(),
            write_timeout: None,
            half_close: HalfClose::default(),
            slot: None,
            _permit: permit,
        }
    }

    /// Drives the TLS handshake from the write side. An HTTP/2 server writes before it reads, so the handshake timeout
    /// has to apply here too.
    fn poll_handshake(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.stream.is_open() {
            return Poll::Ready(Ok(()));
        }
        if let Some(wait) = &mut self.preface_wait
            && wait.timer.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        self.stream.poll_open(context)
    }

    /// Delivers the injected preface, then consumes the client's. Ready when `buffer` was filled, or when the next
    /// bytes are new to the server.
    fn poll_preface(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let InjectedPreface {
            delivered,
            consumed,
        } = &mut self.injected;
        if *delivered < PREFACE.len() {
            let next = &PREFACE[*delivered..];
            let next = &next[..next.len().min(buffer.remaining())];
            buffer.put_slice(next);
            *delivered += next.len();
            return Poll::Ready(Ok(()));
        }
        while *consumed < PREFACE.len() {
            let mut received = [0; PREFACE.len()];
            let mut received = ReadBuf::new(&mut received[*consumed..]);
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut received))?;
            let received = received.filled();
            if received.is_empty() || !PREFACE[*consumed..].starts_with(received) {
                return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
            }
            *consumed += received.len();
        }
        self.preface_wait = None;
        Poll::Ready(Ok(()))
    }

    /// Applies the write timeout of HTTP/1 connections. HTTP/2 detects dead peers with pings instead.
    fn with_write_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match &mut self.write_timeout {
            Some(timeout) => timeout.check(context, written),
            None => written,
        }
    }
}

impl Holdable for Connection {
    /// True for HTTP/2. With HTTP/1, hyper starts the timeout for the next request when a flush ends.
    fn may_hold_writes(&self) -> bool {
        self.preface_wait.is_none() && self.write_timeout.is_none()
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.stream.caller().with_slot(self.slot.clone())
    }
}

impl AsyncRead for Connection {
    #[inline]
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.preface_wait.is_some() {
            return self.poll_first_bytes(context, buffer);
        }
        let start = buffer.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        // TLS reports an error if the client closes its side without a notification.
        let is_end = match &read {
            Ok(()) => buffer.filled().len() == start,
            Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        };
        if is_end
            && let Some(is_writing) = self.write_timeout.as_ref().map(WriteTimeout::is_waiting)
        {
            ready!(self.half_close.poll_end(context, is_writing));
        }
        Poll::Ready(read)
    }
}

impl Connection {
    /// Reads while the preface is incomplete, and detects the protocol.
    #[cold]
    fn poll_first_bytes(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(wait) = &mut self.preface_wait
            && wait.timer.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let start = buffer.filled().len();
        if self.accepts_http1 && self.injected.consumed < PREFACE.len() {
            ready!(self.stream.poll_open(context))?;
            if self.stream.negotiated_http2() {
                ready!(self.poll_preface(context, buffer))?;
                if buffer.filled().len() > start {
                    return Poll::Ready(Ok(()));
                }
            }
        }
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let read = buffer.filled().len() - start;
        let received = &buffer.filled()[start..];
        if self.accepts_http1 {
            // Once the protocol is HTTP/1, the server's own timeout for request headers takes over.
            let not_http2 = self.preface_wait.take_if(|wait| !wait.is_http2(received));
            self.write_timeout = not_http2
                .map(|_| WriteTimeout::default())
                .or(self.write_timeout.take());
        } else {
            let missing = self.preface_wait.as_ref().map(|wait| wait.missing);
            if missing == Some(PREFACE_BYTES) && is_http1(received) {
                self.stream.send_last(NO_HTTP1);
                return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
            }
        }
        self.preface_wait.take_if(|wait| {
            wait.missing = wait.missing.saturating_sub(read);
            wait.missing == 0
        });
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_handshake(context))?;
        let written = Pin::new(&mut self.stream).poll_write(context, data);
        self.with_write_timeout(context, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_handshake(context))?;
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.with_write_timeout(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Sending the TLS close notification also needs buffer space.
        let ended = Pin::new(&mut self.stream).poll_shutdown(context);
        self.with_write_timeout(context, ended)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_handshake(context))?;
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, data);
        self.with_write_timeout(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listening::{Listener, Port};
    use crate::tls::{Acceptor, Authority, CertificateRequest, Files, Role, Tls};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn an_http1_client_at_a_grpc_port_gets_an_explanation() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let request = b"GET /metrics HTTP/1.1\r\nHost: here\r\n\r\n";
        client.write_all(request).await.unwrap();
        let (mut connection, _) = Port::grpc(listener, 1).next().await;
        assert!(connection.read(&mut [0; 256]).await.is_err());
        drop(connection);
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(
            response.starts_with("HTTP/1.1 400") && response.contains("admin port"),
            "{response}"
        );
    }

    #[tokio::test]
    async fn an_http1_client_that_does_not_read_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        // The first byte could still begin the HTTP/2 preface. The next ones do not.
        client.write_all(b"P").await.unwrap();
        let port = Listener::from(listener).with_http1();
        let (mut connection, _) = Port::grpc(port, 1).next().await;
        connection.read_exact(&mut [0; 1]).await.unwrap();
        assert!(connection.write_timeout.is_none());
        client.write_all(b"UT /").await.unwrap();
        connection.read_exact(&mut [0; 4]).await.unwrap();
        connection.write_timeout = Some(WriteTimeout::after(Duration::from_millis(50)));
        let response = vec![b'x'; 64 * 1024 * 1024];
        let written = connection.write_all(&response).await;
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    fn tls_in(dir: &tempfile::TempDir) -> Tls {
        Authority::create(dir.path(), 1).unwrap();
        let request = CertificateRequest {
            name: "here".to_string(),
            roles: vec![Role::Node],
            hosts: vec!["127.0.0.1".to_string()],
            days: 1,
            renew: false,
        };
        let authority = Authority::open(dir.path()).unwrap();
        authority.issue(request).unwrap();
        Tls::load(Files::beside(dir.path().join("here.crt"))).unwrap()
    }

    #[tokio::test]
    async fn a_tls_client_that_closes_its_side_without_notice_still_gets_its_response() {
        let dir = tempfile::tempdir().unwrap();
        let tls = tls_in(&dir);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await;
        let listener = Listener::new(listener, Some(Acceptor::new(tls.clone())));
        let (mut connection, _) = Port::grpc(listener.with_http1(), 1).next().await;
        let sending = async {
            let mut client = tls.connect("127.0.0.1", socket.unwrap()).await.unwrap();
            client.write_all(b"GET /").await.unwrap();
            client.get_mut().0.shutdown().await.unwrap();
            client
        };
        let mut request = [0; 5];
        let (_client, read) = tokio::join!(sending, connection.read_exact(&mut request));
        read.unwrap();
        let owed = connection.half_close.requests.owe_response("/");
        let end = tokio::time::timeout(Duration::from_millis(200), connection.read(&mut request));
        assert!(end.await.is_err(), "the end of the input is hidden");
        drop(owed);
        let end = connection.read(&mut request).await;
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[tokio::test]
    async fn a_stalled_handshake_times_out() {
        let dir = tempfile::tempdir().unwrap();
        let tls = tls_in(&dir);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut port = Port::grpc(Listener::new(listener, Some(Acceptor::new(tls))), 1);
        port.options.preface_timeout = Duration::from_millis(50);
        // The beginning of a handshake, and nothing at all.
        for sent in [&[0x16, 3, 1, 2][..], &[]] {
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_all(sent).await.unwrap();
            let (mut connection, _) = port.next().await;
            // An HTTP/2 server writes first.
            let written = connection.write_all(b"settings").await;
            assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
    }

    #[tokio::test]
    async fn a_connection_without_a_full_preface_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let limit = Duration::from_millis(200);
        let mut port = Port::grpc(listener, 3);
        port.options.preface_timeout = limit;
        let mut clients = Vec::new();
        for sent in [0, 23, 24] {
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_all(&vec![b'x'; sent]).await.unwrap();
            let (mut connection, _) = port.next().await;
            connection.read_exact(&mut vec![0; sent]).await.unwrap();
            clients.push((sent, client, connection));
        }
        for (sent, _client, mut connection) in clients {
            let mut byte = [0; 1];
            let ended = tokio::time::timeout(2 * limit, connection.read(&mut byte)).await;
            match sent {
                24 => assert!(ended.is_err(), "it may be silent now"),
                _ => assert_eq!(ended.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut),
            }
        }
    }
}
