//! Builds the log records of the consent protocol: the outcomes of
//! updates. An *open update* is a write that still waits for the subscribers' consent. Until it is
//! decided, it is stored as an internal object, whose key `open_key` returns.

use super::open_updates::Decided;
use crate::consent::{OpenUpdate, open_key};
use crate::evaluate::{Written, perform};
use crate::object::LastWrite;
use crate::outcome::Outcome;
use crate::record::{Body, RequestBody};
use crate::shard::primary::log::Log;
use crate::shard::step::Step;
use crate::store::StoreError;
use understudy_proto::limits::RECORD_BYTES_MAX;
use understudy_proto::{LogPosition, RequestId};

/// Spare bytes in the size check. The real record is written later, when its log positions may take more bytes to
/// encode.
const GROWTH_MARGIN: usize = 1_024;

/// Whether the update would apply now, and the record that applies it would fit the size limit. That record can be
/// larger than the one that opens the update, because it holds the old values as well as the new ones.
pub fn outcome_fits(
    step: &Step<'_>,
    update: &OpenUpdate,
    id: RequestId,
    position: LogPosition,
) -> Result<bool, StoreError> {
    let key = open_key(id);
    let last = LastWrite {
        pair: position,
        request: id,
    };
    let object = update.to_object(last);
    let (body, _) = perform(update.request(id), position, |read_key| {
        match *read_key == key {
            true => Ok(Some(object.clone())),
            false => step.newest(read_key),
        }
    })?;
    if !matches!(body.outcome, Outcome::Applied(_)) {
        return Ok(false);
    }
    let record = step.build_record(position.epoch, Body::Request(Box::new(body)));
    Ok(record.encode().bytes.len() + GROWTH_MARGIN <= RECORD_BYTES_MAX)
}

/// Builds the outcome record of a decided update, under the update's request id. An accepted update must still apply as
/// it did when it was opened. If it does not, the objects on which it depends have changed, which is reported as
/// corruption.
pub fn build_outcome(
    step: &Step<'_>,
    log: &Log,
    decided: Decided,
) -> Result<(RequestBody, Written), StoreError> {
    let id = decided.update;
    let (position, key) = (log.next_position(step.local), open_key(id));
    let corrupt = |why: &str| StoreError::Corrupt(format!("{}: {id} {why}", step.shard()));
    let object = step.newest(&key)?;
    let object = object.ok_or_else(|| corrupt("is open, but its object is missing"))?;
    let (_, update) = OpenUpdate::of_object(&key, &object).map_err(|error| corrupt(error.0))?;
    if let Some(declined) = decided.declined {
        let outcome = Outcome::Declined(Box::new(declined));
        return Ok(update.decline(id, object, outcome));
    }
    let request = update.request(id);
    let performed = perform(request, position, |key| step.newest(key))?;
    match performed.0.outcome {
        Outcome::Applied(_) => Ok(performed),
        // No record may change the objects on which an open update depends.
        _ => Err(corrupt("does not find what it was opened upon")),
    }
}
