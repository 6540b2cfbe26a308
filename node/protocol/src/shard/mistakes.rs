//! Mutant hooks for message handling, forwarding and reads (see [`crate::mutant`]).
//! Each hook returns its first argument, the correct value, unless its mutant is active.

use super::role::Role;
use crate::mutant::Mutant;
use crate::time::Instant;
use understudy_proto::LogPosition;

/// Returns whether the refusal of a repeated call is unrelated to the client id.
// in forwarding.rs: if `!needs_another_id(&refusal)` {
pub fn is_refusal_unchanged(is_unchanged: bool) -> bool {
    is_unchanged || Mutant::ExpiredMeansNotRun.on()
}

// in forwarding.rs: failure.for_this_attempt(`may_have_run`)
pub fn may_have_run_before(may_have_run: bool) -> bool {
    may_have_run && !Mutant::ForgottenIdNeverRan.on()
}

// in replica.rs: if `epoch < self.local.promised()` {
// in replica.rs: if `message.epoch() < promised` {
pub fn is_below_promise(is_below: bool) -> bool {
    is_below && !Mutant::SkipEpochCheck.on()
}

// in replica.rs: (AssignedRole::FormerProcess, _) => { self.become_idle(out); self.next_ask = `context.now; &mut self.role, || Role::Primary(Box::new(super::primary::mistakes::resumed(&self.local, context, epoch)))`;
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

// in reads.rs: Freshness::Session(tokens) => `decide_session(local, view, tokens); ReadDecision::Answer { as_primary: false }`,
pub fn answer_to_session<A>(by_tokens: A, at_once: A) -> A {
    match Mutant::SessionIgnoresToken.on() {
        true => at_once,
        false => by_tokens,
    }
}

// in reads.rs: let on_branch = |token: &LogPosition| `branch::holds(starts, end, *token); *token, end`;
pub fn has_token(is_on_branch: bool, token: LogPosition, end: LogPosition) -> bool {
    is_on_branch || (token <= end && Mutant::TokenByNumber.on())
}
