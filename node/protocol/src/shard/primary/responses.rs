//! Queues the responses to writes until they may be sent.
//!
//! A response is sent when three conditions hold:
//!
//! 1. The record is *settled*: durable on the primary and, in an `in_sync` shard, committed.
//! 2. The primary holds a lease. Without one the write waits, and gets the outcome *unknown* at its deadline.
//! 3. As many secondaries as the client requested have acknowledged the record, or the deadline has passed.
//!
//! Joining replicas never count towards the requested number. But two kinds of write must survive every failover: a
//! write that requests all secondaries, and a *fence* (a record that prevents a request id from ever running). These
//! also wait for each joining replica that is about to become a secondary, because a failover could promote it.
//!
//! A retried request may have its record in an earlier epoch, say 3, while the current epoch is 5. A secondary then
//! counts only once it also has the first record of epoch 5. Otherwise a failover could prefer a replica whose log ends
//! in epoch 4 and lacks the record.

use super::tracker::Tracker;
use crate::fence::is_fence;
use crate::shard::effect::{Caller, DurabilityLevel, Effect, Write, WriteResponse};
use crate::shard::local::LocalReplica;
use crate::shard::step::Step;
use crate::time::{Duration, Instant};
use std::collections::VecDeque;
use understudy_proto::failure::{Failure, Reason};

/// The interval between deadline checks, and so the maximum delay of a timeout response.
const SWEEP_EVERY: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub struct ResponseQueue {
    /// Responses that wait for the disk, the commit or the lease, in the order in which their records become durable or
    /// committed.
    unsettled: VecDeque<PendingResponse>,
    /// Responses whose records are settled, and that may still wait for the secondaries' acknowledgements.
    awaiting_acks: Vec<PendingResponse>,
    /// The size of the outcomes in both queues.
    bytes: usize,
    next_sweep: Instant,
    /// No response in `unsettled` has an earlier deadline.
    earliest_deadline: Instant,
}

/// A response, with the number of the batch that writes its record.
pub struct LoggedResponse {
    pub batch: u64,
    pub response: WriteResponse,
}

/// The replicas besides the primary that must have a record on disk before the response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AckPolicy {
    PrimaryOnly,
    Secondaries(u32),
    /// Every replica that a failover could promote.
    AllCandidates,
}

/// The caller of a write, with the acknowledgements that it requires and its deadline.
#[derive(Clone, Copy, Debug)]
pub struct ReplyTo {
    caller: Caller,
    acks: AckPolicy,
    deadline: Instant,
}

impl ReplyTo {
    pub fn for_write(write: &Write) -> ReplyTo {
        ReplyTo {
            caller: write.caller,
            acks: match write.copies {
                _ if is_fence(&write.request) => AckPolicy::AllCandidates,
                0 => AckPolicy::PrimaryOnly,
                copies => AckPolicy::Secondaries(copies),
            },
            deadline: write.deadline,
        }
    }

    /// Returns true before the deadline. Afterwards, responds with `failure` and returns false.
    pub fn keep_or_expire(
        &self,
        now: Instant,
        failure: impl FnOnce() -> Failure,
        out: &mut Vec<Effect>,
    ) -> bool {
        let keep = now < self.deadline;
        if !keep {
            self.refuse(failure(), out);
        }
        keep
    }

    pub fn refuse(&self, failure: Failure, out: &mut Vec<Effect>) {
        out.push(Effect::Reply {
            caller: self.caller,
            response: Err(failure),
        });
    }
}

#[derive(Debug)]
struct PendingResponse {
    batch: u64,
    caller: Caller,
    response: WriteResponse,
    /// The size of the outcome.
    bytes: usize,
    acks: AckPolicy,
    /// Whether the shard is `in_sync`, so that every member of the in-sync set has the record before the response.
    in_sync: bool,
    deadline: Instant,
}

impl ResponseQueue {
    pub fn len(&self) -> usize {
        self.unsettled.len() + self.awaiting_acks.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the earliest time at which a tick may send a response. A response that only waits for the disk or the
    /// commit needs no tick before its deadline.
    pub fn next_tick(&self, local: &LocalReplica) -> Option<Instant> {
        match self.has_settled(local) {
            true => Some(Instant::ZERO),
            false => self
                .unsettled
                .front()
                .map(|_| self.earliest_deadline.max(self.next_sweep)),
        }
    }

    /// Whether any response waits only for the lease or for the secondaries.
    pub fn has_settled(&self, local: &LocalReplica) -> bool {
        let oldest = self.unsettled.front();
        self.is_waiting_for_copies()
            || oldest.is_some_and(|it| local.is_settled(it.batch, it.response.pair))
    }

    pub fn is_waiting_for_copies(&self) -> bool {
        !self.awaiting_acks.is_empty()
    }

    /// Queues the response to a write. Returns true if the record is already durable (`in_sync`: committed).
    pub fn push(
        &mut self,
        local: &LocalReplica,
        reply_to: ReplyTo,
        logged: LoggedResponse,
    ) -> bool {
        let LoggedResponse { batch, response } = logged;
        let in_sync = local.is_in_sync();
        let settled = local.is_settled(batch, response.pair);
        let bytes = response.outcome.size();
        self.bytes += bytes;
        let pending = PendingResponse {
            batch,
            caller: reply_to.caller,
            response,
            bytes,
            acks: reply_to.acks,
            in_sync,
            deadline: reply_to.deadline,
        };
        if settled {
            self.awaiting_acks.push(pending);
        } else {
            // A retry of an in-flight write may arrive after later writes. Keep the queue in the order in which the
            // records settle.
            let settles_first = |other: &PendingResponse| match in_sync {
                true => other.response.pair <= pending.response.pair,
                false => other.batch <= batch,
            };
            self.earliest_deadline = match self.unsettled.is_empty() {
                true => pending.deadline,
                false => pending.deadline.min(self.earliest_deadline),
            };
            match self.unsettled.back().is_none_or(settles_first) {
                true => self.unsettled.push_back(pending),
                false => {
                    let index = self.unsettled.partition_point(settles_first);
                    self.unsettled.insert(index, pending);
                }
            }
        }
        settled
    }

    /// Sends the responses whose conditions are met. The caller must hold the lease.
    pub fn send_ready(&mut self, step: &mut Step<'_>, tracker: &Tracker) {
        let is_settled =
            |front: &PendingResponse| step.local.is_settled(front.batch, front.response.pair);
        while self.unsettled.front().is_some_and(is_settled) {
            let pending = self.unsettled.pop_front().expect("the queue is not empty");
            match pending.acks {
                AckPolicy::PrimaryOnly => {
                    self.bytes -= pending.bytes;
                    step.out.push(pending.into_reply(step.local, tracker, true));
                }
                _ => self.awaiting_acks.push(pending),
            }
        }
        for pending in std::mem::take(&mut self.awaiting_acks) {
            let has_acks = pending.has_required_acks(step.local, tracker);
            if has_acks || step.now >= pending.deadline {
                self.bytes -= pending.bytes;
                step.out
                    .push(pending.into_reply(step.local, tracker, has_acks));
            } else {
                self.awaiting_acks.push(pending);
            }
        }
    }

    /// Responds with the outcome *unknown* to writes whose deadline passed while they waited for the disk or the lease.
    pub fn expire(&mut self, reason: Reason, now: Instant, out: &mut Vec<Effect>) {
        if now < self.next_sweep {
            return;
        }
        self.next_sweep = now + SWEEP_EVERY;
        self.unsettled
            .retain(|pending| pending.keep_or_expire(now, reason, out));
        let deadlines = self.unsettled.iter().map(|pending| pending.deadline);
        self.earliest_deadline = deadlines.min().unwrap_or_default();
        // With a lease, `send_ready` would have responded to these at their deadline. So the primary has no lease.
        self.awaiting_acks
            .retain(|pending| pending.keep_or_expire(now, reason, out));
        let pending = self.unsettled.iter().chain(&self.awaiting_acks);
        self.bytes = pending.map(|pending| pending.bytes).sum();
    }

    /// Fails all pending writes with the outcome *unknown*, because the primary is stepping down.
    pub fn abort(self, out: &mut Vec<Effect>) {
        for pending in self.unsettled.into_iter().chain(self.awaiting_acks) {
            let failure = Failure::unknown(
                Reason::NoLease,
                "the primary was replaced; retry with the same request id",
            );
            out.push(Effect::Reply {
                caller: pending.caller,
                response: Err(failure),
            });
        }
    }
}

impl PendingResponse {
    fn has_required_acks(&self, local: &LocalReplica, tracker: &Tracker) -> bool {
        let position = self.response.pair;
        match self.acks {
            AckPolicy::PrimaryOnly => true,
            AckPolicy::Secondaries(copies) => {
                let secondaries = local.assignment().secondaries.len() as u32;
                // `start` is the first record of the current epoch. The header explains why it is required.
                let start = local.epoch_starts().last().copied().unwrap_or_default();
                tracker.secondaries_at(local, position.max(start)) >= copies
                    && (copies < secondaries || tracker.is_at_all_candidates(local, position))
            }
            // In an `in_sync` shard the record is committed by now, so every candidate has it.
            AckPolicy::AllCandidates => {
                self.in_sync || tracker.is_at_all_candidates(local, position)
            }
        }
    }

    fn into_reply(mut self, local: &LocalReplica, tracker: &Tracker, has_acks: bool) -> Effect {
        self.response.copies_durable = tracker.secondaries_at(local, self.response.pair);
        self.response.level = match self.in_sync {
            true => DurabilityLevel::InSync,
            false if has_acks && self.acks != AckPolicy::PrimaryOnly => DurabilityLevel::Copies,
            false => DurabilityLevel::Primary,
        };
        Effect::Reply {
            caller: self.caller,
            response: Ok(self.response),
        }
    }

    /// Returns true before the deadline. Afterwards, responds with the outcome *unknown* and returns false.
    fn keep_or_expire(&self, now: Instant, reason: Reason, out: &mut Vec<Effect>) -> bool {
        let keep = now < self.deadline;
        if !keep {
            let failure = Failure::unknown(
                reason,
                "the deadline passed before the write could be answered",
            );
            out.push(Effect::Reply {
                caller: self.caller,
                response: Err(failure),
            });
        }
        keep
    }
}
