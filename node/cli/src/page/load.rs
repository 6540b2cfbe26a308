//! The page of the cluster's recent load: charts of the request rate, the latency and the replication lag.
//!
//! Each node keeps its own history. The histories are aligned by the age of their samples, so the nodes' clocks need not
//! agree.

use super::Page;
use super::chart::{Chart, Line};
use super::frame::{Tab, gathered, render};
use super::guard::Visitor;
use super::html::count;
use crate::each_node::query_nodes;
use axum::extract::State;
use axum::response::Response;
use maud::{Html, html};
use std::collections::BTreeMap;
use std::time::Duration;
use understudy_client::Client;
use understudy_client::v1::LoadSample;
use understudy_proto::limits::{LOAD_SAMPLE_MS, LOAD_SAMPLES_KEPT};
use understudy_protocol::histogram::Histogram;

pub(super) const REFRESH_INTERVAL: Duration = Duration::from_millis(LOAD_SAMPLE_MS / 2);
const SAMPLES_PER_MINUTE: usize = (60_000 / LOAD_SAMPLE_MS) as usize;
/// The maximum number of silent nodes that the warning names.
const NAMED_MAX: usize = 10;

/// The combined history of all nodes that responded.
#[derive(Default)]
pub(super) struct Load {
    /// Newest first.
    samples: Vec<Sample>,
    /// The names of the nodes that did not respond.
    silent: Vec<String>,
}

#[derive(Clone, Default)]
struct Sample {
    latencies: Histogram,
    server_errors: u64,
    lag_ms: u64,
}

pub(super) async fn gather(client: Client) -> Result<Load, String> {
    // A stale list keeps the charts working while the managers have no majority.
    let nodes = client.cluster().stale().nodes().await;
    let nodes = nodes.map_err(|error| error.to_string())?.nodes;
    let histories = query_nodes(&client, &nodes, |cluster, address| async move {
        cluster.load_history(&address).await
    });
    let histories: BTreeMap<_, _> = histories.await.into_iter().collect();
    let mut load = Load::default();
    for node in nodes {
        match histories.get(&node.node) {
            Some(history) => load.add(&history.samples),
            None if node.state == "removed" => {}
            None => load.silent.push(node.name),
        }
    }
    Ok(load)
}

pub(super) async fn show(State(page): State<Page>, visitor: Visitor) -> Result<Response, Response> {
    visitor.authorize(&page)?;
    let latest = match &page.cluster {
        Some(cluster) => Some(cluster.load.latest().await),
        None => None,
    };
    let body = html! { div data-live="load" { (gathered(latest, Load::render)) } };
    Ok(render(&page.process, Tab::Load, "Load", &body))
}

impl Load {
    fn add(&mut self, history: &[LoadSample]) {
        let len = self.samples.len().max(history.len()).min(LOAD_SAMPLES_KEPT);
        self.samples.resize(len, Sample::default());
        for (sum, sample) in self.samples.iter_mut().zip(history) {
            sum.latencies.add_buckets(&sample.latency_buckets);
            sum.server_errors += sample.server_errors;
            sum.lag_ms = sum.lag_ms.max(sample.lag_ms);
        }
    }

    fn render(&self) -> Html {
        let (named, others) = self.silent.split_at(self.silent.len().min(NAMED_MAX));
        html! {
            @if !named.is_empty() {
                div.note.warn { p {
                    "The charts lack the nodes that sent no history: " (named.join(", "))
                    @if !others.is_empty() { " and " (others.len()) " more" } "."
                } }
            }
            div.charts { @for chart in self.charts() { (chart.draw()) } }
            p.soft {
                "The charts cover all namespaces, in steps of " (LOAD_SAMPLE_MS / 1_000) " s. A node's history starts with its process. "
                "The lag is the age of the oldest write that a secondary has not acknowledged."
            }
        }
    }

    fn charts(&self) -> [Chart; 3] {
        let minutes = self.samples.len().div_ceil(SAMPLES_PER_MINUTE).max(1);
        let chart = |title, format: fn(f64) -> String, lines| Chart {
            title,
            minutes: minutes as u64,
            slots: minutes * SAMPLES_PER_MINUTE,
            format,
            lines,
        };
        let line = |name, class, value: fn(&Sample) -> Option<f64>| Line {
            name,
            class,
            values: self.samples.iter().map(value).collect(),
        };
        let rates = vec![
            line("all", "first", |it| Some(per_second(it.latencies.count()))),
            line("server errors", "second", |it| {
                Some(per_second(it.server_errors))
            }),
        ];
        let latencies = vec![
            line("median", "first", |it| percentile_ms(it, 50)),
            line("99th percentile", "second", |it| percentile_ms(it, 99)),
        ];
        let lag = vec![line("slowest secondary", "first", |it| {
            Some(it.lag_ms as f64)
        })];
        [
            chart("Requests per second", number_text, rates),
            chart("Latency", duration_text, latencies),
            chart("Replication lag", duration_text, lag),
        ]
    }
}

fn per_second(requests: u64) -> f64 {
    requests as f64 * 1e3 / LOAD_SAMPLE_MS as f64
}

fn percentile_ms(sample: &Sample, percent: u64) -> Option<f64> {
    Some(sample.latencies.percentile(percent)?.0 as f64 / 1e3)
}

fn number_text(number: f64) -> String {
    match number {
        ..10.0 => ((number * 100.0).round() / 100.0).to_string(),
        10.0..1e6 => count(number.round() as u64),
        _ => format!("{:.1} M", number / 1e6),
    }
}

fn duration_text(ms: f64) -> String {
    match ms < 1e3 {
        true => format!("{} ms", number_text(ms)),
        false => format!("{} s", number_text(ms / 1e3)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histories_are_combined_by_age() {
        let sample = |buckets: &[u64], lag_ms| LoadSample {
            latency_buckets: buckets.to_vec(),
            server_errors: 1,
            lag_ms,
        };
        let mut load = Load::default();
        assert!(load.render().into_string().contains("all: –"));
        load.add(&[sample(&[50], 1_500), sample(&[], 0), sample(&[9_000], 0)]);
        load.add(&[sample(&[0, 50], 20)]);
        load.silent.push("<n3>".to_string());
        let html = load.render().into_string();
        for expected in [
            "all: 20<",
            "server errors: 0.4<",
            "median: 0.1 ms",
            "secondary: 1.5 s",
            "at most 1,800",
            "&lt;n3&gt;",
        ] {
            assert!(html.contains(expected), "{expected}: {html}");
        }
    }
}
