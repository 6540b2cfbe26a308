//! Accepts connections in such a way that clients cannot exhaust a process by connecting to it.
//!
//! Each port limits its connections, so that enough file descriptors remain for the store. Further connections wait in
//! the kernel's queue. A connection is closed if it does not send the HTTP/2 preface within a few seconds, or later
//! fails to respond to a ping, so silent connections free their slots. An HTTP/1 client at a gRPC-only port gets an
//! explanation. No client gets more than its [share](crate::client_limits), a per-client limit on connections, requests and
//! bytes.

mod coalesced;
mod connection;
mod counted;
mod dispatch;
mod half_close;
mod http_error;
mod identified;
mod limits;
mod listener;
mod port;
mod response_buffer;
mod server;
mod unread_body;
mod write_timeout;

pub use connection::Connection;
pub use dispatch::{Admitted, Dispatcher, Responding};
pub use http_error::HttpError;
pub use limits::ConnectionLimits;
pub use listener::Listener;
pub use port::{Port, connections, http_connections};
pub use server::{Server, server, server_with};

use crate::access::Guard;
use crate::stop::Stop;
use counted::GuardLayer;
use identified::IdentityLayer;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tonic::service::Routes;

/// The result of a gRPC method.
pub type Reply<T> = Result<tonic::Response<T>, tonic::Status>;

/// Serves a gRPC port with at most `connections_max` connections at a time. When `stop` fires, closes the port and
/// waits for the open calls.
pub async fn serve(
    server: Server,
    routes: Routes,
    listener: Listener,
    connections_max: usize,
    stop: Stop,
) {
    let runtimes = vec![Handle::current()];
    serve_on(
        runtimes,
        server,
        routes.into(),
        listener,
        connections_max,
        stop,
    )
    .await;
}

/// Like `serve`, but distributes the connections over `runtimes` in round-robin order.
pub async fn serve_on(
    runtimes: Vec<Handle>,
    server: Server,
    services: Dispatcher,
    listener: Listener,
    connections_max: usize,
    stop: Stop,
) {
    assert!(
        !runtimes.is_empty(),
        "at least one runtime is needed to serve connections"
    );
    let server = server.accept_http1(listener.http1);
    let guarded = GuardLayer::new(services, Guard::new(listener.access.clone()));
    let services = IdentityLayer::new(guarded, listener.own_id.clone());
    let mut port = Port::grpc(listener, connections_max);
    let shared = Arc::new((server, services, port.options.clone()));
    // Each connection holds a receiver until it ends.
    let closing = watch::Sender::new(());
    let accepting = async {
        for runtime in runtimes.iter().cycle() {
            let (accepted, _) = port.accept().await;
            let (detached, shared) = (accepted.detach(), shared.clone());
            let mut closing = closing.subscribe();
            runtime.spawn(async move {
                let (server, services, options) = &*shared;
                match detached.and_then(|detached| detached.attach(options)) {
                    Ok(connection) => server.serve(connection, services, &mut closing).await,
                    Err(error) => tracing::debug!(%error, "connection closed right after accept"),
                }
            });
        }
    };
    tokio::select! {
        () = accepting => unreachable!("there is a runtime"),
        () = stop.wait() => {}
    }
    // Close the port now, so that new clients are refused instead of waiting for the open connections to drain.
    drop(port);
    closing.send_replace(());
    closing.closed().await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::StatusCode;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::Notify;

    #[tokio::test]
    async fn a_call_ends_at_its_timeout_and_a_stopping_port_finishes_open_calls() {
        let (began, finish) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let signals = (began.clone(), finish.clone());
        let slow = move || async move {
            signals.0.notify_one();
            signals.1.notified().await;
            (StatusCode::NOT_FOUND, "finished")
        };
        let routes = Routes::from(axum::Router::new().fallback(slow));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stopper, stop) = crate::stop::stopper();
        let port = Listener::from(listener).with_http1();
        let served = tokio::spawn(serve(server(), routes, port, 4, stop));
        let call = move |headers: &'static str| async move {
            let mut client = TcpStream::connect(address).await.unwrap();
            let request = format!("GET /slow HTTP/1.1\r\nHost: here\r\n{headers}\r\n");
            client.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            response
        };
        let headers =
            "Content-Type: application/grpc\r\ngrpc-timeout: 10m\r\nConnection: close\r\n";
        let expired = call(headers).await;
        assert!(expired.contains("grpc-status: 4\r\n"), "{expired}");
        assert!(expired.contains("deadline%20exceeded"), "{expired}");
        began.notified().await;
        let open = tokio::spawn(call(""));
        began.notified().await;
        stopper.stop();
        while TcpStream::connect(address).await.is_ok() {}
        assert!(!served.is_finished());
        finish.notify_one();
        assert!(open.await.unwrap().ends_with("finished"));
        served.await.unwrap();
    }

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
        let served = tokio::spawn(serve_on(
            handles.to_vec(),
            server(),
            routes.into(),
            port,
            4,
            stop,
        ));
        let mut served_by = Vec::new();
        for _ in 0..4 {
            let mut client = TcpStream::connect(address).await.unwrap();
            let request = b"GET /here HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n";
            client.write_all(request).await.unwrap();
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            served_by.push(response.lines().last().unwrap().to_string());
        }
        let id = |at: usize| handles[at].id().to_string();
        assert_eq!(served_by, [id(0), id(1), id(0), id(1)]);
        stopper.stop();
        served.await.unwrap();
        assert!(TcpStream::connect(address).await.is_err());
        for runtime in runtimes {
            runtime.shutdown_background();
        }
    }
}
