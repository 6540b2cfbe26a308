//! A minimal HTTP GET to an admin port, as a probe or a scraper sends it.

use crate::http::send_over;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use understudy_runtime::tls::Tls;

const TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the status code and the body.
pub async fn http_get(port: u16, path: &str) -> io::Result<(u16, String)> {
    http_get_over(None, port, path).await
}

/// Like `http_get`, over TLS if `tls` is given.
pub async fn http_get_over(tls: Option<&Tls>, port: u16, path: &str) -> io::Result<(u16, String)> {
    get_within(TIMEOUT, tls, port, path).await
}

/// Like `http_get_over`, but gives up soon on a process that is frozen or still starting.
pub(super) async fn probe(tls: Option<&Tls>, port: u16, path: &str) -> io::Result<(u16, String)> {
    get_within(PROBE_TIMEOUT, tls, port, path).await
}

async fn get_within(
    limit: Duration,
    tls: Option<&Tls>,
    port: u16,
    path: &str,
) -> io::Result<(u16, String)> {
    let head = format!("GET {path} HTTP/1.1");
    let response = timeout(limit, async {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        match tls {
            None => send_over(stream, &head, "").await,
            Some(tls) => send_over(tls.connect("127.0.0.1", stream).await?, &head, "").await,
        }
    });
    let response = response.await.map_err(|_| io::ErrorKind::TimedOut)??;
    Ok((response.status, response.body))
}
