//! A clean change of primary: new requests are held until another copy has everything.
//!
//! The other secondaries get it, too, unless that takes long: this node may be about to stop, and all others with it. A node that writes
//! no more waits for them without that limit: nobody may be left to take over, and once it has promised it sends nothing.

use super::tracker::Tracker;
use super::write::refuse;
use crate::shard::effect::{Caller, Context, Effect, HandOver, SealedCopy, Write};
use crate::shard::local::LocalCopy;
use crate::time::Instant;
use understudy_proto::Epoch;
use understudy_proto::limits::SHARD_MAILBOX_MAX;

/// So much of the time that a hand-over may take is given to others than its target.
const PART_FOR_OTHERS: (u64, u64) = (1, 4);

#[derive(Debug, Default)]
pub struct HandingOver {
    under_way: Option<UnderWay>,
}

#[derive(Debug)]
struct UnderWay {
    /// One for each time that the managers asked; all get the same answer.
    callers: Vec<Caller>,
    epoch: Epoch,
    plan: HandOver,
    /// Up to then it waits for the other secondaries.
    for_others: Instant,
    held: Vec<Write>,
}

/// What came of it.
pub enum HandedOver {
    NotYet,
    /// The target has everything: these get the promise of that epoch.
    Done(Vec<Caller>, Epoch),
    /// It did not get there in time. These writes were held.
    GivenUp(Vec<Write>),
}

impl HandingOver {
    pub fn is_under_way(&self) -> bool {
        self.under_way.is_some()
    }

    pub fn is_full(&self) -> bool {
        let under_way = self.under_way.as_ref();
        under_way.is_some_and(|it| it.held.len() >= SHARD_MAILBOX_MAX)
    }

    pub fn begin(
        &mut self,
        caller: Caller,
        epoch: Epoch,
        plan: HandOver,
        now: Instant,
        out: &mut Vec<Effect>,
    ) {
        match &mut self.under_way {
            Some(earlier) if (earlier.epoch, earlier.plan.to) == (epoch, plan.to) => {
                // Asked again because the answer takes its time; the limit is that of the first.
                earlier.callers.push(caller);
            }
            Some(earlier) => {
                let replaced = std::mem::replace(&mut earlier.callers, vec![caller]);
                earlier.epoch = epoch;
                earlier.plan = plan;
                answer_not_handed_over(replaced, out);
            }
            None => {
                let (part, of) = PART_FOR_OTHERS;
                let for_others = plan.give_up_at.since(now).scale(part, of);
                self.under_way = Some(UnderWay {
                    callers: vec![caller],
                    epoch,
                    plan,
                    for_others: now + for_others,
                    held: Vec::new(),
                });
            }
        }
    }

    /// Holds a write while something is under way; else it comes back.
    pub fn hold(&mut self, write: Write) -> Option<Write> {
        match &mut self.under_way {
            Some(under_way) => {
                under_way.held.push(write);
                None
            }
            None => Some(write),
        }
    }

    /// Whether the target has everything by now, and what was admitted here is settled.
    pub fn advance(
        &mut self,
        local: &LocalCopy,
        tracker: &Tracker,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> HandedOver {
        let now = context.now;
        let Some(under_way) = &mut self.under_way else {
            return HandedOver::NotYet;
        };
        let position = local.position();
        // What is admitted is answered here, as far as it can be.
        let settled = local.too_few_in_sync() || local.committed().is_none_or(|at| at >= position);
        let has_time = now < under_way.for_others || context.lease.retired();
        let waits = has_time && tracker.lacks_something(local, now);
        if settled && !waits && tracker.durable(under_way.plan.to) >= position {
            return HandedOver::Done(std::mem::take(&mut under_way.callers), under_way.epoch);
        }
        if now < under_way.plan.give_up_at {
            return HandedOver::NotYet;
        }
        let under_way = self.under_way.take().expect("it was just looked at");
        answer_not_handed_over(under_way.callers, out);
        HandedOver::GivenUp(under_way.held)
    }

    /// The role ends.
    pub fn dismiss(self, local: &LocalCopy, out: &mut Vec<Effect>) {
        if let Some(under_way) = self.under_way {
            answer_not_handed_over(under_way.callers, out);
            for write in under_way.held {
                refuse(write.caller, local.not_primary(), out);
            }
        }
    }
}

fn answer_not_handed_over(callers: Vec<Caller>, out: &mut Vec<Effect>) {
    out.extend(callers.into_iter().map(|caller| Effect::Sealed {
        caller,
        answer: SealedCopy::NotHandedOver,
    }));
}
