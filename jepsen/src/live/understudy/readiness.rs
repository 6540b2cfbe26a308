//! Queries the processes' `/readyz` endpoints, to explain why a cluster did not become ready.

use crate::live::system::Host;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The timeout per process.
const TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_BYTES_MAX: u64 = 4_096;

/// Lists the processes that are not ready, each with its reason.
pub async fn not_ready(hosts: &[Host]) -> String {
    let mut reasons = String::new();
    for host in hosts {
        let answer = match timeout(TIMEOUT, get_readyz(host)).await {
            Ok(Ok(answer))
                if answer.starts_with("HTTP/1.0 200") || answer.starts_with("HTTP/1.1 200") =>
            {
                continue;
            }
            Ok(Ok(answer)) => answer.lines().last().unwrap_or_default().to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no response on the admin port".to_string(),
        };
        let name = host.log.file_stem().unwrap_or_default();
        reasons.push_str(&format!("; {}: {answer}", name.display()));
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
    let mut answer = Vec::new();
    stream
        .take(ANSWER_BYTES_MAX)
        .read_to_end(&mut answer)
        .await?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}
