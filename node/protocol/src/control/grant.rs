//! Handles heartbeats on the leader: records liveness and replica reports, processes assignment requests, and grants
//! leases. A *claim* is a shard and epoch for which a process wants a primary's lease. A shard is *latched* while this
//! leader runs a failover for it, and then gets no lease. Shards in `dirty` are planned again.
//!
//! The node counts a lease from when it *sent* the heartbeat, and the leader from when it responds. So the lease always
//! ends earlier than the leader assumes.

use super::controller::{Action, Warning};
use super::leader::Leader;
use super::message::{
    AcceptedHeartbeat, AssignmentRequest, Claim, ClaimDigest, Condition, Grants, HeartbeatOutcome,
    HeartbeatRefusal, HeartbeatRequest, HeartbeatResponse, ReplicaReport,
};
use super::process_status::ProcessStatus;
use super::shard_index::ProcessPrimaries;
use super::step_context::StepContext;
use crate::tables::{NodeState, RowOp, ShardRow};
use understudy_proto::ids::{Epoch, ProcessId, Revision, ShardId};

impl Leader {
    /// Responds to a heartbeat. A leader that may not grant leases stays silent, so that the node tries the other
    /// managers, one of which may be the new leader.
    pub(super) fn on_heartbeat(&mut self, ctx: &mut StepContext, request: HeartbeatRequest) {
        if !self.may_grant(ctx.now, ctx.tables, ctx.settings) {
            return;
        }
        let (process, sequence) = (request.process, request.sequence);
        let outcome = match self.refusal(ctx, &request) {
            Some(why) => HeartbeatOutcome::Refused(why),
            None => HeartbeatOutcome::Taken(self.accept_heartbeat(ctx, request)),
        };
        ctx.out.push(Action::RespondToHeartbeat(HeartbeatResponse {
            process,
            sequence,
            outcome,
        }));
    }

    fn refusal(&self, ctx: &StepContext, request: &HeartbeatRequest) -> Option<HeartbeatRefusal> {
        let process = request.process;
        let node = match ctx.tables.node(process.node) {
            Some(node) if node.state != NodeState::Removed => node,
            _ => return Some(HeartbeatRefusal::Unknown),
        };
        // The node was unreachable for so long that the feature level was raised without it.
        let outdated = request.knows < ctx.tables.feature_level();
        if node.process() != process || node.has_ended(process) || outdated {
            return Some(HeartbeatRefusal::Superseded);
        }
        let status = self.nodes.status(process.node);
        let status = status.filter(|status| status.process() == process);
        let stale = status.is_some_and(|status| status.sequence() >= request.sequence);
        stale.then_some(HeartbeatRefusal::Stale)
    }

    fn accept_heartbeat(
        &mut self,
        ctx: &mut StepContext,
        request: HeartbeatRequest,
    ) -> AcceptedHeartbeat {
        let process = request.process;
        let needs_full_report = self.update_status(ctx, &request);
        let knows_leader = request.term == self.term();
        self.sessions
            .on_activity(request.process, &request.active, knows_leader);
        for report in &request.reports {
            self.on_report(ctx, process, *report);
        }
        for change in &request.asks {
            self.on_assignment_request(ctx, process, *change);
        }
        for shares in request.writers.iter().cloned() {
            self.on_writers(ctx, process, shares);
        }
        // Grant last, so that any failover that the requests and reports began already blocks its shard's lease.
        let (grants, list_needed) = self.grants(process, &request);
        self.nodes.on_granted(process, ctx.now);
        let settings = ctx.tables.settings();
        let time = self.clock.time(ctx.now);
        AcceptedHeartbeat {
            term: self.term(),
            grants,
            lease: settings.lease(),
            heartbeat_interval: settings.heartbeat_interval,
            claim_list_wanted: list_needed,
            full_report_wanted: needs_full_report,
            tables_revision: ctx.tables.revision(),
            registration_floor_ms: ctx.tables.registration_floor_ms(),
            clock_ms: time.map_or(0, |it| it.earliest_ms),
            clock_spread_ms: time.map_or(0, |it| it.latest_ms.saturating_sub(it.earliest_ms)),
            stamp: ctx.now,
            broken_links: self.health.outages.links_of(process.node),
            store_lost: ctx.tables.is_lost(process.copy()),
            deletable: self
                .nodes
                .status(process.node)
                .map_or_else(Vec::new, ProcessStatus::deletable),
        }
    }

    /// Updates the process's status. Returns true if a full report is needed, because the node wrongly assumes that
    /// this leader has its earlier reports.
    fn update_status(&mut self, ctx: &mut StepContext, request: &HeartbeatRequest) -> bool {
        let process = request.process;
        let changes = self.nodes.on_heartbeat(request, ctx.now);
        if changes.store_failed {
            ctx.out.push(Action::Warn(Warning::StoreFailed { process }));
        }
        if changes.condition_changed {
            // The node's primaries may have to move, and its disk may be too full to keep unassigned replicas.
            let status = self.nodes.status(process.node).into_iter();
            let reports = status.flat_map(|status| status.reports());
            self.dirty.extend(reports.map(|report| report.shard));
            let primaries = self.index.primaries.get(&process).into_iter();
            self.dirty
                .extend(primaries.flat_map(|of| of.shards.iter().copied()));
        }
        if changes.first {
            self.on_first_heartbeat(ctx, process);
        }
        if request.condition == Condition::StoreFailed {
            self.fail_over_process(ctx, process);
        }
        changes.first && request.term == self.term()
    }

    /// Handles a process's first heartbeat: marks the node as up at once, and replans the shards that lack replicas.
    fn on_first_heartbeat(&mut self, ctx: &mut StepContext, process: ProcessId) {
        self.dirty.extend(self.shards.short());
        let Some(node) = ctx.tables.node(process.node) else {
            return;
        };
        if node.state != node.alive_state() {
            self.propose_node_state(ctx, node, node.alive_state());
        }
    }

    fn on_report(&mut self, ctx: &mut StepContext, process: ProcessId, report: ReplicaReport) {
        let shard = report.shard;
        let status = self.nodes.status_mut(process.node);
        if status.is_some_and(|status| status.on_report(report)) {
            self.dirty.insert(shard);
        }
        // A promise above the row's epoch means that a failover was begun and must be finished.
        let Some(row) = ctx.tables.shard(shard) else {
            return;
        };
        let is_complete = row.complete_replicas().any(|c| c == process.copy());
        if is_complete && report.promised > row.epoch {
            self.begin_failover(ctx, shard, report.promised, None);
        }
    }

    fn on_assignment_request(
        &mut self,
        ctx: &mut StepContext,
        process: ProcessId,
        request: AssignmentRequest,
    ) {
        let shard = request.shard();
        let Some(row) = ctx.tables.shard(shard) else {
            return;
        };
        // Skip a request that the tables would reject, because its proposal would block all other changes of the row.
        let is_gone = request
            .added_replica()
            .is_some_and(|replica| !ctx.tables.is_present(replica));
        if row.primary != Some(process) || is_gone {
            return;
        }
        match request {
            AssignmentRequest::NewEpoch {
                epoch, at_least, ..
            } if epoch == row.epoch => self.begin_failover(ctx, shard, at_least, None),
            AssignmentRequest::Complete {
                epoch,
                revision,
                copy: replica,
                ..
            } if epoch == row.epoch
                && is_current(revision, row)
                && row.joining.contains(&replica)
                && !row.leaving.contains(&replica) =>
            {
                self.propose_change(
                    ctx,
                    shard,
                    row,
                    RowOp::Complete {
                        epoch,
                        copy: replica,
                    },
                );
            }
            // Not during a failover: a replica that has promised the new epoch is silent for that reason, and may be
            // the one to promote.
            AssignmentRequest::MarkJoining {
                epoch,
                revision,
                copy: replica,
                ..
            } if epoch == row.epoch
                && is_current(revision, row)
                && row.is_secondary(replica)
                && row.can_spare(replica)
                && !self.is_latched(shard) =>
            {
                self.propose_change(ctx, shard, row, RowOp::MarkJoining { copy: replica });
            }
            // The revision must match exactly, so that the primary can treat the request as settled once it sees a
            // newer revision.
            AssignmentRequest::AddInSync {
                epoch,
                revision,
                copy: replica,
                ..
            } if epoch == row.epoch
                && revision == row.revision
                && row.is_secondary(replica)
                && !row.in_sync.contains(&replica) =>
            {
                self.propose_change(
                    ctx,
                    shard,
                    row,
                    RowOp::AddInSync {
                        epoch,
                        copy: replica,
                    },
                );
            }
            AssignmentRequest::DropInSync {
                epoch,
                revision,
                copy: replica,
                ..
            } if epoch == row.epoch
                && revision == row.revision
                && row.in_sync.contains(&replica)
                && !self.is_latched(shard) =>
            {
                self.propose_change(
                    ctx,
                    shard,
                    row,
                    RowOp::DropInSync {
                        epoch,
                        copy: replica,
                    },
                );
            }
            AssignmentRequest::AddWitness {
                epoch,
                revision,
                copy: replica,
                ..
            } if epoch == row.epoch
                && revision == row.revision
                && row.is_secondary(replica)
                && !row.witnesses.contains(&replica)
                && !self.is_latched(shard) =>
            {
                self.propose_change(
                    ctx,
                    shard,
                    row,
                    RowOp::AddWitness {
                        epoch,
                        copy: replica,
                    },
                );
            }
            // At this revision the primary knew whether the witness is the last one, and if so has released the witness
            // lease.
            AssignmentRequest::DropWitness {
                epoch,
                revision,
                copy: replica,
                ..
            } if epoch == row.epoch
                && revision == row.revision
                && row.witnesses.contains(&replica)
                && !self.is_latched(shard) =>
            {
                let op = match row.is_last_witness(replica) {
                    true => RowOp::DropLastWitness {
                        epoch,
                        copy: replica,
                    },
                    false => RowOp::DropWitness { copy: replica },
                };
                self.propose_change(ctx, shard, row, op);
            }
            AssignmentRequest::HandOver { epoch, to, .. }
                if epoch == row.epoch && self.shards.of(shard).no_hand_over_before.is_none() =>
            {
                self.start_hand_over(ctx, shard, to);
            }
            _ => {}
        }
    }

    /// Returns the leases for the heartbeat's claims, and whether the node must send its full claim list.
    fn grants(&self, process: ProcessId, request: &HeartbeatRequest) -> (Grants, bool) {
        let empty = ProcessPrimaries::default();
        let assigned = self.index.primaries.get(&process).unwrap_or(&empty);
        if request.claims == assigned.digest {
            let except = self.latched_claims(assigned).collect();
            return (Grants::AllClaimed { except }, false);
        }
        let list = request.claim_list.as_ref().filter(|list| {
            let digest: ClaimDigest = list.iter().copied().collect();
            digest == request.claims
        });
        let Some(list) = list else {
            return (Grants::Nothing, true);
        };
        let (granted, except): (Vec<Claim>, Vec<Claim>) =
            list.iter().partition(|c| self.is_granted(process, **c));
        if granted.len() <= except.len() {
            (Grants::Pairs(granted), true)
        } else {
            (Grants::AllClaimed { except }, true)
        }
    }

    fn latched_claims(&self, assigned: &ProcessPrimaries) -> impl Iterator<Item = Claim> {
        let latched = self.shards.failing_over();
        let latched = latched.filter(|(shard, _)| assigned.shards.contains(shard));
        latched.map(|(shard, failover)| Claim {
            shard,
            epoch: failover.old_epoch(),
        })
    }

    fn is_granted(&self, process: ProcessId, claim: Claim) -> bool {
        let latched = self.is_latched(claim.shard);
        self.assigned_epoch(process, claim.shard) == Some(claim.epoch) && !latched
    }

    fn assigned_epoch(&self, process: ProcessId, shard: ShardId) -> Option<Epoch> {
        self.index.claim(shard, process).map(|c| c.epoch)
    }
}

/// Returns whether a request was based on the row's current revision. Some older versions send no revision.
fn is_current(revision: Revision, row: &ShardRow) -> bool {
    revision == Revision::ZERO || revision == row.revision
}
