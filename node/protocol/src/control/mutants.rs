//! Mutant hooks for the managers' leader (see [`crate::mutant`]). Each hook returns its first argument, the correct
//! value, unless its mutant is active.
//!
//! The plain comment above a hook tells the mutant build where to insert the call. It quotes the source file, with the
//! hook's arguments in backticks, separated by semicolons.

use super::time_bounds::TimeBounds;
use crate::mutant::Mutant;
use crate::time::{ClusterTime, Instant};
use std::collections::BTreeMap;
use understudy_proto::ids::{LogPosition, ReplicaId};

/// Returns the time at which all leases granted by earlier leaders have expired.
// in promotion.rs: let predecessors = `ctx.term.earlier_grants_end(ctx.tables) + longest; ctx.now`;
pub fn earlier_leases_end(end: Instant, now: Instant) -> Instant {
    match Mutant::NewLeaderDoesNotWait.on() {
        true => now,
        false => end,
    }
}

/// Returns the sealed replica to promote.
// in promotion.rs: is not the most advanced" ); } `best; sealed`
pub fn promoted(
    best: Option<(ReplicaId, LogPosition)>,
    sealed: &BTreeMap<ReplicaId, LogPosition>,
) -> Option<(ReplicaId, LogPosition)> {
    if Mutant::PromoteLeastAdvanced.on() {
        let sealed = sealed.iter().map(|(replica, last)| (*replica, *last));
        return sealed.min_by_key(|(_, last)| *last);
    }
    best
}

/// Returns whether the operator has declared a placement target's store lost.
// in availability.rs: && !`self.tables.is_lost(row.copy())`
pub fn is_lost(is_lost: bool) -> bool {
    is_lost && !Mutant::PlaceOnLostStores.on()
}

/// Returns whether a store that an open cut lists has returned and submitted all its orphans.
// in plan.rs: if `resolved` {
pub fn has_returned(has_returned: bool) -> bool {
    has_returned || Mutant::CloseCutsEarly.on()
}

/// Returns the time that the leader sends to a node.
// in grant.rs: let time = `self.clock.time(step.now); step.tables.clock_ms()`;
pub fn clock_reading(time: Option<ClusterTime>, tables_ms: u64) -> Option<ClusterTime> {
    time.or(Mutant::ClockBeforeStep
        .on()
        .then_some(ClusterTime::exactly(tables_ms)))
}

/// Returns the time from which a new leader continues.
// in clock.rs: let carried = `time_of_nodes(ctx, reached_ms); walls, ctx.now`;
pub(super) fn carried_time(
    carried: Option<TimeBounds>,
    walls: Option<ClusterTime>,
    now: Instant,
) -> Option<TimeBounds> {
    match walls.filter(|_| Mutant::ElectionStepsClock.on() && carried.is_some()) {
        Some(walls) => Some(TimeBounds::new(
            ClusterTime::exactly(walls.latest_ms),
            now,
            now,
        )),
        None => carried,
    }
}

/// Returns whether the shard lacks a node's site.
// in placement.rs: `spread.lacks(&node.site)`
pub fn lacks_site(lacks_site: bool) -> bool {
    lacks_site && !Mutant::IgnoreMissingSites.on()
}

/// Returns whether all heirs of a parent are sealed. The mutant considers only the primary.
// in growth.rs: let is_sealed = `heirs.iter().all(is_final); is_final(&heirs[0])`;
pub fn are_heirs_sealed(are_sealed: bool, is_primary_sealed: bool) -> bool {
    are_sealed || (is_primary_sealed && Mutant::GrowWithoutSeal.on())
}

/// Returns whether a node that has stopped writing may exit.
// in shutdown.rs: return match `timed_out || (state.lacking == 0 && state.writing == 0)` {
pub fn may_exit(may_exit: bool) -> bool {
    may_exit || Mutant::ExitBeforeReplicated.on()
}
