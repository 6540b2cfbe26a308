//! A *hand-over*: a planned change of primary. New writes are held until the target replica has the whole log.
//!
//! The primary also waits a short time for the other secondaries, because this node and all others may be about to
//! stop. A node that has stopped writing for good waits for them without that limit: there may be no replica left to
//! take over, and a sealed primary sends nothing.

use super::pending_bytes::with_overhead;
use super::tracker::Tracker;
use super::write::refuse;
use crate::shard::effect::{Caller, Effect, HandOver, SealedReplica, Write};
use crate::shard::step::Step;
use crate::time::Instant;
use understudy_proto::Epoch;
use understudy_proto::limits::SHARD_MAILBOX_MAX;

/// The fraction of the hand-over timeout that may be spent waiting for secondaries other than the target.
const OTHERS_FRACTION: (u64, u64) = (1, 4);

#[derive(Debug, Default)]
pub struct HandingOver {
    active: Option<ActiveHandOver>,
}

#[derive(Debug)]
struct ActiveHandOver {
    /// One caller per request of the managers. All get the same response.
    callers: Vec<Caller>,
    epoch: Epoch,
    plan: HandOver,
    /// The time until which the primary waits for the other secondaries.
    others_deadline: Instant,
    held: Vec<Write>,
    held_bytes: usize,
}

/// The status of a hand-over.
pub enum HandOverStatus {
    NotYet,
    /// The target has the whole log. The replica must promise this epoch, and respond to these callers.
    Done(Vec<Caller>, Epoch),
    /// The target did not catch up in time. The held writes must run now.
    TimedOut(Vec<Write>),
}

impl HandingOver {
    pub fn is_active(&self) -> bool {
        self.active.is_some()
    }

    pub fn is_full(&self) -> bool {
        let active = self.active.as_ref();
        active.is_some_and(|it| it.held.len() >= SHARD_MAILBOX_MAX)
    }

    /// Returns the memory of the held writes.
    pub fn held_bytes(&self) -> usize {
        self.active.as_ref().map_or(0, |it| it.held_bytes)
    }

    pub fn begin(
        &mut self,
        caller: Caller,
        epoch: Epoch,
        plan: HandOver,
        now: Instant,
        out: &mut Vec<Effect>,
    ) {
        match &mut self.active {
            Some(earlier) if (earlier.epoch, earlier.plan.to) == (epoch, plan.to) => {
                // The managers retried while waiting for the response. The first request's deadline still applies.
                earlier.callers.push(caller);
            }
            Some(earlier) => {
                let replaced = std::mem::replace(&mut earlier.callers, vec![caller]);
                earlier.epoch = epoch;
                earlier.plan = plan;
                respond_not_handed_over(replaced, out);
            }
            None => {
                let (numerator, denominator) = OTHERS_FRACTION;
                let wait = plan.deadline.since(now).scale(numerator, denominator);
                self.active = Some(ActiveHandOver {
                    callers: vec![caller],
                    epoch,
                    plan,
                    others_deadline: now + wait,
                    held: Vec::new(),
                    held_bytes: 0,
                });
            }
        }
    }

    /// Holds the write if a hand-over is in progress, and otherwise returns it.
    pub fn hold(&mut self, write: Write) -> Option<Write> {
        match &mut self.active {
            Some(active) => {
                active.held_bytes += with_overhead(write.request.size());
                active.held.push(write);
                None
            }
            None => Some(write),
        }
    }

    /// Completes the hand-over if the target has the whole log and all accepted writes are settled. Aborts it at the
    /// deadline.
    pub fn advance(&mut self, step: &mut Step<'_>, tracker: &Tracker) -> HandOverStatus {
        let now = step.now;
        let Some(active) = &mut self.active else {
            return HandOverStatus::NotYet;
        };
        let position = step.local.position();
        // This primary responds to the writes that it accepted, unless they cannot commit.
        let settled =
            step.local.too_few_in_sync() || step.local.committed().is_none_or(|at| at >= position);
        let has_time = now < active.others_deadline || step.lease.is_retired();
        let awaits_others = has_time && tracker.has_lagging_candidate(step.local, now);
        // In a change of mode, the primary can be its own target.
        let target_end = match active.plan.to == step.local.id() {
            true => step.local.durable(),
            false => tracker.durable(active.plan.to),
        };
        if settled && !awaits_others && target_end >= position {
            return HandOverStatus::Done(std::mem::take(&mut active.callers), active.epoch);
        }
        if now < active.plan.deadline {
            return HandOverStatus::NotYet;
        }
        let active = self.active.take().expect("checked above");
        respond_not_handed_over(active.callers, step.out);
        HandOverStatus::TimedOut(active.held)
    }

    /// Fails the hand-over and the held writes, because the primary is stepping down.
    pub fn abort(self, step: &mut Step<'_>) {
        if let Some(active) = self.active {
            respond_not_handed_over(active.callers, step.out);
            for write in active.held {
                refuse(write.caller, step.local.not_primary(), step.out);
            }
        }
    }
}

fn respond_not_handed_over(callers: Vec<Caller>, out: &mut Vec<Effect>) {
    out.extend(callers.into_iter().map(|caller| Effect::Sealed {
        caller,
        response: SealedReplica::NotHandedOver,
    }));
}
