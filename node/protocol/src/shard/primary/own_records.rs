//! Logs the requests that a primary makes on its own behalf, to store its state under reserved keys.

use super::log::Log;
use crate::evaluate::{Written, perform};
use crate::outcome::Outcome;
use crate::record::{Body, RequestBody};
use crate::request::{Op, internal_request};
use crate::shard::local::disk_space::reject_if_no_space;
use crate::shard::step::Step;
use crate::store::StoreError;
use understudy_proto::LogPosition;
use understudy_proto::failure::Failure;

/// Logs operations on the primary's own behalf. Returns the record's batch and position.
pub fn log_internal(
    step: &mut Step<'_>,
    log: &mut Log,
    ops: Vec<Op>,
) -> Result<Result<(u64, LogPosition), Failure>, StoreError> {
    let position = log.next_position(step.local);
    let performed = perform(internal_request(position, ops), position, |key| {
        step.newest(key)
    });
    let (body, written) = performed?;
    assert!(
        matches!(body.outcome, Outcome::Applied(_)),
        "{}: a primary's own operations must apply",
        step.shard()
    );
    if let Some(failure) = reject_if_no_space(step.stored.disk_space(), &body) {
        return Ok(Err(failure));
    }
    let batch = append(step, log, body, written);
    Ok(Ok((batch, position)))
}

/// Appends the record of a request, and returns the number of its batch.
pub fn append(step: &mut Step<'_>, log: &mut Log, body: RequestBody, written: Written) -> u64 {
    let record =
        step.local
            .build_own_record(step.context, log.epoch(), Body::Request(Box::new(body)));
    log.append(step, record, written)
}
