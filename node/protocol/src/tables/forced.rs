//! A forced promotion: a person makes one copy primary though copies that may have more of the log are not there to be asked.
//!
//! It is recorded in the row with the begun failover, so that it outlives the leader that began it, and is carried out like
//! any failover, with the chosen copy as the only candidate. Leases are waited out as always; only for the very process
//! that the person says is stopped nothing is waited for. What the other copies have beyond the chosen one may have been
//! acknowledged, in an in_sync shard too: so an open cut lists every other store of the row, and the row says for ever up to
//! which epoch its copies have to keep what they undo.
//!
//! A copy that joins may be chosen when no complete one is up: it is old, and better than none. What the others trimmed they give back
//! as conflicts.

use super::membership::NodeState;
use super::refusal::{Refusal, not_allowed};
use super::row::{Begun, ShardRow, Surroundings};
use super::state::Tables;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use understudy_proto::ids::{CopyId, Epoch, LogPosition, NodeId, ProcessId, RequestId};

/// The copy that a person chose, until it is promoted or another one is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forced {
    /// Nobody else is promoted.
    pub copy: CopyId,
    /// Where its log ended when the person was shown what would be lost. With less it is not promoted.
    pub least: LogPosition,
    /// The old primary's process, which the person says is stopped: its leases for this shard are over.
    pub stopped: Option<ProcessId>,
}

impl ShardRow {
    /// The copies that the failover of this row may promote: the candidates, or the one that a person chose.
    pub fn promotable(&self) -> impl Iterator<Item = CopyId> + '_ {
        let forced = self.forcing().map(|forced| forced.copy);
        let chosen = self.copies().filter(move |c| forced == Some(*c));
        let candidates = self.candidates().filter(move |_| forced.is_none());
        chosen.chain(candidates)
    }

    /// The forced promotion that is under way.
    pub fn forcing(&self) -> Option<Forced> {
        self.begun.and_then(|begun| begun.forced)
    }

    /// Whether a person says that the primary's process is stopped.
    pub fn primary_is_stopped(&self) -> bool {
        let stopped = self.forcing().and_then(|forced| forced.stopped);
        stopped.is_some() && stopped == self.primary
    }

    /// Begins it, or takes the place of one that is under way; a failover that has begun keeps its epoch and its promises.
    pub(super) fn force(&mut self, forced: Forced) {
        let epoch = self.begun.map_or(self.epoch.next(), |begun| begun.epoch);
        self.begun = Some(Begun {
            epoch,
            preferred: Some(forced.copy),
            forced: Some(forced),
            uncertain: self.is_uncertain(),
        });
    }

    /// Whether the failover that is under way follows a recovery of the managers that did not hear every store.
    pub(super) fn is_uncertain(&self) -> bool {
        self.begun.is_some_and(|begun| begun.uncertain)
    }

    /// The stores that the cut of the begun failover lists. After a forced one a sealed copy may have more than the promoted
    /// one, too. So it may where the promoted one, whose log ends with `last`, may have gone further on another branch.
    pub(super) fn cut_stores(
        &self,
        promoted: CopyId,
        last: LogPosition,
        sealed: &BTreeSet<CopyId>,
        around: Surroundings,
    ) -> BTreeSet<CopyId> {
        let forced = self.forcing().is_some();
        let may_part = around.strict && self.parts_at(promoted, last).is_some();
        let may_have_more =
            |copy: &CopyId| !sealed.contains(copy) || (may_part && *copy != promoted);
        let listed = |copy: &CopyId| match forced {
            true => *copy != promoted,
            // What an in_sync shard cuts off was never acknowledged, unless the tables have forgotten who is in its set.
            false => (!self.is_in_sync() || self.is_uncertain()) && may_have_more(copy),
        };
        let stores = self.copies().filter(|c| listed(c));
        stores.filter(|c| !around.lost.contains(c)).collect()
    }

    /// Where the log of that copy, which ends with `last`, may part from the others: at a cut that lists it. Or anywhere, if it has a later
    /// epoch than a recovered row knows. The cut of the recovery need not tell: a person may have given the store up, and taken it back.
    ///
    /// That also strikes a store from the cuts of ordinary failovers. So a log of an earlier epoch that no cut lists may part anywhere, too.
    /// Only of the primary and its witnesses does the row know better: they were sealed for its epoch, or have followed it. A store that is
    /// taken back while the row names it gets a cut of its own. Otherwise it joins anew, and later cuts say nothing of where it was before.
    pub(super) fn parts_at(&self, copy: CopyId, last: LogPosition) -> Option<LogPosition> {
        let listing = self
            .open_cuts
            .iter()
            .filter(|cut| cut.stores.contains(&copy));
        let is_told = self.witnesses.contains(&copy) || self.cut_lists(copy);
        let is_known = self.primary.map(ProcessId::copy) == Some(copy)
            || (is_told && !self.joining.contains(&copy));
        let is_unknown = last.epoch > self.epoch || (last.epoch < self.epoch && !is_known);
        let anywhere = is_unknown.then_some(LogPosition::ZERO);
        listing.map(|cut| cut.cut).chain(anywhere).min()
    }

    /// A person's choice is carried out. Members stay candidates because they have everything that was committed; but those that a recovery
    /// named may lack what the chosen copy brought back. They enter again like any other copy.
    pub(super) fn forget_guessed_set(&mut self) {
        if self.forcing().is_some() && self.is_uncertain() {
            self.in_sync.clear();
            self.eligible.clear();
        }
    }

    /// The begun failover ends in that epoch.
    pub(super) fn note_forced(&mut self, epoch: Epoch) {
        self.forced = match self.forcing() {
            Some(_) => Some(epoch),
            None if self.is_uncertain() => Some(epoch),
            None => self.forced,
        };
    }
}

impl Tables {
    /// Whether a command under that id was carried out and its answer is kept, whatever it was.
    pub fn was_carried_out(&self, id: RequestId) -> bool {
        self.answers.was_carried_out(id)
    }

    /// Whether the copy that a person chose can be promoted.
    pub(super) fn check_forced(&self, row: &ShardRow, forced: &Forced) -> Result<(), Refusal> {
        let Some(primary) = row.primary else {
            return Err(not_allowed("the shard is not placed yet"));
        };
        if !self.is_here(forced.copy) {
            return Err(not_allowed(
                "the node of that copy is down, or has another store now",
            ));
        }
        let runs = self.is_here(primary.copy())
            && self.process_of(primary.copy()) == Some(primary)
            && !self.has_ended(primary);
        if runs && row.begun.is_none() {
            return Err(not_allowed("the shard's primary is up: transfer it"));
        }
        match forced.stopped {
            Some(stopped) if stopped != primary => {
                let why = "the process that was said to be stopped is not the shard's primary";
                Err(not_allowed(why))
            }
            Some(_) if runs => Err(not_allowed(
                "the old primary's process is not stopped: the managers hear it",
            )),
            _ if row.joining.contains(&forced.copy) && forced.least == LogPosition::ZERO => {
                Err(not_allowed("that copy has nothing yet"))
            }
            _ => self.check_choice(row, forced.copy),
        }
    }

    /// The copy that a person means by a node. The row may also name a store that the node had before, and none leaves it in a failover.
    pub fn copy_at(&self, row: &ShardRow, node: NodeId) -> Option<CopyId> {
        let of_node = || row.copies().filter(|copy| copy.node == node);
        let present = of_node().find(|copy| self.process_of(*copy).is_some());
        present.or_else(|| of_node().next())
    }

    /// Whether a person may choose that copy: a complete one, and without any that is up one that joins.
    pub fn check_choice(&self, row: &ShardRow, copy: CopyId) -> Result<(), Refusal> {
        if row.full_copies().any(|full| full == copy) {
            return Ok(());
        }
        if !row.joining.contains(&copy) {
            return Err(not_allowed("that node has no copy of the shard"));
        }
        let joins = "that copy joins, and others may have trimmed what it lacks";
        if !self.is_strict() {
            return Err(not_allowed(joins));
        }
        match row.full_copies().find(|full| self.is_here(*full)) {
            Some(CopyId { node, .. }) => {
                let why = format!("{joins}: choose that of node {node}, which is complete");
                Err(not_allowed(&why))
            }
            None => Ok(()),
        }
    }

    fn is_here(&self, copy: CopyId) -> bool {
        let node = self.node(copy.node).filter(|node| node.copy() == copy);
        node.is_some_and(|node| !matches!(node.state, NodeState::Down | NodeState::Removed))
            && !self.is_lost(copy)
    }
}
