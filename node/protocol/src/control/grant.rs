//! Heartbeats: who is alive, what its copies are, and which of its claims get a lease.
//!
//! The answer counts as a lease from when the heartbeat was SENT; this side counts from `now`, when it answers. So the
//! lease can only end earlier than this side believes.

use super::controller::{Action, Warning};
use super::leader::Leader;
use super::message::{
    AcceptedHeartbeat, Ask, Claim, ClaimDigest, Condition, CopyReport, Grants, HeartbeatAnswer,
    HeartbeatOutcome, HeartbeatRefusal, HeartbeatRequest,
};
use super::process_status::ProcessStatus;
use super::shard_index::ProcessPrimaries;
use super::turn::Turn;
use crate::tables::{NodeState, RowOp, ShardRow};
use understudy_proto::ids::{Epoch, ProcessId, Revision, ShardId};

impl Leader {
    /// A leader that may not grant is silent, so that the node asks the others: one of them may lead.
    pub(super) fn on_heartbeat(&mut self, turn: &mut Turn, request: HeartbeatRequest) {
        if !self.may_grant(turn.now, turn.tables, turn.settings) {
            return;
        }
        let (process, sequence) = (request.process, request.sequence);
        let outcome = match self.refusal(turn, &request) {
            Some(why) => HeartbeatOutcome::Refused(why),
            None => HeartbeatOutcome::Taken(self.take(turn, request)),
        };
        turn.out.push(Action::AnswerHeartbeat(HeartbeatAnswer {
            process,
            sequence,
            outcome,
        }));
    }

    fn refusal(&self, turn: &Turn, request: &HeartbeatRequest) -> Option<HeartbeatRefusal> {
        let process = request.process;
        let node = match turn.tables.node(process.node) {
            Some(node) if node.state != NodeState::Removed => node,
            _ => return Some(HeartbeatRefusal::Unknown),
        };
        // One that was cut off for so long that nobody waited for it.
        let outdated = request.knows < turn.tables.feature_level();
        if node.process() != process || node.has_ended(process) || outdated {
            return Some(HeartbeatRefusal::Superseded);
        }
        let status = self.nodes.status(process.node);
        let status = status.filter(|status| status.process() == process);
        let stale = status.is_some_and(|status| status.sequence() >= request.sequence);
        stale.then_some(HeartbeatRefusal::Stale)
    }

    fn take(&mut self, turn: &mut Turn, request: HeartbeatRequest) -> AcceptedHeartbeat {
        let process = request.process;
        let full = self.update_status(turn, &request);
        let knows = request.term == self.term();
        self.clock.told(request.process, &request.active, knows);
        for report in &request.reports {
            self.on_report(turn, process, *report);
        }
        for ask in &request.asks {
            self.on_ask(turn, process, *ask);
        }
        for shares in request.writers.iter().cloned() {
            self.on_writers(turn, process, shares);
        }
        // After the asks and reports: a failover that they began has its latch before anything is granted.
        let (grants, wanted) = self.grants(process, &request);
        self.nodes.answer(process, turn.now);
        let settings = turn.tables.settings();
        AcceptedHeartbeat {
            term: self.term(),
            grants,
            lease: settings.lease(),
            heartbeat_interval: settings.heartbeat_interval,
            claim_list_wanted: wanted,
            full_report_wanted: full,
            tables_revision: turn.tables.revision(),
            registration_floor_ms: turn.tables.registration_floor_ms(),
            broken_links: self.health.outages.of(process.node),
            store_lost: turn.tables.is_lost(process.copy()),
            deletable: self
                .nodes
                .status(process.node)
                .map_or_else(Vec::new, ProcessStatus::deletable),
        }
    }

    /// Whether the node believes that it told this leader everything, and did not.
    fn update_status(&mut self, turn: &mut Turn, request: &HeartbeatRequest) -> bool {
        let process = request.process;
        let news = self.nodes.on_heartbeat(request, turn.now);
        if news.store_failed {
            turn.out
                .push(Action::Warn(Warning::StoreFailed { process }));
        }
        if news.turned {
            // Its primaries may have to move, and its disk may have no room for what no row names.
            let status = self.nodes.status(process.node).into_iter();
            let reports = status.flat_map(|status| status.reports());
            self.dirty.extend(reports.map(|report| report.shard));
            let primaries = self.index.primaries.get(&process).into_iter();
            self.dirty
                .extend(primaries.flat_map(|of| of.shards.iter().copied()));
        }
        if news.first {
            self.welcome(turn, process);
        }
        if request.condition == Condition::StoreFailed {
            self.begin_for(turn, process);
        }
        news.first && request.term == self.term()
    }

    /// The first sign of a process: it is up at once, and shards that lack copies look at it.
    fn welcome(&mut self, turn: &mut Turn, process: ProcessId) {
        self.dirty.extend(self.shards.short());
        let Some(node) = turn.tables.node(process.node) else {
            return;
        };
        if node.state != node.alive_state() {
            self.propose_node_state(turn, node, node.alive_state());
        }
    }

    fn on_report(&mut self, turn: &mut Turn, process: ProcessId, report: CopyReport) {
        let shard = report.shard;
        let status = self.nodes.status_mut(process.node);
        if status.is_some_and(|status| status.take_report(report)) {
            self.dirty.insert(shard);
        }
        // A promise above the row's epoch means a failover that was begun and is to be finished.
        let Some(row) = turn.tables.shard(shard) else {
            return;
        };
        let full = row.full_copies().any(|c| c == process.copy());
        if full && report.promised > row.epoch {
            self.begin(turn, shard, report.promised, None);
        }
    }

    fn on_ask(&mut self, turn: &mut Turn, process: ProcessId, ask: Ask) {
        let shard = ask.shard();
        let Some(row) = turn.tables.shard(shard) else {
            return;
        };
        // What the tables refuse would stand in the way of everything else that is asked about the row.
        let gone = ask
            .enters()
            .is_some_and(|copy| !turn.tables.is_present(copy));
        if row.primary != Some(process) || gone {
            return;
        }
        match ask {
            Ask::NewEpoch {
                epoch, at_least, ..
            } if epoch == row.epoch => self.begin(turn, shard, at_least, None),
            Ask::Complete {
                epoch,
                revision,
                copy,
                ..
            } if epoch == row.epoch
                && is_of(revision, row)
                && row.joining.contains(&copy)
                && !row.leaving.contains(&copy) =>
            {
                self.change(turn, shard, row, RowOp::Complete { epoch, copy });
            }
            // Not in a failover: who promised its epoch is silent for that, and may be the one that is promoted.
            Ask::MarkJoining {
                epoch,
                revision,
                copy,
                ..
            } if epoch == row.epoch
                && is_of(revision, row)
                && row.is_secondary(copy)
                && row.can_spare(copy)
                && !self.is_latched(shard) =>
            {
                self.change(turn, shard, row, RowOp::MarkJoining { copy });
            }
            // At exactly that revision: what the primary knows now, it may count on as answered when it sees a newer one.
            Ask::AddInSync {
                epoch,
                revision,
                copy,
                ..
            } if epoch == row.epoch
                && revision == row.revision
                && row.is_secondary(copy)
                && !row.in_sync.contains(&copy) =>
            {
                self.change(turn, shard, row, RowOp::AddInSync { epoch, copy });
            }
            Ask::DropInSync {
                epoch,
                revision,
                copy,
                ..
            } if epoch == row.epoch
                && revision == row.revision
                && row.in_sync.contains(&copy)
                && !self.is_latched(shard) =>
            {
                self.change(turn, shard, row, RowOp::DropInSync { epoch, copy });
            }
            Ask::AddWitness {
                epoch,
                revision,
                copy,
                ..
            } if epoch == row.epoch
                && revision == row.revision
                && row.is_secondary(copy)
                && !row.witnesses.contains(&copy)
                && !self.is_latched(shard) =>
            {
                self.change(turn, shard, row, RowOp::AddWitness { epoch, copy });
            }
            // At that revision the primary knows whether it is the last one, and gave the lease up.
            Ask::DropWitness {
                epoch,
                revision,
                copy,
                ..
            } if epoch == row.epoch
                && revision == row.revision
                && row.witnesses.contains(&copy)
                && !self.is_latched(shard) =>
            {
                let op = match row.is_bound(copy) {
                    true => RowOp::DropLastWitness { epoch, copy },
                    false => RowOp::DropWitness { copy },
                };
                self.change(turn, shard, row, op);
            }
            Ask::HandOver { epoch, to, .. }
                if epoch == row.epoch && self.shards.of(shard).no_hand_over_before.is_none() =>
            {
                self.start_hand_over(turn, shard, to);
            }
            _ => {}
        }
    }

    /// The leases for what the heartbeat claims, and whether its list of claims is wanted.
    fn grants(&self, process: ProcessId, request: &HeartbeatRequest) -> (Grants, bool) {
        let nothing = ProcessPrimaries::default();
        let named = self.index.primaries.get(&process).unwrap_or(&nothing);
        if request.claims == named.digest {
            let except = self.latched_of(named).collect();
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

    fn latched_of(&self, named: &ProcessPrimaries) -> impl Iterator<Item = Claim> {
        let latched = self.shards.failing_over();
        let latched = latched.filter(|(shard, _)| named.shards.contains(shard));
        latched.map(|(shard, failover)| Claim {
            shard,
            epoch: failover.old_epoch(),
        })
    }

    fn is_granted(&self, process: ProcessId, claim: Claim) -> bool {
        let latched = self.is_latched(claim.shard);
        self.named_epoch(process, claim.shard) == Some(claim.epoch) && !latched
    }

    fn named_epoch(&self, process: ProcessId, shard: ShardId) -> Option<Epoch> {
        self.index.claim(shard, process).map(|c| c.epoch)
    }
}

/// Whether a primary asked upon the row as it is. Some older versions do not tell upon which.
fn is_of(revision: Revision, row: &ShardRow) -> bool {
    revision == Revision::ZERO || revision == row.revision
}
