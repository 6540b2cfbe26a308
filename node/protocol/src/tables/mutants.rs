//! Mutant hooks for the managers' tables (see [`crate::mutant`]). Each hook returns its first argument, the correct
//! value, unless its mutant is active.
//!
//! The plain comment above a hook tells the mutant build where to insert the call. It quotes the source file, with the
//! hook's argument in backticks.

use crate::mutant::Mutant;
use understudy_proto::ids::Epoch;

// in refusal.rs: Some(expected) if `expected != current` =>
pub fn has_changed(has_changed: bool) -> bool {
    has_changed && !Mutant::SkipCompareAndSet.on()
}

/// Returns the first epoch of a new shard.
// in naming/rows.rs: first_epoch: `self.first_epoch()`,
pub fn first_epoch(above_all: Epoch) -> Epoch {
    match Mutant::BeginEpochsAnew.on() {
        true => Epoch::ZERO.next(),
        false => above_all,
    }
}

/// Returns whether an expired client's id is dated after the tables' clock.
// in responses.rs: latest_ms.filter(|latest| `dated > *latest`)
pub fn is_ahead(is_ahead: bool) -> bool {
    is_ahead && !Mutant::AheadKeepsOthersOut.on()
}

/// Returns whether a manager's tables are at least as new as any that a peer has seen.
// in recovery/mod.rs: if self.cluster().is_none() || `seen <= own` {
pub fn are_newest(are_newest: bool) -> bool {
    are_newest || Mutant::BelieveOldTables.on()
}

/// Returns whether every complete replica may be promoted.
// in in_sync.rs: let any = `!self.is_in_sync()`;
pub fn may_promote_any(may_promote: bool) -> bool {
    may_promote || Mutant::PromoteNotInSync.on()
}

/// Returns whether a replica remains a candidate when its shard changes the mode.
// in mode.rs: .partition(|copy| `caught_up.contains(copy)`)
pub fn is_caught_up(is_caught_up: bool) -> bool {
    is_caught_up || Mutant::ModeChangeKeepsStaleCopies.on()
}
