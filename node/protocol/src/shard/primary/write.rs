//! The primary's handling of one write: it repeats the stored outcome, refuses the write, or executes and logs it.
//!
//! - A *dedup entry* stores the outcome of a request id, so that a retry does not execute again (I8).
//! - A *fence* is a dedup entry that an outcome lookup stored for an id before the request arrived. The request then never executes.
//! - An *open cut* is a failover after which another store may still hold records that this log lacks.
//! - An *open update* is a write to a distribution that waits for the consent of its subscribers.

use super::answers::LoggedAnswer;
use super::compute::{Worked, compute};
use super::dedup_expiry::DedupExpiry;
use super::distribution::{Distribution, Opening};
use super::log::Log;
use super::tracker::Tracker;
use crate::computed::outcome_of;
use crate::dedup::DedupEntry;
use crate::evaluate::{perform, perform_computed};
use crate::fence::{is_fence, is_fenced};
use crate::object::{LastWrite, Object};
use crate::outcome::Outcome;
use crate::record::Body;
use crate::record::conflict::conflict_key;
use crate::request::Request;
use crate::shard::effect::{Caller, Context, DurabilityLevel, Effect, Write, WriteAnswer};
use crate::shard::local::disk_space::refused_for_room;
use crate::shard::local::{LocalCopy, storage_failure};
use crate::store::StoreError;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{LogPosition, RequestId};

/// The message for a request whose outcome an open cut leaves in doubt.
const LEFT_BEHIND: &str = "a copy that a failover left behind may hold the request; retry when that copy is back or declared lost";

/// The parts of the primary's state that a write uses.
pub struct Parts<'a> {
    pub log: &'a mut Log,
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
    local: &mut LocalCopy,
    context: &Context<'_>,
    parts: Parts<'_>,
    write: Write,
    out: &mut Vec<Effect>,
) -> Result<Option<LoggedAnswer>, StoreError> {
    let caller = write.caller;
    match decide(local, context, parts, write, out) {
        Ok(answer) => return Ok(answer),
        Err(WriteError::Refused(failure)) => refuse(caller, failure, out),
        Err(WriteError::Store(error)) => {
            refuse(caller, storage_failure(&error), out);
            // All reads for a record precede its first change, so the failed read has left the state intact.
            local.endures(error)?;
        }
    }
    Ok(None)
}

/// Sends a failure to the caller of a write.
pub fn refuse(caller: Caller, failure: Failure, out: &mut Vec<Effect>) {
    let answer = Err(failure);
    out.push(Effect::Reply { caller, answer });
}

/// Takes a write through all checks, and logs it if it passes them. Returns `None` if the write waits for consent.
fn decide(
    local: &mut LocalCopy,
    context: &Context<'_>,
    parts: Parts<'_>,
    mut write: Write,
    out: &mut Vec<Effect>,
) -> Result<Option<LoggedAnswer>, WriteError> {
    let (id, is_first) = (write.request.id, is_first_attempt(&write.request));

    // A retry gets the stored outcome, even if a new request would be refused now.
    let stored = parts.expiry.entry(local, context, id)?;
    if let Some((batch, entry)) = stored {
        check_fence(local, &write.request, &entry)?;
        check_same_content(local, parts.tracker, &write.request, batch, &entry)?;
        return Ok(Some(duplicate_answer(local, context, id, batch, entry)?));
    }

    // A retry of an open update waits together with the earlier attempt.
    parts.distribution.check_readable()?;
    if let Some(joined) = parts.distribution.join(&write) {
        joined?;
        return Ok(None);
    }

    // The request is new. An id at or below its client's floor is refused, because its dedup entry may have expired.
    check_admission(local, context, &write)?;
    let answered_upto = write.request.answered_upto;
    parts.expiry.check(local, context, id, answered_upto)??;

    let computed = call_function(local, context, parts.log, &mut write)?
        .map_err(|failure| state_refusal(local, is_first, failure))?;
    // A call that changes nothing needs no record, unless another attempt could still execute and get another result.
    let needs_no_record = write.request.ops.is_empty() && is_first;
    if needs_no_record && let Some(computed) = computed {
        return Ok(Some(unlogged_answer(local, id, computed)));
    }

    // The write must not collide with an open update, and may itself need consent.
    let distribution = parts.distribution;
    distribution.may_run(&write)?;
    match distribution.open(local, context, parts.log, &write, out)? {
        Opening::AsUsual => {}
        Opening::Opened => return Ok(None),
        Opening::Refused(failure) => return Err(state_refusal(local, is_first, failure).into()),
    }

    let answer = execute_and_log(local, context, parts.log, write.request, computed, out)?;
    parts.expiry.on_entry(id.client);
    Ok(Some(answer))
}

// ---- requests that have a dedup entry

/// Fails if the entry is a fence that does not prove that the request never executed.
fn check_fence(local: &LocalCopy, request: &Request, entry: &DedupEntry) -> Result<(), Failure> {
    if !is_fenced(entry) {
        return Ok(());
    }
    if !entry.conflicts.is_empty() {
        let why = "a record with this request id became a conflict after a failover; the request may have run, and will not run again";
        return Err(Failure::unknown(Reason::RequestExpired, why));
    }
    if !has_open_cut_before(local, entry.pair) {
        return Ok(());
    }
    let reason = match is_fence(request) {
        true => Reason::NotAllowed,
        false => Reason::Starting,
    };
    Err(Failure::no(reason, LEFT_BEHIND))
}

/// Fails if the entry was stored for other content, such as a fence. `batch` is the store batch that writes the entry.
fn check_same_content(
    local: &LocalCopy,
    tracker: &Tracker,
    request: &Request,
    batch: u64,
    entry: &DedupEntry,
) -> Result<(), Failure> {
    if entry.fingerprint == request.fingerprint {
        return Ok(());
    }
    let survives_failover = local.is_settled(batch, entry.pair)
        && (local.is_in_sync() || tracker.is_at_all_candidates(local, entry.pair));
    if is_fenced(entry) && !survives_failover {
        // A failover could still drop the fence, and another attempt could then execute.
        let why = "an outcome lookup fenced this request id, and the fence has not reached every copy yet; retry";
        return Err(Failure::no(Reason::Starting, why));
    }
    let why = match is_fenced(entry) {
        true => "an outcome lookup fenced this request id, so it never runs; retry with a new id",
        false => "this request id was used before with other content",
    };
    let mut failure = Failure::no(Reason::RequestIdReused, why);
    // This content may have executed under the same id in a former primary's unreplicated tail.
    let may_have_run = has_open_cut_before(local, entry.pair) || !entry.conflicts.is_empty();
    if may_have_run && !is_fence(request) {
        failure = failure.for_this_attempt(true);
    }
    Err(failure.with("first_pair", entry.pair.to_string()))
}

fn has_open_cut_before(local: &LocalCopy, position: LogPosition) -> bool {
    let oldest = local.row().oldest_open_cut;
    oldest.is_some_and(|cut| cut < position)
}

/// Returns the original outcome of a request that has already executed.
fn duplicate_answer(
    local: &LocalCopy,
    context: &Context<'_>,
    id: RequestId,
    batch: u64,
    entry: DedupEntry,
) -> Result<LoggedAnswer, StoreError> {
    let mut answer = new_answer(entry.outcome, entry.pair);
    answer.duplicate = true;
    for position in entry.conflicts {
        // The resolution of a conflict deletes the conflict's object, while the entry still lists the conflict.
        let key = conflict_key(id, position);
        if local.newest(context, &key)?.is_some() {
            answer.conflict = true;
            break;
        }
    }
    Ok(LoggedAnswer { batch, answer })
}

// ---- new requests

/// Fails if a new request must not start now.
fn check_admission(local: &LocalCopy, context: &Context<'_>, write: &Write) -> Result<(), Failure> {
    if context.now >= write.deadline {
        // The client has timed out with an unknown outcome, and may have looked the outcome up since.
        let why = "the request's deadline passed before it could begin; it did not run";
        return Err(Failure::no(Reason::DeadlinePassed, why));
    }
    if is_fence(&write.request) && local.row().oldest_open_cut.is_some() {
        // If the missing store returns with the request, the fence would only turn that record into a conflict.
        return Err(Failure::no(Reason::NotAllowed, LEFT_BEHIND));
    }
    if local.too_few_in_sync() {
        let why = "too few copies are in sync for this namespace's min_in_sync; retry later";
        return Err(Failure::no(Reason::InSyncTooFew, why));
    }
    Ok(())
}

/// Calls the server-side function that the request names, which fills in the request's operations. Returns `None` if it names none.
fn call_function(
    local: &LocalCopy,
    context: &Context<'_>,
    log: &Log,
    write: &mut Write,
) -> Result<Result<Option<Worked>, Failure>, StoreError> {
    let Some(call) = write.request.call.clone() else {
        return Ok(Ok(None));
    };
    if write.consent.is_some() {
        let why =
            "an update that needs consent must list its operations; it cannot call a function";
        return Ok(Err(Failure::no(Reason::NotAllowed, why)));
    }
    Ok(compute(local, context, log, &call, &mut write.request)?.map(Some))
}

/// Returns whether the sender guarantees that no earlier attempt can execute. Only function calls carry this guarantee.
fn is_first_attempt(request: &Request) -> bool {
    request.call.as_ref().is_some_and(|call| call.first_attempt)
}

/// Limits a final refusal that depends on the shard's state (by a function, or of an update with consent) to this attempt.
///
/// This log has no earlier attempt, because there is no dedup entry and the id is above the floor. But a store that an open cut lists
/// may have executed one in another state.
fn state_refusal(local: &LocalCopy, is_first_attempt: bool, failure: Failure) -> Failure {
    if is_first_attempt || !failure.ends_retries() {
        return failure;
    }
    failure.for_this_attempt(local.row().oldest_open_cut.is_some())
}

/// Returns the result of a call that changed nothing. The result reflects the entire log, so it waits for the log's last batch.
fn unlogged_answer(local: &LocalCopy, id: RequestId, computed: Worked) -> LoggedAnswer {
    let pair = local.position();
    let last = LastWrite { pair, request: id };
    let mut answer = new_answer(outcome_of(Object::plain(computed.answer, last)), pair);
    answer.recorded = false;
    let batch = local.batch_of_end();
    LoggedAnswer { batch, answer }
}

/// Evaluates the request against the newest state, and writes its record, objects and dedup entry in one batch.
fn execute_and_log(
    local: &mut LocalCopy,
    context: &Context<'_>,
    log: &mut Log,
    request: Request,
    computed: Option<Worked>,
    out: &mut Vec<Effect>,
) -> Result<LoggedAnswer, WriteError> {
    let position = log.next_pair(local);
    let (body, written) = match computed {
        None => perform(request, position, |key| local.newest(context, key))?,
        // The objects that the function has read are not read again.
        Some(Worked { answer, seen }) => {
            perform_computed(request, answer, position, |key| match seen.get(key) {
                Some(object) => Ok(object.clone()),
                None => local.newest(context, key),
            })?
        }
    };
    if let Some(failure) = refused_for_room(context.stored.room(), &body) {
        return Err(failure.into());
    }
    let answer = new_answer(body.outcome.clone(), position);
    let record = local.form(context, position.epoch, Body::Request(Box::new(body)));
    let batch = log.append(local, context, record, written, out);
    Ok(LoggedAnswer { batch, answer })
}

/// Returns the response to a newly logged request, before any replica has acknowledged the record.
fn new_answer(outcome: Outcome, position: LogPosition) -> WriteAnswer {
    WriteAnswer {
        outcome,
        pair: position,
        duplicate: false,
        copies_durable: 0,
        conflict: false,
        level: DurabilityLevel::Primary,
        recorded: true,
    }
}
