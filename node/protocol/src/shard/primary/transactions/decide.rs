//! Logs the coordinator's record for an attempt that has all its votes.

use super::Transactions;
use super::attempt::{Attempt, Callers, Participant, Phase, Progress};
use crate::evaluate::{Written, perform};
use crate::outcome::Outcome;
use crate::record::Body;
use crate::request::Op;
use crate::shard::effect::Write;
use crate::shard::local::disk_space::reject_if_no_space;
use crate::shard::local::storage_failure;
use crate::shard::primary::responses::LoggedResponse;
use crate::shard::primary::write::{explain_failed_bound, new_response, refuse};
use crate::shard::primary::writer::Writer;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::transaction::{Certainty, Decision, Kind, RecordRole, is_transaction_key, writes};
use crate::ttl::is_index_key;
use understudy_proto::RequestId;
use understudy_proto::failure::Failure;

impl Transactions {
    /// Logs the outcome of the oldest attempt that has all its votes, unless the request must not run any more.
    pub(super) fn decide_next(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
    ) -> Result<(), StoreError> {
        let Some(mut attempt) = self.attempts.take_complete() else {
            return Ok(());
        };
        assert_eq!(
            attempt.phase(),
            Phase::Complete,
            "a decision needs all votes"
        );
        let Callers::Writes(writes) = &mut attempt.callers else {
            unreachable!("a read needs no record")
        };
        let mut writes = std::mem::take(writes);
        writes.sort_by_key(|write| write.deadline);
        let write = writes.pop().expect("an attempt has a caller");
        let is_logged = self.decide(step, writer, &mut attempt, &write);
        match is_logged {
            Ok(true) => self.close(step.local, &mut attempt),
            Ok(false) | Err(_) => self.abandon(step, &mut attempt),
        }
        // The other callers get the stored outcome like any retry, or start another attempt.
        let mut result = is_logged.map(drop);
        for write in writes {
            match &result {
                Ok(()) => result = self.submit_write(step, writer, write),
                Err(error) => refuse(write.caller, storage_failure(error), step.out),
            }
        }
        result
    }

    /// Responds to the write, or queues its response. Returns whether the attempt's record was logged.
    fn decide(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        attempt: &mut Attempt,
        write: &Write,
    ) -> Result<bool, StoreError> {
        if !writer.admit(step, write)? {
            return Ok(false);
        }
        let logged = self.log_outcome(step, writer, attempt);
        let (failure, result) = match logged {
            Ok(Ok(logged)) => {
                writer.expiry.on_decided(write.request.id);
                writer.queue_response(step.local, write, logged);
                return Ok(true);
            }
            Ok(Err(failure)) => (failure, Ok(false)),
            Err(error) => (storage_failure(&error), Err(error)),
        };
        refuse(write.caller, failure, step.out);
        result
    }

    /// Logs the decision record, and queues the messages to the participants.
    fn log_outcome(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        attempt: &mut Attempt,
    ) -> Result<Result<LoggedResponse, Failure>, StoreError> {
        let mut own = attempt.own_part().clone();
        let slot = self.slots.lowest_free();
        let mut decision = decision_of(attempt, own.id);
        if let Some(decision) = &decision {
            let (key, value) = (slot.key(), decision.encode());
            own.ops.push(Op::Put { key, value });
        }
        let position = writer.log.next_position(step.local);
        let (mut body, mut written) =
            perform(own, position, |key| match is_transaction_key(key) {
                true => Ok(None),
                false => step.newest(key),
            })?;
        // A transaction that only reads has evaluated its own part earlier, while it held all locks.
        if !attempt.reads_only {
            explain_failed_bound(step, &body.preconditions, &mut body.outcome)?;
            attempt.set_outcome(attempt.own, body.outcome);
        }
        body.outcome = attempt.outcome();
        RecordRole::Decision.encode(slot, &mut body.preconditions);
        if !matches!(body.outcome, Outcome::Applied(_)) {
            (decision, written) = (None, Written::default());
            body.ops.retain(|op| !is_transaction_key(op.key()));
            body.changes
                .retain(|it| !is_transaction_key(&it.key) && !is_index_key(&it.key));
            body.changes.iter_mut().for_each(|it| it.components.clear());
        }
        if let Some(failure) = reject_if_no_space(step.stored.disk_space(), &body) {
            return Ok(Err(failure));
        }
        let response = new_response(body.outcome.clone(), position);
        let record = step.local.build_own_record(
            step.context,
            position.epoch,
            Body::Request(Box::new(body)),
        );
        let batch = writer.log.append(step, record, written);
        for Participant { at, peer, progress } in attempt.participants() {
            let applies = decision.is_some() && writes(&attempt.plan.parts[at].request.ops);
            if !applies && progress != Progress::Released {
                let abort = Kind::Abort(Certainty::Known);
                self.outbox.send_committed(step.local, peer, abort);
            }
        }
        if let Some(decision) = decision {
            self.slots.mark_used(slot);
            self.decisions.add(step, &mut self.outbox, slot, decision);
        }
        Ok(Ok(LoggedResponse { batch, response }))
    }
}

/// Returns the decision to store if the attempt commits, or `None` if no participant writes.
fn decision_of(attempt: &Attempt, request: RequestId) -> Option<Decision> {
    let receipt_of_writer = |Participant { at, peer, progress }| match progress {
        Progress::Locked(receipt) if writes(&attempt.plan.parts[at].request.ops) => {
            Some((peer.shard, receipt))
        }
        _ => None,
    };
    let writers = Vec::from_iter(attempt.participants().filter_map(receipt_of_writer));
    (!writers.is_empty()).then_some(Decision {
        attempt: attempt.id,
        request,
        writers,
    })
}
