//! Answers that are ready but for their conditions.
//!
//! An answer needs three things: its record is durable, the lease holds now, and as many copies as were asked for have it
//! (or the deadline passed). What is durable but has no lease waits; at its deadline it is answered *unknown*.
//!
//! Only secondaries count. Who asks for as many as there are wants the record to outlive every failover, and waits for those too
//! that are about to be secondaries. So does who asks that a request never runs.
//!
//! A repeated request may have a record of an earlier epoch. A secondary counts for it only with this epoch's start: without that, a
//! failover prefers a copy that has an epoch in between, and lacks the record.

use super::tracker::Tracker;
use crate::fence::is_fence;
use crate::shard::effect::{Caller, DurabilityLevel, Effect, Write, WriteAnswer};
use crate::shard::local::LocalCopy;
use crate::time::{Duration, Instant};
use std::collections::VecDeque;
use understudy_proto::failure::{Failure, Reason};

/// How late an answer at the deadline may come.
const SWEEP_EVERY: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub struct Answers {
    /// In the order of their batches, until they are durable and the lease holds.
    waiting: VecDeque<PendingAnswer>,
    /// Durable ones that still wait for copies.
    for_copies: Vec<PendingAnswer>,
    next_sweep: Instant,
}

/// An answer, and the batch that carries its record.
pub struct LoggedAnswer {
    pub batch: u64,
    pub answer: WriteAnswer,
}

/// On whose disks a record has to be beside the primary's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wanted {
    Nobodys,
    Secondaries(u32),
    AllCandidates,
}

/// Who waits for a write, and for what.
#[derive(Clone, Copy, Debug)]
pub struct ReplyTo {
    caller: Caller,
    wanted: Wanted,
    deadline: Instant,
}

impl ReplyTo {
    pub fn of(write: &Write) -> ReplyTo {
        ReplyTo {
            caller: write.caller,
            wanted: match write.copies {
                _ if is_fence(&write.request) => Wanted::AllCandidates,
                0 => Wanted::Nobodys,
                copies => Wanted::Secondaries(copies),
            },
            deadline: write.deadline,
        }
    }

    /// False: its time is over, and it is told so.
    pub fn keep_until(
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
            answer: Err(failure),
        });
    }
}

#[derive(Debug)]
struct PendingAnswer {
    batch: u64,
    caller: Caller,
    answer: WriteAnswer,
    wanted: Wanted,
    /// It was answered when every member of the in-sync set had it.
    in_sync: bool,
    deadline: Instant,
}

impl Answers {
    pub fn len(&self) -> usize {
        self.waiting.len() + self.for_copies.len()
    }

    pub fn wait_for_copies(&self) -> bool {
        !self.for_copies.is_empty()
    }

    /// The answer to a write whose record that batch carries. True: it may go at once.
    pub fn push(
        &mut self,
        local: &LocalCopy,
        reply_to: ReplyTo,
        batch: u64,
        answer: WriteAnswer,
    ) -> bool {
        let in_sync = local.is_in_sync();
        let settled = local.is_settled(batch, answer.pair);
        let waiting = PendingAnswer {
            batch,
            caller: reply_to.caller,
            answer,
            wanted: reply_to.wanted,
            in_sync,
            deadline: reply_to.deadline,
        };
        if settled {
            self.for_copies.push(waiting);
        } else {
            // A duplicate of something under way may stand behind later ones: kept in the order in which they are settled.
            let at = self.waiting.partition_point(|other| match in_sync {
                true => other.answer.pair <= waiting.answer.pair,
                false => other.batch <= batch,
            });
            self.waiting.insert(at, waiting);
        }
        settled
    }

    /// Gives the answers whose conditions are met; the lease holds.
    pub fn give(
        &mut self,
        local: &LocalCopy,
        tracker: &Tracker,
        now: Instant,
        out: &mut Vec<Effect>,
    ) {
        let settled = |front: &PendingAnswer| local.is_settled(front.batch, front.answer.pair);
        while self.waiting.front().is_some_and(settled) {
            let waiting = self.waiting.pop_front().expect("it has a front");
            match waiting.wanted {
                Wanted::Nobodys => out.push(waiting.done(local, tracker, true)),
                _ => self.for_copies.push(waiting),
            }
        }
        for waiting in std::mem::take(&mut self.for_copies) {
            let is_there = waiting.is_where_wanted(local, tracker);
            if is_there || now >= waiting.deadline {
                out.push(waiting.done(local, tracker, is_there));
            } else {
                self.for_copies.push(waiting);
            }
        }
    }

    /// Answers *unknown* what waited past its deadline for the disk or the lease.
    pub fn expire(&mut self, reason: Reason, now: Instant, out: &mut Vec<Effect>) {
        if now < self.next_sweep {
            return;
        }
        self.next_sweep = now + SWEEP_EVERY;
        self.waiting
            .retain(|waiting| waiting.keep_until(now, reason, out));
        // Durable and with a lease they were answered before; these have none.
        self.for_copies
            .retain(|waiting| waiting.keep_until(now, reason, out));
    }

    /// The role ends: whoever waits is told what is known of his request.
    pub fn dismiss(self, out: &mut Vec<Effect>) {
        for waiting in self.waiting.into_iter().chain(self.for_copies) {
            let failure = Failure::unknown(
                Reason::NoLease,
                "the primary was replaced; ask again under the same id",
            );
            out.push(Effect::Reply {
                caller: waiting.caller,
                answer: Err(failure),
            });
        }
    }
}

impl PendingAnswer {
    fn is_where_wanted(&self, local: &LocalCopy, tracker: &Tracker) -> bool {
        let pair = self.answer.pair;
        match self.wanted {
            Wanted::Nobodys => true,
            Wanted::Secondaries(copies) => {
                let secondaries = local.row().secondaries.len() as u32;
                let start = local.epoch_starts().last().copied().unwrap_or_default();
                tracker.secondaries_at(local, pair.max(start)) >= copies
                    && (copies < secondaries || tracker.is_at_all_candidates(local, pair))
            }
            // What is committed every candidate has.
            Wanted::AllCandidates => self.in_sync || tracker.is_at_all_candidates(local, pair),
        }
    }

    fn done(mut self, local: &LocalCopy, tracker: &Tracker, is_there: bool) -> Effect {
        self.answer.copies_durable = tracker.secondaries_at(local, self.answer.pair);
        self.answer.level = match self.in_sync {
            true => DurabilityLevel::InSync,
            false if is_there && self.wanted != Wanted::Nobodys => DurabilityLevel::Copies,
            false => DurabilityLevel::Primary,
        };
        Effect::Reply {
            caller: self.caller,
            answer: Ok(self.answer),
        }
    }

    fn keep_until(&self, now: Instant, reason: Reason, out: &mut Vec<Effect>) -> bool {
        let keep = now < self.deadline;
        if !keep {
            let failure = Failure::unknown(
                reason,
                "the deadline passed before the write could be answered",
            );
            out.push(Effect::Reply {
                caller: self.caller,
                answer: Err(failure),
            });
        }
        keep
    }
}
