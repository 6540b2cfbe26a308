//! Forced promotion: the operator makes a replica primary although unreachable replicas may have more of the log.
//!
//! The choice is stored in the shard's row with the pending failover, so it survives a change of leader. The failover
//! runs as usual, with the chosen replica as the only candidate. The leader waits for all leases to expire, except
//! those of the one process that the operator declared stopped.
//!
//! Records that only the other replicas have may have been acknowledged, even in an in_sync shard. So an *open cut* (a
//! list of the stores that may still hold such records) names every other store of the row. The row also records
//! permanently up to which epoch replicas must keep the records that they undo.
//!
//! If no complete replica is up, the operator may choose a joining one: stale data is better than none. The other
//! replicas later resubmit the writes that they have trimmed from their logs as conflicts.
//!
//! The new primary reuses the versions of the lost records. Native clients notice that by the epoch, but etcd's clients
//! see only one number. So in the etcd namespace the epoch jumps to the next *era*, which `understudy-etcd` counts in its
//! revisions. The jump is safe like any other raise of a failover's epoch: the leader discards the promises for the
//! lower epoch, and seals all replicas again.

use super::apply::COUNTER_MAX;
use super::row::{PendingFailover, RowContext, ShardRow};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use understudy_proto::ids::{Epoch, LogPosition, ProcessId, ReplicaId};

/// The namespace that etcd's clients use.
pub const ETCD_NAMESPACE: &str = "etcd";
/// The number of epochs in an era. The margin of a restore or a recovery may also cross into the next era, which is
/// harmless.
pub const ERA_EPOCHS: u64 = 1 << 50;
/// The eras that a forced promotion advances after a recovery. The lost managers may have begun eras that no surviving
/// store knows.
const ERAS_AFTER_RECOVERY: u64 = 4;

/// The operator's choice in a forced promotion. Kept until the replica is promoted or another one is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forced {
    /// The only replica that may be promoted.
    pub copy: ReplicaId,
    /// The end of the replica's log when the operator was shown the possible loss. A shorter log is not promoted.
    pub least: LogPosition,
    /// The old primary's process, if the operator declared it stopped. Its leases for this shard then count as expired.
    pub stopped: Option<ProcessId>,
}

impl ShardRow {
    /// Returns the replicas that a failover may promote: the operator's choice, or else the candidates.
    pub fn promotable(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let forced = self.forcing().map(|forced| forced.copy);
        let chosen = self.copies().filter(move |c| forced == Some(*c));
        let candidates = self.candidates().filter(move |_| forced.is_none());
        chosen.chain(candidates)
    }

    /// Returns the forced promotion in progress.
    pub fn forcing(&self) -> Option<Forced> {
        self.begun.and_then(|begun| begun.forced)
    }

    /// Whether the operator declared the primary's process stopped.
    pub fn primary_is_stopped(&self) -> bool {
        let stopped = self.forcing().and_then(|forced| forced.stopped);
        stopped.is_some() && stopped == self.primary
    }

    /// Starts or replaces a forced promotion. Within an era, a failover in progress keeps its epoch, so its promises
    /// stay valid.
    pub(super) fn force(&mut self, forced: Forced, begins_era: bool) {
        let mut epoch = self.begun.map_or(self.epoch.next(), |begun| begun.epoch);
        // A choice that replaces another stays in the era that the first has begun.
        let has_begun_era =
            epoch.0 / ERA_EPOCHS > self.epoch.0 / ERA_EPOCHS && !self.is_uncertain();
        if begins_era && !has_begun_era && epoch.0 < COUNTER_MAX {
            // The low bits stay. After a recovery they hold the time, which no epoch of a lost store has.
            let eras = if self.is_uncertain() {
                ERAS_AFTER_RECOVERY
            } else {
                1
            };
            epoch = Epoch(epoch.0 + eras * ERA_EPOCHS);
        }
        self.begun = Some(PendingFailover {
            epoch,
            preferred: Some(forced.copy),
            forced: Some(forced),
            uncertain: self.is_uncertain(),
        });
    }

    /// Whether a recovery of the managers began the failover in progress, so that the in-sync set may be stale.
    pub(super) fn is_uncertain(&self) -> bool {
        self.begun.is_some_and(|begun| begun.uncertain)
    }

    /// Returns the stores for the open cut of the current failover, normally the unsealed ones. Sealed replicas are
    /// listed too after a forced promotion, or if the promoted log, which ends at `last`, may be on another branch.
    pub(super) fn cut_stores(
        &self,
        promoted: ReplicaId,
        last: LogPosition,
        sealed: &BTreeSet<ReplicaId>,
        ctx: RowContext,
    ) -> BTreeSet<ReplicaId> {
        let forced = self.forcing().is_some();
        let may_diverge = ctx.strict && self.divergence_point(promoted, last).is_some();
        let may_have_more = |replica: &ReplicaId| {
            !sealed.contains(replica) || (may_diverge && *replica != promoted)
        };
        let is_listed = |replica: &ReplicaId| match forced {
            true => *replica != promoted,
            // An in_sync shard loses only unacknowledged records, unless the tables have lost track of its in-sync set.
            false => (!self.is_in_sync() || self.is_uncertain()) && may_have_more(replica),
        };
        let stores = self.copies().filter(|c| is_listed(c));
        stores.filter(|c| !ctx.lost.contains(c)).collect()
    }

    /// Returns the earliest point at which the replica's log, which ends at `last`, may diverge from the others.
    ///
    /// Normally this is an open cut that lists the replica. The log may diverge anywhere (`LogPosition::ZERO`) in two
    /// cases:
    ///
    /// - The log has a later epoch than a recovered row. The recovery's open cut may not list the store, because the
    ///   operator may have declared it lost and taken it back.
    /// - The log ends in an earlier epoch and no open cut lists it, because declaring a store lost also removes it from
    ///   ordinary open cuts. The primary and its witnesses are exempt: they were sealed for the row's epoch or have
    ///   followed it. A store that is taken back while the row names it gets its own open cut. Otherwise it joins
    ///   again, and later open cuts say nothing about its earlier log.
    pub(super) fn divergence_point(
        &self,
        replica: ReplicaId,
        last: LogPosition,
    ) -> Option<LogPosition> {
        let listing = self
            .open_cuts
            .iter()
            .filter(|cut| cut.stores.contains(&replica));
        let is_tracked = self.witnesses.contains(&replica) || self.is_in_open_cut(replica);
        let is_known = self.primary.map(ProcessId::copy) == Some(replica)
            || (is_tracked && !self.joining.contains(&replica));
        let is_unknown = last.epoch > self.epoch || (last.epoch < self.epoch && !is_known);
        let anywhere = is_unknown.then_some(LogPosition::ZERO);
        listing.map(|cut| cut.cut).chain(anywhere).min()
    }

    /// Clears the in-sync set in a forced promotion after an uncertain recovery. Members normally stay candidates
    /// because they have every committed record. But members that a recovery guessed may lack records of the chosen
    /// replica, so they must re-enter the set.
    pub(super) fn clear_guessed_set(&mut self) {
        if self.forcing().is_some() && self.is_uncertain() {
            self.in_sync.clear();
            self.eligible.clear();
        }
    }

    /// Updates `forced` when the current failover completes in `epoch`.
    pub(super) fn record_forced(&mut self, epoch: Epoch) {
        self.forced = match self.forcing() {
            Some(_) => Some(epoch),
            None if self.is_uncertain() => Some(epoch),
            None => self.forced,
        };
    }
}
