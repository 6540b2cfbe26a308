//! Accepts the connections of a port, so many at a time.

use super::connection::{Connection, FIRST_WORDS_BYTES};
use super::listener::Listener;
use crate::share::Place;
use crate::tls::{Acceptor, Caller, ServerStream, Speaks};
use axum::serve::IncomingStream;
use futures::stream::{Stream, unfold};
use socket2::SockRef;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;
use tonic::transport::server::Connected;
use understudy_proto::limits::{ADMIN_CONNECTION_MS_MAX, FIRST_WORDS_MS_MAX, HTTP_WAIT_MS_MAX};

/// The connections of a gRPC port, at most `max` at a time.
pub fn connections(
    listener: impl Into<Listener>,
    max: usize,
) -> impl Stream<Item = io::Result<Connection>> {
    unfold(Port::grpc(listener, max), |mut port| async move {
        let (connection, _) = port.next().await;
        Some((Ok(connection), port))
    })
}

/// The connections of an HTTP port. HTTP/1 has no ping, so each ends after a while, whatever it says.
pub fn http_connections(listener: impl Into<Listener>, max: usize) -> Port {
    let mut port = Port::grpc(listener, max);
    port.manner.speaks = Speaks::Http1;
    port.manner.limit = Duration::from_millis(ADMIN_CONNECTION_MS_MAX);
    port.manner.missing = usize::MAX;
    port
}

/// After an accept that failed, most often because no more files may be opened: it would fail again at once.
const PAUSE: Duration = Duration::from_millis(50);

/// Unsent bytes in a socket. Without a limit the kernel takes megabytes of a large response, and a ping or its response waits behind
/// them. Bytes in flight do not count, so long links are not slowed.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 * 1024;

/// A bound port whose connections are accepted.
pub struct Port {
    listener: Listener,
    room: Arc<Semaphore>,
    pub(super) manner: Manner,
}

/// What a port expects of its connections.
#[derive(Clone)]
pub(super) struct Manner {
    tls: Option<Acceptor>,
    speaks: Speaks,
    http1: bool,
    /// Within so long a connection has to say so many bytes.
    pub(super) limit: Duration,
    missing: usize,
}

/// A connection of which nothing was read yet.
pub(super) struct Arrived<S> {
    stream: S,
    place: Option<Arc<Place>>,
    permit: OwnedSemaphorePermit,
}

/// One on its way to another runtime.
pub(super) type Moved = Arrived<std::net::TcpStream>;

impl Arrived<TcpStream> {
    pub(super) fn leave(self) -> io::Result<Moved> {
        Ok(Arrived {
            stream: self.stream.into_std()?,
            place: self.place,
            permit: self.permit,
        })
    }

    fn begin(self, manner: &Manner) -> Connection {
        let wire = ServerStream::new(self.stream, manner.tls.as_ref(), manner.speaks);
        let mut connection = Connection::new(wire, manner.missing, manner.limit, self.permit);
        connection.takes_http1 = manner.http1;
        connection.place = self.place;
        connection
    }
}

impl Moved {
    pub(super) fn settle(self, manner: &Manner) -> io::Result<Connection> {
        let arrived = Arrived {
            stream: TcpStream::from_std(self.stream)?,
            place: self.place,
            permit: self.permit,
        };
        Ok(arrived.begin(manner))
    }
}

impl Port {
    pub(super) fn grpc(listener: impl Into<Listener>, max: usize) -> Port {
        let listener = listener.into();
        let manner = Manner {
            tls: listener.tls.clone(),
            speaks: match listener.http1 {
                true => Speaks::GrpcAndHttp1,
                false => Speaks::Grpc,
            },
            http1: listener.http1,
            limit: Duration::from_millis(FIRST_WORDS_MS_MAX),
            missing: FIRST_WORDS_BYTES,
        };
        Port {
            listener,
            room: Arc::new(Semaphore::new(max)),
            manner,
        }
    }

    pub(super) async fn next(&mut self) -> (Connection, SocketAddr) {
        let (arrived, from) = self.accept().await;
        (arrived.begin(&self.manner), from)
    }

    pub(super) async fn accept(&mut self) -> (Arrived<TcpStream>, SocketAddr) {
        let permit = self.room.clone().acquire_owned().await;
        let permit = permit.expect("nobody closes the semaphore");
        loop {
            match self.listener.port.accept().await {
                Ok((stream, from)) => {
                    let shares = self.listener.shares.as_ref();
                    let place = match shares.map(|shares| shares.arrive(from.ip())) {
                        // It is closed at once.
                        Some(None) => continue,
                        place => place.flatten(),
                    };
                    // Answers are small and waited for. It fails only on a connection that is gone already.
                    let _ = stream.set_nodelay(true);
                    #[cfg(target_os = "linux")]
                    let _ = SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
                    if self.listener.http1 {
                        // A machine that is gone answers no ping. Nor does it acknowledge what a watch sends it now and then.
                        let limit = Duration::from_millis(HTTP_WAIT_MS_MAX);
                        let _ = SockRef::from(&stream).set_tcp_user_timeout(Some(limit));
                    }
                    let arrived = Arrived {
                        stream,
                        place,
                        permit,
                    };
                    return (arrived, from);
                }
                Err(error) => {
                    tracing::warn!(%error, "a connection cannot be accepted");
                    sleep(PAUSE).await;
                }
            }
        }
    }
}

impl axum::serve::Listener for Port {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        self.next().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.port.local_addr()
    }
}

/// Whoever asks over HTTP is known, as over gRPC.
impl axum::extract::connect_info::Connected<IncomingStream<'_, Port>> for Caller {
    fn connect_info(stream: IncomingStream<'_, Port>) -> Caller {
        Connected::connect_info(stream.io())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::StreamExt;
    use std::pin::pin;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn one_more_waits_until_another_is_gone() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut accepted = pin!(connections(listener, 1));
        let mut first = TcpStream::connect(address).await.unwrap();
        let mut second = TcpStream::connect(address).await.unwrap();
        let one = accepted.next().await.unwrap().unwrap();
        let next = tokio::time::timeout(Duration::from_millis(50), accepted.next()).await;
        assert!(next.is_err(), "it waits");
        drop(one);
        assert_eq!(first.read(&mut [0; 1]).await.unwrap(), 0);
        let mut two = accepted.next().await.unwrap().unwrap();
        second.write_all(b"x").await.unwrap();
        assert_eq!(two.read_u8().await.unwrap(), b'x');
    }
}
