//! One attempt of a coordinator to lock all parts of a transaction: the progress of each part, and the callers that wait.

use super::retry::Retry;
use crate::outcome::{FailedOp, Outcome};
use crate::shard::effect::{Effect, Read, Write};
use crate::shard::primary::locks::Ticket;
use crate::shard::primary::pending_bytes::with_overhead;
use crate::shard::primary::write::refuse;
use crate::shard::reads;
use crate::time::Instant;
use crate::transaction::{AttemptId, Kind, Plan, Prepare, writes};
use understudy_proto::LogPosition;
use understudy_proto::failure::Failure;
use understudy_proto::limits::TRANSACTION_BYTES_MAX;

#[derive(Debug)]
pub enum Callers {
    /// The first attempt of a client, and the retries that arrived since. Never empty.
    Writes(Vec<Write>),
    Read(Read),
}

impl Callers {
    pub fn len(&self) -> usize {
        match self {
            Callers::Writes(writes) => writes.len(),
            Callers::Read(_) => 1,
        }
    }

    pub fn refuse(self, failure: &Failure, out: &mut Vec<Effect>) {
        match self {
            Callers::Writes(writes) => {
                for write in writes {
                    refuse(write.caller, failure.clone(), out);
                }
            }
            Callers::Read(read) => reads::refuse(read, failure.clone(), out),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    NotAsked,
    Asked,
    /// The keys are locked, under this receipt. The coordinator's own part has a receipt of zero.
    Locked(LogPosition),
    /// The transaction only reads, and the shard has confirmed that it held the locks until the end.
    Released,
}

#[derive(Debug)]
pub struct Attempt {
    pub id: AttemptId,
    pub plan: Plan,
    pub callers: Callers,
    /// The place of the coordinator's part in the plan.
    pub own: usize,
    /// The coordinator's request for its own locks.
    pub ticket: Option<Ticket>,
    /// Whether the shards are locked one by one, in ascending order. Otherwise all are asked at once, and none waits.
    pub is_ordered: bool,
    pub reads_only: bool,
    /// For each part of the plan.
    pub progress: Vec<Progress>,
    pub outcomes: Vec<Option<Outcome>>,
    /// The size of the outcomes.
    outcome_bytes: usize,
    /// The size of the request.
    request_bytes: usize,
    pub retry: Retry,
}

impl Attempt {
    pub fn new(id: AttemptId, plan: Plan, callers: Callers, is_ordered: bool) -> Attempt {
        let parts = || plan.parts.iter().map(|part| &part.request);
        Attempt {
            id,
            callers,
            own: plan
                .find(id.coordinator)
                .expect("the coordinator has a part"),
            ticket: None,
            is_ordered,
            reads_only: !parts().any(|part| writes(&part.ops)),
            progress: vec![Progress::NotAsked; plan.parts.len()],
            outcomes: vec![None; plan.parts.len()],
            outcome_bytes: 0,
            request_bytes: parts().map(|part| with_overhead(part.size())).sum(),
            retry: Retry::default(),
            plan,
        }
    }

    pub fn bytes(&self) -> usize {
        self.callers.len() * self.request_bytes + self.outcome_bytes
    }

    /// Stores the outcome of a part. Results beyond the limit of the whole transaction are not kept.
    pub fn set_outcome(&mut self, at: usize, outcome: Outcome) {
        let bytes = self.outcome_bytes + outcome.size();
        let is_too_large = bytes > TRANSACTION_BYTES_MAX && matches!(outcome, Outcome::Applied(_));
        self.outcomes[at] = Some(match is_too_large {
            true => Outcome::Failed(u32::MAX, FailedOp::TooLarge),
            false => {
                self.outcome_bytes = bytes;
                outcome
            }
        });
    }

    /// Returns the outcome of the whole transaction, given that every part has one.
    pub fn outcome(&self) -> Outcome {
        let outcomes = self.outcomes.iter();
        let outcomes = outcomes.map(|it| it.as_ref().expect("every part has an outcome"));
        self.plan.merge(outcomes)
    }

    /// Returns the next part to ask for its locks.
    pub fn next_to_ask(&self) -> Option<usize> {
        let is_open = |it: &Progress| match it {
            Progress::NotAsked => true,
            Progress::Asked => self.is_ordered,
            Progress::Locked(_) | Progress::Released => false,
        };
        let at = self.progress.iter().position(is_open)?;
        (self.progress[at] == Progress::NotAsked).then_some(at)
    }

    pub fn is_locked(&self) -> bool {
        let mut progress = self.progress.iter();
        progress.all(|it| matches!(it, Progress::Locked(_)))
    }

    /// Whether the transaction only reads, and waits for the participants to confirm their locks.
    pub fn is_releasing(&self) -> bool {
        self.progress[self.own] == Progress::Released
    }

    /// Returns each participant's place in the plan, its address and its progress.
    pub fn participants(&self) -> impl Iterator<Item = (usize, (u32, AttemptId), Progress)> {
        let places = (0..self.progress.len()).filter(|at| *at != self.own);
        places.map(|at| (at, (self.plan.parts[at].index, self.id), self.progress[at]))
    }

    pub fn prepare(&self, at: usize) -> Kind {
        Kind::Prepare(Prepare {
            part: self.plan.parts[at].request.clone(),
            may_wait: self.is_ordered,
            is_logged: !self.reads_only,
        })
    }

    /// Returns the size of the parts whose votes are outstanding.
    pub fn asked_bytes(&self) -> usize {
        let asked = self.participants().filter(|it| it.2 == Progress::Asked);
        asked.map(|it| self.plan.parts[it.0].request.size()).sum()
    }

    /// Returns the index of a shard for which the attempt waits.
    pub fn awaited_shard(&self) -> u32 {
        let is_awaited = |it: &Progress| match it {
            Progress::Asked => true,
            Progress::Locked(_) => self.is_releasing(),
            Progress::NotAsked | Progress::Released => false,
        };
        let at = self.progress.iter().position(is_awaited);
        self.plan.parts[at.unwrap_or(self.own)].index
    }

    /// Returns the time at which the last caller gives up.
    pub fn deadline(&self) -> Instant {
        match &self.callers {
            Callers::Writes(writes) => {
                let deadlines = writes.iter().map(|write| write.deadline);
                deadlines.max().unwrap_or_default()
            }
            Callers::Read(read) => read.deadline,
        }
    }
}
