//! The primary's handling of one write: it repeats the stored outcome, refuses the write, or executes and logs it.
//! `check_and_log` lists the steps in order.
//!
//! Clients retry with the same request id, and no request may take effect twice (I8). Three things complicate that:
//!
//! - A *fence* blocks a request id. When a client looks up the outcome of a request that never arrived, the lookup
//!   writes a fence under that id, so that the request cannot execute later. `is_fence(request)` means that the
//!   incoming request is itself a fence. `is_fenced(entry)` means that a fence has already blocked the id.
//! - While a cut is open, a store that the failover left behind may hold an earlier attempt, which this log lacks. The
//!   assignment's `oldest_open_cut` is the log position at which the earliest such failover diverged.
//! - An *open update* is a write to a distribution that still waits for the consent of the subscribers.

use super::compute::{CallResult, compute};
use super::dedup_expiry::DedupExpiry;
use super::distribution::{Distribution, Opening};
use super::locks::Locks;
use super::log::Log;
use super::object_expiry::{delete_due, deletions_pending, set_expiry_times};
use super::reconcile::{fate_record, prepare_take};
use super::responses::LoggedResponse;
use super::tracker::Tracker;
use crate::computed::outcome_of;
use crate::dedup::{DedupEntry, Fate};
use crate::evaluate::{Written, perform, perform_computed};
use crate::features::Feature;
use crate::fence::{is_fence, is_fenced};
use crate::object::{LastWrite, Object, Value};
use crate::outcome::Outcome;
use crate::record::conflict::is_reserved;
use crate::record::{Body, PlainPut};
use crate::request::{Precondition, Request};
use crate::shard::effect::{Caller, Context, DurabilityLevel, Effect, Write, WriteResponse};
use crate::shard::local::disk_space::{reject_cleanup, reject_growth, reject_if_no_space};
use crate::shard::local::{LocalReplica, storage_failure};
use crate::shard::step::Step;
use crate::store::StoreError;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{LogPosition, RequestId};

/// The message for a request whose outcome an open cut leaves in doubt.
const OPEN_CUT_MESSAGE: &str = "a copy that a failover left behind may hold the request; retry when that copy is back or declared lost";

/// The parts of the primary's state that a write uses.
pub struct WriteParts<'a> {
    pub log: &'a mut Log,
    /// Looks up dedup entries and the clients' floors, and expires old entries.
    pub expiry: &'a mut DedupExpiry,
    pub distribution: &'a mut Distribution,
    pub tracker: &'a Tracker,
}

enum WriteError {
    /// The write is refused with this failure. The replica is healthy.
    Refused(Failure),
    /// A read from the store failed.
    Store(StoreError),
}

impl From<Failure> for WriteError {
    fn from(failure: Failure) -> WriteError {
        WriteError::Refused(failure)
    }
}

impl From<StoreError> for WriteError {
    fn from(error: StoreError) -> WriteError {
        WriteError::Store(error)
    }
}

/// Handles a write, and returns the response to send once its record is durable (in_sync: committed).
///
/// Returns `None` if the write waits for consent, or was refused. The refusal is then already in `out`.
pub fn run(
    step: &mut Step<'_>,
    parts: WriteParts<'_>,
    locks: &Locks,
    write: Write,
) -> Result<Option<LoggedResponse>, StoreError> {
    let caller = write.caller;
    check_and_log(step, parts, locks, write)
        .or_else(|error| on_error(step, caller, error).map(|()| None))
}

/// The result of the checks that precede the execution of a write.
pub enum Admission {
    New,
    Duplicate(LoggedResponse),
    /// The refusal is already in `out`.
    Refused,
}

/// Like `run`, but neither executes nor logs the write. A write that has to wait for locks is checked before and after.
pub fn admit(
    step: &mut Step<'_>,
    mut parts: WriteParts<'_>,
    write: &Write,
) -> Result<Admission, StoreError> {
    let checked = stored_response(step, &mut parts, write).and_then(|stored| match stored {
        Some(response) => Ok(Admission::Duplicate(response)),
        None => check_new(step, &mut parts, write).map(|()| Admission::New),
    });
    checked.or_else(|error| on_error(step, write.caller, error).map(|()| Admission::Refused))
}

#[cold]
fn on_error(step: &mut Step<'_>, caller: Caller, error: WriteError) -> Result<(), StoreError> {
    match error {
        WriteError::Refused(failure) => refuse(caller, failure, step.out),
        WriteError::Store(error) => {
            refuse(caller, storage_failure(&error), step.out);
            // All reads for a record precede its first change, so the failed read has left the state intact.
            step.ignore_if_damaged(error)?;
        }
    }
    Ok(())
}

/// Sends a failure to the caller of a write.
pub fn refuse(caller: Caller, failure: Failure, out: &mut Vec<Effect>) {
    let response = Err(failure);
    out.push(Effect::Reply { caller, response });
}

/// Takes a write through all checks, and logs it if it passes them. Returns `None` if the write waits for consent.
fn check_and_log(
    step: &mut Step<'_>,
    mut parts: WriteParts<'_>,
    locks: &Locks,
    mut write: Write,
) -> Result<Option<LoggedResponse>, WriteError> {
    let (id, is_first) = (write.request.id, is_first_attempt(&write.request));

    // A retry gets the stored outcome, even if a new request would be refused now.
    if let Some(answer) = stored_response(step, &mut parts, &write)? {
        return Ok(Some(answer));
    }

    // A retry of an open update waits together with the earlier attempt.
    parts.distribution.check_readable()?;
    if let Some(result) = parts.distribution.join(&write) {
        result?;
        return Ok(None);
    }

    check_new(step, &mut parts, &write)?;

    // The request must not see objects whose time is over.
    set_expiry_times(step.context, &mut write.request)?;
    let keys = write.request.keys();
    let keys = keys.filter(|key| !parts.distribution.blocks_key(key));
    if !delete_due(step, parts.log, locks, keys)? {
        return Err(deletions_pending().into());
    }
    prepare_take(step, &mut write.request)?
        .map_err(|failure| qualify_refusal(step.local, is_first, failure))?;

    let call_result = call_function(step, parts.log, &mut write)?
        .map_err(|failure| qualify_refusal(step.local, is_first, failure))?;
    // A function call that changes nothing needs no record if this is its first attempt. After a retry, another attempt
    // could still execute and get a different result, so the outcome must be logged.
    // A deletion that found nothing is logged too while orphans may return, and then has a reserved condition.
    let is_marked = || write.request.keys().any(|key| is_reserved(key));
    let needs_no_record = write.request.ops.is_empty() && is_first && !is_marked();
    if needs_no_record && let Some(result) = call_result {
        return Ok(Some(unlogged_response(step.local, id, result)));
    }

    // The write must not collide with an open update, and may itself need consent.
    let distribution = parts.distribution;
    distribution.check_write(&write)?;
    match distribution.open(step, parts.log, &write)? {
        Opening::NotNeeded => {}
        Opening::Opened => return Ok(None),
        Opening::Refused(failure) => {
            return Err(qualify_refusal(step.local, is_first, failure).into());
        }
    }

    let answer = execute_and_log(step, parts.log, write.request, call_result)?;
    parts.expiry.on_entry(id.client);
    Ok(Some(answer))
}

// ---- requests that have a dedup entry

/// Returns the first outcome of a request that has run before.
#[inline(always)]
fn stored_response(
    step: &Step<'_>,
    parts: &mut WriteParts<'_>,
    write: &Write,
) -> Result<Option<LoggedResponse>, WriteError> {
    let id = write.request.id;
    let stored = parts.expiry.entry(step, id)?;
    if let Some((batch, entry)) = stored {
        check_fence(step.local, &write.request, &entry)?;
        check_same_content(step.local, parts.tracker, &write.request, batch, &entry)?;
        return Ok(Some(duplicate_response(step, id, batch, entry)?));
    }
    Ok(None)
}

/// Fails if the entry is a fence, but the request may have executed anyway: a record with its id became a conflict, or
/// a store that an earlier failover left behind may hold one.
fn check_fence(local: &LocalReplica, request: &Request, entry: &DedupEntry) -> Result<(), Failure> {
    if !is_fenced(entry) {
        return Ok(());
    }
    if !entry.conflicts.is_empty() {
        let why = "a record with this request id became a conflict after a failover; the request may have run, and will not run again";
        return Err(Failure::unknown(Reason::RequestExpired, why));
    }
    if !has_open_cut_before(local, entry.position) {
        return Ok(());
    }
    // A lookup is refused. A write gets `Starting`, which here only means "not available yet, retry".
    let reason = match is_fence(request) {
        true => Reason::NotAllowed,
        false => Reason::Starting,
    };
    Err(Failure::no(reason, OPEN_CUT_MESSAGE))
}

/// Fails if the request id was already used by a different request or by a fence. The fingerprint is the hash of a
/// request's content. `batch` is the store batch that writes the entry.
///
/// The refusal says whether the first request was applied. That is as true as the response to a retry of the first request,
/// because both come from a settled entry. No invariant depends on it: the check logs nothing, and lets no request run.
fn check_same_content(
    local: &LocalReplica,
    tracker: &Tracker,
    request: &Request,
    batch: u64,
    entry: &DedupEntry,
) -> Result<(), Failure> {
    if entry.fingerprint == request.fingerprint {
        return Ok(());
    }
    // A *settled* record is durable and, in an `in_sync` shard, committed.
    let is_settled = local.is_settled(batch, entry.position);
    let survives_failover =
        is_settled && (local.is_in_sync() || tracker.is_at_all_candidates(local, entry.position));
    if is_fenced(entry) && !survives_failover {
        // A failover could still drop the fence, and another attempt could then execute.
        let why = "an outcome lookup fenced this request id, and the fence has not reached every copy yet; retry";
        return Err(Failure::no(Reason::Starting, why));
    }
    // The entry of a part of a transaction across shards, or of a conflict, does not say whether the request is in effect.
    let may_hide = may_hide_other_content(local, entry);
    let is_applied = matches!(entry.outcome, Outcome::Applied(_));
    let is_known = entry.fate == Fate::InEffect && entry.conflicts.is_empty();
    let is_known = is_known && (is_applied || !may_hide) && !is_fence(request);
    if is_known && !is_settled {
        let why = "a write with this id and other content is still being committed; retry";
        return Err(Failure::no(Reason::Starting, why));
    }
    let first_applied = is_known.then_some(is_applied);
    let mut failure = reused(request.id, is_fenced(entry), first_applied);
    // An old primary may have executed this content under the same id, in a record that this log lacks. The error then
    // says that only this attempt did not run, and that an earlier one may have: the argument of `for_this_attempt` is
    // `earlier_may_have_run`.
    if may_hide && !is_fence(request) {
        failure = failure.for_this_attempt(true);
    }
    Err(failure.with("first_pair", entry.position.to_string()))
}

/// Returns the refusal of a request whose id belongs to another request or to a fence.
pub fn reused(id: RequestId, is_fenced: bool, first_applied: Option<bool>) -> Failure {
    let why = match is_fenced {
        true if id.client.is_keyed() => {
            "an outcome lookup fenced this idempotency key; retry with a new key"
        }
        true => "an outcome lookup fenced this request id, so it never runs; retry with a new id",
        false if id.client.is_keyed() => "this idempotency key was used before with other content",
        false => "this request id was used before with other content",
    };
    let (first_applied, suffix) = match first_applied {
        Some(true) => ("yes", ", and that write was applied"),
        Some(false) if is_fenced => ("no", ""),
        Some(false) => ("no", ", and that write changed nothing"),
        None => ("unknown", ""),
    };
    let failure = Failure::no(Reason::RequestIdReused, format!("{why}{suffix}"));
    failure.with("first_applied", first_applied)
}

/// Whether a request with other content may have run under the entry's id, on another branch of the log.
pub fn may_hide_other_content(local: &LocalReplica, entry: &DedupEntry) -> bool {
    has_open_cut_before(local, entry.position) || !entry.conflicts.is_empty()
}

/// Whether a failover that may still have orphans diverged before `position`.
fn has_open_cut_before(local: &LocalReplica, position: LogPosition) -> bool {
    let oldest = local.assignment().oldest_open_cut;
    oldest.is_some_and(|cut| cut < position)
}

/// Returns the original outcome of a request that has already executed.
fn duplicate_response(
    step: &Step<'_>,
    id: RequestId,
    batch: u64,
    entry: DedupEntry,
) -> Result<LoggedResponse, WriteError> {
    let fate = step.local.fate(step.context, id, &entry)?;
    if fate == Fate::Unknown {
        let why = "a failover cut off this write, and it is not known whether it was applied afterwards; it will not run again";
        return Err(Failure::unknown(Reason::RequestExpired, why).into());
    }
    let mut response = new_response(entry.outcome, entry.position);
    (response.duplicate, response.fate) = (true, fate);
    Ok(LoggedResponse { batch, response })
}

// ---- new requests

/// Fails if a request without a dedup entry must not run.
#[inline(always)]
fn check_new(step: &Step<'_>, parts: &mut WriteParts<'_>, write: &Write) -> Result<(), WriteError> {
    check_admission(step, write)?;
    // An id at or below its client's floor is refused, because its dedup entry may have expired. `answered_upto` is the
    // sequence number up to which the client needs no more responses.
    let (id, answered_upto) = (write.request.id, write.request.answered_upto);
    Ok(parts.expiry.check(step, id, answered_upto)??)
}

/// Fails if a new request must not start now.
fn check_admission(step: &Step<'_>, write: &Write) -> Result<(), Failure> {
    if step.now >= write.deadline {
        // The client has timed out with an unknown outcome, and may have looked the outcome up since.
        let why = "the request's deadline passed before it could begin; it did not run";
        return Err(Failure::no(Reason::DeadlinePassed, why));
    }
    if is_fence(&write.request) && step.local.assignment().oldest_open_cut.is_some() {
        // If the missing store returns with the request, the fence would only turn that record into a conflict.
        return Err(Failure::no(Reason::NotAllowed, OPEN_CUT_MESSAGE));
    }
    if !is_supported(step.context, &write.request) {
        // The node has checked the level in the managers' tables, and the store records that level a moment later.
        let why =
            "this node has not yet stored the cluster feature level that the request needs; retry";
        return Err(Failure::no(Reason::Starting, why));
    }
    if write.consent.is_some() && write.request.has_expire() {
        let why = "an update that needs consent cannot change a time to live";
        return Err(Failure::no(Reason::NotAllowed, why));
    }
    if step.local.too_few_in_sync() {
        return Err(too_few_in_sync());
    }
    Ok(())
}

pub fn too_few_in_sync() -> Failure {
    let why = "too few copies are in sync for this namespace's min_in_sync; retry later";
    Failure::no(Reason::InSyncTooFew, why)
}

/// Whether every member of the cluster can read the request's record, and handle a retry of it.
fn is_supported(context: &Context<'_>, request: &Request) -> bool {
    let has_bound = request
        .preconditions
        .iter()
        .any(Precondition::is_counter_bound);
    (!request.id.client.is_keyed() || context.stored.may_use(Feature::IdempotencyKeys))
        && (!has_bound || context.stored.may_use(Feature::CounterBounds))
        && (!request.has_expire() || context.stored.may_use(Feature::Expiry))
}

/// Calls the server-side function that the request names, which fills in the request's operations. Returns `None` if it names none.
fn call_function(
    step: &Step<'_>,
    log: &Log,
    write: &mut Write,
) -> Result<Result<Option<CallResult>, Failure>, StoreError> {
    let Some(call) = write.request.call.clone() else {
        return Ok(Ok(None));
    };
    if write.consent.is_some() {
        let why =
            "an update that needs consent must list its operations; it cannot call a function";
        return Ok(Err(Failure::no(Reason::NotAllowed, why)));
    }
    Ok(compute(step, log, &call, &mut write.request)?.map(Some))
}

/// Returns whether the sender guarantees that no earlier attempt can execute. Only function calls carry this guarantee.
/// No sender can give it for an idempotency key, which other processes may use too.
fn is_first_attempt(request: &Request) -> bool {
    request.call.as_ref().is_some_and(|call| call.first_attempt) && !request.id.client.is_keyed()
}

/// Adds to a final refusal whether an earlier attempt of the request may have run.
///
/// A refusal by a function, or of an update that needs consent, depends on the shard's current state. So an earlier
/// attempt may have succeeded in a different state. This log has no such attempt, because there is no dedup entry and
/// the id is above the floor. But while a cut is open, a store that was left behind may have one.
fn qualify_refusal(local: &LocalReplica, is_first_attempt: bool, failure: Failure) -> Failure {
    if is_first_attempt || !failure.ends_retries() {
        return failure;
    }
    // The argument is `earlier_may_have_run`.
    failure.for_this_attempt(local.assignment().oldest_open_cut.is_some())
}

/// Returns the result of a call that changed nothing. The result reflects the entire log, so it waits for the log's last batch.
fn unlogged_response(local: &LocalReplica, id: RequestId, result: CallResult) -> LoggedResponse {
    let position = local.position();
    let last = LastWrite {
        pair: position,
        request: id,
    };
    let mut response = new_response(outcome_of(Object::plain(result.response, last)), position);
    response.recorded = false;
    let batch = local.last_log_batch();
    LoggedResponse { batch, response }
}

/// Evaluates the request against the newest state, and writes its record, objects and dedup entry in one batch.
fn execute_and_log(
    step: &mut Step<'_>,
    log: &mut Log,
    request: Request,
    call_result: Option<CallResult>,
) -> Result<LoggedResponse, WriteError> {
    let position = log.next_position(step.local);
    let reject = match &call_result {
        Some(result) if result.is_cleanup => reject_cleanup,
        _ => reject_if_no_space,
    };
    let plain_key = PlainPut::operands(&request).map(|(key, _)| key.clone());
    let (mut body, written) = match (call_result, plain_key) {
        (None, Some(key)) if log.takes_plain_puts() => {
            let mut before = step.newest(&key)?;
            let header = step.build_record(position.epoch, ());
            if let Some(put) = PlainPut::run(&header, &request, before.as_ref()) {
                return Ok(log_put(step, log, put)?);
            }
            perform(request, position, |other| match *other == key {
                true => Ok(before.take()),
                false => step.newest(other),
            })?
        }
        (None, _) => perform(request, position, |key| step.newest(key))?,
        // The objects that the function has read are not read again.
        (
            Some(CallResult {
                response: answer,
                read_objects: seen,
                ..
            }),
            _,
        ) => perform_computed(request, answer, position, |key| match seen.get(key) {
            Some(object) => Ok(object.clone()),
            None => step.newest(key),
        })?,
    };
    explain_failed_bound(step, &body.preconditions, &mut body.outcome)?;
    if let Some(failure) = reject(step.stored.disk_space(), &body) {
        return Err(failure.into());
    }
    let response = new_response(body.outcome.clone(), position);
    let fate = fate_record(step, &body)?;
    let record = step.build_record(position.epoch, Body::Request(Box::new(body)));
    let batch = log.append(step, record, written);
    if let Some(fate) = fate {
        log.append_own(step, fate, Written::default());
    }
    Ok(LoggedResponse { batch, response })
}

/// Makes the outcome say so if a bound has just failed because the value is no counter.
#[inline]
pub fn explain_failed_bound(
    step: &Step<'_>,
    conditions: &[Precondition],
    outcome: &mut Outcome,
) -> Result<(), StoreError> {
    if let Outcome::ConditionFailed(index) = *outcome
        && let Precondition::AtLeast { key, name, .. } | Precondition::AtMost { key, name, .. } =
            &conditions[index as usize]
        && step.stored.may_use(Feature::Ledgers)
        && let Some(object) = step.newest(key)?
        && let Some(Value::Data(_)) = object.component(name).map(|it| &it.value)
    {
        *outcome = Outcome::NotACounter(index);
    }
    Ok(())
}

fn log_put(step: &mut Step<'_>, log: &mut Log, put: PlainPut) -> Result<LoggedResponse, Failure> {
    if let Some(failure) = reject_growth(step.stored.disk_space()) {
        return Err(failure);
    }
    let response = new_response(put.outcome(), put.position());
    let batch = log.append_put(step, put);
    Ok(LoggedResponse { batch, response })
}

/// Returns the response to a newly logged request, before any replica has acknowledged the record.
pub fn new_response(outcome: Outcome, position: LogPosition) -> WriteResponse {
    WriteResponse {
        outcome,
        pair: position,
        duplicate: false,
        copies_durable: 0,
        fate: Fate::InEffect,
        level: DurabilityLevel::Primary,
        recorded: true,
    }
}
