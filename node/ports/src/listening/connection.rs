//! One accepted connection: the time that it has for its first words, and what these tell of its protocol.

use super::unread::Unread;
use crate::share::Place;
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

/// So HTTP/2 begins, always.
const HTTP2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(super) const FIRST_WORDS_BYTES: usize = HTTP2.len();

/// To whoever speaks HTTP/1 to a gRPC port.
const NO_HTTP1: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
this port of an understudy process speaks gRPC; the public ports of nodes speak HTTP, too; /metrics, /readyz and /status are on its \
admin port\n";

fn is_http1(first_words: &[u8]) -> bool {
    let methods: [&[u8]; 6] = [
        b"GET ",
        b"HEAD ",
        b"POST ",
        b"PUT ",
        b"DELETE ",
        b"OPTIONS ",
    ];
    methods.iter().any(|method| first_words.starts_with(method))
}

/// One accepted connection; it counts until it is dropped.
#[derive(Debug)]
pub struct Connection {
    stream: ServerStream,
    /// Until the other end has said enough.
    awaited: Option<Awaited>,
    /// Whoever speaks HTTP/1 is not sent away.
    pub(super) takes_http1: bool,
    foretold: Foretold,
    /// Once HTTP/1 is spoken.
    unread: Option<Unread>,
    /// Among the connections of its client, where one has a share only.
    pub(super) place: Option<Arc<Place>>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug)]
struct Awaited {
    missing: usize,
    limit: Pin<Box<Sleep>>,
}

impl Awaited {
    /// Whether HTTP/2 goes on like this.
    fn is_http2(&self, said: &[u8]) -> bool {
        let heard = FIRST_WORDS_BYTES.saturating_sub(self.missing);
        let mut pairs = said.iter().zip(&HTTP2[heard..]);
        pairs.all(|(one, other)| one == other)
    }
}

/// How much of [`HTTP2`] the server has heard from us, and we from the client, where a TLS handshake settled on HTTP/2.
///
/// A client with TLS waits for the server's first word, which tells it that its certificate is taken. A server that speaks HTTP/1, too,
/// waits for the client's, which tells it what to speak. So it hears from us what the client will say.
#[derive(Debug, Default)]
struct Foretold {
    told: usize,
    heard: usize,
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
            awaited: Some(Awaited {
                missing,
                limit: Box::pin(sleep(limit)),
            }),
            takes_http1: false,
            foretold: Foretold::default(),
            unread: None,
            place: None,
            _permit: permit,
        }
    }

    /// A server writes first, and does not read before that is done: a handshake that never ends has to end there.
    fn poll_handshake(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.stream.is_open() {
            return Poll::Ready(Ok(()));
        }
        if let Some(awaited) = &mut self.awaited
            && awaited.limit.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        self.stream.poll_open(context)
    }

    /// Ready when what the client says next is new to the server, or when the buffer has something for it.
    fn poll_foretold(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Foretold { told, heard } = &mut self.foretold;
        if *told < HTTP2.len() {
            let next = &HTTP2[*told..];
            let next = &next[..next.len().min(buffer.remaining())];
            buffer.put_slice(next);
            *told += next.len();
            return Poll::Ready(Ok(()));
        }
        while *heard < HTTP2.len() {
            let mut said = [0; HTTP2.len()];
            let mut said = ReadBuf::new(&mut said[*heard..]);
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut said))?;
            let said = said.filled();
            if said.is_empty() || !HTTP2[*heard..].starts_with(said) {
                return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
            }
            *heard += said.len();
        }
        self.awaited = None;
        Poll::Ready(Ok(()))
    }

    /// HTTP/2 has pings; who speaks HTTP/1 has to read what is written.
    fn unless_unread<T>(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match &mut self.unread {
            Some(unread) => unread.judge(context, written),
            None => written,
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.stream.caller().at(self.place.clone())
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(awaited) = &mut self.awaited
            && awaited.limit.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let before = buffer.filled().len();
        if self.takes_http1 && self.foretold.heard < HTTP2.len() {
            ready!(self.stream.poll_open(context))?;
            if self.stream.settled_on_http2() {
                ready!(self.poll_foretold(context, buffer))?;
                if buffer.filled().len() > before {
                    return Poll::Ready(Ok(()));
                }
            }
        }
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let read = buffer.filled().len() - before;
        let said = &buffer.filled()[before..];
        if self.takes_http1 {
            // From here on the server counts the time for the head of a request.
            let other = self.awaited.take_if(|awaited| !awaited.is_http2(said));
            self.unread = other.map(|_| Unread::default()).or(self.unread.take());
        } else {
            let first = self.awaited.as_ref().map(|awaited| awaited.missing);
            if first == Some(FIRST_WORDS_BYTES) && is_http1(said) {
                self.stream.say(NO_HTTP1);
                return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
            }
        }
        self.awaited.take_if(|awaited| {
            awaited.missing = awaited.missing.saturating_sub(read);
            awaited.missing == 0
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
        self.unless_unread(context, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_handshake(context))?;
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.unless_unread(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The last word of TLS needs room as well.
        let ended = Pin::new(&mut self.stream).poll_shutdown(context);
        self.unless_unread(context, ended)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_handshake(context))?;
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, data);
        self.unless_unread(context, written)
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
    async fn who_speaks_http1_to_a_grpc_port_is_told_where_to_go() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let asked = b"GET /metrics HTTP/1.1\r\nHost: here\r\n\r\n";
        client.write_all(asked).await.unwrap();
        let (mut connection, _) = Port::grpc(listener, 1).next().await;
        assert!(connection.read(&mut [0; 256]).await.is_err());
        drop(connection);
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(
            answer.starts_with("HTTP/1.1 400") && answer.contains("admin port"),
            "{answer}"
        );
    }

    #[tokio::test]
    async fn who_speaks_http1_and_does_not_read_is_given_up() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        // It might still become HTTP/2, and then does not.
        client.write_all(b"P").await.unwrap();
        let port = Listener::from(listener).and_http1();
        let (mut connection, _) = Port::grpc(port, 1).next().await;
        connection.read_exact(&mut [0; 1]).await.unwrap();
        assert!(connection.unread.is_none());
        client.write_all(b"UT /").await.unwrap();
        connection.read_exact(&mut [0; 4]).await.unwrap();
        connection.unread = Some(Unread::after(Duration::from_millis(50)));
        let answer = vec![b'x'; 64 * 1024 * 1024];
        let written = connection.write_all(&answer).await;
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_handshake_that_does_not_go_on_is_ended() {
        let folder = tempfile::tempdir().unwrap();
        Authority::create(folder.path(), 1).unwrap();
        let wanted = CertificateRequest {
            name: "here".to_string(),
            roles: vec![Role::Node],
            hosts: vec!["127.0.0.1".to_string()],
            days: 1,
            renew: false,
        };
        let authority = Authority::open(folder.path()).unwrap();
        authority.issue(wanted).unwrap();
        let tls = Tls::load(Files::beside(folder.path().join("here.crt"))).unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut port = Port::grpc(Listener::over(listener, Some(Acceptor::new(tls))), 1);
        port.manner.limit = Duration::from_millis(50);
        // The beginning of a handshake, and nothing at all.
        for said in [&[0x16, 3, 1, 2][..], &[]] {
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_all(said).await.unwrap();
            let (mut connection, _) = port.next().await;
            // A server of HTTP/2 writes first.
            let written = connection.write_all(b"settings").await;
            assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
    }

    #[tokio::test]
    async fn what_says_nothing_or_too_little_is_closed_and_what_speaks_stays() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let limit = Duration::from_millis(200);
        let mut port = Port::grpc(listener, 3);
        port.manner.limit = limit;
        let mut clients = Vec::new();
        for said in [0, 23, 24] {
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_all(&vec![b'x'; said]).await.unwrap();
            let (mut connection, _) = port.next().await;
            connection.read_exact(&mut vec![0; said]).await.unwrap();
            clients.push((said, client, connection));
        }
        for (said, _client, mut connection) in clients {
            let mut byte = [0; 1];
            let ended = tokio::time::timeout(2 * limit, connection.read(&mut byte)).await;
            match said {
                24 => assert!(ended.is_err(), "it may be silent now"),
                _ => assert_eq!(ended.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut),
            }
        }
    }
}
