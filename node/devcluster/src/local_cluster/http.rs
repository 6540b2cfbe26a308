//! A minimal HTTP GET to an admin port, as a probe or a scraper sends it.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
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
    let response = timeout(limit, async {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        match tls {
            None => get(stream, path).await,
            Some(tls) => get(tls.connect("127.0.0.1", stream).await?, path).await,
        }
    });
    let text = response
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = status.ok_or_else(|| io::Error::other("the response is not HTTP"))?;
    Ok((status, body.to_string()))
}

async fn get(mut stream: impl AsyncRead + AsyncWrite + Unpin, path: &str) -> io::Result<String> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut text = Vec::new();
    stream.read_to_end(&mut text).await?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}
