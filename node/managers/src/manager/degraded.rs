//! Reports degraded replicas to operators: in the cluster status, and in the leader's health condition, metric and log.
//!
//! A replica is *degraded* if replication to it makes no progress. A *link* is the connection from its primary's node
//! to its node. The leader's controller detects degraded replicas (`understudy_protocol::control`). This file only
//! presents the result.

use crate::raft::{Group, LeaderRequest, LeaderResponse};
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use understudy_proto::v1::DegradedLink;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::control::{Degradation, DegradationCause};
use understudy_protocol::tables::Tables;
use understudy_runtime::admin::Admin;
use understudy_runtime::process::Stop;

pub const CONDITION: &str = "replication";
const LINK_BROKEN: &str = "link_broken";
const NO_PROGRESS: &str = "no_progress";
/// The maximum number of links in a status response, in the metric and in the log.
const LINKS_MAX: usize = 1_000;
/// The maximum number of links that get their own sentence in the status and the condition.
const SENTENCES_MAX: usize = 8;
/// The interval between checks, and the timeout of one check.
const INTERVAL: Duration = Duration::from_millis(500);

/// The leader's response, indexed by shard.
#[derive(Debug, Default)]
pub struct Degraded {
    list: Vec<Degradation>,
    nodes: BTreeMap<ShardId, Vec<NodeId>>,
}

impl Degraded {
    pub fn new(list: Vec<Degradation>) -> Degraded {
        let mut nodes: BTreeMap<ShardId, Vec<NodeId>> = BTreeMap::new();
        for (shard, node) in list.iter().flat_map(|degradation| &degradation.copies) {
            nodes.entry(*shard).or_default().push(*node);
        }
        Degraded { list, nodes }
    }

    /// Returns the nodes whose replicas of the shard are degraded.
    pub fn of(&self, shard: ShardId) -> &[NodeId] {
        self.nodes.get(&shard).map_or(&[], Vec::as_slice)
    }

    /// Returns the number of shards with a degraded replica.
    pub fn shards(&self) -> usize {
        self.nodes.len()
    }

    pub fn links(&self, tables: &Tables) -> Vec<DegradedLink> {
        let link = |degradation: &Degradation| {
            let from = tables.node(degradation.link.from)?;
            let to = tables.node(degradation.link.to)?;
            let cause = match degradation.cause {
                DegradationCause::LinkBroken => LINK_BROKEN,
                DegradationCause::NoProgress => NO_PROGRESS,
            };
            Some(DegradedLink {
                from_node: from.id.0,
                to_node: to.id.0,
                address: to.internal.seen_from(&from.site, &to.site).to_string(),
                cause: cause.to_string(),
                copies: degradation.copies.len() as u64,
            })
        };
        self.list.iter().filter_map(link).take(LINKS_MAX).collect()
    }
}

/// Returns one sentence for each of the first links, and one for the rest.
pub fn summary(tables: &Tables, links: &[DegradedLink]) -> Vec<String> {
    let first = links.iter().take(SENTENCES_MAX);
    let mut sentences: Vec<String> = first.map(|link| sentence(tables, link)).collect();
    if links.len() > SENTENCES_MAX {
        sentences.push(format!(
            "copies are degraded on {} more links: `understudy cluster status -o json` lists them",
            links.len() - SENTENCES_MAX
        ));
    }
    sentences
}

fn sentence(tables: &Tables, link: &DegradedLink) -> String {
    let name = |id| tables.describe_node(NodeId(id));
    let (from, to, address) = (name(link.from_node), name(link.to_node), &link.address);
    let replicas = match link.copies {
        1 => "1 copy is degraded".to_string(),
        replicas => format!("{replicas} copies are degraded"),
    };
    match link.cause.as_str() {
        LINK_BROKEN => format!(
            "{replicas}, because the link from {from} to {to} at {address} is broken: check the network, and advertise.internal of {to}"
        ),
        _ => format!(
            "{replicas}, because replication from {from} to {to} at {address} makes no progress: check the disk and the log of {to}"
        ),
    }
}

/// Keeps the condition, the metric and the log up to date until the manager stops. Only the leader reports anything.
pub(super) async fn watch(group: Group, admin: Admin, stop: Stop) {
    let reported = ReportedLinks::default();
    admin.register(|registry| registry.register_collector(Box::new(reported.clone())));
    while !stop.is_stopping() {
        let (links, sentences) = current(&group).await;
        match sentences.is_empty() {
            true => admin.clear(CONDITION),
            false => admin.set_warning(CONDITION, sentences.join("; ")),
        }
        let old = std::mem::replace(&mut *reported.0.lock(), links.clone());
        if group.leader().here {
            log_changes(&old, &links);
        }
        tokio::select! {
            () = stop.wait() => {}
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

async fn current(group: &Group) -> (Vec<DegradedLink>, Vec<String>) {
    if !group.leader().here {
        return Default::default();
    }
    let response = group.ask_leader(LeaderRequest::Degradations, INTERVAL);
    let (Ok(LeaderResponse::Degradations(list)), Ok(view)) = (response.await, group.stale()) else {
        return Default::default();
    };
    let degraded = Degraded::new(list);
    view.with(|tables| {
        let links = degraded.links(tables);
        let sentences = summary(tables, &links);
        (links, sentences)
    })
}

/// Logs one line when a link becomes degraded, and one when it recovers.
fn log_changes(old: &[DegradedLink], new: &[DegradedLink]) {
    fn keys(links: &[DegradedLink]) -> BTreeSet<(u64, u64, &str, &str)> {
        let links = links.iter();
        links
            .map(|it| {
                (
                    it.from_node,
                    it.to_node,
                    it.address.as_str(),
                    it.cause.as_str(),
                )
            })
            .collect()
    }
    let (old, new) = (keys(old), keys(new));
    for &(from, to, address, cause) in new.difference(&old) {
        tracing::warn!(
            from,
            to,
            address,
            cause,
            "copies are degraded: replication between two nodes makes no progress"
        );
    }
    for &(from, to, address, cause) in old.difference(&new) {
        tracing::info!(
            from,
            to,
            address,
            cause,
            "no copy is degraded on this link any more"
        );
    }
}

#[derive(Clone, Debug, Default)]
struct ReportedLinks(Arc<Mutex<Vec<DegradedLink>>>);

impl Collector for ReportedLinks {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let help = "Replicas to which replication makes no progress. The labels are from, to, address and cause. Only the leader reports values";
        let mut family =
            encoder.encode_descriptor("degraded_copies", help, None, MetricType::Gauge)?;
        for link in self.0.lock().iter() {
            let labels = [
                ("from", link.from_node.to_string()),
                ("to", link.to_node.to_string()),
                ("address", link.address.clone()),
                ("cause", link.cause.clone()),
            ];
            ConstGauge::new(link.copies as i64).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}
