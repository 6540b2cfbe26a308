//! Drives a failover: records its start, seals the replicas, waits for the old primary's leases to end, and promotes
//! the best replica.
//!
//! The old primary can have two leases: one from the managers, and one from its witnesses. The leader decides by the
//! same list of outstanding conditions that the operator sees. In a *forced* promotion the operator has chosen the
//! replica, and accepts that writes may be lost.
//!
//! Among replicas with equally long logs the leader prefers, in this order: an undamaged replica, the target of a
//! hand-over, a node without broken links, a node that is not being drained, the preferred site, and the node with the
//! fewest primaries for its capacity.

use super::failover::{Failover, Needs, PromiseResponse};
use super::isolation::lacks_best_successor;
use super::load::Role;
use super::message::{Awaited, Claim, FailoverProgress, Seal, SealOutcome, SealResponse};
use super::mode_change::is_mode_change;
use super::shards::Shards;
use super::step_context::StepContext;
use crate::features::Feature;
use crate::tables::{RowOp, ShardRow};
use crate::time::{Duration, Instant};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{LogPosition, ProcessId, ReplicaId, ShardId};

impl Shards {
    /// Takes the failover's next possible step: record its start, request seals, or promote.
    pub(super) fn drive_failover(&mut self, ctx: &mut StepContext, shard: ShardId) {
        let Some(assignment) = ctx.tables.shard(shard) else {
            return;
        };
        let Some(failover) = &self.of(shard).failover else {
            return;
        };
        if ctx.is_choice_gone(assignment) && is_recorded(failover, assignment) {
            // Raising the epoch cancels the operator's choice.
            let next = failover.epoch().next();
            self.change_failover(shard, |failover| {
                failover.raise(next);
            });
            self.drive_failover(ctx, shard);
            return;
        }
        if !is_recorded(failover, assignment) {
            let (epoch, preferred) = (failover.epoch(), failover.preferred());
            let op = RowOp::BeginFailover { epoch, preferred };
            self.propose_change(ctx, shard, assignment, op);
            return;
        }
        let over = primary_has_stopped(ctx, failover, assignment);
        self.change_failover(shard, |failover| {
            request_seals(ctx, failover, shard, assignment, over);
        });
        if !self.withholds_promotions(assignment.namespace)
            && let Some(promotion) = Promotion::of(ctx, self, shard).and_then(|it| it.decide())
        {
            self.propose_change(ctx, shard, assignment, promotion);
        }
    }

    pub(super) fn on_seal_response(&mut self, ctx: &mut StepContext, response: SealResponse) {
        for (seal, outcome) in response.seals {
            self.on_seal(ctx, response.from, seal, outcome);
        }
    }

    fn on_seal(
        &mut self,
        ctx: &mut StepContext,
        from: ProcessId,
        seal: Claim,
        outcome: SealOutcome,
    ) {
        let Some(failover) = &self.of(seal.shard).failover else {
            return;
        };
        let Some(assignment) = ctx.tables.shard(seal.shard) else {
            return;
        };
        let replica = from.copy();
        if failover.epoch() != seal.epoch || !to_be_sealed(assignment).contains(&replica) {
            return;
        }
        let response = match outcome {
            SealOutcome::Sealed { last } if may_be_promoted(assignment, replica) => {
                Some(PromiseResponse::Sealed { last })
            }
            SealOutcome::Sealed { .. } => Some(PromiseResponse::Promised),
            SealOutcome::SealedIncomplete => Some(PromiseResponse::Incomplete),
            SealOutcome::NoCopy => Some(PromiseResponse::NoCopy),
            // Treat it like a slow replica. The grace periods of one primary's witnesses end at about the same time.
            SealOutcome::GraceNotOver => None,
            SealOutcome::PromisedHigher { epoch } => {
                self.begin_failover(ctx, seal.shard, epoch, None);
                None
            }
        };
        if let Some(response) = response {
            self.change_failover(seal.shard, |failover| {
                failover.on_response(seal.epoch, from, response, ctx.now);
            });
        }
        self.drive_failover(ctx, seal.shard);
    }
}

/// The decision which replica to promote, and when.
pub(super) struct Promotion<'a> {
    ctx: &'a StepContext<'a>,
    shards: &'a Shards,
    shard: ShardId,
    assignment: &'a ShardRow,
    failover: &'a Failover,
}

impl<'a> Promotion<'a> {
    /// Returns `None` unless the shard has a failover in progress.
    pub(super) fn of(ctx: &'a StepContext, shards: &'a Shards, shard: ShardId) -> Option<Self> {
        Some(Promotion {
            ctx,
            shards,
            shard,
            assignment: ctx.tables.shard(shard)?,
            failover: shards.of(shard).failover.as_ref()?,
        })
    }

    pub(super) fn progress(&self) -> FailoverProgress {
        FailoverProgress {
            epoch: self.failover.epoch(),
            waits_for: self.blockers(),
        }
    }

    /// Returns the promotion to propose, once no condition blocks it.
    fn decide(&self) -> Option<RowOp> {
        let (ctx, failover, assignment) = (self.ctx, self.failover, self.assignment);
        let is_blocked = !self.blockers().is_empty();
        if is_blocked || self.waits_for_slower() {
            return None;
        }
        // A replica that died after it was sealed counts as not sealed, so an open cut lists its store as possibly
        // holding orphans. The same goes for one that has since been demoted to joining.
        let alive = assignment.promotable();
        let alive = alive.filter(|replica| !failover.is_excluded(*replica, ctx.now));
        let alive = alive.filter_map(|replica| Some((replica, failover.sealed(replica)?)));
        let alive = alive.filter(|(replica, _)| ctx.is_reachable(*replica));
        let mut alive: BTreeMap<ReplicaId, LogPosition> = alive.collect();
        // In an in_sync shard, records that a damaged replica has beyond an undamaged one were never acknowledged. The
        // damaged one counts as not sealed.
        let sound = alive.iter().filter(|(c, _)| ctx.is_sound(self.shard, **c));
        let sound = sound.map(|(_, last)| *last).max();
        if let Some(sound) = sound.filter(|_| assignment.is_in_sync()) {
            alive.retain(|_, last| *last <= sound);
        }
        let (replica, last) = self.best(&alive)?;
        let promoted = ctx.tables.process_of(replica)?;
        let changes_mode = replica == failover.primary().copy()
            && is_mode_change(ctx.tables, failover, assignment);
        let caught_up = alive
            .iter()
            .filter(|(_, end)| changes_mode && **end == last);
        let caught_up = caught_up.map(|(replica, _)| *replica).collect();
        let mut sealed: BTreeSet<ReplicaId> = alive.into_keys().collect();
        if assignment.forcing().is_some() {
            // In a forced promotion the other complete replicas are not candidates, but they follow the new primary
            // too.
            let complete = assignment
                .complete_replicas()
                .filter(|c| failover.promised_complete(*c));
            sealed.extend(complete.filter(|replica| ctx.is_reachable(*replica)));
        }
        Some(RowOp::Promote {
            epoch: failover.epoch(),
            promoted,
            last,
            sealed,
            caught_up,
        })
    }

    /// Returns all conditions that still block a promotion.
    fn blockers(&self) -> Vec<Awaited> {
        let (failover, assignment) = (self.failover, self.assignment);
        let mut waits_for = Vec::new();
        if !is_recorded(failover, assignment) {
            waits_for.push(Awaited::TheTables);
        }
        let candidate = |c: &ReplicaId| !failover.is_excluded(*c, self.ctx.now);
        let mut candidates = assignment.promotable().filter(candidate);
        if !candidates.any(|c| failover.sealed(c).is_some()) {
            waits_for.push(match assignment.forcing() {
                Some(forced) => Awaited::Seal(forced.copy),
                None => Awaited::OneOfTheCandidates(assignment.promotable().collect()),
            });
        }
        if let Some(forced) = assignment.forcing()
            && let Some(have) = failover.sealed(forced.copy)
            && have < forced.least
        {
            let shown = forced.least;
            waits_for.push(Awaited::AsMuchAsShown { have, shown });
        }
        let has_stopped = primary_has_stopped(self.ctx, failover, assignment);
        if !has_stopped {
            waits_for.extend(self.open_leases());
        }
        waits_for
    }

    /// Returns the leases that the old primary may still have, from its witnesses and from the managers.
    fn open_leases(&self) -> Vec<Awaited> {
        let mut leases = Vec::new();
        // The witness lease needs responses from all witnesses, so one promise ends it. Without witnesses there is no
        // such lease.
        let witnesses = &self.assignment.witnesses;
        if !witnesses.is_empty()
            && !witnesses
                .iter()
                .any(|replica| self.failover.promised(*replica))
        {
            let awaited = witnesses.iter().copied().collect();
            leases.push(Awaited::OneOfTheWitnesses(awaited));
        }
        let left = self.managers_lease_ends().since(self.ctx.now);
        if left > Duration::ZERO {
            leases.push(Awaited::LeaseOfTheManagers { left });
        }
        leases
    }

    /// Returns the time by which every lease from this leader or an earlier one has expired.
    fn managers_lease_ends(&self) -> Instant {
        let ctx = self.ctx;
        let longest = ctx.tables.settings().lease_longest;
        let predecessors = ctx.term.earlier_grants_end(ctx.tables) + longest;
        let own = self.failover.last_grant_at().map(|at| at + longest);
        own.map_or(predecessors, |own| own.max(predecessors))
    }

    /// Returns whether to keep waiting for an unsealed candidate, which may have a longer log than the sealed ones.
    fn waits_for_slower(&self) -> bool {
        let (ctx, failover, assignment) = (self.ctx, self.failover, self.assignment);
        let slower = assignment.promotable();
        let slower = slower.filter(|c| failover.is_sealable(*c) && ctx.is_reachable(*c));
        let slower: Vec<ReplicaId> = slower.collect();
        if lacks_best_successor(ctx, self.shard, failover, assignment, &slower) {
            return true;
        }
        let wait = ctx.tables.settings().slower_candidates_wait;
        // A hand-over's target has the whole log, so wait longer for it. Otherwise the shard would return to the node
        // that it should leave. A change of mode needs the seals of distant replicas too.
        let lacks_target = failover.preferred().is_some_and(|it| slower.contains(&it));
        let wait = match lacks_target || is_mode_change(ctx.tables, failover, assignment) {
            true => wait.max(ctx.settings.hand_over_limit),
            false => wait,
        };
        let waited = failover.first_sealed().map(|at| ctx.now.since(at));
        !slower.is_empty() && waited < Some(wait)
    }

    /// Returns the sealed replica with the highest log position. Ties are broken as the module comment describes, and
    /// finally by the order of succession.
    fn best(&self, sealed: &BTreeMap<ReplicaId, LogPosition>) -> Option<(ReplicaId, LogPosition)> {
        let (ctx, assignment) = (self.ctx, self.assignment);
        let namespace = ctx.tables.namespace(assignment.namespace)?;
        let rank = |copy: ReplicaId| {
            let node = ctx.tables.node(copy.node);
            let site = node.map_or("", |n| n.site.as_str());
            (
                ctx.is_sound(self.shard, copy),
                self.failover.preferred() == Some(copy),
                !ctx.outages.is_suspect(copy.node),
                !ctx.is_emptying(copy.node),
                Reverse(namespace.settings.site_rank(site)),
                Reverse(self.shards.load(ctx, Role::Primary, assignment, copy.node)),
                Reverse(assignment.promotable().position(|c| c == copy)),
            )
        };
        let positions = sealed.iter().map(|(c, last)| (*c, *last));
        let best = positions.max_by_key(|(c, last)| (*last, rank(*c)));
        if let Some((_, last)) = best {
            let highest = sealed.values().all(|other| *other <= last);
            assert!(
                highest,
                "shard of {namespace:?}: {last} is not the most advanced"
            );
        }
        best
    }
}

impl StepContext<'_> {
    /// Returns whether the operator chose a replica whose store is gone, and the choice can be cancelled.
    fn is_choice_gone(&self, assignment: &ShardRow) -> bool {
        let tables = self.tables;
        let is_gone = |replica| tables.process_of(replica).is_none() || tables.is_lost(replica);
        let chosen = assignment.forcing().filter(|_| !assignment.is_in_sync());
        tables.may_use(Feature::StrictTables) && chosen.is_some_and(|it| is_gone(it.copy))
    }
}

/// Sends a seal request to each process that still has to promise, and retries after a while without a response.
fn request_seals(
    ctx: &mut StepContext,
    failover: &mut Failover,
    shard: ShardId,
    assignment: &ShardRow,
    over: bool,
) {
    let epoch = failover.epoch();
    for replica in to_be_sealed(assignment) {
        let process = ctx.tables.process_of(replica);
        let Some(process) = process.filter(|process| !ctx.tables.has_ended(*process)) else {
            continue;
        };
        let needs = match may_be_promoted(assignment, replica) {
            true => Needs::Seal,
            false => Needs::Promise,
        };
        if failover.try_request(replica, needs, over, ctx.now, ctx.settings.request_retry) {
            ctx.out.seal(process, Seal { shard, epoch, over });
        }
    }
}

/// Returns the replicas to seal: the candidates, the witnesses and the old primary. A forced promotion adds all
/// complete replicas, which may have more than the chosen one.
fn to_be_sealed(assignment: &ShardRow) -> BTreeSet<ReplicaId> {
    let primary = assignment.primary.map(ProcessId::copy);
    let forced = assignment.forcing().is_some();
    let others = assignment.witnesses.iter().copied().chain(primary);
    let complete = assignment.complete_replicas().filter(|_| forced);
    let chosen = assignment.promotable();
    assignment
        .candidates()
        .chain(others)
        .chain(complete)
        .chain(chosen)
        .collect()
}

fn may_be_promoted(assignment: &ShardRow, replica: ReplicaId) -> bool {
    assignment
        .promotable()
        .any(|candidate| candidate == replica)
}

fn is_recorded(failover: &Failover, assignment: &ShardRow) -> bool {
    let recorded = assignment.begun;
    recorded.is_some_and(|begun| begun.epoch >= failover.epoch())
}

/// Returns whether the old primary has certainly stopped acting: it has promised or exited, its store has failed,
/// or the operator declared it stopped.
fn primary_has_stopped(ctx: &StepContext, failover: &Failover, assignment: &ShardRow) -> bool {
    let primary = failover.primary();
    failover.promised(primary.copy())
        || ctx.tables.has_ended(primary)
        || assignment.primary_is_stopped()
        || ctx.nodes.store_failed_since(primary).is_some()
}
