//! Records about subscribers and their consent: those that a primary writes for itself, and the outcomes of updates.

use super::open_updates::Decided;
use crate::consent::{OpenUpdate, open_key};
use crate::evaluate::{Written, perform};
use crate::object::LastWrite;
use crate::outcome::Outcome;
use crate::record::{Body, RequestBody};
use crate::request::{Op, own_request};
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalCopy;
use crate::shard::local::disk_space::refused_for_room;
use crate::shard::primary::log::Log;
use crate::store::StoreError;
use understudy_proto::failure::Failure;
use understudy_proto::limits::RECORD_BYTES_MAX;
use understudy_proto::{LogPosition, RequestId};

/// The heads of positions in a record may grow by so much until it is decided.
const GROWTH: usize = 1_024;

/// The record with which the update takes effect bears what was offered once more, and old values. It has to fit.
pub fn fits_a_record(
    local: &LocalCopy,
    context: &Context<'_>,
    update: &OpenUpdate,
    id: RequestId,
    pair: LogPosition,
) -> Result<bool, StoreError> {
    let key = open_key(id);
    let last = LastWrite { pair, request: id };
    let object = update.to_object(last);
    let (body, _) = perform(update.request(id), pair, |looked_up| {
        match *looked_up == key {
            true => Ok(Some(object.clone())),
            false => local.newest(context, looked_up),
        }
    })?;
    if !matches!(body.outcome, Outcome::Applied(_)) {
        return Ok(false);
    }
    let record = local.form(context, pair.epoch, Body::Request(Box::new(body)));
    Ok(record.encode().bytes.len() + GROWTH <= RECORD_BYTES_MAX)
}

/// Logs something for the primary itself: its batch and its record.
pub fn log_own(
    local: &mut LocalCopy,
    context: &Context<'_>,
    log: &mut Log,
    ops: Vec<Op>,
    out: &mut Vec<Effect>,
) -> Result<Result<(u64, LogPosition), Failure>, StoreError> {
    let pair = log.next_pair(local);
    let performed = perform(own_request(pair, ops), pair, |key| {
        local.newest(context, key)
    });
    let (body, written) = performed?;
    assert!(
        matches!(body.outcome, Outcome::Applied(_)),
        "{}: what a primary records for itself applies",
        local.shard()
    );
    if let Some(failure) = refused_for_room(context.stored.room(), &body) {
        return Ok(Err(failure));
    }
    let batch = append(local, context, log, body, written, out);
    Ok(Ok((batch, pair)))
}

/// What became of an update, under its own request id.
pub fn outcome(
    local: &LocalCopy,
    context: &Context<'_>,
    log: &Log,
    decided: Decided,
) -> Result<(RequestBody, Written), StoreError> {
    let id = decided.update;
    let (pair, key) = (log.next_pair(local), open_key(id));
    let corrupt = |why: &str| StoreError::Corrupt(format!("{}: {id} {why}", local.shard()));
    let object = local.newest(context, &key)?;
    let object = object.ok_or_else(|| corrupt("is open, and is not kept"))?;
    let (_, update) = OpenUpdate::of_object(&key, &object).map_err(|error| corrupt(error.0))?;
    if let Some(declined) = decided.declined {
        let outcome = Outcome::Declined(Box::new(declined));
        return Ok(update.decline(id, object, outcome));
    }
    let request = update.request(id);
    let performed = perform(request, pair, |key| local.newest(context, key))?;
    match performed.0.outcome {
        Outcome::Applied(_) => Ok(performed),
        // No record changes what an open update found.
        _ => Err(corrupt("does not find what it was opened upon")),
    }
}

pub fn append(
    local: &mut LocalCopy,
    context: &Context<'_>,
    log: &mut Log,
    body: RequestBody,
    written: Written,
    out: &mut Vec<Effect>,
) -> u64 {
    let record = local.form(context, log.epoch(), Body::Request(Box::new(body)));
    log.append(local, context, record, written, out)
}
