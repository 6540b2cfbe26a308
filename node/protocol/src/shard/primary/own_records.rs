//! Logs the requests that a primary makes on its own behalf, to store its state under reserved keys.

use super::log::Log;
use crate::evaluate::{Written, perform};
use crate::outcome::Outcome;
use crate::record::{Body, RequestBody};
use crate::request::{Op, internal_request};
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalReplica;
use crate::shard::local::disk_space::reject_if_no_space;
use crate::store::StoreError;
use understudy_proto::LogPosition;
use understudy_proto::failure::Failure;

/// Logs operations on the primary's own behalf. Returns the record's batch and position.
pub fn log_internal(
    local: &mut LocalReplica,
    context: &Context<'_>,
    log: &mut Log,
    ops: Vec<Op>,
    out: &mut Vec<Effect>,
) -> Result<Result<(u64, LogPosition), Failure>, StoreError> {
    let position = log.next_position(local);
    let performed = perform(internal_request(position, ops), position, |key| {
        local.newest(context, key)
    });
    let (body, written) = performed?;
    assert!(
        matches!(body.outcome, Outcome::Applied(_)),
        "{}: a primary's own operations must apply",
        local.shard()
    );
    if let Some(failure) = reject_if_no_space(context.stored.disk_space(), &body) {
        return Ok(Err(failure));
    }
    let batch = append(local, context, log, body, written, out);
    Ok(Ok((batch, position)))
}

/// Appends the record of a request, and returns the number of its batch.
pub fn append(
    local: &mut LocalReplica,
    context: &Context<'_>,
    log: &mut Log,
    body: RequestBody,
    written: Written,
    out: &mut Vec<Effect>,
) -> u64 {
    let record = local.build_own_record(context, log.epoch(), Body::Request(Box::new(body)));
    log.append(local, context, record, written, out)
}
