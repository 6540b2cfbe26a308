//! Evaluates the Prometheus alert about failing writes against a node's metrics. The alert is meant for a broken disk,
//! not for a full one.

use crate::polling::{Polling, pause};
use std::time::Duration;
use understudy_devcluster::local_cluster::{LocalCluster, http_get};

const RULES: &str = include_str!("../../../packaging/prometheus/understudy.rules.yml");
const ALERT: &str = "- alert: UnderstudyWritesFail\n";
const FAILURES: &str = "understudy_store_failures_total";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until a write of the node has failed, and returns whether the alert would fire. Treats all counts as new since
/// the last scrape.
pub async fn writes_fail(cluster: &LocalCluster, node: &str) -> bool {
    let polling = Polling::every_ms(50, TIMEOUT);
    loop {
        let metrics = scrape(cluster, node).await;
        if is_above_zero(&metrics, FAILURES) {
            return is_raised(&metrics);
        }
        pause!(polling, "no write fails: {metrics}");
    }
}

pub async fn has_failed_write(cluster: &LocalCluster, node: &str) -> bool {
    is_above_zero(&scrape(cluster, node).await, FAILURES)
}

async fn scrape(cluster: &LocalCluster, node: &str) -> String {
    let port = cluster.member(node).unwrap().ports.admin;
    let (_, metrics) = http_get(port, "/metrics").await.unwrap_or_default();
    metrics
}

/// The rule has the form `function(metric[time]) > 0 unless function(metric[time]) > 0`.
fn is_raised(metrics: &str) -> bool {
    let (_, rule) = RULES.split_once(ALERT).expect("there is such an alert");
    let mut lines = rule.lines().map(str::trim);
    let expression = lines.find_map(|line| line.strip_prefix("expr: ")).unwrap();
    assert!(expression.contains(FAILURES), "{expression}");
    let mut sides = expression.split(" unless ").map(|side| {
        let inside = side.strip_suffix(" > 0").and_then(|it| it.split_once('('));
        let metric = inside.and_then(|(_, range)| range.split_once('['));
        is_above_zero(metrics, metric.expect("a form that this test knows").0)
    });
    sides.next() == Some(true) && !sides.any(|holds| holds)
}

/// Matches only series without labels, so that both sides of a rule refer to the same node.
fn is_above_zero(metrics: &str, name: &str) -> bool {
    let mut lines = metrics.lines();
    let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.is_some_and(|value| value.parse::<f64>().unwrap() > 0.0)
}
