//! Hooks for the mutants (deliberate bugs) in a follower. Each hook returns its first argument, the correct value,
//! unless its mutant is active.
//!
//! A build with mutants inserts the calls (see [`crate::mutant`]). The comment `in <file>: <code>` above a hook quotes
//! the place. The part in backticks becomes the hook's argument.

use crate::mutant::Mutant;

// in undo.rs: for version in `(first..=last).rev()` {
pub fn undo_order(descending: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut versions: Vec<u64> = descending.collect();
    if Mutant::UndoInWrongOrder.on() {
        versions.reverse();
    }
    versions
}

// in scrub.rs: let is_due = |scrub: &mut Scrub| `scrub.at <= step.local.visible()`;
pub fn may_compare(is_far_enough: bool) -> bool {
    is_far_enough || Mutant::ScrubComparesEarly.on()
}

/// Returns whether a replica also resubmits changes whose records its log no longer holds.
// in undo.rs: let after = match `local.may_have_acked_after(diverged_at)` {
pub fn resubmits_trimmed(resubmits: bool) -> bool {
    resubmits && !Mutant::SkipWhatIsTrimmed.on()
}
