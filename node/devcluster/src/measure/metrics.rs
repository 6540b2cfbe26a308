//! Scrapes the Prometheus metrics of servers on loopback, both Understudy's and etcd's.

use crate::http::{self, Response};
use anyhow::{Context, ensure};
use std::net::Ipv4Addr;
use std::time::Duration;

/// The timeout of one request. It is generous, because the servers are under full load.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the total of each named metric over all its labels and all the servers at `ports`.
pub async fn scrape<const N: usize>(ports: &[u16], names: [&str; N]) -> anyhow::Result<[f64; N]> {
    let mut totals = [0.0; N];
    for port in ports {
        let text = get(*port, "/metrics").await?;
        for (total, name) in totals.iter_mut().zip(names) {
            *total +=
                sum(&text, name).with_context(|| format!("port {port} has no metric {name}"))?;
        }
    }
    Ok(totals)
}

/// Returns the body of a response with status 200. The request uses HTTP/1.0, so that etcd does not chunk the body.
pub async fn get(port: u16, path: &str) -> anyhow::Result<String> {
    let head = format!("GET {path} HTTP/1.0");
    let response = http::send((Ipv4Addr::LOCALHOST, port), &head, "");
    let response = tokio::time::timeout(TIMEOUT, response).await;
    let Response { status, body, .. } =
        response.with_context(|| format!("GET {path} timed out"))??;
    ensure!(status == 200, "GET {path}: {status}: {}", body.trim());
    Ok(body)
}

fn sum(text: &str, name: &str) -> Option<f64> {
    let values = text.lines().filter_map(|line| {
        let rest = line.strip_prefix(name)?;
        let value = match rest.strip_prefix('{') {
            Some(labels) => labels.rsplit_once('}')?.1,
            None => rest.strip_prefix(' ')?,
        };
        value.split_whitespace().next()?.parse::<f64>().ok()
    });
    values.reduce(|total, value| total + value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_matched_by_its_exact_name_and_summed_over_its_labels() {
        let text = "# TYPE sent counter\nsent{To=\"a b}\"} 1.5e+03\nsent{To=\"c\"} 2\nsent_more 7\nplain 4\n";
        assert_eq!(sum(text, "sent"), Some(1502.0));
        assert_eq!(sum(text, "plain"), Some(4.0));
        assert_eq!(sum(text, "se"), None);
    }
}
