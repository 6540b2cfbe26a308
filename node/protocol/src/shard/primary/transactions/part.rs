//! A participant's parts, and the states through which each passes.
//!
//! ```text
//! Waiting --> Prepared --> applied or aborted, by a record
//!    |------> Reading  --> released or dropped
//!    '------> refused or dropped
//! ```

use super::retry::Retry;
use crate::request::Request;
use crate::shard::local::LocalReplica;
use crate::shard::primary::locks::Ticket;
use crate::time::Instant;
use crate::transaction::{AttemptId, Slot};
use std::collections::BTreeMap;
use understudy_proto::{LogPosition, RequestId};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PartState {
    /// The part is queued for its locks.
    Waiting(Terms),
    /// The whole transaction only reads, so the part holds its locks only in this primary's memory. No log
    /// position names these locks, so the receipt consists of the primary's epoch and the ticket, which are unique too.
    Reading { receipt: LogPosition },
    /// The part holds its locks, and only its coordinator can end it.
    Prepared(LoggedIntent),
}

/// The terms of the coordinator's last `Prepare`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Terms {
    pub needs_intent: bool,
    pub may_wait: bool,
    pub deadline: Option<Instant>,
    pub parts: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LoggedIntent {
    pub position: LogPosition,
    pub slot: Slot,
    pub time_ms: u64,
}

#[derive(Debug)]
pub struct Part {
    pub request: Request,
    pub ticket: Ticket,
    state: PartState,
    pub is_vote_queued: bool,
    pub ask: Retry,
    /// The arrival of the last `Prepare`.
    pub asked_at: Instant,
}

impl Part {
    pub fn state(&self) -> PartState {
        self.state
    }

    pub fn enter(&mut self, next: PartState) {
        let is_allowed = match (self.state, next) {
            (PartState::Waiting(_), PartState::Waiting(_)) => true,
            (PartState::Waiting(terms), PartState::Reading { .. }) => !terms.needs_intent,
            (PartState::Waiting(terms), PartState::Prepared(_)) => terms.needs_intent,
            (PartState::Reading { .. } | PartState::Prepared(_), _) => false,
        };
        assert!(is_allowed, "a part goes from {:?} to {next:?}", self.state);
        self.state = next;
    }

    pub fn intent(&self) -> Option<LoggedIntent> {
        match self.state {
            PartState::Prepared(intent) => Some(intent),
            PartState::Waiting(_) | PartState::Reading { .. } => None,
        }
    }

    /// Returns the name under which messages refer to the part's locks.
    pub fn receipt(&self) -> Option<LogPosition> {
        match self.state {
            PartState::Waiting(_) => None,
            PartState::Reading { receipt } => Some(receipt),
            PartState::Prepared(intent) => Some(intent.position),
        }
    }
}

#[derive(Debug, Default)]
pub struct Parts {
    pub by_attempt: BTreeMap<AttemptId, Part>,
    /// The position of the newest finish record.
    pub last_finish: LogPosition,
}

impl Parts {
    /// Adds a part that waits, or that an earlier primary has prepared.
    pub fn add(
        &mut self,
        attempt: AttemptId,
        request: Request,
        ticket: Ticket,
        state: PartState,
    ) -> &mut Part {
        assert!(
            !matches!(state, PartState::Reading { .. }),
            "a part begins without its queue"
        );
        let (is_vote_queued, ask, asked_at) = Default::default();
        let part = Part {
            request,
            ticket,
            state,
            is_vote_queued,
            ask,
            asked_at,
        };
        let added = self.by_attempt.entry(attempt).or_insert(part);
        assert_eq!(
            added.ticket, ticket,
            "{attempt:?} has two parts in one shard"
        );
        added
    }

    /// Returns the part that owns a ticket.
    pub fn get(&self, attempt: AttemptId) -> &Part {
        &self.by_attempt[&attempt]
    }

    pub fn intent_of(&self, attempt: AttemptId) -> Option<LoggedIntent> {
        self.by_attempt.get(&attempt)?.intent()
    }

    pub fn intent_times(&self) -> impl Iterator<Item = u64> {
        let parts = self.by_attempt.values();
        parts.filter_map(|part| Some(part.intent()?.time_ms))
    }

    pub fn has_request(&self, id: RequestId) -> bool {
        self.by_attempt.values().any(|part| part.request.id == id)
    }

    pub fn overdue_shards(&self) -> impl Iterator<Item = u32> {
        let overdue = self.by_attempt.iter().filter(|it| it.1.ask.is_overdue());
        overdue.map(|(attempt, _)| attempt.coordinator)
    }

    /// Whether a finish record is not visible to reads yet, although its keys are unlocked.
    #[inline]
    pub fn is_finishing(&self, local: &LocalReplica) -> bool {
        local.committed().is_some_and(|at| at < self.last_finish)
    }
}
