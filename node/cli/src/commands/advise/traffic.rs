//! Classifies a namespace's traffic: how its requests reach the primaries, and which kinds the model lacks.

use super::observed::Observed;
use understudy_client::v1::{OperationUsage, TrafficUsage};

/// The labels of the operations that the model has.
pub const READS: &[&str] = &["get", "get_many"];
const UPDATES: &[&str] = &["put", "delete", "add", "txn"];
/// Traffic of this share of the modelled requests can explain a wrong forecast.
const SHARE_MIN: f64 = 0.01;

/// A kind of traffic that the model lacks.
#[derive(Clone, Debug)]
pub struct Lack {
    /// The amount and the kind, such as "12 scans".
    pub what: String,
    /// True if there is enough of it to explain a wrong forecast.
    pub matters: bool,
}

/// Returns the traffic between two readings of a node's counters.
pub fn difference(now: &TrafficUsage, before: &TrafficUsage) -> TrafficUsage {
    let new = |field: fn(&TrafficUsage) -> u64| field(now).saturating_sub(field(before));
    let operations = now.operations.iter().map(|each| {
        let (requests, total_us) = received(before, |label| label == each.operation);
        OperationUsage {
            operation: each.operation.clone(),
            requests: each.requests.saturating_sub(requests),
            total_us: each.total_us.saturating_sub(total_us),
        }
    });
    TrafficUsage {
        operations: operations.collect(),
        http_requests: new(|it| it.http_requests),
        forwarded_requests: new(|it| it.forwarded_requests),
        updates_across_shards: new(|it| it.updates_across_shards),
        reads_across_shards: new(|it| it.reads_across_shards),
        function_calls: new(|it| it.function_calls),
        watch_seconds: new(|it| it.watch_seconds),
        log_readers: now.log_readers,
    }
}

/// Returns the number of the selected requests that clients sent to a node, and their total time in microseconds.
pub fn received(traffic: &TrafficUsage, is_selected: impl Fn(&str) -> bool) -> (u64, u64) {
    let operations = traffic.operations.iter();
    let selected = operations.filter(|each| is_selected(&each.operation));
    selected.fold((0, 0), |(requests, us), each| {
        (requests + each.requests, us + each.total_us)
    })
}

fn is_modelled(label: &str) -> bool {
    READS.contains(&label) || UPDATES.contains(&label)
}

impl Observed {
    /// Returns the sum of one counter over the nodes that report their traffic.
    pub fn traffic(&self, field: impl Fn(&TrafficUsage) -> u64) -> u64 {
        let all = self.nodes.iter().flat_map(|node| &node.traffic);
        all.map(field).sum()
    }

    /// Returns the number of reads and updates that the nodes served.
    pub fn requests(&self) -> u64 {
        let all = self.usage_from(None);
        all.reads + all.updates
    }

    /// Returns the number of reads and updates that clients sent to one node.
    pub fn received_at(&self, node: usize) -> u64 {
        let traffic = self.nodes[node].traffic.as_ref();
        traffic.map_or(0, |traffic| received(traffic, is_modelled).0)
    }

    pub fn is_http(&self) -> bool {
        2 * self.traffic(|it| it.http_requests) > self.requests()
    }

    /// Returns whether most clients send their requests to a fixed node, instead of routing them to the primaries.
    pub fn is_forwarded(&self) -> bool {
        let for_other_primaries = |node: usize| {
            let others = self.shards.iter().filter(|it| it.first() != Some(&node));
            self.received_at(node) * others.count() as u64 / self.shards.len().max(1) as u64
        };
        let without_routing: u64 = (0..self.nodes.len()).map(for_other_primaries).sum();
        self.is_http() || 2 * self.traffic(|it| it.forwarded_requests) > without_routing
    }

    /// Returns the traffic that the model lacks.
    pub fn lacks(&self) -> Vec<Lack> {
        let requests = self.requests();
        let matters = |count: u64| count as f64 >= SHARE_MIN * requests as f64;
        let labelled =
            |start: &str| self.traffic(|it| received(it, |label| label.starts_with(start)).0);
        let everywhere: u64 = self.nodes.iter().map(|node| node.requests).sum();
        let other_requests = [
            (labelled("scan"), "scans"),
            (labelled("count"), "counts of keys"),
            (labelled("etcd"), "calls of etcd's API"),
            (self.traffic(|it| it.function_calls), "function calls"),
        ];
        // The model has one API and one way to the primaries for all clients.
        let http = self.traffic(|it| it.http_requests);
        let forwarded = self.traffic(|it| it.forwarded_requests);
        let minorities = [
            match self.is_http() {
                true => (
                    requests.saturating_sub(http),
                    "requests over gRPC among more over HTTP",
                ),
                false => (http, "requests over HTTP among more over gRPC"),
            },
            (
                u64::from(!self.is_forwarded()) * forwarded,
                "forwarded requests among more direct ones",
            ),
            (
                everywhere.saturating_sub(requests),
                "requests to other namespaces",
            ),
        ];
        let watches = self.traffic(|it| it.watch_seconds) as f64 / self.seconds;
        let old_nodes = self.nodes.iter().filter(|node| node.traffic.is_none());
        let standing = [
            (labelled("watch").max(watches.ceil() as u64), "watches"),
            (
                self.traffic(|it| it.log_readers),
                "subscriptions or other readers of a shard's log",
            ),
            (
                old_nodes.count() as u64,
                "nodes whose earlier version does not report kinds of traffic, such as transactions across shards",
            ),
        ];
        let other_requests = other_requests.map(|(count, kind)| (count, kind, matters(count)));
        let minorities = minorities.into_iter().filter(|(count, _)| matters(*count));
        let others = minorities
            .chain(standing)
            .map(|(count, kind)| (count, kind, true));
        let all = other_requests.into_iter().chain(others);
        all.filter(|(count, ..)| *count > 0)
            .map(|(count, kind, matters)| Lack {
                what: format!("{count} {kind}"),
                matters,
            })
            .collect()
    }
}

#[cfg(test)]
pub mod tests {
    use super::super::observed::tests::observed;
    use super::*;

    pub fn operation(label: &str, requests: u64, total_us: u64) -> OperationUsage {
        OperationUsage {
            operation: label.to_string(),
            requests,
            total_us,
        }
    }

    #[test]
    fn each_kind_of_traffic_that_the_model_lacks_is_counted() {
        let mut observed = observed();
        assert!(observed.lacks().is_empty());
        let before = TrafficUsage {
            operations: vec![operation("scan", 7, 0)],
            log_readers: 2,
            ..TrafficUsage::default()
        };
        let operations = [
            ("scan", 10),
            ("count", 80),
            ("etcd_put", 50),
            ("etcd_range", 40),
        ];
        let now = TrafficUsage {
            operations: operations
                .map(|(label, count)| operation(label, count, 0))
                .into(),
            http_requests: 600,
            forwarded_requests: 0,
            function_calls: 50,
            watch_seconds: 238,
            ..before.clone()
        };
        observed.nodes[1].traffic = Some(difference(&now, &before));
        observed.nodes[1].requests = 900;
        let lacks = observed.lacks();
        let lacks = Vec::from_iter(lacks.iter().map(|it| (it.what.as_str(), it.matters)));
        let expected = [
            ("3 scans", false),
            ("80 counts of keys", true),
            ("90 calls of etcd's API", true),
            ("50 function calls", false),
            ("600 requests over HTTP among more over gRPC", true),
            ("900 requests to other namespaces", true),
            ("4 watches", true),
            ("2 subscriptions or other readers of a shard's log", true),
        ];
        assert_eq!(lacks, expected);
    }
}
