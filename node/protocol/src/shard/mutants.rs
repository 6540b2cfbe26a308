//! Hooks for the mutants (deliberate bugs) in message handling, forwarding and reads. Each hook returns its first
//! argument, the correct value, unless its mutant is active.
//!
//! The product's source never calls these hooks. A build with mutants inserts the calls (see [`crate::mutant`]). The
//! comment `in <file>: <code>` above a hook quotes the place. The part in backticks is replaced by a call of the hook.
//! The expression before the semicolon becomes the first argument, and any after it become further arguments.

use super::role::Role;
use crate::mutant::Mutant;
use crate::time::Instant;
use understudy_proto::LogPosition;

/// Returns whether the error of a retried call keeps its reason. The mutant also keeps "the id has expired", which
/// makes the node run the write again under a new id.
// in forwarding.rs: if `!needs_new_id(&refusal)` {
pub fn is_refusal_unchanged(is_unchanged: bool) -> bool {
    is_unchanged || Mutant::ExpiredMeansNotRun.on()
}

// in forwarding.rs: failure.for_this_attempt(`may_have_run`)
pub fn may_have_run_before(may_have_run: bool) -> bool {
    may_have_run && !Mutant::ForgottenIdNeverRan.on()
}

// in replica.rs: if `epoch < step.local.promised()` {
// in replica.rs: if `message.epoch() < promised` {
pub fn is_below_promise(is_below: bool) -> bool {
    is_below && !Mutant::SkipEpochCheck.on()
}

// in replica.rs: (AssignedRole::FormerProcess, _) => { self.become_idle(step); self.next_request = `step.now; &mut self.role, || Role::Primary(Box::new(super::primary::mutants::resumed(step, epoch)))`;
pub fn on_primary_restart(
    now: Instant,
    role: &mut Role,
    primary: impl FnOnce() -> Role,
) -> Instant {
    if Mutant::NumberOnAfterRestart.on() {
        *role = primary();
    }
    now
}

// in replica.rs: if `at_least_ms > 0` {
pub fn must_raise_clock(must_raise: bool) -> bool {
    must_raise && !Mutant::IgnoreRaisedClock.on()
}

// in reads.rs: Freshness::Session(tokens) => `decide_session(local, view, tokens); ReadDecision::Answer { as_primary: false }`,
pub fn response_to_session<A>(correct: A, without_waiting: A) -> A {
    match Mutant::SessionIgnoresToken.on() {
        true => without_waiting,
        false => correct,
    }
}

// in reads.rs: let on_branch = |token: &LogPosition| `branch::contains(starts, end, *token); *token, end`;
pub fn has_token(is_on_branch: bool, token: LogPosition, end: LogPosition) -> bool {
    is_on_branch || (token <= end && Mutant::TokenByNumber.on())
}
