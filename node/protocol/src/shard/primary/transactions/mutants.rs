//! Hooks for the mutants (deliberate bugs) in transactions across shards. Each hook returns its first argument, the
//! correct value, unless its mutant is active.
//!
//! A build with mutants inserts the calls (see [`crate::mutant`]). The comment `in <file>: <code>` above a hook quotes
//! the place. The part in backticks becomes the hook's arguments, with a semicolon after the first.

use super::outbox::{Outbox, Outgoing, Peer};
use super::{Owner, Transactions};
use crate::mutant::Mutant;
use crate::outcome::{FailedOp, OpResult, Outcome};
use crate::request::Op;
use crate::shard::effect::{Caller, Effect};
use crate::shard::local::LocalReplica;
use crate::shard::primary::locks::Wanted;
use crate::shard::primary::responses::LoggedResponse;
use crate::shard::primary::writer::Writer;
use crate::shard::step::Step;
use crate::time::Duration;
use crate::transaction::{Certainty, Kind, Slot, Stored, TransactionMessage};
use understudy_proto::LogPosition;

/// The age at which the mutant `IntentTimesOut` drops an intent.
const INTENT_TIMEOUT_MS: u64 = 300;
/// More slots than a simulated shard ever uses.
const SLOTS_MAX: u32 = 64;

/// Returns whether the first entry of the outbox may leave.
// in outbox.rs: if !`local.is_settled(*batch, *position); self.queue.front().map(|it| &it.2)` {
pub(super) fn may_leave(is_settled: bool, first: Option<&Outgoing>) -> bool {
    let is_early = match first {
        Some(Outgoing::Vote(..)) => Mutant::VoteBeforeCommit.on(),
        Some(Outgoing::Message(_, kind)) => match kind {
            Kind::Commit(_) => Mutant::CommitBeforeDecision.on(),
            Kind::Done => Mutant::DoneBeforeFinish.on(),
            Kind::Release { .. } => Mutant::ReleaseBeforeCommit.on(),
            _ => false,
        },
        _ => false,
    };
    is_settled || is_early
}

// in outbox.rs: time_ms: `step.local.record_time(step.context)`,
pub(super) fn time_to_send(time_ms: u64) -> u64 {
    match Mutant::MessageWithoutTime.on() {
        true => 0,
        false => time_ms,
    }
}

/// Runs when a message arrives. The mutants presume an abort at a primary that cannot know the result.
// in mod.rs: `self.outbox.has_room(); step, writer, &self.outbox, &message`; let layout
pub(super) fn on_message(
    has_room: bool,
    step: &mut Step<'_>,
    writer: &Writer,
    outbox: &Outbox,
    message: &TransactionMessage,
) -> bool {
    let (shard, attempt) = (message.from, message.attempt);
    let (is_serving, epoch) = (writer.authority.is_serving(), writer.log.epoch());
    let is_decision = |slot| {
        let object = step.newest(&Slot(slot).key()).ok().flatten();
        let stored = object.and_then(|object| Stored::of_object(&object).ok());
        matches!(stored, Some(Stored::Decision(it)) if it.attempt == attempt)
    };
    let presumes = match attempt.epoch > epoch {
        true => Mutant::AbortLaterEpoch.on(),
        false => Mutant::AbortBeforeServing.on() && !is_serving && !(0..SLOTS_MAX).any(is_decision),
    };
    if presumes && matches!(message.kind, Kind::Ask | Kind::Vote { .. }) {
        let abort = Kind::Abort(Certainty::Presumed);
        outbox.send(step, Peer { shard, attempt }, abort);
    }
    has_room
}

/// Runs after a participant has asked about its waiting parts.
// in mod.rs: `self.sweep_parts(step); self, step, writer`;
pub(super) fn on_asked(_: (), state: &mut Transactions, step: &mut Step<'_>, writer: &mut Writer) {
    if !Mutant::IntentTimesOut.on()
        || state.report(step.local, step.context).oldest_ms < INTENT_TIMEOUT_MS
    {
        return;
    }
    let mut owners = state.owners.values();
    let oldest = owners.find_map(|owner| match owner {
        Owner::Part(attempt) => Some(*attempt),
        _ => None,
    });
    if let Some(attempt) = oldest {
        let abort = Kind::Abort(Certainty::Known);
        let _ = state.on_coordinator_message(step, writer, attempt, abort);
    }
}

/// Runs when a participant's message for a running attempt arrives.
// in votes.rs: let at = `attempt.plan.find(from.shard).ok(); &mut self.outbox, step.local, from, &kind`;
pub(super) fn on_message_for_attempt(
    at: Option<usize>,
    outbox: &mut Outbox,
    local: &LocalReplica,
    from: Peer,
    kind: &Kind,
) -> Option<usize> {
    if Mutant::AbortRunningAttempt.on() && *kind == Kind::Ask {
        outbox.send_committed(local, from, Kind::Abort(Certainty::Presumed));
    }
    at
}

// in decide.rs: if !`||writer.admit(step, write)`? {
pub(super) fn may_decide<E>(admit: impl FnOnce() -> Result<bool, E>) -> Result<bool, E> {
    match Mutant::DecideDespiteFence.on() {
        true => Ok(true),
        false => admit(),
    }
}

// in decide.rs: writer.queue_response(step.local, write, `logged; write.caller, step.out`);
pub(super) fn response_to_queue(
    logged: LoggedResponse,
    caller: Caller,
    out: &mut Vec<Effect>,
) -> LoggedResponse {
    if Mutant::AnswerBeforeDecision.on() {
        let response = Ok(logged.response.clone());
        out.push(Effect::Reply { caller, response });
    }
    logged
}

/// Returns whether an attempt waits for one shard's locks before it asks the next shard.
// in attempt.rs: Progress::Asked => `self.is_ordered`,
pub(super) fn waits_for_vote(is_ordered: bool) -> bool {
    is_ordered && !Mutant::LockInAnyOrder.on()
}

// in decisions.rs: if `open.decision.writers.is_empty()` {
pub(super) fn are_all_done(are_all_done: bool) -> bool {
    are_all_done || Mutant::ForgetAfterFirstDone.on()
}

/// Returns the position of the intent to apply. `held` is that of the attempt's present intent.
// in participant.rs: (commit.request, `commit.receipt; self.parts.intent_of(attempt).map(|it| it.position)`);
pub(super) fn intent_to_apply(named: LogPosition, held: Option<LogPosition>) -> LogPosition {
    held.filter(|_| Mutant::CommitAnyIntent.on())
        .unwrap_or(named)
}

// in participant.rs: let wanted = `Wanted::of_part(&intent.part)`;
pub(super) fn locks_to_resume(wanted: Wanted) -> Wanted {
    match Mutant::ResumeWithoutLocks.on() {
        true => Wanted::Keys(Vec::new()),
        false => wanted,
    }
}

// in participant.rs: let was_held = `part.and_then(|part| part.receipt()) == Some(receipt)`;
pub(super) fn was_held(was_held: bool) -> bool {
    was_held || Mutant::ConfirmLostLocks.on()
}

// in waiting.rs: && `meets_lock()`
pub(super) fn write_meets_lock(meets_lock: bool) -> bool {
    meets_lock && !Mutant::WriteIgnoresLocks.on()
}

// in waiting.rs: && `meets_intent()`
pub(super) fn read_meets_intent(meets_intent: bool) -> bool {
    meets_intent && !Mutant::ReadIgnoresIntents.on()
}

// in participant.rs: let vote = `Kind::Vote { receipt, outcome }; &part.request.ops`;
pub(super) fn vote(mut vote: Kind, ops: &[Op]) -> Kind {
    if let (
        Kind::Vote { outcome, .. },
        [
            Op::Add {
                no_result: true, ..
            },
        ],
    ) = (&mut vote, ops)
        && *outcome == Outcome::Failed(0, FailedOp::WrongKind)
        && Mutant::AddIgnoresKind.on()
    {
        *outcome = Outcome::Applied(OpResult::Object(None).into());
    }
    vote
}

// in waiting.rs: `access == Access::Exclusive && holders.len() == 1`
pub(super) fn holds_alone(is_alone: bool) -> bool {
    is_alone || Mutant::ReadAwaitsOneAdd.on()
}

// in waiting.rs: `it.contains(op.key())`
pub(super) fn is_in_range(is_in_range: bool) -> bool {
    is_in_range || Mutant::ScanAwaitsAll.on()
}

// in admission.rs: `must_expire` ||
pub(super) fn must_expire(must_expire: bool) -> bool {
    must_expire && !Mutant::ShareDueObject.on()
}

// in admission.rs: `expected.scale(TIME_MARGIN, 1)`
pub(super) fn time_needed(time: Duration) -> Duration {
    time.scale(u64::from(!Mutant::QueueWithoutBound.on()), 1)
}

// in coordinator.rs: `contacts.is_silent(step.local, it, patience)`
pub(super) fn is_silent(is_silent: bool) -> bool {
    is_silent && !Mutant::NoShardIsSilent.on()
}

// in contacts.rs: `step.stored.may_use(Feature::Ledgers)`
pub(super) fn may_relay(may_relay: bool) -> bool {
    may_relay && !Mutant::NoRelay.on()
}
