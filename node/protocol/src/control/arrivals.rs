//! Tracks the replication traffic that a node receives, and builds the node's [`LinkReport`].
//!
//! The receiver reports, because only the receiver can distinguish a slow link from a broken one: a large record occupies a slow link
//! for many seconds, and the sender gets no acknowledgement in that time.

use super::message::LinkReport;
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::ids::NodeId;

/// The kind of traffic that has arrived from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// Bytes of a message that may not be complete yet.
    Bytes,
    /// A complete message.
    Message,
}

#[derive(Debug, Default)]
pub(super) struct Arrivals {
    /// At most one entry for each node of the cluster.
    peers: BTreeMap<NodeId, Latest>,
    reported_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Latest {
    bytes: Instant,
    message: Option<Instant>,
}

impl Arrivals {
    pub(super) fn record(&mut self, from: NodeId, arrival: Arrival, now: Instant) {
        let latest = self.peers.entry(from).or_default();
        latest.bytes = now;
        if arrival == Arrival::Message {
            latest.message = Some(now);
        }
    }

    /// Returns a report that covers the last `lease`, if one is due. Even an idle shard exchanges two replication
    /// heartbeats (pulses) per lease.
    pub(super) fn report(&mut self, lease: Duration, now: Instant) -> Option<LinkReport> {
        let period = lease.scale(1, 2);
        if self.reported_at.is_some_and(|at| now.since(at) < period) {
            return None;
        }
        self.reported_at = Some(now);
        let is_recent = |at: Instant| now.since(at) <= lease;
        self.peers.retain(|_, latest| is_recent(latest.bytes));
        let peers = self.peers.iter();
        let partial = peers.filter(|(_, latest)| !latest.message.is_some_and(is_recent));
        Some(LinkReport {
            heard: self.peers.keys().copied().collect(),
            partial: partial.map(|(node, _)| *node).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_separates_silent_peers_from_those_whose_message_is_still_arriving() {
        let lease = Duration::from_millis(1_000);
        let at = |ms| Instant::ZERO + Duration::from_millis(ms);
        let mut arrivals = Arrivals::default();
        for node in 1..=3 {
            arrivals.record(NodeId(node), Arrival::Message, at(100));
        }
        arrivals.record(NodeId(2), Arrival::Bytes, at(1_500));
        arrivals.record(NodeId(3), Arrival::Message, at(1_500));
        let report = arrivals.report(lease, at(2_000)).unwrap();
        assert_eq!(report.heard, [NodeId(2), NodeId(3)].into());
        assert_eq!(report.partial, [NodeId(2)].into());
        assert_eq!(arrivals.report(lease, at(2_499)), None);
        assert!(arrivals.report(lease, at(2_600)).unwrap().heard.is_empty());
    }
}
