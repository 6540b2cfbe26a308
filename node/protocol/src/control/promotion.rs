//! How a failover goes on: its beginning is recorded, copies promise its epoch, leases end, the best copy is promoted.
//!
//! What it still waits for is one list, which people are shown and by which the leader goes.
//!
//! Of copies with equally long logs the leader prefers, in this order: a sound copy, the target of a hand-over, a node without broken
//! links, a node that is not being drained, the preferred site, and the node with the fewest primaries for its capacity.

use super::failover::{Failover, PromiseAnswer};
use super::leader::Leader;
use super::message::{Awaited, Claim, FailoverProgress, Seal, SealAnswer, SealOutcome};
use super::turn::Turn;
use crate::detector::Liveness;
use crate::features::Feature;
use crate::tables::{NodeState, RowOp, ShardRow};
use crate::time::{Duration, Instant};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{CopyId, LogPosition, ProcessId, ShardId};

impl Leader {
    /// Does what can be done now: record the beginning, ask for seals, promote.
    pub(super) fn drive_failover(&mut self, turn: &mut Turn, shard: ShardId) {
        let Some(row) = turn.tables.shard(shard) else {
            return;
        };
        let Some(failover) = &self.shards.of(shard).failover else {
            return;
        };
        if turn.is_choice_gone(row) && is_recorded(failover, row) {
            // The choice ends with the next epoch.
            let next = failover.epoch().next();
            self.shards.change_failover(shard, |failover| {
                failover.raise(next);
            });
            self.drive_failover(turn, shard);
            return;
        }
        if !is_recorded(failover, row) {
            let (epoch, preferred) = (failover.epoch(), failover.preferred());
            let op = RowOp::BeginFailover { epoch, preferred };
            self.change(turn, shard, row, op);
            return;
        }
        let over = self.primary_is_over(turn, failover, row);
        self.shards.change_failover(shard, |failover| {
            ask_for_seals(turn, failover, shard, row, over);
        });
        if let Some(promotion) = self.promotion(turn, shard, row) {
            self.change(turn, shard, row, promotion);
        }
    }

    pub(super) fn on_seal_answer(&mut self, turn: &mut Turn, answer: SealAnswer) {
        self.health.probes.on_response(answer.from, turn.now);
        for (seal, outcome) in answer.seals {
            self.on_seal(turn, answer.from, seal, outcome);
        }
    }

    fn on_seal(&mut self, turn: &mut Turn, from: ProcessId, seal: Claim, outcome: SealOutcome) {
        let Some(failover) = &self.shards.of(seal.shard).failover else {
            return;
        };
        let Some(row) = turn.tables.shard(seal.shard) else {
            return;
        };
        let copy = from.copy();
        if failover.epoch() != seal.epoch || !to_be_sealed(row).contains(&copy) {
            return;
        }
        let answer = match outcome {
            SealOutcome::Sealed { last } if may_be_promoted(row, copy) => {
                Some(PromiseAnswer::Sealed { last })
            }
            SealOutcome::Sealed { .. } => Some(PromiseAnswer::Promised),
            SealOutcome::SealedIncomplete => Some(PromiseAnswer::Incomplete),
            SealOutcome::NoCopy => Some(PromiseAnswer::NoCopy),
            // Waited for like one that is slow: those that stood by the same primary are free at about the same time.
            SealOutcome::GraceNotOver => None,
            SealOutcome::PromisedHigher { epoch } => {
                self.begin(turn, seal.shard, epoch, None);
                None
            }
        };
        if let Some(answer) = answer {
            self.shards.change_failover(seal.shard, |failover| {
                failover.on_answer(seal.epoch, from, answer, turn.now);
            });
        }
        self.drive_failover(turn, seal.shard);
    }

    /// What the shard's failover waits for, as far as this leader knows; `None`: none is under way.
    pub(super) fn progress(&self, turn: &Turn, shard: ShardId) -> Option<FailoverProgress> {
        let failover = self.shards.of(shard).failover.as_ref()?;
        let row = turn.tables.shard(shard)?;
        Some(FailoverProgress {
            epoch: failover.epoch(),
            waits_for: self.waits_for(turn, failover, row),
        })
    }

    /// Everything without which nobody is promoted.
    fn waits_for(&self, turn: &Turn, failover: &Failover, row: &ShardRow) -> Vec<Awaited> {
        let mut waits_for = Vec::new();
        if !is_recorded(failover, row) {
            waits_for.push(Awaited::TheTables);
        }
        let candidate = |c: &CopyId| !failover.is_passed_over(*c, turn.now);
        let mut candidates = row.promotable().filter(candidate);
        if !candidates.any(|c| failover.sealed(c).is_some()) {
            waits_for.push(match row.forcing() {
                Some(forced) => Awaited::Seal(forced.copy),
                None => Awaited::OneOfTheCandidates(row.promotable().collect()),
            });
        }
        if let Some(forced) = row.forcing()
            && let Some(have) = failover.sealed(forced.copy)
            && have < forced.least
        {
            let shown = forced.least;
            waits_for.push(Awaited::AsMuchAsShown { have, shown });
        }
        let is_over = self.primary_is_over(turn, failover, row);
        if !is_over {
            waits_for.extend(self.leases(turn, failover, row));
        }
        waits_for
    }

    /// Its process ended or gave up for good, or it promised itself, or a person says that it is stopped.
    fn primary_is_over(&self, turn: &Turn, failover: &Failover, row: &ShardRow) -> bool {
        let primary = failover.primary();
        failover.promised(primary.copy())
            || turn.tables.has_ended(primary)
            || row.primary_is_stopped()
            || self.nodes.store_failed_since(primary).is_some()
    }

    /// The leases that the old primary may still have, from its witnesses and from the managers.
    fn leases(&self, turn: &Turn, failover: &Failover, row: &ShardRow) -> Vec<Awaited> {
        let mut leases = Vec::new();
        // It needs the answers of all; with none in the set it has no such lease.
        let witnesses = &row.witnesses;
        if !witnesses.is_empty() && !witnesses.iter().any(|copy| failover.promised(*copy)) {
            let any = witnesses.iter().copied().collect();
            leases.push(Awaited::OneOfTheWitnesses(any));
        }
        let left = self.managers_lease_ends(turn, failover).since(turn.now);
        if left > Duration::ZERO {
            leases.push(Awaited::LeaseOfTheManagers { left });
        }
        leases
    }

    /// When the longest lease that this leader or one before it may have granted is over.
    fn managers_lease_ends(&self, turn: &Turn, failover: &Failover) -> Instant {
        let longest = turn.tables.settings().lease_longest;
        let predecessors = self.elected_at + self.election_timeout(turn) + longest;
        let own = failover.answered().map(|at| at + longest);
        own.map_or(predecessors, |own| own.max(predecessors))
    }

    /// Whom to promote, once nothing is waited for any more.
    fn promotion(&self, turn: &Turn, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        let failover = self.shards.of(shard).failover.as_ref()?;
        let waits = !self.waits_for(turn, failover, row).is_empty();
        if waits || self.waits_for_slower(turn, shard, failover, row) {
            return None;
        }
        // A copy that died after it was sealed counts as not sealed: an open cut lists its store.
        // One that was made joining meanwhile is no candidate any more, and counts as not sealed either.
        let living = row.promotable();
        let living = living.filter(|copy| !failover.is_passed_over(*copy, turn.now));
        let living = living.filter_map(|copy| Some((copy, failover.sealed(copy)?)));
        let living = living.filter(|(copy, _)| self.is_reachable(turn, *copy));
        let mut living: BTreeMap<CopyId, LogPosition> = living.collect();
        // in_sync: what a damaged copy has beyond a sound one was never acknowledged. It counts as not sealed.
        let sound = living.iter().filter(|(c, _)| self.is_sound(shard, **c));
        let sound = sound.map(|(_, last)| *last).max();
        if let Some(sound) = sound.filter(|_| row.is_in_sync()) {
            living.retain(|_, last| *last <= sound);
        }
        let (copy, last) = self.best(turn, shard, failover, row, &living)?;
        let promoted = turn.tables.process_of(copy)?;
        let mut sealed: BTreeSet<CopyId> = living.into_keys().collect();
        if row.forcing().is_some() {
            // They are no candidates, and follow all the same.
            let whole = row.full_copies().filter(|c| failover.promised_whole(*c));
            sealed.extend(whole.filter(|copy| self.is_reachable(turn, *copy)));
        }
        Some(RowOp::Promote {
            epoch: failover.epoch(),
            promoted,
            last,
            sealed,
        })
    }

    /// Whether another candidate may have more than those that are sealed, and is still given time to say so.
    fn waits_for_slower(
        &self,
        turn: &Turn,
        shard: ShardId,
        failover: &Failover,
        row: &ShardRow,
    ) -> bool {
        let slower = row.promotable();
        let slower = slower.filter(|c| failover.is_open(*c) && self.is_reachable(turn, *c));
        let slower: Vec<CopyId> = slower.collect();
        if self.lacks_best_successor(turn, shard, failover, row, &slower) {
            return true;
        }
        let wait = turn.tables.settings().slower_candidates_wait;
        // The target of a hand-over has everything. Without it the shard would go back to where it is to leave.
        let wait = match failover.preferred() {
            Some(target) if slower.contains(&target) => wait.max(turn.settings.hand_over_limit),
            _ => wait,
        };
        let waited = failover.first_sealed().map(|at| turn.now.since(at));
        !slower.is_empty() && waited < Some(wait)
    }

    /// Whether it makes sense to wait for that copy's answer, or to promote it.
    pub(super) fn is_reachable(&self, turn: &Turn, copy: CopyId) -> bool {
        let Some(process) = turn.tables.process_of(copy) else {
            return false;
        };
        let state = turn.tables.node(copy.node).map(|n| n.state);
        !matches!(state, None | Some(NodeState::Down | NodeState::Removed))
            && !turn.tables.has_ended(process)
            && self.nodes.store_failed_since(process).is_none()
            && !turn.tables.is_lost(copy)
            && self.liveness(turn, copy.node) != Liveness::Down
    }

    /// Whether it told of no damage.
    pub(super) fn is_sound(&self, shard: ShardId, copy: CopyId) -> bool {
        let report = self.nodes.report(shard, copy);
        report.is_none_or(|report| !report.damaged)
    }

    /// The most advanced; ties: who is sound, who was prepared for it, who stays, the site, the load, the order of succession.
    fn best(
        &self,
        turn: &Turn,
        shard: ShardId,
        failover: &Failover,
        row: &ShardRow,
        sealed: &BTreeMap<CopyId, LogPosition>,
    ) -> Option<(CopyId, LogPosition)> {
        let namespace = turn.tables.namespace(row.namespace)?;
        let rank = |copy: CopyId| {
            let node = turn.tables.node(copy.node);
            let site = node.map_or("", |n| n.site.as_str());
            let was_here = usize::from(copy == failover.primary().copy());
            (
                self.is_sound(shard, copy),
                failover.preferred() == Some(copy),
                !self.health.outages.is_suspect(copy.node),
                !self.is_emptying(turn.tables, copy.node),
                Reverse(namespace.settings.site_rank(site)),
                Reverse(self.load(turn.tables, copy.node, was_here)),
                Reverse(row.promotable().position(|c| c == copy)),
            )
        };
        let living = sealed.iter().map(|(c, last)| (*c, *last));
        let best = living.max_by_key(|(c, last)| (*last, rank(*c)));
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

impl Turn<'_> {
    /// Whether a person chose a copy whose store is gone, and the rules can do without.
    fn is_choice_gone(&self, row: &ShardRow) -> bool {
        let tables = self.tables;
        let is_gone = |copy| tables.process_of(copy).is_none() || tables.is_lost(copy);
        let chosen = row.forcing().filter(|_| !row.is_in_sync());
        tables.may_use(Feature::StrictTables) && chosen.is_some_and(|it| is_gone(it.copy))
    }
}

/// Asks every process that is to promise and did not, once more if it has been silent for a while.
fn ask_for_seals(
    turn: &mut Turn,
    failover: &mut Failover,
    shard: ShardId,
    row: &ShardRow,
    over: bool,
) {
    let epoch = failover.epoch();
    for copy in to_be_sealed(row) {
        let process = turn.tables.process_of(copy);
        let Some(process) = process.filter(|process| !turn.tables.has_ended(*process)) else {
            continue;
        };
        let candidate = may_be_promoted(row, copy);
        if failover.ask(copy, candidate, over, turn.now, turn.settings.ask_again) {
            turn.seal(process, Seal { shard, epoch, over });
        }
    }
}

/// Who may be promoted, who bears witness, and the old primary; after a person's choice all that may have more than it.
fn to_be_sealed(row: &ShardRow) -> BTreeSet<CopyId> {
    let primary = row.primary.map(ProcessId::copy);
    let forced = row.forcing().is_some();
    let others = row.witnesses.iter().copied().chain(primary);
    let full = row.full_copies().filter(|_| forced);
    let chosen = row.promotable();
    row.candidates()
        .chain(others)
        .chain(full)
        .chain(chosen)
        .collect()
}

fn may_be_promoted(row: &ShardRow, copy: CopyId) -> bool {
    row.promotable().any(|candidate| candidate == copy)
}

fn is_recorded(failover: &Failover, row: &ShardRow) -> bool {
    let recorded = row.begun;
    recorded.is_some_and(|begun| begun.epoch >= failover.epoch())
}
