//! Mistakes that can be built in here on purpose, see [`crate::mutant`]: every function gives back its first argument, what is
//! right, unless its mistake is made.

use super::effect::{Context, Effect};
use super::local::LocalCopy;
use super::message::Message;
use super::role::Role;
use crate::mutant::Mutant;
use crate::time::Instant;
use understudy_proto::{LogPosition, NodeId};

/// Whether the refusal of a repeated call says nothing of its client.
// in forwarding.rs: if `!needs_another_id(&refusal)` {
pub fn keeps_its_reason(keeps: bool) -> bool {
    keeps || Mutant::ExpiredMeansNotRun.on()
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

/// A message below the promise is refused, and gets nothing else.
// in replica.rs: if !matches!(`message; local, context, from, out`, Message::Reject(_)) {
pub fn refused(
    message: Message,
    local: &mut LocalCopy,
    context: &Context<'_>,
    from: NodeId,
    out: &mut Vec<Effect>,
) -> Message {
    if let Message::Pulse(pulse) = &message
        && Mutant::AnswerBeaconAfterPromise.on()
    {
        local.answer_unfollowed(context, from, pulse, out);
    }
    message
}

// in replica.rs: (AssignedRole::FormerProcess, _) => { self.become_idle(out); self.next_ask = `context.now; &mut self.role, || Role::Primary(Box::new(super::primary::mistakes::resumed(&self.local, context, epoch)))`;
pub fn asks_after_restart(
    now: Instant,
    role: &mut Role,
    primary: impl FnOnce() -> Role,
) -> Instant {
    if Mutant::NumberOnAfterRestart.on() {
        *role = primary();
    }
    now
}

// in role.rs: serves: `is_leased; self.serving().is_some()`,
pub fn serves_bounded_reads(is_leased: bool, is_serving: bool) -> bool {
    is_leased || (is_serving && Mutant::BoundedWithoutLease.on())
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
