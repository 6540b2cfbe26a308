//! A primary and the subscribers of its shard: it logs who they are, asks them about updates that need their consent, and decides.
//!
//! `subscribers` are those that the log has, `open_updates` what waits for them, with `prefixes` for what they want. Everything that
//! is decided is a record (`records`), so a new primary goes on from its log. Only the one shard of an in_sync namespace has any of
//! this.
//!
//! # The steps
//!
//! 1. Who subscribes, with its scope, is in the log. It is asked about updates that are opened later, and forgotten when it leaves or is
//!    silent for too long; who is asked at that moment, when it is asked no more.
//! 2. The primary runs the request without applying it, and logs what it would change as an *open update*. If nobody is concerned, or a
//!    condition does not hold, it is recorded like any other. A retry waits with it.
//! 3. Nodes offer the open update to their subscribers from the committed log. A subscriber keeps the new values on its disk, has its
//!    application check them, and accepts or declines, again and again until it hears the outcome. Its node tells the primary, and each new
//!    one.
//! 4. The first to decline ends it, and so do the end of the time and somebody who cancels. The outcome is a record under the caller's
//!    request id. It applies what was offered or says who declined and why, and takes the open update away.
//!
//! Until then requests are refused with `AWAITS_CONSENT` that write anything in the scope of those who are asked, or what the update read,
//! tested or writes; and so are changes of these scopes, and updates with consent that would ask somebody in whose scope this one writes.
//! A conflict that the update resolves is among what it tested. What a failover cut off waits likewise. So what was offered is what is
//! applied. A new primary reads from its objects who subscribes and what is open, asks everybody again, and gives the time once more. Its
//! copies hear of a commit at once.
//!
//! # Damage
//!
//! A damaged primary is the only copy that can serve, so it goes on. If it cannot read who subscribes or what is open, it cannot tell what may
//! be written: it serves reads and repeated requests, and takes nothing new. An accepted update whose objects it cannot read stays open, until
//! somebody cancels it or a sound primary decides it.

mod open_updates;
mod prefixes;
mod records;
mod subscribers;

use super::answers::{LoggedAnswer, ReplyTo};
use super::log::Log;
use crate::consent::{Consent, OPEN_PREFIX, OpenUpdate, SUBSCRIBER_PREFIX, Subscriber, open_key};
use crate::evaluate::perform;
use crate::features::Feature;
use crate::outcome::Outcome;
use crate::record::Record;
use crate::request::Op;
use crate::shard::effect::{
    Caller, Context, DurabilityLevel, Effect, SubscriberCall, Write, WriteAnswer,
};
use crate::shard::local::disk_space::{refused_to_grow, room_for_outcome};
use crate::shard::local::{LocalCopy, storage_failure};
use crate::shard::subscriber_call::{DistributionReport, SubscriberReply, SubscriberRequest};
use crate::store::{Room, StoreError};
use crate::time::{Duration, Instant};
use bytes::Bytes;
use open_updates::OpenUpdates;
use prefixes::Prefixes;
use records::{append, fits_a_record, log_own, outcome};
use std::collections::VecDeque;
use subscribers::{Subscribers, op_of};
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::limits::{CONSENT_MS_MAX, OPEN_UPDATES_MAX, SUBSCRIBERS_MAX};
use understudy_proto::{LogPosition, RequestId, SubscriberId};

#[derive(Debug, Default)]
pub struct Distribution {
    /// What the log has of it was read.
    known: bool,
    /// Why it cannot be.
    unreadable: Option<StoreError>,
    subscribers: Subscribers,
    open: OpenUpdates,
    /// Replies that wait until a record is committed, with the batch that carries it.
    settling: VecDeque<(u64, LogPosition, Caller, SubscriberReply)>,
}

/// What becomes of an update that needs consent.
pub enum Opening {
    /// Nobody has to be asked, or it changes nothing: it is recorded like any other.
    AsUsual,
    /// It is open.
    Opened,
    Refused(Failure),
}

/// The answers for those who waited for an update, once its batch is durable and its record committed.
pub type Outcomes = (RequestId, Vec<(ReplyTo, LoggedAnswer)>);

impl Distribution {
    // ---- what the log has

    /// The copy serves as primary from now on, and goes on with what it finds.
    pub fn load(&mut self, local: &LocalCopy, context: &Context<'_>) -> Result<(), StoreError> {
        if self.known || !context.clients.is_distribution(local.shard()) {
            return Ok(());
        }
        self.check_readable()?;
        self.read(local, context).inspect_err(|error| {
            self.subscribers = Subscribers::default();
            self.open = OpenUpdates::default();
            self.unreadable = Some(error.clone());
        })
    }

    /// Fails if nobody can tell who subscribes and what is open.
    pub fn check_readable(&self) -> Result<(), StoreError> {
        self.unreadable.clone().map_or(Ok(()), Err)
    }

    fn read(&mut self, local: &LocalCopy, context: &Context<'_>) -> Result<(), StoreError> {
        let corrupt = |malformed| StoreError::Corrupt(format!("{}: {malformed}", local.shard()));
        for (key, object) in local.committed_with_prefix(context, SUBSCRIBER_PREFIX)? {
            let (id, subscriber) = Subscriber::of_object(&key, &object).map_err(corrupt)?;
            let since = object.last.pair;
            self.subscribers.add(id, subscriber, since, context.now);
        }
        for (key, object) in local.committed_with_prefix(context, OPEN_PREFIX)? {
            let (id, update) = OpenUpdate::of_object(&key, &object).map_err(corrupt)?;
            self.add_open((id, object.last.pair), &update, context.now);
        }
        self.known = true;
        Ok(())
    }

    fn add_open(&mut self, open: (RequestId, LogPosition), update: &OpenUpdate, now: Instant) {
        let written: Vec<Bytes> = update.objects.iter().map(|(key, _)| key.clone()).collect();
        self.open
            .add(open, update, &written, &self.subscribers, now);
    }

    // ---- how it stands

    /// Whether copies are to hear of what is committed at once.
    pub fn has_subscribers(&self) -> bool {
        !self.subscribers.is_empty()
    }

    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    pub fn waiting(&self) -> usize {
        self.open.waiting() + self.subscribers.waiting() + self.settling.len()
    }

    /// When there may be something to do, if nobody asks.
    pub fn next(&self) -> Instant {
        let busy = self.has_open()
            || self.subscribers.has_changes()
            || self.subscribers.has_leaving()
            || !self.settling.is_empty();
        match busy {
            true => Instant::ZERO,
            false => self.subscribers.next_sweep(),
        }
    }

    pub fn report(&self, now: Instant) -> DistributionReport {
        DistributionReport {
            subscribers: self.subscribers.report(),
            open: self.open.report(now),
        }
    }

    // ---- subscribers

    /// Whether the shard can have any.
    pub fn check(local: &LocalCopy, context: &Context<'_>) -> Result<(), Failure> {
        let why = if !local.is_in_sync() || !context.clients.is_distribution(local.shard()) {
            "subscribers consent only in a namespace of mode in_sync with one shard"
        } else if !context.stored.may_use(Feature::Consent) {
            "a member of the cluster has an older version, which does not know of consent; install the new one there"
        } else {
            return Ok(());
        };
        Err(Failure::no(Reason::NotAllowed, why))
    }

    pub fn on_call(&mut self, context: &Context<'_>, call: SubscriberCall, out: &mut Vec<Effect>) {
        let SubscriberCall { caller, asks } = call;
        let now = context.now;
        let answer = match asks {
            SubscriberRequest::Subscribe(id, subscriber) => {
                let room = context.stored.room();
                let asked = self.subscribe(id, subscriber, caller, room, now);
                asked.transpose()
            }
            SubscriberRequest::Renew(mut ids) => {
                ids.retain(|id| self.subscribers.is_there(*id, now).is_none());
                Some(Ok(SubscriberReply::Renewed { unknown: ids }))
            }
            SubscriberRequest::Leave(id) => self.leave(id, caller).transpose(),
            SubscriberRequest::Answer(answer) => {
                self.subscribers.hear(answer.subscriber, now);
                self.open.on_answer(answer);
                Some(Ok(SubscriberReply::Done))
            }
            SubscriberRequest::Cancel(update) => match self.open.cancel(update, caller) {
                true => None,
                false => Some(Err(Failure::no(
                    Reason::NotFound,
                    "no update under this request id waits for consent; its outcome tells what became of it",
                ))),
            },
        };
        let reply = |answer| Effect::SubscriberAnswered { caller, answer };
        out.extend(answer.map(reply));
    }

    /// `None`: it is answered when that is committed.
    fn subscribe(
        &mut self,
        id: SubscriberId,
        subscriber: Subscriber,
        caller: Caller,
        room: Room,
        now: Instant,
    ) -> Result<Option<SubscriberReply>, Failure> {
        subscriber.check()?;
        let since = self.subscribers.is_there(id, now);
        let known = self.subscribers.get(id);
        let same_scope = known.is_some_and(|known| known.scope == subscriber.scope);
        let asked = self.open.asks(id);
        if let Some(since) = since
            && (known == Some(&subscriber) || (same_scope && asked.is_some()))
        {
            // Its record may still be on its way.
            let reply = SubscriberReply::Subscribed(since);
            self.settling.push_back((0, since, caller, reply));
            return Ok(None);
        }
        if let Some(update) = asked {
            return Err(awaits(update));
        }
        if let Some(failure) = refused_to_grow(room) {
            return Err(failure);
        }
        if known.is_none() && !self.subscribers.has_room(now) {
            let why = format!("{SUBSCRIBERS_MAX} subscribers are asked for consent, and no more");
            return Err(Failure::no(Reason::Overloaded, why));
        }
        self.subscribers.change(id, Some(subscriber), Some(caller));
        Ok(None)
    }

    fn leave(
        &mut self,
        id: SubscriberId,
        caller: Caller,
    ) -> Result<Option<SubscriberReply>, Failure> {
        if !self.subscribers.has(id) {
            return Ok(Some(SubscriberReply::Done));
        }
        self.subscribers.leaves(id);
        if let Some(update) = self.open.asks(id) {
            // It is forgotten when that is decided, whether the caller asks again or not.
            return Err(awaits(update));
        }
        self.subscribers.change(id, None, Some(caller));
        Ok(None)
    }

    // ---- updates

    /// Whether the update is open already: then whoever asks waits with it.
    pub fn join(&mut self, write: &Write) -> Option<Result<(), Failure>> {
        let found = self.open.find(&write.request)?;
        if found.is_ok() {
            let reply_to = ReplyTo::of(write);
            self.open.wait(write.request.id, reply_to, true);
        }
        Some(found)
    }

    /// Nothing that concerns those who are asked may change meanwhile.
    pub fn may_run(&self, write: &Write) -> Result<(), Failure> {
        let opens = write.consent.is_some();
        match self.open.stands_in_the_way(&write.request, opens) {
            Some(update) => Err(awaits(update)),
            None => Ok(()),
        }
    }

    /// Whether what a failover cut off has to wait until an open update is decided.
    pub fn holds_back(&self, orphan: &Record) -> bool {
        let written = orphan.changes().iter().filter(|change| change.is_write());
        let written = written.map(|change| &change.key);
        self.unreadable.is_some() || self.open.holds_back(orphan.request_id(), written)
    }

    /// Opens an update that somebody has to consent to.
    pub fn open(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        write: &Write,
        out: &mut Vec<Effect>,
    ) -> Result<Opening, StoreError> {
        let Some(consent) = write.consent else {
            return Ok(Opening::AsUsual);
        };
        if let Err(failure) = Distribution::check(local, context).and(check_time(consent)) {
            return Ok(Opening::Refused(failure));
        }
        if matches!(context.stored.room(), Room::Short { .. }) {
            // Who comes now cannot be recorded either, and would get a deletion unasked.
            let why = "this node's disk is nearly full: nobody can be asked for consent before there is room on it";
            return Ok(Opening::Refused(Failure::no(Reason::StorageFull, why)));
        }
        self.load(local, context)?;
        if self.subscribers.lacks_some(context.now) {
            let why = format!(
                "more than {SUBSCRIBERS_MAX} subscribers would have to be asked, and the rest would get the update without; let some subscribe without consent, or write without it"
            );
            return Ok(Opening::Refused(Failure::no(Reason::NotAllowed, why)));
        }
        self.sweep(context.now);
        while self.subscribers.has_changes() {
            // Who asked for another scope before is asked about that one.
            self.log_changes(local, context, log, out)?;
        }
        let (id, pair) = (write.request.id, log.next_pair(local));
        let (body, written) = perform(write.request.clone(), pair, |key| {
            local.newest(context, key)
        })?;
        let keys: Vec<Bytes> = written.after.iter().map(|(key, _)| key.clone()).collect();
        let applies = matches!(body.outcome, Outcome::Applied(_));
        let asked = self.subscribers.concerned(&keys, pair);
        let scopes: Prefixes = asked.map(|(_, subscriber)| &subscriber.scope).collect();
        if !applies || scopes.is_empty() {
            return Ok(Opening::AsUsual);
        }
        if let Some(update) = self.open.writes_in(&scopes) {
            // Somebody came after that one was opened, and is not asked about it.
            return Ok(Opening::Refused(awaits(update)));
        }
        if self.open.len() >= OPEN_UPDATES_MAX {
            let why = "as many updates wait for consent as may; ask again";
            return Ok(Opening::Refused(Failure::no(Reason::Overloaded, why)));
        }
        let update = OpenUpdate::new(&write.request, consent, &written);
        if !fits_a_record(local, context, &update, id, pair)? {
            let why = "the update is too large to wait for consent: its record bears old, new and offered values; split it";
            return Ok(Opening::Refused(Failure::no(Reason::TooLarge, why)));
        }
        let (key, value) = (open_key(id), update.encode());
        if let Err(failure) = log_own(local, context, log, vec![Op::Put { key, value }], out)? {
            return Ok(Opening::Refused(failure));
        }
        self.add_open((id, pair), &update, context.now);
        self.open.wait(id, ReplyTo::of(write), false);
        Ok(Opening::Opened)
    }

    // ---- what is due

    /// Logs the outcome of the next update that is decided by now, and gives the answers to it. The primary may write: it has its
    /// lease, and something can commit. `None`: there is none.
    pub fn decide(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        out: &mut Vec<Effect>,
    ) -> Result<Option<Outcomes>, StoreError> {
        let room = context.stored.room();
        while let Some(decided) = self.open.next_decided(&self.subscribers, room, context.now) {
            let (update, is_accepted) = (decided.update, decided.declined.is_none());
            let (body, written) = match outcome(local, context, log, decided) {
                Err(error) if is_accepted => {
                    local.endures(error)?;
                    self.open.set_aside(update);
                    continue;
                }
                outcome => outcome?,
            };
            if let Room::Short { left } = room {
                let needs = room_for_outcome(&body).unwrap_or(u64::MAX);
                if needs > left {
                    // The shard goes to a node with room, where it is decided.
                    self.open.put_off(update, needs);
                    continue;
                }
            }
            let answer = WriteAnswer {
                outcome: body.outcome.clone(),
                pair: log.next_pair(local),
                duplicate: false,
                copies_durable: 0,
                conflict: false,
                level: DurabilityLevel::Primary,
                recorded: true,
            };
            let batch = append(local, context, log, body, written, out);
            let waiting = self.open.close(update);
            for caller in waiting.cancelled_by {
                let reply = SubscriberReply::Done;
                self.settling.push_back((batch, answer.pair, caller, reply));
            }
            let answers = waiting.callers.into_iter().map(|(reply_to, again)| {
                let answer = WriteAnswer {
                    duplicate: again,
                    ..answer.clone()
                };
                (reply_to, LoggedAnswer { batch, answer })
            });
            return Ok(Some((update, answers.collect())));
        }
        Ok(None)
    }

    /// Once in a while, so that many come into one record.
    pub fn log_subscribers(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        self.sweep(context.now);
        self.log_changes(local, context, log, out)
    }

    fn sweep(&mut self, now: Instant) {
        let open = &self.open;
        self.subscribers.sweep(now, |id| open.asks(id).is_some());
    }

    fn log_changes(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let changes = self.subscribers.take_changes();
        if changes.is_empty() {
            return Ok(());
        }
        let ops = changes.iter().map(|(id, to, _)| op_of(*id, to.as_ref()));
        let logged = log_own(local, context, log, ops.collect(), out);
        let logged = logged.inspect_err(|error| {
            let callers = changes.iter().flat_map(|(_, _, callers)| callers);
            callers.for_each(|caller| refuse(*caller, not_logged(error), out));
        })?;
        for (id, to, callers) in changes {
            let (batch, pair) = match &logged {
                Ok(at) => *at,
                Err(failure) => {
                    let callers = callers.into_iter();
                    callers.for_each(|caller| refuse(caller, failure.clone(), out));
                    continue;
                }
            };
            let reply = match &to {
                Some(_) => SubscriberReply::Subscribed(pair),
                None => SubscriberReply::Done,
            };
            self.subscribers.is_logged(id, to, pair, context.now);
            let callers = callers.into_iter();
            self.settling
                .extend(callers.map(|caller| (batch, pair, caller, reply.clone())));
        }
        Ok(())
    }

    /// Gives the replies whose records are committed; the lease holds.
    pub fn answer(&mut self, local: &LocalCopy, out: &mut Vec<Effect>) {
        let settled = |(batch, pair, ..): &(u64, LogPosition, Caller, SubscriberReply)| {
            local.is_settled(*batch, *pair)
        };
        while self.settling.front().is_some_and(settled) {
            let (_, _, caller, reply) = self.settling.pop_front().expect("it has a front");
            out.push(Effect::SubscriberAnswered {
                caller,
                answer: Ok(reply),
            });
        }
    }

    pub fn expire(&mut self, now: Instant, out: &mut Vec<Effect>) {
        self.open.expire(now, out);
    }

    /// The role ends: whoever waits asks the next primary, which goes on with what is open.
    pub fn dismiss(mut self, out: &mut Vec<Effect>) {
        let failure = || {
            let why = "the primary was replaced; ask again under the same id";
            Failure::unknown(Reason::NoLease, why)
        };
        let (writers, cancelled_by) = self.open.take_callers();
        for reply_to in writers {
            reply_to.refuse(failure(), out);
        }
        let settling = self.settling.into_iter().map(|(_, _, caller, _)| caller);
        let callers = self.subscribers.take_callers().chain(settling);
        for caller in callers.chain(cancelled_by) {
            refuse(caller, failure(), out);
        }
    }
}

pub fn refuse(caller: Caller, failure: Failure, out: &mut Vec<Effect>) {
    let answer = Err(failure);
    out.push(Effect::SubscriberAnswered { caller, answer });
}

/// The copy cannot go on: whoever is primary next knows.
fn not_logged(error: &StoreError) -> Failure {
    Failure {
        applied: Applied::Unknown,
        ..storage_failure(error)
    }
}

fn awaits(update: RequestId) -> Failure {
    let why = "an update that concerns the same subscribers or objects waits for their consent; ask again";
    Failure::no(Reason::AwaitsConsent, why).with("update", update.to_string())
}

fn check_time(consent: Consent) -> Result<(), Failure> {
    match consent.time {
        Duration::ZERO => Err(Failure::field("consent_ms", "at least 1")),
        time if time.as_millis() > CONSENT_MS_MAX => Err(Failure::field(
            "consent_ms",
            format!("at most {CONSENT_MS_MAX}"),
        )),
        _ => Ok(()),
    }
}
