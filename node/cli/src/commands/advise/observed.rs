//! Measures a namespace's load: reads the nodes' usage counters at the start and end of an interval, and takes the
//! difference.

use super::traffic;
use crate::commands::client::{Context, public_address};
use crate::commands::exit::{CommandError, Exit};
use crate::commands::output::Progress;
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use understudy_client::proto::failure::Reason;
use understudy_client::v1::{
    GetUsageResponse, NamespacePolicy, NodeInfo, ShardInfo, SiteUsage, TrafficUsage,
};
use understudy_protocol::features::FeatureLevel;

/// The measured load and the layout of a namespace.
#[derive(Clone, Debug)]
pub struct Observed {
    pub namespace: String,
    pub policy: NamespacePolicy,
    pub feature_level: FeatureLevel,
    pub seconds: f64,
    /// Names of the nodes' sites.
    pub sites: Vec<String>,
    pub nodes: Vec<Node>,
    /// For each shard, the indexes of its replicas in `nodes`, primary first.
    pub shards: Vec<Vec<usize>>,
    /// The round-trip times in ms between two sites, or between two nodes of the same site.
    pub round_trips: BTreeMap<(usize, usize), f64>,
    /// The number of requests whose clients name no site that has a node. They are attributed to the site that served
    /// them.
    pub without_site: u64,
}

#[derive(Clone, Debug)]
pub struct Node {
    pub site: usize,
    /// The requests that the node served, by the clients' site.
    pub usage: BTreeMap<usize, SiteUsage>,
    pub cpu_us: f64,
    pub cores: u32,
    pub syncs: u64,
    pub sync_us: u64,
    /// The number of requests in all namespaces.
    pub requests: u64,
    pub timed_updates: u64,
    pub update_us: u64,
    /// `None` if the node's version does not report it.
    pub traffic: Option<TrafficUsage>,
}

/// The nodes, the replica placement and the policy at one point in time.
#[derive(Clone, PartialEq, Debug)]
struct Setup {
    nodes: Vec<NodeInfo>,
    shards: Vec<ShardInfo>,
    policy: NamespacePolicy,
    feature_level: FeatureLevel,
}

pub async fn observe(context: &Context, length: Duration) -> Result<Observed, CommandError> {
    let before = setup(context).await?;
    let first = fetch_usage(context, &before.nodes, false).await?;
    let began = Instant::now();
    let mut progress = Progress::new();
    while let Some(remaining) = length
        .checked_sub(began.elapsed())
        .filter(|left| !left.is_zero())
    {
        progress.update(|| format!("watching for {} s more", remaining.as_secs() + 1));
        sleep(remaining.min(Duration::from_millis(200))).await;
    }
    let last = fetch_usage(context, &before.nodes, true).await?;
    drop(progress);
    let after = setup(context).await?;
    let restarted = first.iter().zip(&last);
    let restarted = restarted.filter(|(first, last)| first.incarnation != last.incarnation);
    let moved = |one: &ShardInfo, other: &ShardInfo| one.revision != other.revision;
    let mut shards = before.shards.iter().zip(&after.shards);
    if restarted.count() > 0 || shards.any(|(one, other)| moved(one, other)) {
        return Err(unstable_error(
            "nodes or copies changed while it was watched",
        ));
    }
    if before.policy != after.policy {
        return Err(unstable_error("the settings changed while it was watched"));
    }
    Observed::new(context.namespace_name(), before, &first, &last)
}

fn unstable_error(why: &str) -> CommandError {
    let todo =
        "wait until `understudy cluster status` says that nothing is missing, and run this again";
    CommandError::new(Exit::Failed, "nothing can be advised now", why, todo)
}

async fn setup(context: &Context) -> Result<Setup, CommandError> {
    let (cluster, name) = (context.client.cluster(), context.namespace_name());
    let failed = |error| CommandError::of("looking at the namespace", &error);
    let namespaces = cluster.namespaces().await.map_err(failed)?.namespaces;
    let namespace = namespaces.into_iter().find(|entry| entry.name == name);
    if namespace
        .iter()
        .any(|it| it.shards_changing_mode > 0 || it.growth.is_some())
    {
        return Err(unstable_error(
            "the namespace is growing or changing its mode",
        ));
    }
    let policy = namespace.and_then(|entry| entry.policy).ok_or_else(|| {
        let what = format!("there is no namespace '{name}'");
        CommandError::new(Exit::NotFound, what, "", "name another with --namespace")
    })?;
    let mut nodes = cluster.nodes().await.map_err(failed)?.nodes;
    nodes.retain(|node| node.state != "removed");
    if let Some(node) = nodes.iter().find(|node| node.state != "up") {
        return Err(unstable_error(&format!(
            "node {} is {}",
            node.node, node.state
        )));
    }
    let shards = cluster.shards(Some(name)).await.map_err(failed)?.shards;
    let healthy = |shard: &ShardInfo| {
        let replicas = 1 + shard.secondaries.len();
        shard.primary != 0 && shard.joining.is_empty() && replicas == policy.copies as usize
    };
    if let Some(shard) = shards.iter().find(|shard| !healthy(shard)) {
        let why = format!(
            "shard {} does not have the configured number of complete copies",
            shard.index
        );
        return Err(unstable_error(&why));
    }
    let level = cluster.status().await.map_err(failed)?.feature_level;
    Ok(Setup {
        nodes,
        shards,
        policy,
        feature_level: FeatureLevel::from_wire(level.map_or(0, |it| it.level)),
    })
}

async fn fetch_usage(
    context: &Context,
    nodes: &[NodeInfo],
    round_trips: bool,
) -> Result<Vec<GetUsageResponse>, CommandError> {
    let name = context.namespace_name();
    let requests = nodes.iter().map(|node| async move {
        let address = public_address(node, &context.client.settings().site);
        let cluster = context.client.cluster();
        let response = cluster.usage(address, name, round_trips).await;
        response.map_err(|error| {
            let is_too_old = error
                .failure()
                .is_some_and(|f| f.reason == Reason::Unimplemented);
            let (id, name) = (node.node, &node.name);
            match is_too_old {
                true => CommandError::new(
                    Exit::Failed,
                    "nothing can be advised",
                    format!(
                        "node {id} ({name}) has an earlier version, which does not measure its load"
                    ),
                    "bring all nodes to this version, and run this again",
                ),
                false => CommandError::of(format!("asking node {id} ({name})"), &error),
            }
        })
    });
    try_join_all(requests).await
}

impl Observed {
    fn new(
        name: &str,
        setup: Setup,
        first: &[GetUsageResponse],
        last: &[GetUsageResponse],
    ) -> Result<Observed, CommandError> {
        let Setup {
            nodes: infos,
            shards,
            policy,
            feature_level,
        } = setup;
        let mut sites: Vec<String> = infos.iter().map(|node| node.site.clone()).collect();
        sites.sort();
        sites.dedup();
        let site = |name: &str| sites.iter().position(|site| site == name);
        let site_of: Vec<usize> = infos.iter().filter_map(|node| site(&node.site)).collect();
        let index_of = |id: u64| infos.iter().position(|node| node.node == id);
        let mut without_site = 0;
        let nodes = site_of.iter().zip(first.iter().zip(last));
        let nodes = nodes.map(|(own, (first, last))| {
            let mut usage: BTreeMap<usize, SiteUsage> = BTreeMap::new();
            for now in &last.sites {
                let before = first.sites.iter().find(|before| before.site == now.site);
                let new = difference(now, &before.cloned().unwrap_or_default());
                let from = site(&now.site).filter(|_| !now.site.is_empty() || sites.len() == 1);
                if from.is_none() {
                    without_site += new.reads + new.updates;
                }
                let sum = usage.entry(from.unwrap_or(*own)).or_default();
                *sum = total(sum, &new);
            }
            let both = last.traffic.as_ref().zip(first.traffic.as_ref());
            Node {
                site: *own,
                usage,
                cpu_us: last.cpu_us.saturating_sub(first.cpu_us) as f64,
                cores: last.cores.max(1),
                syncs: last.syncs.saturating_sub(first.syncs),
                sync_us: last.sync_us.saturating_sub(first.sync_us),
                requests: last.requests.saturating_sub(first.requests),
                timed_updates: last.timed_updates.saturating_sub(first.timed_updates),
                update_us: last.update_us.saturating_sub(first.update_us),
                traffic: both.map(|(now, before)| traffic::difference(now, before)),
            }
        });
        let nodes = nodes.collect();
        let mut round_trips: BTreeMap<(usize, usize), f64> = BTreeMap::new();
        for (from, response) in site_of.iter().zip(last) {
            for trip in &response.round_trips {
                let Some(to) = index_of(trip.node).map(|index| site_of[index]) else {
                    continue;
                };
                let ms = trip.shortest_us as f64 / 1e3;
                let shortest = round_trips.entry((*from.min(&to), *from.max(&to)));
                let shortest = shortest.or_insert(ms);
                *shortest = shortest.min(ms);
            }
        }
        let site_pairs = (0..sites.len()).flat_map(|a| (a + 1..sites.len()).map(move |b| (a, b)));
        for (a, b) in site_pairs {
            if !round_trips.contains_key(&(a, b)) {
                let (a, b) = (&sites[a], &sites[b]);
                let why =
                    format!("no node of '{a}' reached one of '{b}' to measure the round trip");
                return Err(unstable_error(&why));
            }
        }
        let replicas = |shard: &ShardInfo| -> Vec<usize> {
            let ids = std::iter::once(shard.primary).chain(shard.secondaries.iter().copied());
            ids.filter_map(index_of).collect()
        };
        let took = first
            .iter()
            .zip(last)
            .map(|(first, last)| last.at_us - first.at_us);
        Ok(Observed {
            namespace: name.to_string(),
            seconds: took.max().unwrap_or_default().max(1) as f64 / 1e6,
            shards: shards.iter().map(replicas).collect(),
            policy,
            feature_level,
            nodes,
            round_trips,
            without_site,
            sites,
        })
    }

    /// Returns the total usage from one site, or from all sites.
    pub fn usage_from(&self, site: Option<usize>) -> SiteUsage {
        let all = self.nodes.iter().flat_map(|node| &node.usage);
        let selected = all.filter(|(from, _)| site.is_none_or(|site| site == **from));
        selected.fold(SiteUsage::default(), |sum, (_, usage)| total(&sum, usage))
    }

    /// Returns the round-trip time in ms.
    pub fn round_trip(&self, a: usize, b: usize) -> f64 {
        let known = self.round_trips.get(&(a.min(b), a.max(b)));
        // A site with a single node has no measurement.
        known.copied().unwrap_or(0.2)
    }

    /// Returns the mean update latency as seen by clients: the time at the primary plus the network time. Returns `None`
    /// if there were no updates.
    pub fn update_ms(&self) -> Option<f64> {
        let forwarded = self.traffic(|it| it.forwarded_requests) as f64 / self.requests() as f64;
        self.mean(
            |usage| usage.updates,
            |node, from| {
                let at_node = node.update_us as f64 / 1e3 / node.timed_updates.max(1) as f64;
                // Within a site, only a forwarded update has a second hop.
                let hops = if from == node.site {
                    forwarded.min(1.0)
                } else {
                    1.0
                };
                at_node + self.round_trip(from, from) + hops * self.round_trip(from, node.site)
            },
        )
    }

    /// Like `update_ms`, for reads. Their time is measured at the node that the client called, and includes forwarding.
    pub fn read_ms(&self) -> Option<f64> {
        let reads =
            |it: &TrafficUsage| traffic::received(it, |label| traffic::READS.contains(&label));
        let (count, us) = (
            self.traffic(|it| reads(it).0),
            self.traffic(|it| reads(it).1),
        );
        let at_node = (count > 0).then(|| us as f64 / 1e3 / count as f64)?;
        let local = self.mean(|usage| usage.reads, |_, from| self.round_trip(from, from))?;
        let remote = self.mean(
            |usage| usage.reads,
            |node, from| f64::from(from != node.site) * self.round_trip(from, node.site),
        )?;
        Some(match self.is_forwarded() {
            // Either the client or its node has crossed the sites.
            true => local + at_node.max(remote),
            false => local + at_node + remote,
        })
    }

    /// Returns the mean time of the counted requests. `ms` gets the node that served them, and the clients' site.
    fn mean(&self, count: fn(&SiteUsage) -> u64, ms: impl Fn(&Node, usize) -> f64) -> Option<f64> {
        let (mut sum, mut total) = (0.0, 0.0);
        for node in &self.nodes {
            for (from, usage) in &node.usage {
                sum += count(usage) as f64 * ms(node, *from);
                total += count(usage) as f64;
            }
        }
        (total > 0.0).then(|| sum / total)
    }
}

fn combine(one: &SiteUsage, other: &SiteUsage, with: fn(u64, u64) -> u64) -> SiteUsage {
    SiteUsage {
        site: String::new(),
        reads: with(one.reads, other.reads),
        reads_anywhere: with(one.reads_anywhere, other.reads_anywhere),
        keys: with(one.keys, other.keys),
        updates: with(one.updates, other.updates),
        operations: with(one.operations, other.operations),
        writes: with(one.writes, other.writes),
        written_bytes: with(one.written_bytes, other.written_bytes),
    }
}

fn total(one: &SiteUsage, other: &SiteUsage) -> SiteUsage {
    combine(one, other, u64::saturating_add)
}

fn difference(now: &SiteUsage, before: &SiteUsage) -> SiteUsage {
    combine(now, before, u64::saturating_sub)
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use understudy_client::v1::RoundTrip;

    /// Three sites with one node each, the second site 40 ms from the others. All updates come from the second site,
    /// and the primaries are in the first.
    pub fn observed() -> Observed {
        let node = |id: u64, site: &str| NodeInfo {
            node: id,
            site: site.to_string(),
            state: "up".to_string(),
            ..NodeInfo::default()
        };
        let shard = |index: u32| ShardInfo {
            index,
            primary: 1,
            secondaries: vec![2, 3],
            ..ShardInfo::default()
        };
        let setup = Setup {
            nodes: vec![node(1, "eu"), node(2, "us"), node(3, "eu-2")],
            shards: (0..16).map(shard).collect(),
            policy: NamespacePolicy {
                copies: 3,
                shards: 16,
                ..NamespacePolicy::default()
            },
            feature_level: FeatureLevel::KNOWN,
        };
        let way = |node, shortest_us| RoundTrip { node, shortest_us };
        let answer = |id: u64, round_trips: Vec<RoundTrip>| GetUsageResponse {
            node: id,
            incarnation: 1,
            cores: 2,
            round_trips,
            traffic: Some(TrafficUsage::default()),
            ..GetUsageResponse::default()
        };
        let first = [1, 2, 3].map(|id| answer(id, Vec::new()));
        let mut last = [
            answer(1, vec![way(2, 40_000), way(3, 1_000)]),
            answer(2, vec![way(1, 41_000), way(3, 40_500)]),
            answer(3, vec![way(1, 1_200)]),
        ];
        for each in &mut last {
            each.at_us = 60_000_000;
            each.cpu_us = 1_200_000;
            (each.syncs, each.sync_us) = (6_000, 6_000_000);
        }
        last[0].requests = 6_000;
        last[0].sites = vec![SiteUsage {
            site: "us".to_string(),
            reads: 3_000,
            keys: 3_000,
            updates: 3_000,
            operations: 3_000,
            writes: 3_000,
            written_bytes: 768_000,
            ..SiteUsage::default()
        }];
        (last[0].timed_updates, last[0].update_us) = (3_000, 5_100_000);
        Observed::new("shop", setup, &first, &last).unwrap()
    }

    #[test]
    fn client_latency_is_node_time_plus_network_time() {
        let observed = observed();
        assert_eq!(observed.sites, ["eu", "eu-2", "us"]);
        assert_eq!(observed.round_trip(0, 2), 40.0);
        assert_eq!(observed.usage_from(Some(2)).updates, 3_000);
        assert_eq!(
            (observed.usage_from(None).reads, observed.without_site),
            (3_000, 0)
        );
        let seen = observed.update_ms().unwrap();
        assert!((seen - 41.9).abs() < 0.01, "{seen}");
    }
}
