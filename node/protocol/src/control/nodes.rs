//! The leader's in-memory state of each node. The entries are modified only in this file.
//!
//! A node's official state is its row in the tables. This file holds the evidence from which the leader proposes
//! changes to that row.

use super::message::{Condition, HeartbeatRequest, LinkReport, ReplicaReport};
use super::process_status::ProcessStatus;
use super::step_context::Step;
use crate::detector::{Detector, Liveness};
use crate::tables::{ClusterSettings, Command, NodeRow, NodeState, Tables};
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
    responses: Option<Responses>,
    /// The row revision and the time of the last proposed state change.
    proposed: Option<(Revision, Instant)>,
    /// The time of the last lease-granting response to each of the node's processes.
    granted_at: BTreeMap<ProcessId, Instant>,
}

/// The first and the last response of a node's process to this leader's seal requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct Responses {
    process: ProcessId,
    pub(super) first: Instant,
    pub(super) last: Instant,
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

    /// Stores a report. Returns whether its shard needs planning.
    pub(super) fn on_report(&mut self, node: NodeId, report: ReplicaReport) -> bool {
        self.status_mut(node).is_some_and(|it| it.on_report(report))
    }

    pub(super) fn on_seal_response(&mut self, process: ProcessId, now: Instant) {
        let first = self.responses_of(process).map_or(now, |it| it.first);
        let node = self.by_id.entry(process.node).or_default();
        node.responses = Some(Responses {
            process,
            first,
            last: now,
        });
    }

    pub(super) fn responses_of(&self, process: ProcessId) -> Option<Responses> {
        let responses = self.by_id.get(&process.node)?.responses;
        responses.filter(|responses| responses.process == process)
    }

    /// Records a period in which the leader accepted no heartbeats.
    pub(super) fn on_leader_unavailable(&mut self, from: Instant, until: Instant) {
        self.detector.exclude(from, until);
    }

    pub(super) fn status(&self, node: NodeId) -> Option<&ProcessStatus> {
        self.by_id.get(&node)?.status.as_ref()
    }

    /// Returns the node's last report, unless the node is down or has restarted since.
    pub(super) fn running_status(&self, node: &NodeRow) -> Option<&ProcessStatus> {
        let runs = !matches!(node.state, NodeState::Down | NodeState::Removed);
        self.status(node.id)
            .filter(|it| runs && it.process() == node.process())
    }

    fn status_mut(&mut self, node: NodeId) -> Option<&mut ProcessStatus> {
        self.by_id.get_mut(&node)?.status.as_mut()
    }

    pub(super) fn statuses(&self) -> impl Iterator<Item = &ProcessStatus> {
        self.by_id.values().filter_map(|node| node.status.as_ref())
    }

    /// Returns the replica's latest report.
    pub(super) fn report(&self, shard: ShardId, replica: ReplicaId) -> Option<&ReplicaReport> {
        let status = self.status(replica.node)?;
        let status = Some(status).filter(|status| status.process().copy() == replica);
        status?.report(shard)
    }

    /// Returns the latest reports of all replicas of the shard.
    pub(super) fn reports_of(
        &self,
        shard: ShardId,
    ) -> impl Iterator<Item = (ReplicaId, &ReplicaReport)> {
        self.statuses()
            .filter_map(move |it| Some((it.process().copy(), it.report(shard)?)))
    }

    /// Returns the shards of which the node has reported a replica.
    pub(super) fn reported_shards(&self, node: NodeId) -> impl Iterator<Item = ShardId> {
        let reports = self
            .status(node)
            .into_iter()
            .flat_map(ProcessStatus::reports);
        reports.map(|report| report.shard)
    }

    /// Returns the node's latest link report, unless it is more than two leases old.
    pub(super) fn link_report(
        &self,
        node: NodeId,
        now: Instant,
        tables: &Tables,
    ) -> Option<&LinkReport> {
        let (report, at) = self.status(node)?.links()?;
        let max_age = tables.settings().lease().scale(2, 1);
        (now.since(at) <= max_age).then_some(report)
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

    pub(super) fn update_states(&mut self, step: &mut Step) {
        for node in step.tables.nodes() {
            let liveness = self.liveness(node.id, step.now, step.tables.settings());
            let target = match (liveness, node.state) {
                (_, NodeState::Removed) => continue,
                (_, NodeState::Down) if node.ended >= node.incarnation => continue,
                (Liveness::Down, _) => NodeState::Down,
                (Liveness::Suspect, NodeState::Up | NodeState::Draining) => NodeState::Suspect,
                (Liveness::Alive, _) if self.status(node.id).is_some() => node.alive_state(),
                _ => continue,
            };
            if target != node.state {
                self.propose_state(step, node, target);
            }
        }
    }

    /// Proposes the state, unless one was recently proposed for this revision of the row.
    pub(super) fn propose_state(&mut self, step: &mut Step, row: &NodeRow, state: NodeState) {
        let (node, revision, retry) = (row.id, row.revision, step.settings.proposal_retry);
        let proposed = &mut self.by_id.entry(node).or_default().proposed;
        if proposed.is_none_or(|(based_on, at)| based_on != revision || step.now.since(at) >= retry)
        {
            *proposed = Some((revision, step.now));
            step.out.propose(Command::SetNodeState {
                node,
                revision,
                state,
            });
        }
    }

    /// Lets the nodes of `replicas`, and no others, delete their replica of the shard, by the tables at `revision`.
    pub(super) fn release(&mut self, shard: ShardId, replicas: &[ReplicaId], revision: Revision) {
        for status in self.by_id.values_mut().filter_map(|it| it.status.as_mut()) {
            let is_released = replicas.contains(&status.process().copy());
            status.set_deletable(shard, is_released.then_some(revision));
        }
    }

    /// Withdraws the node's permission to delete its replica of the shard.
    pub(super) fn retain(&mut self, shard: ShardId, node: NodeId) {
        if let Some(status) = self.status_mut(node) {
            status.set_deletable(shard, None);
        }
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
