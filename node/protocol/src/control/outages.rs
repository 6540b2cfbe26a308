//! The links between nodes that the leader knows to be broken.
//!
//! `health.rs` finds the evidence, one pass over all shards at a time. Two nodes that share no shard exchange nothing, so there is no
//! evidence about their link. An outage is therefore remembered after the last shard has moved away: otherwise the leader would move
//! primaries back to where it has just taken them from.

use super::message::{BROKEN_LINKS_PER_RESPONSE_MAX, Link};
use crate::time::{Duration, Instant};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::NodeId;

/// How long an outage is remembered without new evidence.
const REMEMBERED_FOR: Duration = Duration::from_millis(3_600_000);

#[derive(Debug, Default)]
pub(super) struct Outages {
    links: BTreeMap<Link, Outage>,
    /// The confirmed outages that the last pass observed, under the nodes at both ends.
    current: BTreeMap<NodeId, Vec<Link>>,
    /// Nodes with confirmed outages to or from more than one other node.
    suspects: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct Outage {
    since: Instant,
    observed: Instant,
    /// The outage has lasted long enough to be reported and acted on.
    confirmed: bool,
}

impl Outages {
    /// Records that a link carries no traffic although it should.
    pub(super) fn observe(&mut self, link: Link, confirm_after: Duration, now: Instant) {
        let outage = self.links.entry(link).or_insert(Outage {
            since: now,
            observed: now,
            confirmed: false,
        });
        outage.observed = now;
        outage.confirmed |= now.since(outage.since) >= confirm_after;
    }

    /// Ends the pass that began at `began`. `is_over` returns whether a link works again or one of its nodes is down.
    pub(super) fn end_pass(&mut self, began: Instant, is_over: impl Fn(Link) -> bool) {
        let mut repaired = BTreeSet::new();
        self.links.retain(|link, outage| {
            let is_over = is_over(*link);
            if is_over && outage.confirmed {
                repaired.extend([link.from, link.to]);
            }
            !is_over
        });
        // The repair of one link has probably repaired the other links of its nodes, too. Those that are still broken are observed again.
        self.links.retain(|link, outage| {
            let is_remembered = outage.confirmed
                && began.since(outage.observed) < REMEMBERED_FOR
                && !repaired.contains(&link.from)
                && !repaired.contains(&link.to);
            outage.observed >= began || is_remembered
        });
        self.reindex(began);
    }

    fn reindex(&mut self, pass_began: Instant) {
        self.current.clear();
        let mut peers: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
        for (link, outage) in self.links.iter().filter(|(_, outage)| outage.confirmed) {
            for (node, peer) in [(link.from, link.to), (link.to, link.from)] {
                peers.entry(node).or_default().insert(peer);
                if outage.observed >= pass_began {
                    self.current.entry(node).or_default().push(*link);
                }
            }
        }
        peers.retain(|_, peers| peers.len() > 1);
        self.suspects = peers.into_keys().collect();
    }

    /// Returns a broken link between the two nodes. Replication needs both directions: one for records, one for
    /// acknowledgements.
    pub(super) fn between(&self, one: NodeId, other: NodeId) -> Option<Link> {
        let is_broken = |link: &Link| self.links.get(link).is_some_and(|it| it.confirmed);
        let links = [(one, other), (other, one)].map(|(from, to)| Link { from, to });
        links.into_iter().find(is_broken)
    }

    /// Whether a broken link affects some shard at present.
    pub(super) fn any_current(&self) -> bool {
        !self.current.is_empty()
    }

    /// Returns the broken links from and to the node, up to the limit of one heartbeat response.
    pub(super) fn links_of(&self, node: NodeId) -> Vec<Link> {
        let links = self.current.get(&node).into_iter().flatten();
        links.take(BROKEN_LINKS_PER_RESPONSE_MAX).copied().collect()
    }

    /// Whether the fault is probably at this node, and not at the other ends of its links.
    pub(super) fn is_suspect(&self, node: NodeId) -> bool {
        self.suspects.contains(&node)
    }
}
