//! Keeps the libraries' `transact` from running twice if the setting `transactions` is turned on between a call and its retry.
//!
//! The calls with one idempotency key share a chain of request ids, called *slots*. A call moves to the next slot after a
//! response says that the current one has had no effect. With the setting, the shard of the write's *anchor* key stores the
//! slots. Without it, the shard of the function's keys stores them, and an attempt from that time can still be in transit.
//!
//! # Why at most one slot takes effect
//!
//! The anchor's primary says "no effect" only after every shard of the write has stored an outcome without effect under the
//! slot's id. No write can run under that id in these shards afterwards. So every write that names the shard of an applied slot
//! stops at that slot. A write that is applied needs no further step, because its participants have checked the id.

use super::write::Write;
use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use std::collections::BTreeMap;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::shard_of_key::{ANCHOR_PREFIX, shard_index};
use understudy_proto::v1;
use understudy_wire as wire;

type Response = Result<v1::ExecuteResponse, Failure>;

/// The number of shards in which a slot is closed at a time.
const CONCURRENCY_MAX: usize = 16;
const FIRST_APPLIED: &str = "first_applied";

/// Returns the anchor, if the write has one. The libraries test it with a bound, so the writes of [`close`] have none.
#[inline]
pub(super) fn anchor_of(request: &v1::ExecuteRequest) -> Option<&Bytes> {
    let is_anchor = |it: &&v1::Precondition| {
        it.key.starts_with(ANCHOR_PREFIX)
            && matches!(it.kind, Some(v1::precondition::Kind::AtLeast(_)))
    };
    request
        .preconditions
        .iter()
        .rfind(is_anchor)
        .map(|it| &it.key)
}

/// Takes the response of the local primary to a write with an anchor, and returns the response for the client.
pub(super) fn settle<'a>(
    write: Write<'a>,
    request: &'a v1::ExecuteRequest,
    response: Response,
) -> BoxFuture<'a, Response> {
    Box::pin(async move {
        let is_closed_here = match &response {
            Ok(done) if !is_applied(done) => true,
            Err(failure) if first_applied(failure) == Some("no") => true,
            // A participant knows the id. While a cut is open, the anchor's shard may also have lost an applied write.
            Err(failure)
                if first_applied(failure) == Some("unknown") && failure.applied == Applied::No =>
            {
                false
            }
            _ => return response,
        };
        let shards = write.node.namespace(&request.namespace)?.shards;
        let anchor = anchor_of(request).expect("the caller has checked that");
        // A retry's function may name more shards than the call from before the setting, so each of them is asked.
        let others = keys_in_other_shards(request, anchor, shards);
        for keys in others.chunks(CONCURRENCY_MAX) {
            try_join_all(keys.iter().map(|key| close(write, request, key, false))).await?;
        }
        if is_closed_here {
            return response;
        }
        // The anchor's shard is last, so that it never says "no effect" while a participant may have applied a part.
        close(write, request, anchor, true).await?;
        response.map_err(|failure| failure.with(FIRST_APPLIED, "no"))
    })
}

fn is_applied(response: &v1::ExecuteResponse) -> bool {
    let status = response.outcome.as_ref().map(v1::Outcome::status);
    status == Some(v1::outcome::Status::Applied)
}

fn first_applied(failure: &Failure) -> Option<&str> {
    let value = failure.metadata.get(FIRST_APPLIED).map(String::as_str);
    value.filter(|_| failure.reason == Reason::RequestIdReused)
}

/// Returns one key for each shard of the write, except for the anchor's shard.
fn keys_in_other_shards<'a>(
    request: &'a v1::ExecuteRequest,
    anchor: &Bytes,
    shards: u32,
) -> Vec<&'a Bytes> {
    let tested = request.preconditions.iter().map(|it| &it.key);
    let keys = request.ops.iter().filter_map(wire::key_of).chain(tested);
    let mut by_shard = BTreeMap::from_iter(keys.map(|key| (shard_index(key, shards), key)));
    by_shard.remove(&shard_index(anchor, shards));
    by_shard.into_values().collect()
}

/// Makes the key's shard store an outcome without effect under the request's id. Fails if the shard has any other outcome.
/// The anchor must stay on this node, because the caller has no right to read it.
async fn close(
    write: Write<'_>,
    request: &v1::ExecuteRequest,
    key: &Bytes,
    refuse_forwarding: bool,
) -> Result<(), Failure> {
    let get = v1::op::Kind::Get(v1::op::Get { key: key.clone() });
    // An object is never both absent and present, so the response has no object.
    let contradiction = [true, false].map(|absent| v1::Precondition {
        key: key.clone(),
        kind: Some(v1::precondition::Kind::Absent(absent)),
    });
    let mut probe = v1::ExecuteRequest {
        request_id: request.request_id.clone(),
        idempotency_key: request.idempotency_key.clone(),
        namespace: request.namespace.clone(),
        deadline_ms: request.deadline_ms,
        ops: vec![v1::Op { kind: Some(get) }],
        preconditions: contradiction.into(),
        refuse_forwarding,
        ..v1::ExecuteRequest::default()
    };
    let write = Write {
        is_small: true,
        ..write
    };
    match write.attempt(&mut probe).await {
        Err(failure) if first_applied(&failure) != Some("no") => Err(failure),
        _ => Ok(()),
    }
}
