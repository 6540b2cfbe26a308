//! The consent protocol of a *distribution*: a namespace whose subscribers can veto updates. The primary logs the
//! subscribers, collects their responses to each update that needs consent, and decides the outcome.
//!
//! `subscribers` tracks the logged subscribers, `open_updates` the updates that wait for them, and `prefixes` their
//! scopes (the key prefixes that they subscribe to). Every decision is a log record (`records`), so a new primary
//! resumes from its log. Only an `in_sync` namespace with a single shard can be a distribution.
//!
//! # Steps
//!
//! 1. A subscriber and its scope are logged. The subscriber is *consulted* on updates that are opened later and write
//!    in its scope. It is removed when it leaves or stays silent too long, but not while an open update is consulting
//!    it.
//! 2. The primary runs the request without applying it, and logs its changes as an *open update*. If no subscriber is
//!    affected, or a condition fails, the request is logged like any other. A retry waits for the same outcome.
//! 3. Nodes read the open update from the committed log, and offer it to their subscribers. A subscriber stores the new
//!    values on disk, lets its application check them, and accepts or declines. It repeats this response until it
//!    learns the outcome. Its node forwards the response to the primary, and to each new primary.
//! 4. The first refusal, a timeout or a cancellation ends the update. The outcome is a record under the writer's
//!    request id. It applies the offered values or lists the refusals and their reasons, and deletes the open update.
//!
//! While an update is open, these requests are rejected with `AWAITS_CONSENT`:
//!
//! - writes in the scope of a consulted subscriber, and changes to such a scope;
//! - writes to keys that the update read, tested or writes, including a conflict that it resolves;
//! - other updates that need consent from a subscriber whose scope the open update changes. (That subscriber registered
//!   too late to be consulted on the open update.)
//!
//! An orphan that would make such a write waits too. So the values that were offered are the values that are applied.
//!
//! A new primary reads the subscribers and open updates from its objects, consults all subscribers again, and restarts
//! the timeout. Followers are notified of each commit immediately.
//!
//! # Damage
//!
//! A primary is *damaged* if it has found corrupt data. It stays primary only if no healthy replica could take over, so
//! it keeps serving. If it cannot read the subscribers or the open updates, it cannot know which writes are allowed: it
//! serves reads and retries, and accepts no new writes. An accepted update whose objects are unreadable stays open,
//! until it is cancelled or a healthy primary decides it.

mod open_updates;
mod prefixes;
mod records;
mod subscribers;

use super::log::Log;
use super::responses::{LoggedResponse, ReplyTo};
use super::write::new_response;
use crate::consent::{Consent, OPEN_PREFIX, OpenUpdate, SUBSCRIBER_PREFIX, Subscriber, open_key};
use crate::evaluate::perform;
use crate::features::Feature;
use crate::outcome::Outcome;
use crate::record::Record;
use crate::request::Op;
use crate::shard::effect::{Caller, Effect, SubscriberCall, Write};
use crate::shard::local::disk_space::{reject_growth, space_for_outcome};
use crate::shard::local::storage_failure;
use crate::shard::primary::own_records::{append, log_internal};
use crate::shard::step::Step;
use crate::shard::subscriber_call::{DistributionReport, SubscriberReply, SubscriberRequest};
use crate::store::{DiskSpace, StoreError};
use crate::time::{Duration, Instant};
use bytes::Bytes;
use open_updates::{OpenUpdates, WaitingWrite};
use prefixes::Prefixes;
use records::{build_outcome, outcome_fits};
use std::collections::VecDeque;
use subscribers::{Subscribers, change_to_op};
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::limits::{CONSENT_MS_MAX, OPEN_UPDATES_MAX, SUBSCRIBERS_MAX};
use understudy_proto::{LogPosition, RequestId, SubscriberId};

#[derive(Debug, Default)]
pub struct Distribution {
    /// Whether the subscribers and open updates have been loaded from the store.
    loaded: bool,
    /// The error that prevented loading them.
    unreadable: Option<StoreError>,
    subscribers: Subscribers,
    open: OpenUpdates,
    /// Replies that wait for a record to commit, each with the record's batch and position.
    replies: VecDeque<(u64, LogPosition, Caller, SubscriberReply)>,
}

/// The result of trying to open an update.
pub enum Opening {
    /// No subscriber is affected, or the update changes nothing. It is logged like any other write.
    NotNeeded,
    /// The update is now open, and waits for consent.
    Opened,
    Refused(Failure),
}

/// A decided update, with the responses for its waiting callers. They may be sent once the record is committed.
pub type DecidedUpdate = (RequestId, Vec<(ReplyTo, LoggedResponse)>);

impl Distribution {
    // ---- loading

    /// Loads the subscribers and open updates from the committed objects, unless that was already done.
    pub fn load(&mut self, step: &Step<'_>) -> Result<(), StoreError> {
        // `clients` is this node's view of the tables, which includes the namespace's settings.
        if self.loaded || !step.clients.is_distribution(step.shard()) {
            return Ok(());
        }
        self.check_readable()?;
        self.read_from_store(step).inspect_err(|error| {
            self.subscribers = Subscribers::default();
            self.open = OpenUpdates::default();
            self.unreadable = Some(error.clone());
        })
    }

    /// Fails if the subscribers and open updates could not be loaded.
    pub fn check_readable(&self) -> Result<(), StoreError> {
        self.unreadable.clone().map_or(Ok(()), Err)
    }

    fn read_from_store(&mut self, step: &Step<'_>) -> Result<(), StoreError> {
        let corrupt = |malformed| StoreError::Corrupt(format!("{}: {malformed}", step.shard()));
        for (key, object) in step.committed_with_prefix(SUBSCRIBER_PREFIX)? {
            let (id, subscriber) = Subscriber::of_object(&key, &object).map_err(corrupt)?;
            let since = object.last.pair;
            self.subscribers.add(id, subscriber, since, step.now);
        }
        for (key, object) in step.committed_with_prefix(OPEN_PREFIX)? {
            let (id, update) = OpenUpdate::of_object(&key, &object).map_err(corrupt)?;
            self.add_open((id, object.last.pair), &update, step.now);
        }
        self.loaded = true;
        Ok(())
    }

    fn add_open(&mut self, open: (RequestId, LogPosition), update: &OpenUpdate, now: Instant) {
        let written: Vec<Bytes> = update.objects.iter().map(|(key, _)| key.clone()).collect();
        self.open
            .add(open, update, &written, &self.subscribers, now);
    }

    // ---- status

    /// Whether there are subscribers, so that followers must be notified of each commit immediately.
    pub fn has_subscribers(&self) -> bool {
        !self.subscribers.is_empty()
    }

    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    pub fn waiting_callers(&self) -> usize {
        self.open.waiting() + self.subscribers.waiting() + self.replies.len()
    }

    /// Returns the next time at which there may be work to do without a new request.
    pub fn next_tick(&self) -> Instant {
        let busy = self.has_open()
            || self.subscribers.has_changes()
            || self.subscribers.has_leaving()
            || !self.replies.is_empty();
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

    /// Checks that the shard supports subscribers with consent.
    pub fn check_supported(step: &Step<'_>) -> Result<(), Failure> {
        let why = if !step.local.is_in_sync() || !step.clients.is_distribution(step.shard()) {
            "subscribers consent only in a namespace of mode in_sync with one shard"
        } else if !step.stored.may_use(Feature::Consent) {
            "a member of the cluster has an older version, which does not support consent; upgrade it"
        } else {
            return Ok(());
        };
        Err(Failure::no(Reason::NotAllowed, why))
    }

    pub fn on_call(&mut self, step: &mut Step<'_>, call: SubscriberCall) {
        let SubscriberCall { caller, request } = call;
        let now = step.now;
        let answer = match request {
            SubscriberRequest::Subscribe(id, subscriber) => {
                let space = step.stored.disk_space();
                let result = self.subscribe(id, subscriber, caller, space, now);
                result.transpose()
            }
            SubscriberRequest::Renew(mut ids) => {
                ids.retain(|id| self.subscribers.renew(*id, now).is_none());
                Some(Ok(SubscriberReply::Renewed { unknown: ids }))
            }
            SubscriberRequest::Leave(id) => self.leave(id, caller).transpose(),
            SubscriberRequest::Answer(answer) => {
                self.subscribers.touch(answer.subscriber, now);
                self.open.on_answer(answer);
                Some(Ok(SubscriberReply::Done))
            }
            SubscriberRequest::Cancel(update) => match self.open.cancel(update, caller) {
                true => None,
                false => Some(Err(Failure::no(
                    Reason::NotFound,
                    "no update under this request id waits for consent; look up the request's outcome",
                ))),
            },
        };
        let reply = |response| Effect::SubscriberResponse { caller, response };
        step.out.extend(answer.map(reply));
    }

    /// Registers a subscriber. Returns `None` if the reply is deferred until its record is committed.
    fn subscribe(
        &mut self,
        id: SubscriberId,
        subscriber: Subscriber,
        caller: Caller,
        space: DiskSpace,
        now: Instant,
    ) -> Result<Option<SubscriberReply>, Failure> {
        subscriber.check()?;
        let since = self.subscribers.renew(id, now);
        let registered = self.subscribers.get(id);
        let same_scope = registered.is_some_and(|registered| registered.scope == subscriber.scope);
        let consulted_by = self.open.consulting(id);
        if let Some(since) = since
            && (registered == Some(&subscriber) || (same_scope && consulted_by.is_some()))
        {
            // The subscriber's record may not be committed yet.
            let reply = SubscriberReply::Subscribed(since);
            self.replies.push_back((0, since, caller, reply));
            return Ok(None);
        }
        if let Some(update) = consulted_by {
            return Err(awaits_consent(update));
        }
        if let Some(failure) = reject_growth(space) {
            return Err(failure);
        }
        if registered.is_none() && !self.subscribers.try_admit(now) {
            let why = format!("{SUBSCRIBERS_MAX} subscribers are asked for consent, and no more");
            return Err(Failure::no(Reason::Overloaded, why));
        }
        self.subscribers
            .queue_change(id, Some(subscriber), Some(caller));
        Ok(None)
    }

    fn leave(
        &mut self,
        id: SubscriberId,
        caller: Caller,
    ) -> Result<Option<SubscriberReply>, Failure> {
        if !self.subscribers.contains(id) {
            return Ok(Some(SubscriberReply::Done));
        }
        self.subscribers.mark_leaving(id);
        if let Some(update) = self.open.consulting(id) {
            // The subscriber is removed once that update is decided, whether or not the caller retries.
            return Err(awaits_consent(update));
        }
        self.subscribers.queue_change(id, None, Some(caller));
        Ok(None)
    }

    // ---- updates

    /// Attaches a retried write to its open update, so that it waits for the same outcome. Returns `None` if no update
    /// with this id is open.
    pub fn join(&mut self, write: &Write) -> Option<Result<(), Failure>> {
        let result = self.open.find(&write.request)?;
        if result.is_ok() {
            let (reply_to, is_retry) = (ReplyTo::for_write(write), true);
            let waiting = WaitingWrite { reply_to, is_retry };
            self.open.add_caller(write.request.id, waiting);
        }
        Some(result)
    }

    /// Rejects a write that would interfere with an open update.
    pub fn check_write(&self, write: &Write) -> Result<(), Failure> {
        let needs_consent = write.consent.is_some();
        match self.open.blocker_of(&write.request, needs_consent) {
            Some(update) => Err(awaits_consent(update)),
            None => Ok(()),
        }
    }

    /// Whether the object must not change until an open update is decided.
    pub fn blocks_key(&self, key: &Bytes) -> bool {
        self.unreadable.is_some() || self.open.blocks_key(key)
    }

    /// Whether an orphan must wait until an open update is decided.
    pub fn blocks_orphan(&self, orphan: &Record) -> bool {
        let written = orphan.changes().iter().filter(|change| change.is_write());
        let written = written.map(|change| &change.key);
        self.unreadable.is_some() || self.open.blocks_orphan(orphan.request_id(), written)
    }

    /// Opens the write as an update that waits for consent, if it requests consent and affects a subscriber.
    pub fn open(
        &mut self,
        step: &mut Step<'_>,
        log: &mut Log,
        write: &Write,
    ) -> Result<Opening, StoreError> {
        let Some(consent) = write.consent else {
            return Ok(Opening::NotNeeded);
        };
        if let Err(failure) = Distribution::check_supported(step).and(check_consent_time(consent)) {
            return Ok(Opening::Refused(failure));
        }
        if matches!(step.stored.disk_space(), DiskSpace::Short { .. }) {
            // Even an update that only deletes is refused. A nearly full disk cannot log new subscribers, so they would
            // receive the update without having been consulted.
            let why = "this node's disk is nearly full: updates with consent are rejected until space is freed";
            return Ok(Opening::Refused(Failure::no(Reason::StorageFull, why)));
        }
        self.load(step)?;
        if self.subscribers.is_over_limit(step.now) {
            let why = format!(
                "more than {SUBSCRIBERS_MAX} subscribers would have to be asked, and the rest would get the update unasked; let some subscribe without consent, or write without consent"
            );
            return Ok(Opening::Refused(Failure::no(Reason::NotAllowed, why)));
        }
        self.sweep(step.now);
        while self.subscribers.has_changes() {
            // Log pending scope changes first, so that each subscriber is consulted by its newest scope.
            self.log_changes(step, log)?;
        }
        let (id, position) = (write.request.id, log.next_position(step.local));
        let (body, written) = perform(write.request.clone(), position, |key| step.newest(key))?;
        let keys: Vec<Bytes> = written.after.iter().map(|(key, _)| key.clone()).collect();
        let applies = matches!(body.outcome, Outcome::Applied(_));
        let affected = self.subscribers.affected(&keys, position);
        let scopes: Prefixes = affected.map(|(_, subscriber)| &subscriber.scope).collect();
        if !applies || scopes.is_empty() {
            return Ok(Opening::NotNeeded);
        }
        if let Some(update) = self.open.writes_in(&scopes) {
            // An affected subscriber registered after that update was opened, so the update does not consult it.
            return Ok(Opening::Refused(awaits_consent(update)));
        }
        if self.open.len() >= OPEN_UPDATES_MAX {
            let why = "too many updates are waiting for consent; retry";
            return Ok(Opening::Refused(Failure::no(Reason::Overloaded, why)));
        }
        let update = OpenUpdate::new(&write.request, consent, &written);
        if !outcome_fits(step, &update, id, position)? {
            let why = "the update is too large to wait for consent: its record would hold old, new and offered values; split it";
            return Ok(Opening::Refused(Failure::no(Reason::TooLarge, why)));
        }
        let (key, value) = (open_key(id), update.encode());
        if let Err(failure) = log_internal(step, log, vec![Op::Put { key, value }])? {
            return Ok(Opening::Refused(failure));
        }
        self.add_open((id, position), &update, step.now);
        let (reply_to, is_retry) = (ReplyTo::for_write(write), false);
        self.open
            .add_caller(id, WaitingWrite { reply_to, is_retry });
        Ok(Opening::Opened)
    }

    // ---- decisions and periodic work

    /// Logs the outcome of the next decided update, and returns the responses for its callers. Returns `None` if no
    /// update is decided. The primary must hold its lease and be able to commit.
    pub fn decide(
        &mut self,
        step: &mut Step<'_>,
        log: &mut Log,
    ) -> Result<Option<DecidedUpdate>, StoreError> {
        let space = step.stored.disk_space();
        while let Some(decided) = self.open.next_decided(&self.subscribers, space, step.now) {
            let (update, is_accepted) = (decided.update, decided.declined.is_none());
            let (body, written) = match build_outcome(step, log, decided) {
                Err(error) if is_accepted => {
                    step.ignore_if_damaged(error)?;
                    self.open.mark_unreadable(update);
                    continue;
                }
                outcome => outcome?,
            };
            if let DiskSpace::Short { left } = space {
                let needed = space_for_outcome(&body).unwrap_or(u64::MAX);
                if needed > left {
                    // The shard will move to a node with free space, which then decides the update.
                    self.open.defer(update, needed);
                    continue;
                }
            }
            let answer = new_response(body.outcome.clone(), log.next_position(step.local));
            let batch = append(step, log, body, written);
            let waiting = self.open.close(update);
            for caller in waiting.cancelled_by {
                let reply = SubscriberReply::Done;
                self.replies.push_back((batch, answer.pair, caller, reply));
            }
            let answers = waiting.writes.into_iter().map(|write| {
                let mut response = answer.clone();
                response.duplicate = write.is_retry;
                (write.reply_to, LoggedResponse { batch, response })
            });
            return Ok(Some((update, answers.collect())));
        }
        Ok(None)
    }

    /// Logs the pending subscriber changes. Called periodically, so that many changes share one record.
    pub fn log_subscribers(
        &mut self,
        step: &mut Step<'_>,
        log: &mut Log,
    ) -> Result<(), StoreError> {
        self.sweep(step.now);
        self.log_changes(step, log)
    }

    fn sweep(&mut self, now: Instant) {
        let open = &self.open;
        self.subscribers
            .sweep(now, |id| open.consulting(id).is_some());
    }

    fn log_changes(&mut self, step: &mut Step<'_>, log: &mut Log) -> Result<(), StoreError> {
        let changes = self.subscribers.take_changes();
        if changes.is_empty() {
            return Ok(());
        }
        let ops = changes
            .iter()
            .map(|(id, to, _)| change_to_op(*id, to.as_ref()));
        let logged = log_internal(step, log, ops.collect());
        let logged = logged.inspect_err(|error| {
            let callers = changes.iter().flat_map(|(_, _, callers)| callers);
            callers.for_each(|caller| refuse(*caller, unknown_outcome(error), step.out));
        })?;
        for (id, to, callers) in changes {
            let (batch, position) = match &logged {
                Ok(at) => *at,
                Err(failure) => {
                    let callers = callers.into_iter();
                    callers.for_each(|caller| refuse(caller, failure.clone(), step.out));
                    continue;
                }
            };
            let reply = match &to {
                Some(_) => SubscriberReply::Subscribed(position),
                None => SubscriberReply::Done,
            };
            self.subscribers.on_logged(id, to, position, step.now);
            let callers = callers.into_iter();
            self.replies
                .extend(callers.map(|caller| (batch, position, caller, reply.clone())));
        }
        Ok(())
    }

    /// Sends the replies whose records are committed. The caller must hold the lease.
    pub fn send_ready(&mut self, step: &mut Step<'_>) {
        let settled = |(batch, position, ..): &(u64, LogPosition, Caller, SubscriberReply)| {
            step.local.is_settled(*batch, *position)
        };
        while self.replies.front().is_some_and(settled) {
            let (_, _, caller, reply) = self.replies.pop_front().expect("the queue is not empty");
            step.out.push(Effect::SubscriberResponse {
                caller,
                response: Ok(reply),
            });
        }
    }

    pub fn expire(&mut self, now: Instant, out: &mut Vec<Effect>) {
        self.open.expire(now, out);
    }

    /// Fails all waiting callers, because the primary is stepping down. They retry at the next primary, which resumes
    /// the open updates.
    pub fn abort(mut self, out: &mut Vec<Effect>) {
        let failure = || {
            let why = "the primary was replaced; retry with the same request id";
            Failure::unknown(Reason::NoLease, why)
        };
        let waiters = self.open.take_waiters();
        for write in waiters.writes {
            write.reply_to.refuse(failure(), out);
        }
        let settling = self.replies.into_iter().map(|(_, _, caller, _)| caller);
        let callers = self.subscribers.take_callers().chain(settling);
        for caller in callers.chain(waiters.cancelled_by) {
            refuse(caller, failure(), out);
        }
    }
}

pub fn refuse(caller: Caller, failure: Failure, out: &mut Vec<Effect>) {
    let response = Err(failure);
    out.push(Effect::SubscriberResponse { caller, response });
}

/// Returns the error for a subscriber change during which the replica failed. Only the next primary knows its outcome.
fn unknown_outcome(error: &StoreError) -> Failure {
    Failure {
        applied: Applied::Unknown,
        ..storage_failure(error)
    }
}

fn awaits_consent(update: RequestId) -> Failure {
    let why =
        "an update that concerns the same subscribers or objects waits for their consent; retry";
    Failure::no(Reason::AwaitsConsent, why).with("update", update.to_string())
}

fn check_consent_time(consent: Consent) -> Result<(), Failure> {
    match consent.time {
        Duration::ZERO => Err(Failure::field("consent_ms", "at least 1")),
        time if time.as_millis() > CONSENT_MS_MAX => Err(Failure::field(
            "consent_ms",
            format!("at most {CONSENT_MS_MAX}"),
        )),
        _ => Ok(()),
    }
}
