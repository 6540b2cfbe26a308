//! Accepting connections so that nobody stops a process by connecting to it.
//!
//! Each port has a bound on its connections, and together they leave the files that the store needs. One more waits in the
//! system's queue. A connection that does not say within some seconds what a gRPC client says first is closed, and so is
//! one that then answers no ping; so connections that say nothing make room again by themselves. A browser or a scraper at a port
//! that speaks gRPC only is told so. No client gets more than its [share](crate::share).

mod connection;
mod counted;
mod identified;
mod limits;
mod listener;
mod pieces;
mod port;
mod unread;

pub use connection::Connection;
pub use limits::ConnectionLimits;
pub use listener::Listener;
pub use port::{Port, connections, http_connections};

use crate::access::Guard;
use crate::config::Network;
use crate::stop::Stop;
use counted::Counted;
use futures::stream::{Stream, unfold};
use identified::Identified;
use port::Moved;
use std::io;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::service::Routes;
use tonic::transport::Server;

/// What a client may send on one stream before anybody reads it, and on all streams of a connection.
///
/// h2 counts 256 bytes for each frame that waits, and ends the connection, with all calls on it, when what this is more than the frames
/// themselves comes to half of the connection's window. With these a stream of small messages that is not read is held up before: the
/// smallest request has 60 bytes.
const STREAM_WINDOW: u32 = 2 * 1024 * 1024;
const CONNECTION_WINDOW: u32 = 64 * 1024 * 1024;
const SMALL_FRAME: u32 = 60;
/// So many streams of them may stand still at the same time.
const UNREAD_STREAMS: u32 = 4;
const _: () = assert!(
    UNREAD_STREAMS * (STREAM_WINDOW / SMALL_FRAME) * (256 - SMALL_FRAME) <= CONNECTION_WINDOW / 2
);

/// Calls of one connection that were given up before this process looked at them; with more the connection ends, for all its calls. A
/// proxy sends those of many callers, and they may all give up when this process stands still for a moment.
const GIVEN_UP_MAX: usize = 2_000;

/// A gRPC server as every port of ours has it: connections whose other end is gone are noticed, and a call that stands still or is
/// given up is no other one's business.
pub fn server() -> Server {
    server_with(&Network::default())
}

/// The same with configured timeouts.
pub fn server_with(network: &Network) -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(Duration::from_secs(5)))
        .http2_keepalive_timeout(Some(network.transfer_timeout()))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_max_pending_accept_reset_streams(Some(GIVEN_UP_MAX))
}

/// Serves a gRPC port until the word to stop, with at most so many connections at a time.
pub async fn serve(
    server: Server,
    routes: Routes,
    listener: Listener,
    connections_max: usize,
    stop: Stop,
) -> Result<(), tonic::transport::Error> {
    let http1 = listener.http1;
    let services = layered(routes, &listener);
    let incoming = connections(listener, connections_max);
    serve_these(server.accept_http1(http1), services, incoming, stop).await
}

/// The same, and each connection lives on one of these runtimes, in turn.
pub async fn serve_on(
    runtimes: Vec<Handle>,
    server: Server,
    routes: Routes,
    listener: Listener,
    connections_max: usize,
    stop: Stop,
) -> Result<(), tonic::transport::Error> {
    let server = server.accept_http1(listener.http1);
    let services = layered(routes, &listener);
    assert!(
        !runtimes.is_empty(),
        "somebody has to serve the connections"
    );
    let mut port = Port::grpc(listener, connections_max);
    let (mut ways, mut serving) = (Vec::new(), JoinSet::new());
    for runtime in &runtimes {
        // The port's bound is theirs.
        let (way, arrivals) = mpsc::unbounded_channel();
        ways.push(way);
        let (manner, stop) = (port.manner.clone(), stop.clone());
        let incoming = unfold((arrivals, manner), |(mut arrivals, manner)| async move {
            let arrived: Moved = arrivals.recv().await?;
            Some((arrived.settle(&manner), (arrivals, manner)))
        });
        let serving_these = serve_these(server.clone(), services.clone(), incoming, stop);
        serving.spawn_on(serving_these, runtime);
    }
    let accepting = async {
        for way in ways.iter().cycle() {
            let (arrived, _) = port.accept().await;
            match arrived.leave() {
                // Nobody takes it only where the process ends.
                Ok(moved) => drop(way.send(moved)),
                Err(error) => tracing::debug!(%error, "a connection was gone at once"),
            }
        }
    };
    tokio::select! {
        () = accepting => unreachable!("there is a runtime"),
        () = stop.wait() => {}
    }
    // Whoever comes now is refused, and does not wait for those who are served to the end.
    drop(port);
    while let Some(ended) = serving.join_next().await {
        // Its runtime may have ended before.
        ended.unwrap_or(Ok(()))?;
    }
    Ok(())
}

fn layered(routes: Routes, listener: &Listener) -> Identified {
    let counted = Counted::new(routes.prepare(), Guard::new(listener.access.clone()));
    Identified::new(counted, listener.own_id.clone())
}

async fn serve_these(
    server: Server,
    services: Identified,
    incoming: impl Stream<Item = io::Result<Connection>>,
    stop: Stop,
) -> Result<(), tonic::transport::Error> {
    let until = async move { stop.wait().await };
    server
        .serve_with_incoming_shutdown(services, incoming, until)
        .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::StatusCode;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn each_connection_lives_on_one_of_the_runtimes_in_turn() {
        let runtime = || tokio::runtime::Runtime::new().unwrap();
        let runtimes = [runtime(), runtime()];
        let handles = runtimes.each_ref().map(|runtime| runtime.handle().clone());
        let here = || async {
            (
                StatusCode::NOT_FOUND,
                format!("{}\n", Handle::current().id()),
            )
        };
        let routes = Routes::from(axum::Router::new().fallback(here));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stopper, stop) = crate::stop::stopper();
        let port = Listener::from(listener).and_http1();
        let served = tokio::spawn(serve_on(handles.to_vec(), server(), routes, port, 4, stop));
        let mut met = Vec::new();
        for _ in 0..4 {
            let mut client = TcpStream::connect(address).await.unwrap();
            let asked = b"GET /here HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n";
            client.write_all(asked).await.unwrap();
            let mut answer = String::new();
            client.read_to_string(&mut answer).await.unwrap();
            met.push(answer.lines().last().unwrap().to_string());
        }
        let id = |at: usize| handles[at].id().to_string();
        assert_eq!(met, [id(0), id(1), id(0), id(1)]);
        stopper.stop();
        served.await.unwrap().unwrap();
        assert!(TcpStream::connect(address).await.is_err());
        for runtime in runtimes {
            runtime.shutdown_background();
        }
    }
}
