//! Measures how a shard's replicas are spread over sites. Planning, the status and the safety check share this rule.

use super::{NodeRow, NodeState, ShardRow, Tables};
use understudy_proto::ids::ReplicaId;

/// The sites of some replicas of one shard.
#[derive(Debug)]
pub struct Spread<'a>(Vec<&'a str>);

impl<'a> Spread<'a> {
    pub fn of(tables: &'a Tables, replicas: impl Iterator<Item = ReplicaId>) -> Spread<'a> {
        let nodes = replicas.filter_map(|replica| tables.node(replica.node));
        Spread(nodes.map(|node| node.site.as_str()).collect())
    }

    pub fn count(&self, site: &str) -> usize {
        self.0.iter().filter(|other| **other == site).count()
    }

    /// Returns whether another site has at least two replicas more, so that one of them should move to `site`.
    pub fn lacks(&self, site: &str) -> bool {
        let count = self.count(site);
        self.0.iter().any(|other| self.count(other) >= count + 2)
    }
}

/// The nodes that may hold replicas, now or when they are up again.
#[derive(Debug)]
pub struct SiteHosts<'a> {
    tables: &'a Tables,
    /// Empty if all nodes are in one site.
    nodes: Vec<&'a NodeRow>,
}

impl<'a> SiteHosts<'a> {
    pub fn new(tables: &'a Tables) -> SiteHosts<'a> {
        let is_host = |node: &&NodeRow| {
            !node.drain && node.state != NodeState::Removed && !tables.is_lost(node.copy())
        };
        let mut nodes = Vec::from_iter(tables.nodes().filter(is_host));
        if are_in_one_site(&nodes) {
            nodes.clear();
        }
        SiteHosts { tables, nodes }
    }

    /// Returns a site to which one of the shard's complete replicas should move.
    pub fn missing_site(&self, row: &ShardRow) -> Option<&'a str> {
        self.nodes.first()?;
        let settings = &self.tables.namespace(row.namespace)?.settings;
        // A shard with another number of replicas is about to gain or lose one.
        if row.complete_replicas().count() != settings.copies as usize {
            return None;
        }
        let spread = Spread::of(self.tables, row.complete_replicas());
        let host = self.nodes.iter().find(|node| {
            spread.lacks(&node.site)
                && settings.allows_site(&node.site)
                && row.complete_replicas().all(|it| it.node != node.id)
        })?;
        Some(&host.site)
    }
}

pub(crate) fn are_in_one_site(nodes: &[&NodeRow]) -> bool {
    nodes.windows(2).all(|pair| pair[0].site == pair[1].site)
}
