//! The leader's in-memory state of each node. The entries are modified only in this file.
//!
//! A node's official state is its row in the tables. This file holds the evidence from which the leader proposes
//! changes to that row.

use super::agents::RecentExits;
use super::message::{Condition, HeartbeatRequest, ReplicaReport};
use super::process_status::ProcessStatus;
use crate::detector::{Detector, Liveness};
use crate::tables::{ClusterSettings, NodeRow, NodeState};
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::ids::{NodeId, ProcessId, ReplicaId, Revision, ShardId};

#[derive(Debug, Default)]
pub(super) struct Nodes {
    by_id: BTreeMap<NodeId, Node>,
    detector: Detector<NodeId>,
}

#[derive(Debug, Default)]
struct Node {
    /// `None` until the node's newest process has sent this leader a heartbeat.
    status: Option<ProcessStatus>,
    /// The time since which this leader has known the node to be down.
    down_since: Option<Instant>,
    /// Set if the node's processes recently exited, fell silent or lost their store.
    recent_exits: Option<RecentExits>,
    /// The row revision and the time of the last proposed state change.
    proposed: Option<(Revision, Instant)>,
    /// The time of the last lease-granting response to each of the node's processes.
    granted_at: BTreeMap<ProcessId, Instant>,
}

/// The changes that a heartbeat reveals.
pub(super) struct StatusChange {
    /// True for the process's first heartbeat to this leader.
    pub(super) first: bool,
    /// True if the process reports a different condition than before.
    pub(super) condition_changed: bool,
    /// True if the process reports a store failure for the first time.
    pub(super) store_failed: bool,
}

impl Nodes {
    /// Updates the node's entry after its row has changed.
    pub(super) fn on_row(&mut self, row: &NodeRow, now: Instant) {
        match row.state {
            NodeState::Removed => self.detector.forget(row.id),
            _ => self.detector.watch(row.id, now),
        }
        let node = self.by_id.entry(row.id).or_default();
        let down = row.state == NodeState::Down;
        node.down_since = node.down_since.or(Some(now)).filter(|_| down);
        let superseded = |status: &mut ProcessStatus| status.process() != row.process();
        if node.status.take_if(superseded).is_some() {
            self.detector.on_heartbeat(row.id, now);
        }
    }

    pub(super) fn on_heartbeat(
        &mut self,
        heartbeat: &HeartbeatRequest,
        now: Instant,
    ) -> StatusChange {
        let process = heartbeat.process;
        self.detector.on_heartbeat(process.node, now);
        let node = self.by_id.entry(process.node).or_default();
        let same = |status: &&mut ProcessStatus| status.process() == process;
        let failed = heartbeat.condition == Condition::StoreFailed;
        let Some(status) = node.status.as_mut().filter(same) else {
            node.status = Some(ProcessStatus::new(heartbeat, now));
            return StatusChange {
                first: true,
                condition_changed: false,
                store_failed: failed,
            };
        };
        let change = StatusChange {
            first: false,
            condition_changed: status.condition() != heartbeat.condition,
            store_failed: failed && status.store_failed().is_none(),
        };
        status.update(heartbeat, now);
        change
    }

    /// Records a period in which the leader accepted no heartbeats.
    pub(super) fn on_leader_unavailable(&mut self, from: Instant, until: Instant) {
        self.detector.exclude(from, until);
    }

    pub(super) fn status(&self, node: NodeId) -> Option<&ProcessStatus> {
        self.by_id.get(&node)?.status.as_ref()
    }

    pub(super) fn status_mut(&mut self, node: NodeId) -> Option<&mut ProcessStatus> {
        self.by_id.get_mut(&node)?.status.as_mut()
    }

    pub(super) fn statuses(&self) -> impl Iterator<Item = &ProcessStatus> {
        self.by_id.values().filter_map(|node| node.status.as_ref())
    }

    pub(super) fn statuses_mut(&mut self) -> impl Iterator<Item = &mut ProcessStatus> {
        self.by_id
            .values_mut()
            .filter_map(|node| node.status.as_mut())
    }

    /// Returns the replica's latest report.
    pub(super) fn report(&self, shard: ShardId, replica: ReplicaId) -> Option<&ReplicaReport> {
        let status = self.status(replica.node)?;
        let status = Some(status).filter(|status| status.process().copy() == replica);
        status?.report(shard)
    }

    /// Returns the number of orphan records that each node has reported.
    pub(super) fn orphans(&self) -> BTreeMap<NodeId, u64> {
        let count = |status: &ProcessStatus| status.reports().map(|report| report.orphans).sum();
        let statuses = self.statuses();
        statuses.map(|h| (h.process().node, count(h))).collect()
    }

    pub(super) fn liveness(&self, node: NodeId, now: Instant, s: &ClusterSettings) -> Liveness {
        let (suspect, down) = (s.suspect_after(), s.down_after());
        self.detector.liveness(node, now, suspect, down)
    }

    /// Returns when the process first reported that its store accepts no writes. It has not acted as primary since.
    pub(super) fn store_failed_since(&self, process: ProcessId) -> Option<Instant> {
        let status = self.status(process.node)?;
        status
            .store_failed()
            .filter(|_| status.process() == process)
    }

    /// Returns the time since which the node has been down or its store has accepted no writes.
    pub(super) fn unavailable_since(&self, node: NodeId) -> Option<Instant> {
        self.by_id.get(&node)?.unavailable_since()
    }

    pub(super) fn unavailable(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.by_id.iter();
        let nodes = nodes.filter(|(_, node)| node.unavailable_since().is_some());
        nodes.map(|(id, _)| *id)
    }

    pub(super) fn recent_exits(&self, node: NodeId) -> Option<&RecentExits> {
        self.by_id.get(&node)?.recent_exits.as_ref()
    }

    pub(super) fn recent_exits_mut(&mut self, node: NodeId) -> &mut Option<RecentExits> {
        &mut self.by_id.entry(node).or_default().recent_exits
    }

    /// Returns true and records the proposal, unless a state was proposed for this revision of the row within `retry`.
    pub(super) fn try_propose(&mut self, row: &NodeRow, now: Instant, retry: Duration) -> bool {
        let proposed = &mut self.by_id.entry(row.id).or_default().proposed;
        let is_recent = proposed
            .is_some_and(|(revision, at)| revision == row.revision && now.since(at) < retry);
        if !is_recent {
            *proposed = Some((row.revision, now));
        }
        !is_recent
    }

    /// Records a lease-granting response to the process.
    pub(super) fn on_granted(&mut self, process: ProcessId, now: Instant) {
        let node = self.by_id.entry(process.node).or_default();
        node.granted_at.insert(process, now);
    }

    pub(super) fn last_granted(&self, process: ProcessId) -> Option<Instant> {
        self.by_id
            .get(&process.node)?
            .granted_at
            .get(&process)
            .copied()
    }

    /// Forgets the responses whose leases have certainly expired.
    pub(super) fn forget_grants(&mut self, longest: Duration, now: Instant) {
        for node in self.by_id.values_mut() {
            node.granted_at.retain(|_, at| now.since(*at) <= longest);
        }
    }
}

impl Node {
    fn unavailable_since(&self) -> Option<Instant> {
        let failed = self.status.as_ref().and_then(ProcessStatus::store_failed);
        self.down_since.into_iter().chain(failed).min()
    }
}
