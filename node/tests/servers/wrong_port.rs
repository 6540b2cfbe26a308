//! Tests that a client which connects to the wrong kind of port gets an error that names that port. The servers run in
//! this process, on loopback.

use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use understudy_client::{Client, Settings};
use understudy_runtime::admin::Admin;
use understudy_runtime::ports::Ports;
use understudy_runtime::process::stopper;

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Returns the error of a client that knows only this address. Its deadline is so long that only a response ends the
/// call.
async fn error_at(address: &str) -> String {
    let settings = Settings {
        deadline: Duration::from_secs(600),
        ..Settings::default()
    };
    let client = Client::connect_with([address], settings).await.unwrap();
    let data = client.namespace("n").get("k").await.unwrap_err();
    let cluster = client.cluster().status().await.unwrap_err();
    assert_eq!(data.class(), cluster.class());
    assert!(cluster.to_string().contains(address), "{cluster}");
    data.to_string()
}

#[tokio::test]
async fn error_names_the_port_that_was_reached() {
    let (listener, address) = listen().await;
    let ports = Ports {
        process: "manager 7".to_string(),
        public: "host:1".to_string(),
        internal: address.clone(),
    };
    let routes = ports.internal(Routes::default());
    let serving = Server::builder().add_routes(routes);
    tokio::spawn(serving.serve_with_incoming(TcpIncoming::from(listener)));
    let text = error_at(&address).await;
    let expected = format!("{address} is the internal port of manager 7");
    assert!(
        text.contains(&expected) && text.contains("clients use host:1"),
        "{text}"
    );
}

#[tokio::test]
async fn admin_port_and_web_server_are_recognised() {
    let (listener, address) = listen().await;
    let (_stopper, stop) = stopper();
    tokio::spawn(Admin::default().serve(listener, 16, stop));
    let text = error_at(&address).await;
    assert!(text.contains("admin port"), "{text}");

    let (listener, address) = listen().await;
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut preface = [0; 24];
                let response = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n";
                stream.read_exact(&mut preface).await.unwrap();
                stream.write_all(response).await.unwrap();
                // Unread request bytes would reset the connection, and lose the response.
                let _ = stream.read_to_end(&mut Vec::new()).await;
            });
        }
    });
    let text = error_at(&address).await;
    assert!(
        text.contains("web server") && text.contains(&address),
        "{text}"
    );
}
