//! Tests the metrics of real processes: `load` under requests, `limits` as the cluster grows, `failures` while processes are killed, and
//! `traffic` for the counters that `advise` reads.

mod failures;
mod limits;
mod load;
mod traffic;

use crate::polling::{Polling, pause};
use crate::run_cli::ask;
use serde_json::Value;
use std::time::Duration;
use understudy_devcluster::local_cluster::{LocalCluster, http_get};

const TIMEOUT: Duration = Duration::from_secs(90);

/// The samples of all running processes: each series without the common prefix, and its value.
#[derive(Debug)]
struct Scrape(Vec<(String, f64)>);

impl Scrape {
    async fn of(cluster: &LocalCluster) -> Scrape {
        let mut samples = Vec::new();
        for member in cluster.members() {
            let response = http_get(member.ports.admin, "/metrics").await;
            let text = response.unwrap_or_default().1;
            for line in text
                .lines()
                .filter_map(|line| line.strip_prefix("understudy_"))
            {
                let (series, value) = line.rsplit_once(' ').unwrap();
                samples.push((series.to_string(), value.parse().unwrap()));
            }
        }
        Scrape(samples)
    }

    /// Scrapes until the condition holds.
    async fn until(cluster: &LocalCluster, holds: impl Fn(&Scrape) -> bool) -> Scrape {
        let polling = Polling::every_ms(200, TIMEOUT);
        loop {
            let scrape = Scrape::of(cluster).await;
            if holds(&scrape) {
                return scrape;
            }
            pause!(
                polling,
                "{:?}",
                Vec::from_iter(
                    scrape
                        .0
                        .iter()
                        .filter(|(series, _)| !series.contains("_bucket"))
                )
            );
        }
    }

    /// Sums the series that start with `prefix`.
    fn sum(&self, prefix: &str) -> f64 {
        let matching = self
            .0
            .iter()
            .filter(|(series, _)| series.starts_with(prefix));
        matching.map(|(_, value)| value).sum()
    }

    /// Counts the series that contain `text`.
    fn count(&self, text: &str) -> usize {
        self.0
            .iter()
            .filter(|(series, _)| series.contains(text))
            .count()
    }
}

/// Runs a command that has to succeed, and returns its output.
fn run(cluster: &LocalCluster, args: &[&str]) -> String {
    let ended = ask(&cluster.endpoints().join(","), args, b"");
    assert_eq!(ended.status, 0, "{args:?}: {}", ended.stderr);
    ended.stdout
}

/// Returns a namespace's entry in `namespace list`.
fn listed(cluster: &LocalCluster, name: &str) -> Value {
    let list: Value =
        serde_json::from_str(&run(cluster, &["namespace", "list", "-o", "json"])).unwrap();
    let mut namespaces = list["namespaces"].as_array().unwrap().iter();
    namespaces.find(|it| it["name"] == name).unwrap().clone()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn every_command_that_an_alert_advises_runs_as_printed() {
    const RULES: &str = include_str!("../../../packaging/prometheus/understudy.rules.yml");
    // There is no namespace `default`, so a command that needs `-n` fails.
    let (cluster, _dir, _) = crate::serving::cluster(1, 1, "shop", 1).await;
    let commands: Vec<_> = RULES
        .split('`')
        .filter_map(|it| it.strip_prefix("understudy "))
        .collect();
    assert!(!commands.is_empty());
    for command in commands {
        run(&cluster, &Vec::from_iter(command.split(' ')));
    }
}
