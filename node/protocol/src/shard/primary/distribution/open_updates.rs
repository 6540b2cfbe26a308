//! Updates that wait for consent: who is asked, what they said, and what may not be written meanwhile.
//!
//! Answers are soft: a new primary asks again, and gives the time for consent once more.

use super::prefixes::Prefixes;
use super::subscribers::Subscribers;
use crate::consent::{Consent, OpenUpdate};
use crate::declined::{DeclineCause, Declined, Refusal};
use crate::record::conflict::{conflict_key, parse_conflict_key};
use crate::request::{Op, Precondition, Request};
use crate::shard::effect::{Caller, Effect};
use crate::shard::primary::answers::ReplyTo;
use crate::shard::subscriber_call::{ConsentAnswer, OpenReport};
use crate::store::Room;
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
    until: Instant,
    /// What it reads, tests or writes.
    keys: BTreeSet<Bytes>,
    writes: BTreeSet<Bytes>,
    /// Of all who are asked.
    scopes: Prefixes,
    /// What each of them said; `None`: nothing yet.
    answers: BTreeMap<SubscriberId, Option<Word>>,
    accepted: usize,
    refused: usize,
    cancelled: bool,
    /// So much has to be left on a nearly full disk for its outcome, as far as that was tried; `u64::MAX`: there has to be room.
    needs: u64,
    /// It cannot take effect here, for something that it needs is damaged.
    set_aside: bool,
    /// Who waits for the outcome, and whether it asked for the update again.
    callers: Vec<(ReplyTo, bool)>,
    /// Who cancelled it.
    cancelled_by: Vec<Caller>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Word {
    Accepted,
    Refused(String),
}

/// An update that is decided, and open until that is logged.
pub struct Decided {
    pub update: RequestId,
    /// `None`: it takes effect.
    pub declined: Option<Declined>,
}

/// Who waits for an outcome.
pub struct Waiting {
    /// Whether it asked for the update again.
    pub callers: Vec<(ReplyTo, bool)>,
    pub cancelled_by: Vec<Caller>,
}

impl OpenUpdates {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Takes in an update that the log opened with that record. `written`: the keys that it changes, in their order.
    pub fn add(
        &mut self,
        (id, opened): (RequestId, LogPosition),
        update: &OpenUpdate,
        written: &[Bytes],
        subscribers: &Subscribers,
        now: Instant,
    ) {
        let mut scopes = Prefixes::default();
        let concerned = subscribers.concerned(written, opened);
        let answers = concerned.map(|(id, subscriber)| {
            scopes.add(&subscriber.scope);
            (id, None)
        });
        let open = Open {
            opened,
            fingerprint: update.fingerprint,
            consent: update.consent,
            until: now + update.consent.time,
            keys: update.keys().cloned().collect(),
            writes: written.iter().cloned().collect(),
            answers: answers.collect(),
            scopes,
            accepted: 0,
            refused: 0,
            cancelled: false,
            needs: 0,
            set_aside: false,
            callers: Vec::new(),
            cancelled_by: Vec::new(),
        };
        self.0.insert(id, open);
    }

    // ---- what it keeps from being written

    /// Whether the request is the one that an open update is about: `Err`, it has other content.
    pub fn find(&self, request: &Request) -> Option<Result<(), Failure>> {
        let open = self.0.get(&request.id)?;
        if open.fingerprint == request.fingerprint {
            return Some(Ok(()));
        }
        let why =
            "this request id is that of an update with other content, which waits for consent";
        let failure = Failure::no(Reason::RequestIdReused, why);
        Some(Err(failure.with("first_pair", open.opened.to_string())))
    }

    /// The open update that the request has to wait for. `opens`: it is to be opened itself.
    pub fn stands_in_the_way(&self, request: &Request, opens: bool) -> Option<RequestId> {
        if self.0.is_empty() {
            return None;
        }
        let writes = |op: &&Op| !matches!(op, Op::Get { .. });
        let writes: Vec<&Bytes> = request.ops.iter().filter(writes).map(Op::key).collect();
        let tested = request.preconditions.iter().map(Precondition::key);
        let keys: Vec<&Bytes> = request.ops.iter().map(Op::key).chain(tested).collect();
        let collides = |open: &Open| {
            // A conflict is in nobody's scope, but an open update may resolve it.
            let written = |key: &&Bytes| open.keys.contains(*key) || open.scopes.holds(key);
            let changed = |key: &&Bytes| open.writes.contains(*key);
            writes.iter().any(written) || (opens && keys.iter().any(changed))
        };
        let mut open = self.0.iter();
        let found = open.find(|(_, open)| collides(open))?;
        Some(*found.0)
    }

    /// The open update that would change something in these scopes.
    pub fn writes_in(&self, scopes: &Prefixes) -> Option<RequestId> {
        let mut open = self.0.iter();
        let writes = |open: &Open| open.writes.iter().any(|key| scopes.holds(key));
        Some(*open.find(|(_, open)| writes(open))?.0)
    }

    /// Whether that request may not be recorded now: it is open, or writes what may not change, or may become a conflict that an open
    /// update resolves.
    pub fn holds_back<'a>(
        &self,
        request: Option<RequestId>,
        mut written: impl Iterator<Item = &'a Bytes>,
    ) -> bool {
        let collides = |key: &Bytes| {
            let mut open = self.0.values();
            open.any(|open| open.keys.contains(key) || open.scopes.holds(key))
        };
        let waits = |id| self.0.contains_key(&id) || self.0.values().any(|open| open.resolves(id));
        request.is_some_and(waits) || written.any(collides)
    }

    /// The open update about which the subscriber is asked.
    pub fn asks(&self, subscriber: SubscriberId) -> Option<RequestId> {
        let mut open = self.0.iter();
        let found = open.find(|(_, open)| open.answers.contains_key(&subscriber))?;
        Some(*found.0)
    }

    // ---- what is said

    /// The caller waits for the outcome.
    pub fn wait(&mut self, update: RequestId, reply_to: ReplyTo, again: bool) {
        let open = self.0.get_mut(&update).expect("it was just found");
        open.callers.push((reply_to, again));
    }

    pub fn waiting(&self) -> usize {
        let callers = |open: &Open| open.callers.len() + open.cancelled_by.len();
        self.0.values().map(callers).sum()
    }

    /// An answer to what is not open any more, or of somebody who is not asked, changes nothing: the log tells the outcome.
    pub fn on_answer(&mut self, answer: ConsentAnswer) {
        let open = self
            .0
            .iter_mut()
            .find(|(update, open)| **update == answer.update && open.opened == answer.opened);
        let Some((_, open)) = open else { return };
        let Some(known) = open.answers.get_mut(&answer.subscriber) else {
            return;
        };
        let word = match answer.refusal {
            None => Word::Accepted,
            Some(reason) => Word::Refused(cut(reason)),
        };
        match known.replace(word) {
            Some(Word::Accepted) => open.accepted -= 1,
            Some(Word::Refused(_)) => open.refused -= 1,
            None => {}
        }
        match known {
            Some(Word::Refused(_)) => open.refused += 1,
            _ => open.accepted += 1,
        }
        open.needs = 0;
    }

    /// False: there is no such update.
    pub fn cancel(&mut self, update: RequestId, caller: Caller) -> bool {
        let Some(open) = self.0.get_mut(&update) else {
            return false;
        };
        open.cancelled = true;
        open.needs = 0;
        open.cancelled_by.push(caller);
        true
    }

    // ---- what comes of it

    /// The next update that is decided by now, but for those whose outcomes had no room and still have none.
    pub fn next_decided(
        &self,
        subscribers: &Subscribers,
        room: Room,
        now: Instant,
    ) -> Option<Decided> {
        let has_room = |open: &Open| match room {
            Room::Short { left } => open.needs <= left,
            Room::Enough | Room::Tight => true,
        };
        let mut open = self.0.iter().filter(|(_, open)| has_room(open));
        open.find_map(|(update, open)| {
            let verdict = open
                .verdict(now)
                .filter(|it| it.is_err() || !open.set_aside)?;
            Some(Decided {
                update: *update,
                declined: verdict.err().map(|cause| open.declined(cause, subscribers)),
            })
        })
    }

    /// Its outcome has to wait until so much is left on the disk.
    pub fn put_off(&mut self, update: RequestId, needs: u64) {
        let open = self.0.get_mut(&update).expect("it was just decided");
        open.needs = needs;
    }

    /// It cannot take effect at this primary.
    pub fn set_aside(&mut self, update: RequestId) {
        let open = self.0.get_mut(&update).expect("it was just decided");
        open.set_aside = true;
    }

    /// Its outcome is logged.
    pub fn close(&mut self, update: RequestId) -> Waiting {
        let open = self.0.remove(&update).expect("it was just decided");
        Waiting {
            callers: open.callers,
            cancelled_by: open.cancelled_by,
        }
    }

    /// Tells those whose time is over that the update still waits.
    pub fn expire(&mut self, now: Instant, out: &mut Vec<Effect>) {
        for open in self.0.values_mut() {
            let (asked, missing, needs) = (open.answers.len(), open.missing(), open.needs);
            open.callers.retain(|(reply_to, _)| {
                let failure = || {
                    let why = match needs {
                        _ if open.set_aside => {
                            "the update waits for a copy that is not damaged".to_string()
                        }
                        0 => format!("the update still waits for {missing} of {asked} subscribers"),
                        _ => "the update waits for room on the primary's disk".to_string(),
                    };
                    let why = format!("{why}; ask again under the same id");
                    Failure::unknown(Reason::DeadlinePassed, why)
                };
                reply_to.keep_until(now, failure, out)
            });
        }
    }

    /// The role ends: whoever is primary next goes on with it.
    pub fn take_callers(&mut self) -> (Vec<ReplyTo>, Vec<Caller>) {
        let (mut callers, mut cancelled_by) = (Vec::new(), Vec::new());
        for open in std::mem::take(&mut self.0).into_values() {
            callers.extend(open.callers.into_iter().map(|(reply_to, _)| reply_to));
            cancelled_by.extend(open.cancelled_by);
        }
        (callers, cancelled_by)
    }

    pub fn report(&self, now: Instant) -> Vec<OpenReport> {
        let report = |(id, open): (&RequestId, &Open)| {
            let answers = || open.answers.iter();
            let refused = answers().filter_map(|(id, word)| match word {
                Some(Word::Refused(reason)) => Some((*id, reason.clone())),
                _ => None,
            });
            let missing = answers().filter(|(_, word)| word.is_none());
            OpenReport {
                update: *id,
                opened: open.opened,
                consent: open.consent,
                writes: open.writes.iter().cloned().collect(),
                left: open.until.since(now),
                asked: open.answers.len(),
                accepted: open.accepted,
                refused: refused.collect(),
                waits_for: missing.map(|(id, _)| *id).collect(),
            }
        };
        self.0.iter().map(report).collect()
    }
}

impl Open {
    /// Whether it decides a conflict about that request.
    fn resolves(&self, request: RequestId) -> bool {
        let mut keys = self.keys.range(conflict_key(request, LogPosition::ZERO)..);
        let conflict = keys.next().and_then(|key| parse_conflict_key(key));
        conflict.is_some_and(|(about, _)| about == request)
    }

    /// How many have not answered.
    fn missing(&self) -> usize {
        self.answers.len() - self.accepted - self.refused
    }

    /// `None`: it goes on waiting.
    fn verdict(&self, now: Instant) -> Option<Result<(), DeclineCause>> {
        let (missing, is_over) = (self.missing(), now >= self.until);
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

    /// Who stood in the way.
    fn declined(&self, cause: DeclineCause, subscribers: &Subscribers) -> Declined {
        let refusal = |(id, word): (&SubscriberId, &Option<Word>)| {
            let reason = match word {
                Some(Word::Accepted) => return None,
                Some(Word::Refused(reason)) => reason.clone(),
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
        let mut refusals = self.answers.iter().filter_map(refusal);
        Declined {
            cause,
            subscribers: refusals.by_ref().take(REFUSALS_TOLD_MAX).collect(),
            more: refusals.count() as u64,
        }
    }
}

/// A reason that says nothing would be taken for no answer.
fn cut(mut reason: String) -> String {
    if reason.is_empty() {
        return "without a reason".to_string();
    }
    let mut fitting = (0..=reason.len().min(REFUSAL_BYTES_MAX)).rev();
    let end = fitting.find(|end| reason.is_char_boundary(*end));
    reason.truncate(end.unwrap_or(0));
    reason
}
