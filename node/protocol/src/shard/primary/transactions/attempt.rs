//! One attempt of a coordinator to lock all parts of a transaction: the progress of each part, and the callers that wait.
//!
//! ```text
//! Paused --> Locking --> Complete --> decided, by a record
//!               '--> Releasing --^    (if the transaction only reads)
//! ```
//!
//! An attempt can be abandoned in any phase. Its transaction then fails, or continues in a new attempt with a new id.

use super::outbox::Peer;
use super::retry::Retry;
use crate::features::Feature;
use crate::outcome::{FailedOp, Outcome};
use crate::request::Request;
use crate::shard::effect::{Context, Effect, Read, Write};
use crate::shard::primary::locks::Ticket;
use crate::shard::primary::pending_bytes::with_overhead;
use crate::shard::primary::write::refuse;
use crate::shard::reads;
use crate::time::Instant;
use crate::transaction::{AttemptId, Kind, Plan, Prepare, Whole, writes};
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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// The attempt has asked for no lock. It begins at `until`, or later if it would have to wait for a failed shard.
    Paused {
        until: Instant,
        blocking_shard: u32,
    },
    Locking,
    /// The transaction only reads, and waits for the participants to confirm their locks.
    Releasing,
    /// Every participant has voted, and the attempt waits for its record.
    Complete,
}

/// A shard of the attempt other than the coordinator.
#[derive(Clone, Copy)]
pub struct Participant {
    /// The place of its part in the plan.
    pub at: usize,
    pub peer: Peer,
    pub progress: Progress,
}

/// The reasons for which the transaction's earlier attempts were abandoned.
#[derive(Clone, Copy, Default, Debug)]
pub struct Setbacks {
    /// A key was locked. Otherwise several participants are asked at once, which is faster.
    pub met_lock: bool,
    /// Each silent shard doubles the timeout, so that a large part also passes a slow link.
    pub silences: u32,
    /// Each refusal doubles the next pause.
    pub refusals: u32,
}

#[derive(Debug)]
pub struct Attempt {
    phase: Phase,
    pub setbacks: Setbacks,
    pub id: AttemptId,
    pub plan: Plan,
    pub callers: Callers,
    /// The place of the coordinator's part in the plan.
    pub own: usize,
    /// The coordinator's request for its own locks.
    pub ticket: Option<Ticket>,
    /// Whether the shards are locked one by one, in ascending order. Otherwise all are asked at once, and none waits.
    pub is_ordered: bool,
    /// If the attempt is not ordered: a part that will probably be refused, and is therefore asked before the others.
    pub first: Option<usize>,
    pub reads_only: bool,
    /// The coordinator and the participants that write.
    logged_parts: u32,
    /// For each part of the plan.
    progress: Vec<Progress>,
    outcomes: Vec<Option<Outcome>>,
    /// The size of the outcomes.
    outcome_bytes: usize,
    /// The size of the request.
    request_bytes: usize,
    pub retry: Retry,
}

impl Attempt {
    pub fn new(id: AttemptId, plan: Plan, callers: Callers, setbacks: Setbacks) -> Attempt {
        let parts = || plan.parts.iter().map(|part| &part.request);
        let logged = plan
            .parts
            .iter()
            .filter(|it| it.index == id.coordinator || writes(&it.request.ops));
        Attempt {
            id,
            logged_parts: logged.count() as u32,
            callers,
            own: plan
                .find(id.coordinator)
                .expect("the coordinator has a part"),
            ticket: None,
            is_ordered: true,
            first: None,
            setbacks,
            phase: Phase::Paused {
                until: Instant::ZERO,
                blocking_shard: id.coordinator,
            },
            reads_only: !parts().any(|part| writes(&part.ops)),
            progress: vec![Progress::NotAsked; plan.parts.len()],
            outcomes: vec![None; plan.parts.len()],
            outcome_bytes: 0,
            request_bytes: parts().map(|part| with_overhead(part.size())).sum(),
            retry: Retry::default(),
            plan,
        }
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn enter(&mut self, next: Phase) {
        let is_allowed = match (self.phase, next) {
            (Phase::Paused { .. }, Phase::Paused { .. } | Phase::Locking) => true,
            (Phase::Locking, Phase::Releasing) => self.is_locked() && self.reads_only,
            (Phase::Locking, Phase::Complete) => self.is_locked() && !self.reads_only,
            (Phase::Releasing, Phase::Complete) => self.is_released(),
            _ => false,
        };
        assert!(
            is_allowed,
            "{:?} goes from {:?} to {next:?}",
            self.id, self.phase
        );
        self.phase = next;
    }

    pub fn progress(&self, at: usize) -> Progress {
        self.progress[at]
    }

    pub fn advance(&mut self, at: usize, next: Progress) {
        let step = (self.phase, self.progress[at], next);
        let is_allowed = matches!(
            step,
            (Phase::Locking, Progress::NotAsked, Progress::Asked)
                | (Phase::Locking, Progress::Asked, Progress::Locked(_))
                | (Phase::Releasing, Progress::Locked(_), Progress::Released)
        );
        assert!(
            is_allowed,
            "a part of {:?} takes the step {step:?}",
            self.id
        );
        self.progress[at] = next;
    }

    pub fn own_part(&self) -> &Request {
        &self.plan.parts[self.own].request
    }

    /// Returns the memory that counts against the limit of pending writes. Results do not count, because they arrive after the
    /// admission, so one client's reads would overrun the limit and block all others. The driver reserves their memory beforehand.
    /// The limit only refuses requests before they have an effect, so no invariant depends on this size.
    pub fn bytes(&self) -> usize {
        self.callers.len() * self.request_bytes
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
        let at = self
            .first
            .or_else(|| self.progress.iter().position(is_open))?;
        (self.progress[at] == Progress::NotAsked).then_some(at)
    }

    pub fn is_locked(&self) -> bool {
        let mut progress = self.progress.iter();
        progress.all(|it| matches!(it, Progress::Locked(_)))
    }

    pub fn is_released(&self) -> bool {
        self.progress.iter().all(|it| *it == Progress::Released)
    }

    /// Returns the shards without which the attempt cannot end.
    pub fn needed_shards(&self) -> impl Iterator<Item = u32> {
        let open = self
            .participants()
            .filter(|it| it.progress == Progress::NotAsked || self.awaits(it.progress));
        let own = (!self.reads_only).then_some(self.id.coordinator);
        open.map(|it| it.peer.shard).chain(own)
    }

    fn awaits(&self, progress: Progress) -> bool {
        match progress {
            Progress::Asked => true,
            Progress::Locked(_) => self.phase == Phase::Releasing,
            Progress::NotAsked | Progress::Released => false,
        }
    }

    pub fn overdue_shards(&self) -> impl Iterator<Item = u32> {
        let is_overdue = self.retry.is_overdue() || matches!(self.phase, Phase::Paused { .. });
        is_overdue
            .then(|| self.needed_shards())
            .into_iter()
            .flatten()
    }

    pub fn participants(&self) -> impl Iterator<Item = Participant> {
        let places = (0..self.progress.len()).filter(|at| *at != self.own);
        places.map(|at| {
            let (shard, attempt) = (self.plan.parts[at].index, self.id);
            Participant {
                at,
                peer: Peer { shard, attempt },
                progress: self.progress[at],
            }
        })
    }

    pub fn prepare(&self, context: &Context<'_>, at: usize) -> Kind {
        let left_ms = self.deadline().since(context.now).0 / 1_000;
        let whole = Whole {
            parts: self.logged_parts,
            time_left_ms: left_ms.try_into().unwrap_or(u32::MAX),
        };
        Kind::Prepare(Prepare {
            part: self.plan.parts[at].request.clone(),
            may_wait: self.is_ordered,
            needs_intent: !self.reads_only,
            whole: context.stored.may_use(Feature::Ledgers).then_some(whole),
        })
    }

    /// Returns the size of the parts whose votes are outstanding.
    pub fn asked_bytes(&self) -> usize {
        let asked = self
            .participants()
            .filter(|it| it.progress == Progress::Asked);
        asked.map(|it| self.plan.parts[it.at].request.size()).sum()
    }

    /// Returns the index of a shard for which the attempt waits.
    pub fn awaited_shard(&self) -> u32 {
        if let Phase::Paused { blocking_shard, .. } = self.phase {
            return blocking_shard;
        }
        let at = self.progress.iter().position(|it| self.awaits(*it));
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
