//! Handles the messages that a coordinator receives from its participants: votes, refusals and confirmed releases.

use super::Transactions;
use super::attempt::{Attempt, Callers, Phase, Progress};
use super::outbox::Peer;
use crate::outcome::{OpResult, Outcome};
use crate::shard::effect::{Effect, Read, ShardReadResponse};
use crate::shard::local::LocalReplica;
use crate::shard::primary::locks::Wanted;
use crate::shard::primary::write::{refuse, reused};
use crate::shard::primary::writer::Writer;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::Duration;
use crate::transaction::{Kind, Refusal};
use std::sync::Arc;
use understudy_proto::RequestId;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::TRANSACTION_BYTES_MAX;

impl Transactions {
    pub(super) fn on_participant_message(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        from: Peer,
        kind: Kind,
    ) -> Result<(), StoreError> {
        let epoch = writer.log.epoch();
        let is_of_epoch = from.attempt.epoch == epoch;
        let attempts = &mut self.attempts;
        let running = is_of_epoch.then(|| attempts.take(from.attempt.number));
        let Some(mut attempt) = running.flatten() else {
            match kind {
                Kind::Done => self.decisions.on_done(from),
                Kind::Ask | Kind::Vote { .. } if from.attempt.epoch <= epoch => {
                    let result = self.decisions.result_for(step.local, from);
                    self.outbox.send_committed(step.local, from, result);
                }
                _ => {}
            }
            return Ok(());
        };
        let at = attempt.plan.find(from.shard).ok();
        let at = at.filter(|at| *at != attempt.own);
        let mut result = Ok(());
        let is_releasing = attempt.phase() == Phase::Releasing;
        match (at.map(|at| (at, attempt.progress(at))), kind) {
            (Some((at, Progress::Asked)), Kind::Vote { receipt, outcome }) => {
                attempt.advance(at, Progress::Locked(receipt));
                attempt.set_outcome(at, outcome);
                if attempt.first.take().is_some() {
                    self.attempts
                        .busy_keys
                        .remove(&attempt.plan.parts[at].request);
                    if self.locks.would_wait(&Wanted::of(attempt.own_part())) {
                        self.restart(step, writer, attempt, None);
                        return Ok(());
                    }
                }
                result = self.on_locked(step, &mut attempt);
            }
            (Some((at, Progress::Asked)), Kind::Refuse(refusal)) => {
                self.attempts
                    .busy_keys
                    .insert(&attempt.plan.parts[at].request);
                return self.on_refused(step, writer, attempt, from.shard, refusal);
            }
            (Some((at, Progress::Locked(_))), Kind::Released { was_held }) if is_releasing => {
                if !was_held {
                    self.restart(step, writer, attempt, None);
                    return Ok(());
                }
                attempt.advance(at, Progress::Released);
                if attempt.is_released() {
                    attempt.enter(Phase::Complete);
                    if let Callers::Read(read) = &attempt.callers {
                        step.out
                            .push(read_effect(step.local, read, attempt.outcome()));
                        return Ok(());
                    }
                }
            }
            _ => {}
        }
        self.attempts.put(attempt);
        result
    }

    fn on_refused(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        mut attempt: Box<Attempt>,
        shard: u32,
        refusal: Refusal,
    ) -> Result<(), StoreError> {
        if let Refusal::Busy | Refusal::Later = refusal {
            let postponed_by = (refusal == Refusal::Later).then_some(shard);
            self.restart(step, writer, attempt, postponed_by);
            return Ok(());
        }
        let is_about_id = matches!(
            refusal,
            Refusal::MayHaveRun | Refusal::Reused | Refusal::Fenced
        );
        if is_about_id && !writer.authority.may_respond(step) {
            // Without a lease, a successor may have run a retry, and have its outcome.
            self.attempts.put(attempt);
            return Ok(());
        }
        self.abandon(step, &mut attempt);
        let failure = refused_by(step.local, attempt.own_part().id, shard, refusal);
        let (true, Callers::Writes(writes)) = (is_about_id, &attempt.callers) else {
            attempt.callers.refuse(&failure, step.out);
            return Ok(());
        };
        // This shard may have stored an entry for the id meanwhile, which gives a more exact response.
        let mut result = Ok(());
        for write in writes {
            match writer.admit(step, write) {
                Ok(true) => refuse(write.caller, failure.clone(), step.out),
                Ok(false) => {}
                Err(error) => result = Err(error),
            }
        }
        result
    }
}

fn read_effect(local: &LocalReplica, read: &Read, outcome: Outcome) -> Effect {
    let object = |result| match result {
        OpResult::Object(object) => object.map(Arc::unwrap_or_clone),
        _ => None,
    };
    let response = match outcome {
        Outcome::Applied(results) => Ok(ShardReadResponse {
            objects: results.into_iter().map(object).collect(),
            token: local.objects_upto(),
            age: Some(Duration::ZERO),
        }),
        _ => {
            let limit = TRANSACTION_BYTES_MAX;
            let why = format!(
                "a read across shards returns at most {limit} bytes; read fewer keys at once, or scan"
            );
            let failure = Failure::no(Reason::TooLarge, why).with("field", "keys");
            Err(failure.with("limit", limit.to_string()))
        }
    };
    Effect::Read {
        caller: read.caller,
        response,
        as_primary: true,
    }
}

fn refused_by(local: &LocalReplica, id: RequestId, index: u32, refusal: Refusal) -> Failure {
    let (reason, why) = match refusal {
        Refusal::Busy | Refusal::Later | Refusal::Overloaded => {
            (Reason::Overloaded, "has too many waiting requests")
        }
        Refusal::DiskFull => (Reason::StorageFull, "is on a disk that is nearly full"),
        Refusal::TooFewInSync => (Reason::InSyncTooFew, "has too few copies in sync"),
        Refusal::Reused | Refusal::Fenced => {
            let failure = reused(id, refusal == Refusal::Fenced, None);
            return match local.assignment().oldest_open_cut {
                // A store that a forced promotion left behind may hold the decision of an earlier attempt.
                Some(_) => failure.for_this_attempt(true),
                None => failure,
            };
        }
        Refusal::MayHaveRun => {
            let message = format!(
                "shard {index} of the namespace has seen this request id before: the id was used for another request, or the outcome has expired or was lost in a forced promotion; the transaction may have run, and will not run again"
            );
            return Failure::no(Reason::RequestExpired, message).for_this_attempt(true);
        }
    };
    let message = format!("shard {index} of the namespace {why}; this attempt did not run");
    Failure::no(reason, message).with("blocking_shard", index.to_string())
}
