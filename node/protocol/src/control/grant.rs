//! Handles heartbeats on the leader: records liveness and replica reports, processes assignment requests, and grants
//! leases. A *claim* is a shard and epoch for which a process wants a primary's lease. A shard is *latched* while this
//! leader runs a failover for it, and then gets no lease. Shards in `dirty` are planned again.
//!
//! The node counts a lease from when it *sent* the heartbeat, and the leader from when it responds. So the lease always
//! ends earlier than the leader assumes.

use super::controller::{Action, Warning};
use super::leader::Leader;
use super::message::{
    AcceptedHeartbeat, Claim, ClaimDigest, Condition, Grants, HeartbeatOutcome, HeartbeatRefusal,
    HeartbeatRequest, HeartbeatResponse, ReplicaReport,
};
use super::process_status::ProcessStatus;
use super::shard_index::ShardIndex;
use super::shards::Shards;
use super::step_context::{Facts, Step, StepContext};
use crate::tables::NodeState;
use understudy_proto::ids::ProcessId;

impl Leader {
    /// Responds to a heartbeat. A leader that may not grant leases stays silent, so that the node tries the other
    /// managers, one of which may be the new leader.
    pub(super) fn on_heartbeat(&mut self, step: &mut Step, request: HeartbeatRequest) {
        if !self.facts.term.may_grant(step.now, step.tables) {
            return;
        }
        let (process, sequence) = (request.process, request.sequence);
        let outcome = match refusal(&self.facts.context(step), &request) {
            Some(why) => HeartbeatOutcome::Refused(why),
            None => HeartbeatOutcome::Taken(self.accept_heartbeat(step, request)),
        };
        step.out.push(Action::RespondToHeartbeat(HeartbeatResponse {
            process,
            sequence,
            outcome,
        }));
    }

    fn accept_heartbeat(
        &mut self,
        step: &mut Step,
        request: HeartbeatRequest,
    ) -> AcceptedHeartbeat {
        let process = request.process;
        let needs_full_report = self.update_status(step, &request);
        let knows_leader = request.term == self.facts.term.number();
        self.sessions
            .on_activity(request.process, &request.active, knows_leader);
        for report in &request.reports {
            self.on_report(step, process, *report);
        }
        let ctx = &mut self.facts.context(step);
        for change in &request.asks {
            self.shards.on_assignment_request(ctx, process, *change);
        }
        for shares in request.writers.iter().cloned() {
            self.near_writers.on_report(ctx, process, shares);
        }
        // Grant last, so that any failover that the requests and reports began already blocks its shard's lease.
        let grants = grants(ctx.index, &self.shards, &request);
        self.facts.nodes.on_granted(process, step.now);
        let status = self.facts.nodes.status(process.node);
        let settings = step.tables.settings();
        let time = self.clock.time(step.now);
        AcceptedHeartbeat {
            term: self.facts.term.number(),
            grants,
            lease: settings.lease(),
            heartbeat_interval: settings.heartbeat_interval,
            claim_list_wanted: request.claims != self.facts.index.led_by(process).digest,
            full_report_wanted: needs_full_report,
            tables_revision: step.tables.revision(),
            registration_floor_ms: step.tables.registration_floor_ms(),
            clock_ms: time.map_or(0, |it| it.earliest_ms),
            clock_spread_ms: time.map_or(0, |it| it.latest_ms.saturating_sub(it.earliest_ms)),
            stamp: step.now,
            broken_links: self.facts.outages.links_of(process.node),
            store_lost: step.tables.is_lost(process.copy()),
            deletable: status.map_or_else(Vec::new, ProcessStatus::deletable),
        }
    }

    /// Updates the process's status. Returns true if a full report is needed, because the node wrongly assumes that
    /// this leader has its earlier reports.
    fn update_status(&mut self, step: &mut Step, request: &HeartbeatRequest) -> bool {
        let process = request.process;
        let changes = self.facts.nodes.on_heartbeat(request, step.now);
        if changes.store_failed {
            step.out
                .push(Action::Warn(Warning::StoreFailed { process }));
        }
        if changes.condition_changed {
            // The node's primaries may have to move, and its disk may be too full to keep unassigned replicas.
            let Facts { nodes, index, .. } = &self.facts;
            self.dirty.extend(nodes.reported_shards(process.node));
            self.dirty.insert_all(&index.led_by(process).shards);
        }
        if changes.first {
            self.on_first_heartbeat(step, process);
        }
        if request.condition == Condition::StoreFailed {
            let ctx = &mut self.facts.context(step);
            self.shards.fail_over_process(ctx, process);
        }
        changes.first && request.term == self.facts.term.number()
    }

    /// Handles a process's first heartbeat: marks the node as up at once, and replans the shards that lack replicas.
    fn on_first_heartbeat(&mut self, step: &mut Step, process: ProcessId) {
        self.dirty.extend(self.shards.short());
        let Some(node) = step.tables.node(process.node) else {
            return;
        };
        let state = node.alive_state();
        if node.state != state {
            self.facts.nodes.propose_state(step, node, state);
        }
    }

    fn on_report(&mut self, step: &mut Step, process: ProcessId, report: ReplicaReport) {
        let shard = report.shard;
        if self.facts.nodes.on_report(process.node, report) {
            self.dirty.insert(shard);
        }
        // A promise above the row's epoch means that a failover was begun and must be finished.
        let Some(row) = step.tables.shard(shard) else {
            return;
        };
        let is_complete = row.complete_replicas().any(|c| c == process.copy());
        if is_complete && report.promised > row.epoch {
            let ctx = &mut self.facts.context(step);
            self.shards
                .begin_failover(ctx, shard, report.promised, None);
        }
    }
}

fn refusal(ctx: &StepContext, request: &HeartbeatRequest) -> Option<HeartbeatRefusal> {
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
    let status = ctx.nodes.status(process.node);
    let status = status.filter(|status| status.process() == process);
    let stale = status.is_some_and(|status| status.sequence() >= request.sequence);
    stale.then_some(HeartbeatRefusal::Stale)
}

/// Returns the leases for the heartbeat's claims.
fn grants(index: &ShardIndex, shards: &Shards, request: &HeartbeatRequest) -> Grants {
    let assigned = index.led_by(request.process);
    if request.claims == assigned.digest {
        let latched = shards.failing_over();
        let latched = latched.filter(|(shard, _)| assigned.shards.contains(shard));
        let except = latched.map(|(shard, failover)| Claim {
            shard,
            epoch: failover.old_epoch(),
        });
        let except = except.collect();
        return Grants::AllClaimed { except };
    }
    let list = request.claim_list.as_ref().filter(|list| {
        let digest: ClaimDigest = list.iter().copied().collect();
        digest == request.claims
    });
    let Some(list) = list else {
        return Grants::Nothing;
    };
    let (granted, except): (Vec<Claim>, Vec<Claim>) = list.iter().partition(|claim| {
        index.claim(claim.shard, request.process) == Some(**claim)
            && !shards.is_latched(claim.shard)
    });
    match granted.len() <= except.len() {
        true => Grants::Pairs(granted),
        false => Grants::AllClaimed { except },
    }
}
