//! Tracks the *open updates*, which wait for the consent of subscribers: which subscribers each one consults, their
//! votes, and which writes must wait meanwhile.
//!
//! Votes are kept only in memory. A new primary collects them again, and restarts the timeout.

use super::prefixes::Prefixes;
use super::subscribers::Subscribers;
use crate::consent::{Consent, OpenUpdate};
use crate::declined::{DeclineCause, Declined, Refusal};
use crate::record::conflict::{conflict_key, parse_conflict_key};
use crate::request::{Op, Precondition, Request};
use crate::shard::effect::{Caller, Effect};
use crate::shard::primary::responses::ReplyTo;
use crate::shard::subscriber_call::{ConsentAnswer, OpenReport};
use crate::store::DiskSpace;
use crate::time::Instant;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{REFUSAL_BYTES_MAX, REFUSALS_TOLD_MAX};
use understudy_proto::{LogPosition, RequestId, SubscriberId};

#[derive(Debug, Default)]
pub struct OpenUpdates(BTreeMap<RequestId, Open>);

#[derive(Debug)]
struct Open {
    opened: LogPosition,
    fingerprint: u64,
    consent: Consent,
    deadline: Instant,
    /// The keys that the update reads, tests or writes.
    keys: BTreeSet<Bytes>,
    writes: BTreeSet<Bytes>,
    /// The scopes of all consulted subscribers.
    scopes: Prefixes,
    /// The vote of each consulted subscriber, or `None` if it has not responded yet.
    votes: BTreeMap<SubscriberId, Option<Vote>>,
    accepted: usize,
    refused: usize,
    cancelled: bool,
    /// The free space that the outcome needs on a nearly full disk, as found by the last attempt to log it. `u64::MAX`
    /// if a nearly full disk cannot accept it at all.
    space_needed: u64,
    /// Whether this primary cannot apply the update, because data that it needs are damaged.
    unreadable: bool,
    waiters: Waiters,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Vote {
    Accepted,
    Refused(String),
}

/// An update that is decided, but stays open until its outcome is logged.
pub struct Decided {
    pub update: RequestId,
    /// `None` if the update was accepted.
    pub declined: Option<Declined>,
}

/// The callers that wait for an update's outcome.
#[derive(Debug, Default)]
pub struct Waiters {
    pub writes: Vec<WaitingWrite>,
    pub cancelled_by: Vec<Caller>,
}

#[derive(Debug)]
pub struct WaitingWrite {
    pub reply_to: ReplyTo,
    pub is_retry: bool,
}

impl OpenUpdates {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Adds an update that was opened by the record at `opened`. `written` lists the keys that it changes, in sorted
    /// order.
    pub fn add(
        &mut self,
        (id, opened): (RequestId, LogPosition),
        update: &OpenUpdate,
        written: &[Bytes],
        subscribers: &Subscribers,
        now: Instant,
    ) {
        let mut scopes = Prefixes::default();
        let affected = subscribers.affected(written, opened);
        let votes = affected.map(|(id, subscriber)| {
            scopes.add(&subscriber.scope);
            (id, None)
        });
        let open = Open {
            opened,
            fingerprint: update.fingerprint,
            consent: update.consent,
            deadline: now + update.consent.time,
            keys: update.keys().cloned().collect(),
            writes: written.iter().cloned().collect(),
            votes: votes.collect(),
            scopes,
            accepted: 0,
            refused: 0,
            cancelled: false,
            space_needed: 0,
            unreadable: false,
            waiters: Waiters::default(),
        };
        self.0.insert(id, open);
    }

    // ---- blocking other writes

    /// Looks up the open update with the request's id. Returns an error if that update has different content.
    pub fn find(&self, request: &Request) -> Option<Result<(), Failure>> {
        let open = self.0.get(&request.id)?;
        if open.fingerprint == request.fingerprint {
            return Some(Ok(()));
        }
        let why =
            "this request id is that of an update with other content, which waits for consent";
        let failure = Failure::no(Reason::RequestIdReused, why).with("first_applied", "unknown");
        Some(Err(failure.with("first_pair", open.opened.to_string())))
    }

    /// Returns an open update for which the request must wait.
    pub fn blocker_of(&self, request: &Request, needs_consent: bool) -> Option<RequestId> {
        if self.0.is_empty() {
            return None;
        }
        let writes = |op: &&Op| !matches!(op, Op::Get { .. });
        let writes: Vec<&Bytes> = request.ops.iter().filter(writes).map(Op::key).collect();
        let tested = request.preconditions.iter().map(Precondition::key);
        let keys: Vec<&Bytes> = request.ops.iter().map(Op::key).chain(tested).collect();
        let collides = |open: &Open| {
            // A conflict's key is in no scope, but an open update may resolve the conflict.
            let written = |key: &&Bytes| open.keys.contains(*key) || open.scopes.contains_key(key);
            let changed = |key: &&Bytes| open.writes.contains(*key);
            writes.iter().any(written) || (needs_consent && keys.iter().any(changed))
        };
        let mut open = self.0.iter();
        let blocker = open.find(|(_, open)| collides(open))?;
        Some(*blocker.0)
    }

    /// Returns an open update that writes in one of these scopes.
    pub fn writes_in(&self, scopes: &Prefixes) -> Option<RequestId> {
        let mut open = self.0.iter();
        let writes = |open: &Open| open.writes.iter().any(|key| scopes.contains_key(key));
        Some(*open.find(|(_, open)| writes(open))?.0)
    }

    /// Whether an orphan must wait: its request is open, it writes a blocked key, or it may become a conflict that an
    /// open update resolves.
    pub fn blocks_orphan<'a>(
        &self,
        request: Option<RequestId>,
        mut written: impl Iterator<Item = &'a Bytes>,
    ) -> bool {
        let must_wait =
            |id| self.0.contains_key(&id) || self.0.values().any(|open| open.resolves(id));
        request.is_some_and(must_wait) || written.any(|key| self.blocks_key(key))
    }

    /// Whether an open update depends on the object, or has shown it to subscribers.
    pub fn blocks_key(&self, key: &Bytes) -> bool {
        let mut open = self.0.values();
        open.any(|open| open.keys.contains(key) || open.scopes.contains_key(key))
    }

    /// Returns an open update that consults this subscriber.
    pub fn consulting(&self, subscriber: SubscriberId) -> Option<RequestId> {
        let mut open = self.0.iter();
        let update = open.find(|(_, open)| open.votes.contains_key(&subscriber))?;
        Some(*update.0)
    }

    // ---- callers and votes

    /// Adds a caller that waits for the update's outcome.
    pub fn add_caller(&mut self, update: RequestId, write: WaitingWrite) {
        let open = self.0.get_mut(&update).expect("the update is open");
        open.waiters.writes.push(write);
    }

    pub fn waiting(&self) -> usize {
        let callers = |open: &Open| open.waiters.writes.len() + open.waiters.cancelled_by.len();
        self.0.values().map(callers).sum()
    }

    /// Records a subscriber's vote. The vote is ignored if the update is no longer open or does not consult this
    /// subscriber, which learns the outcome from the log.
    pub fn on_answer(&mut self, answer: ConsentAnswer) {
        let open = self
            .0
            .iter_mut()
            .find(|(update, open)| **update == answer.update && open.opened == answer.opened);
        let Some((_, open)) = open else { return };
        let Some(slot) = open.votes.get_mut(&answer.subscriber) else {
            return;
        };
        let vote = match answer.refusal {
            None => Vote::Accepted,
            Some(reason) => Vote::Refused(normalize_reason(reason)),
        };
        match slot.replace(vote) {
            Some(Vote::Accepted) => open.accepted -= 1,
            Some(Vote::Refused(_)) => open.refused -= 1,
            None => {}
        }
        match slot {
            Some(Vote::Refused(_)) => open.refused += 1,
            _ => open.accepted += 1,
        }
        open.space_needed = 0;
    }

    /// Cancels an update. Returns false if it is not open.
    pub fn cancel(&mut self, update: RequestId, caller: Caller) -> bool {
        let Some(open) = self.0.get_mut(&update) else {
            return false;
        };
        open.cancelled = true;
        open.space_needed = 0;
        open.waiters.cancelled_by.push(caller);
        true
    }

    // ---- outcomes

    /// Returns the next decided update, skipping those whose outcome still does not fit on the disk.
    pub fn next_decided(
        &self,
        subscribers: &Subscribers,
        space: DiskSpace,
        now: Instant,
    ) -> Option<Decided> {
        let fits = |open: &Open| match space {
            DiskSpace::Short { left } => open.space_needed <= left,
            DiskSpace::Enough | DiskSpace::Tight => true,
        };
        let mut open = self.0.iter().filter(|(_, open)| fits(open));
        open.find_map(|(update, open)| {
            let verdict = open
                .verdict(now)
                .filter(|it| it.is_err() || !open.unreadable)?;
            Some(Decided {
                update: *update,
                declined: verdict.err().map(|cause| open.declined(cause, subscribers)),
            })
        })
    }

    /// Defers the update's outcome until `needed` bytes are free on the disk.
    pub fn defer(&mut self, update: RequestId, needed: u64) {
        let open = self.0.get_mut(&update).expect("the update is open");
        open.space_needed = needed;
    }

    /// Records that this primary cannot apply the update, because of damaged data.
    pub fn mark_unreadable(&mut self, update: RequestId) {
        let open = self.0.get_mut(&update).expect("the update is open");
        open.unreadable = true;
    }

    /// Removes an update whose outcome has been logged, and returns its callers.
    pub fn close(&mut self, update: RequestId) -> Waiters {
        self.0.remove(&update).expect("the update is open").waiters
    }

    /// Responds to the callers whose deadline has passed that the update is still waiting.
    pub fn expire(&mut self, now: Instant, out: &mut Vec<Effect>) {
        for open in self.0.values_mut() {
            let (consulted, missing, needed) =
                (open.votes.len(), open.missing(), open.space_needed);
            open.waiters.writes.retain(|write| {
                let failure = || {
                    let why = match needed {
                        _ if open.unreadable => {
                            "the update waits for a copy that is not damaged".to_string()
                        }
                        0 => format!(
                            "the update still waits for {missing} of {consulted} subscribers"
                        ),
                        _ => "the update waits for free space on the primary's disk".to_string(),
                    };
                    let why = format!("{why}; retry with the same request id");
                    Failure::unknown(Reason::DeadlinePassed, why)
                };
                write.reply_to.keep_or_expire(now, failure, out)
            });
        }
    }

    /// Removes all updates and returns their callers, when the primary steps down. The next primary resumes the
    /// updates.
    pub fn take_waiters(&mut self) -> Waiters {
        let mut all = Waiters::default();
        for open in std::mem::take(&mut self.0).into_values() {
            all.writes.extend(open.waiters.writes);
            all.cancelled_by.extend(open.waiters.cancelled_by);
        }
        all
    }

    pub fn report(&self, now: Instant) -> Vec<OpenReport> {
        let report = |(id, open): (&RequestId, &Open)| {
            let votes = || open.votes.iter();
            let refused = votes().filter_map(|(id, vote)| match vote {
                Some(Vote::Refused(reason)) => Some((*id, reason.clone())),
                _ => None,
            });
            let missing = votes().filter(|(_, vote)| vote.is_none());
            OpenReport {
                update: *id,
                opened: open.opened,
                consent: open.consent,
                writes: open.writes.iter().cloned().collect(),
                time_left: open.deadline.since(now),
                consulted: open.votes.len(),
                accepted: open.accepted,
                refused: refused.collect(),
                waits_for: missing.map(|(id, _)| *id).collect(),
            }
        };
        self.0.iter().map(report).collect()
    }
}

impl Open {
    /// Whether the update resolves a conflict of this request.
    fn resolves(&self, request: RequestId) -> bool {
        let mut keys = self.keys.range(conflict_key(request, LogPosition::ZERO)..);
        let conflict = keys.next().and_then(|key| parse_conflict_key(key));
        conflict.is_some_and(|(about, _)| about == request)
    }

    /// Returns the number of consulted subscribers that have not voted.
    fn missing(&self) -> usize {
        self.votes.len() - self.accepted - self.refused
    }

    /// Returns the decision, or `None` if the update must keep waiting.
    fn verdict(&self, now: Instant) -> Option<Result<(), DeclineCause>> {
        let (missing, is_over) = (self.missing(), now >= self.deadline);
        if self.cancelled {
            return Some(Err(DeclineCause::Cancelled));
        }
        if self.consent.willing {
            return match missing == 0 || is_over {
                false => None,
                true if self.accepted > 0 => Some(Ok(())),
                true if missing > 0 => Some(Err(DeclineCause::TimeOver)),
                true => Some(Err(DeclineCause::Refused)),
            };
        }
        if self.refused > 0 {
            return Some(Err(DeclineCause::Refused));
        }
        match missing == 0 {
            true => Some(Ok(())),
            false => is_over.then_some(Err(DeclineCause::TimeOver)),
        }
    }

    /// Builds the outcome of a declined update, which lists the subscribers that refused or timed out.
    fn declined(&self, cause: DeclineCause, subscribers: &Subscribers) -> Declined {
        let refusal = |(id, vote): (&SubscriberId, &Option<Vote>)| {
            let reason = match vote {
                Some(Vote::Accepted) => return None,
                Some(Vote::Refused(reason)) => reason.clone(),
                None if cause == DeclineCause::TimeOver => String::new(),
                None => return None,
            };
            let name = subscribers.get(*id).map(|known| known.name.clone());
            Some(Refusal {
                subscriber: *id,
                name: name.unwrap_or_default(),
                reason,
            })
        };
        let mut refusals = self.votes.iter().filter_map(refusal);
        Declined {
            cause,
            subscribers: refusals.by_ref().take(REFUSALS_TOLD_MAX).collect(),
            unlisted: refusals.count() as u64,
        }
    }
}

/// Truncates a refusal reason to the size limit. Replaces an empty reason, which would be read as a missing response.
fn normalize_reason(mut reason: String) -> String {
    if reason.is_empty() {
        return "without a reason".to_string();
    }
    let mut fitting = (0..=reason.len().min(REFUSAL_BYTES_MAX)).rev();
    let end = fitting.find(|end| reason.is_char_boundary(*end));
    reason.truncate(end.unwrap_or(0));
    reason
}
