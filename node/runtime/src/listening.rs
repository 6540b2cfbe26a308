//! Accepts connections in such a way that clients cannot exhaust a process by connecting to it.
//!
//! Each port limits its connections, so that enough file descriptors remain for the store. Further connections wait in
//! the kernel's queue. A connection is closed if it does not send the HTTP/2 preface within a few seconds, or later
//! fails to respond to a ping, so silent connections free their slots. An HTTP/1 client at a gRPC-only port gets an
//! explanation. No client gets more than its [share](crate::share), a per-client limit on connections, requests and
//! bytes.

mod connection;
mod counted;
mod identified;
mod limits;
mod listener;
mod pieces;
mod port;
mod write_timeout;

pub use connection::Connection;
pub use limits::ConnectionLimits;
pub use listener::Listener;
pub use port::{Port, connections, http_connections};

use crate::access::Guard;
use crate::config::Network;
use crate::stop::Stop;
use counted::GuardLayer;
use futures::stream::{Stream, unfold};
use identified::IdentityLayer;
use port::Detached;
use std::io;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::service::Routes;
use tonic::transport::Server;

/// The flow control windows: the data that a client may send ahead on one stream, and on an entire connection.
///
/// h2 charges 256 bytes for each buffered frame. It closes the connection, with all its calls, when this overhead
/// reaches half of the connection window. With these windows, an unread stream of small messages is blocked before that
/// happens. The smallest request has 60 bytes.
const STREAM_WINDOW: u32 = 2 * 1024 * 1024;
const CONNECTION_WINDOW: u32 = 64 * 1024 * 1024;
const SMALL_FRAME: u32 = 60;
/// The number of such streams that may be stalled at the same time.
const UNREAD_STREAMS: u32 = 4;
const _: () = assert!(
    UNREAD_STREAMS * (STREAM_WINDOW / SMALL_FRAME) * (256 - SMALL_FRAME) <= CONNECTION_WINDOW / 2
);

/// The maximum number of calls on one connection that were cancelled before this process accepted them. Beyond it, the
/// connection is closed with all its calls. A proxy carries the calls of many clients, and they may all cancel when
/// this process stalls briefly.
const CANCELLED_CALLS_MAX: usize = 2_000;

/// Returns a gRPC server with the settings that all ports use: dead peers are detected, and a stalled or cancelled call
/// does not affect others.
pub fn server() -> Server {
    server_with(&Network::default())
}

/// Like `server`, with configured timeouts.
pub fn server_with(network: &Network) -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(Duration::from_secs(5)))
        .http2_keepalive_timeout(Some(network.transfer_timeout()))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_max_pending_accept_reset_streams(Some(CANCELLED_CALLS_MAX))
}

/// Serves a gRPC port until `stop` fires, with at most `connections_max` connections at a time.
pub async fn serve(
    server: Server,
    routes: Routes,
    listener: Listener,
    connections_max: usize,
    stop: Stop,
) -> Result<(), tonic::transport::Error> {
    let http1 = listener.http1;
    let services = add_layers(routes, &listener);
    let incoming = connections(listener, connections_max);
    serve_incoming(server.accept_http1(http1), services, incoming, stop).await
}

/// Like `serve`, but distributes the connections over `runtimes` in round-robin order.
pub async fn serve_on(
    runtimes: Vec<Handle>,
    server: Server,
    routes: Routes,
    listener: Listener,
    connections_max: usize,
    stop: Stop,
) -> Result<(), tonic::transport::Error> {
    let server = server.accept_http1(listener.http1);
    let services = add_layers(routes, &listener);
    assert!(
        !runtimes.is_empty(),
        "at least one runtime is needed to serve connections"
    );
    let mut port = Port::grpc(listener, connections_max);
    let (mut senders, mut serving) = (Vec::new(), JoinSet::new());
    for runtime in &runtimes {
        // The port's connection limit bounds this channel.
        let (sender, arrivals) = mpsc::unbounded_channel();
        senders.push(sender);
        let (options, stop) = (port.options.clone(), stop.clone());
        let incoming = unfold((arrivals, options), |(mut arrivals, options)| async move {
            let detached: Detached = arrivals.recv().await?;
            Some((detached.attach(&options), (arrivals, options)))
        });
        let task = serve_incoming(server.clone(), services.clone(), incoming, stop);
        serving.spawn_on(task, runtime);
    }
    let accepting = async {
        for sender in senders.iter().cycle() {
            let (accepted, _) = port.accept().await;
            match accepted.detach() {
                // The send fails only while the process shuts down.
                Ok(detached) => drop(sender.send(detached)),
                Err(error) => tracing::debug!(%error, "connection closed right after accept"),
            }
        }
    };
    tokio::select! {
        () = accepting => unreachable!("there is a runtime"),
        () = stop.wait() => {}
    }
    // Close the port now, so that new clients are refused instead of waiting for the open connections to drain.
    drop(port);
    while let Some(result) = serving.join_next().await {
        // The task's runtime may have shut down already.
        result.unwrap_or(Ok(()))?;
    }
    Ok(())
}

fn add_layers(routes: Routes, listener: &Listener) -> IdentityLayer {
    let counted = GuardLayer::new(routes.prepare(), Guard::new(listener.access.clone()));
    IdentityLayer::new(counted, listener.own_id.clone())
}

async fn serve_incoming(
    server: Server,
    services: IdentityLayer,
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
    async fn connections_are_spread_over_the_runtimes_round_robin() {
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
        let port = Listener::from(listener).with_http1();
        let served = tokio::spawn(serve_on(handles.to_vec(), server(), routes, port, 4, stop));
        let mut served_by = Vec::new();
        for _ in 0..4 {
            let mut client = TcpStream::connect(address).await.unwrap();
            let request = b"GET /here HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n";
            client.write_all(request).await.unwrap();
            let mut answer = String::new();
            client.read_to_string(&mut answer).await.unwrap();
            served_by.push(answer.lines().last().unwrap().to_string());
        }
        let id = |at: usize| handles[at].id().to_string();
        assert_eq!(served_by, [id(0), id(1), id(0), id(1)]);
        stopper.stop();
        served.await.unwrap().unwrap();
        assert!(TcpStream::connect(address).await.is_err());
        for runtime in runtimes {
            runtime.shutdown_background();
        }
    }
}
