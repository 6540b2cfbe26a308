//! What becomes of a write: it is known and has its outcome, or it may not run, or it runs and is logged.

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
use crate::record::Body;
use crate::record::conflict::conflict_key;
use crate::request::Request;
use crate::shard::effect::{Caller, Context, DurabilityLevel, Effect, Write, WriteAnswer};
use crate::shard::local::disk_space::refused_for_room;
use crate::shard::local::{LocalCopy, storage_failure};
use crate::store::StoreError;
use understudy_proto::RequestId;
use understudy_proto::failure::{Failure, Reason};

/// Why nobody can say yet that a request never ran.
const LEFT_BEHIND: &str = "a copy that a failover left behind may hold the request; ask again when it is back, or declared lost";

/// Refuses a write.
pub fn refuse(caller: Caller, failure: Failure, out: &mut Vec<Effect>) {
    out.push(Effect::Reply {
        caller,
        answer: Err(failure),
    });
}

/// The parts of a primary that a write concerns.
pub struct Parts<'a> {
    pub log: &'a mut Log,
    pub expiry: &'a mut DedupExpiry,
    pub distribution: &'a mut Distribution,
    pub tracker: &'a Tracker,
}

/// Runs a request, unless it ran before. `None`: it was refused, or waits for consent.
pub fn run(
    local: &mut LocalCopy,
    context: &Context<'_>,
    parts: Parts<'_>,
    write: Write,
    out: &mut Vec<Effect>,
) -> Result<Option<LoggedAnswer>, StoreError> {
    let caller = write.caller;
    match decide(local, context, parts, write, out) {
        Ok(Ok(answered)) => Ok(answered),
        Ok(Err(failure)) => {
            refuse(caller, failure, out);
            Ok(None)
        }
        Err(error) => {
            refuse(caller, storage_failure(&error), out);
            // For each record all is read before anything changes.
            local.endures(error).map(|()| None)
        }
    }
}

/// What becomes of a request. `None`: it waits for consent.
fn decide(
    local: &mut LocalCopy,
    context: &Context<'_>,
    parts: Parts<'_>,
    mut write: Write,
    out: &mut Vec<Effect>,
) -> Result<Result<Option<LoggedAnswer>, Failure>, StoreError> {
    let Parts {
        log,
        expiry,
        distribution,
        tracker,
    } = parts;
    let request = &write.request;
    let is_only_attempt = is_first_attempt(request);
    let refused = |local: &LocalCopy, failure| refusal_by_state(local, is_only_attempt, failure);
    let known = expiry.entry(local, context, request.id)?;
    if known.is_none() {
        distribution.check_readable()?;
    }
    let answered = match known {
        Some((batch, entry)) => earlier(local, context, tracker, request, batch, entry)?,
        None => match distribution.join(&write) {
            Some(Ok(())) => return Ok(Ok(None)),
            Some(Err(failure)) => Err(failure),
            None => match may_run(local, context, expiry, &write)? {
                Err(failure) => Err(failure),
                Ok(()) => match work_out(local, context, log, &mut write)? {
                    Err(failure) => Err(refused(local, failure)),
                    Ok(Some(worked)) if leaves_no_record(&write.request) => {
                        Ok(nothing_changes(local, write.request.id, worked))
                    }
                    Ok(worked) => match distribution.may_run(&write) {
                        Err(failure) => Err(failure),
                        Ok(()) => match distribution.open(local, context, log, &write, out)? {
                            Opening::AsUsual => {
                                let client = write.request.id.client;
                                perform_and_log(local, context, log, write, worked, out)?
                                    .inspect(|_| expiry.on_entry(client))
                            }
                            Opening::Opened => return Ok(Ok(None)),
                            Opening::Refused(failure) => Err(refused(local, failure)),
                        },
                    },
                },
            },
        },
    };
    Ok(answered.map(Some))
}

/// A refusal by a function, or of an update with consent, depends on the shard's state. This log has no earlier attempt, because there is
/// no dedup entry and the id is above the floor. But a store that an open cut lists may have run one in another state.
fn refusal_by_state(local: &LocalCopy, is_only_attempt: bool, failure: Failure) -> Failure {
    if is_only_attempt || !failure.ends_retries() {
        return failure;
    }
    failure.for_this_attempt(local.row().oldest_open_cut.is_some())
}

/// Whether the sender guarantees that no earlier attempt can run.
fn is_first_attempt(request: &Request) -> bool {
    request.call.as_ref().is_some_and(|call| call.first_attempt)
}

/// Has the function that the request names say what its operations are. `None`: it names none.
fn work_out(
    local: &LocalCopy,
    context: &Context<'_>,
    log: &Log,
    write: &mut Write,
) -> Result<Result<Option<Worked>, Failure>, StoreError> {
    let Some(call) = &write.request.call else {
        return Ok(Ok(None));
    };
    if write.consent.is_some() {
        let why = "an update that waits for consent names its operations, and no function";
        return Ok(Err(Failure::no(Reason::NotAllowed, why)));
    }
    let call = call.clone();
    let worked = compute(local, context, log, &call, &mut write.request)?;
    Ok(worked.map(Some))
}

/// It changes nothing, and no other attempt can run after its answer was taken.
fn leaves_no_record(request: &Request) -> bool {
    let is_first = is_first_attempt(request);
    request.ops.is_empty() && is_first
}

/// The answer tells of everything that was logged before, so it waits until that is settled.
fn nothing_changes(local: &LocalCopy, id: RequestId, worked: Worked) -> LoggedAnswer {
    let pair = local.position();
    let last = LastWrite { pair, request: id };
    let answer = WriteAnswer {
        outcome: outcome_of(Object::plain(worked.answer, last)),
        pair,
        duplicate: false,
        copies_durable: 0,
        conflict: false,
        level: DurabilityLevel::Primary,
        recorded: false,
    };
    let batch = local.batch_of_end();
    LoggedAnswer { batch, answer }
}

/// The request ran before: the original outcome.
fn earlier(
    local: &LocalCopy,
    context: &Context<'_>,
    tracker: &Tracker,
    request: &Request,
    batch: u64,
    entry: DedupEntry,
) -> Result<Result<LoggedAnswer, Failure>, StoreError> {
    if let Some(failure) = doubt_of_fence(local, request, &entry) {
        return Ok(Err(failure));
    }
    if entry.fingerprint != request.fingerprint {
        let lasts = local.is_settled(batch, entry.pair)
            && (local.is_in_sync() || tracker.is_at_all_candidates(local, entry.pair));
        if is_fenced(&entry) && !lasts {
            let why = "somebody asked what became of this request, and not every copy knows yet that it is not to run; ask again";
            return Ok(Err(Failure::no(Reason::Starting, why)));
        }
        let why = match is_fenced(&entry) {
            true => {
                "somebody asked what became of this request when nobody had it, so it never runs; send it under a new id"
            }
            false => "this request id was used before with other content",
        };
        let mut failure = Failure::no(Reason::RequestIdReused, why);
        // This content may have run under the id on a branch that was cut off.
        let cut = local.row().oldest_open_cut.filter(|cut| *cut < entry.pair);
        if !is_fence(request) && (cut.is_some() || !entry.conflicts.is_empty()) {
            failure = failure.for_this_attempt(true);
        }
        return Ok(Err(failure.with("first_pair", entry.pair.to_string())));
    }
    let conflict = has_open_conflict(local, context, request.id, &entry)?;
    let answer = WriteAnswer {
        outcome: entry.outcome,
        pair: entry.pair,
        duplicate: true,
        copies_durable: 0,
        conflict,
        level: DurabilityLevel::Primary,
        recorded: true,
    };
    Ok(Ok(LoggedAnswer { batch, answer }))
}

/// Why the entry, if it is a fence, does not show that the request never ran.
fn doubt_of_fence(local: &LocalCopy, request: &Request, entry: &DedupEntry) -> Option<Failure> {
    if !is_fenced(entry) {
        return None;
    }
    if !entry.conflicts.is_empty() {
        let why = "a failover cut off a record under this id, which became a conflict; the request may have run, and does not run again";
        return Some(Failure::unknown(Reason::RequestExpired, why));
    }
    let reason = match is_fence(request) {
        true => Reason::NotAllowed,
        false => Reason::Starting,
    };
    let cut = local.row().oldest_open_cut.filter(|cut| *cut < entry.pair);
    cut.map(|_| Failure::no(reason, LEFT_BEHIND))
}

/// Whether a conflict about the request is still there: its resolution takes it away.
fn has_open_conflict(
    local: &LocalCopy,
    context: &Context<'_>,
    id: RequestId,
    entry: &DedupEntry,
) -> Result<bool, StoreError> {
    for cut_off in &entry.conflicts {
        let key = conflict_key(id, *cut_off);
        if local.newest(context, &key)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a request that is in no entry may begin.
fn may_run(
    local: &LocalCopy,
    context: &Context<'_>,
    expiry: &mut DedupExpiry,
    write: &Write,
) -> Result<Result<(), Failure>, StoreError> {
    let request = &write.request;
    let (reason, why) = if context.now >= write.deadline {
        // Whoever sent it has been told that its outcome is unknown, and may have asked since what became of it.
        (
            Reason::DeadlinePassed,
            "the request's deadline passed before it could begin; it did not run",
        )
    } else if is_fence(request) && local.row().oldest_open_cut.is_some() {
        // It would only make a conflict of what comes back.
        (Reason::NotAllowed, LEFT_BEHIND)
    } else if local.too_few_in_sync() {
        (
            Reason::InSyncTooFew,
            "too few copies are in sync for this namespace's min_in_sync; ask again",
        )
    } else {
        return expiry.check(local, context, request.id, request.answered_upto);
    };
    Ok(Err(Failure::no(reason, why)))
}

/// Evaluates the request, forms the record, and makes everything durable in one batch.
fn perform_and_log(
    local: &mut LocalCopy,
    context: &Context<'_>,
    log: &mut Log,
    write: Write,
    worked: Option<Worked>,
    out: &mut Vec<Effect>,
) -> Result<Result<LoggedAnswer, Failure>, StoreError> {
    let pair = log.next_pair(local);
    let performed = match worked {
        None => perform(write.request, pair, |key| local.newest(context, key)),
        Some(Worked { answer, seen }) => {
            perform_computed(write.request, answer, pair, |key| match seen.get(key) {
                Some(object) => Ok(object.clone()),
                None => local.newest(context, key),
            })
        }
    };
    let (body, written) = performed?;
    if let Some(failure) = refused_for_room(context.stored.room(), &body) {
        return Ok(Err(failure));
    }
    let outcome = body.outcome.clone();
    let record = local.form(context, pair.epoch, Body::Request(Box::new(body)));
    let batch = log.append(local, context, record, written, out);
    let answer = WriteAnswer {
        outcome,
        pair,
        duplicate: false,
        copies_durable: 0,
        conflict: false,
        level: DurabilityLevel::Primary,
        recorded: true,
    };
    Ok(Ok(LoggedAnswer { batch, answer }))
}
