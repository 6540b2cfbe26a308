//! Queries the processes' `/readyz` endpoints, to explain why a cluster did not become ready.

use crate::system::Host;
use std::time::Duration;
use tokio::time::timeout;
use understudy_devcluster::http;

/// The timeout per process.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Lists the processes that are not ready, each with its reason.
pub async fn not_ready(hosts: &[Host]) -> String {
    let mut reasons = String::new();
    for host in hosts {
        let (address, port) = (host.address, host.port + 2);
        let head = format!("GET /readyz HTTP/1.1\r\nHost: {address}:{port}");
        let response = match timeout(TIMEOUT, http::send((address, port), &head, "")).await {
            Ok(Ok(response)) if response.status == 200 => continue,
            Ok(Ok(response)) => response.body.lines().last().unwrap_or_default().to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no response on the admin port".to_string(),
        };
        let name = host.log.file_stem().unwrap_or_default();
        reasons.push_str(&format!("; {}: {response}", name.display()));
    }
    reasons
}
