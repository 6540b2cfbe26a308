//! Queries the processes' `/readyz` endpoints, to explain why a cluster did not become ready.

use crate::system::Host;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The timeout per process.
const TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: u64 = 4_096;

/// Lists the processes that are not ready, each with its reason.
pub async fn not_ready(hosts: &[Host]) -> String {
    let mut reasons = String::new();
    for host in hosts {
        let response = match timeout(TIMEOUT, get_readyz(host)).await {
            Ok(Ok(response))
                if response.starts_with("HTTP/1.0 200") || response.starts_with("HTTP/1.1 200") =>
            {
                continue;
            }
            Ok(Ok(response)) => response.lines().last().unwrap_or_default().to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no response on the admin port".to_string(),
        };
        let name = host.log.file_stem().unwrap_or_default();
        reasons.push_str(&format!("; {}: {response}", name.display()));
    }
    reasons
}

async fn get_readyz(host: &Host) -> io::Result<String> {
    let admin = host.port + 2;
    let mut stream = TcpStream::connect((host.address, admin)).await?;
    let request = format!(
        "GET /readyz HTTP/1.1\r\nHost: {}:{admin}\r\nConnection: close\r\n\r\n",
        host.address
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream
        .take(RESPONSE_BYTES_MAX)
        .read_to_end(&mut response)
        .await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}
