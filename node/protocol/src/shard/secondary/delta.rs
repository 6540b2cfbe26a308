//! Completes or abandons a follower's staged *delta*: the latest state of the objects that changed while the follower
//! lagged.

use super::subscription::Subscription;
use crate::shard::effect::{Context, Effect};
use crate::shard::local::{LocalReplica, StagedDelta};
use crate::store::StoreError;

/// Abandons a staged delta that has grown too large, or merges a complete one once all its batches are durable. Returns
/// false if there was nothing to do.
pub fn advance(
    subscription: &mut Subscription,
    local: &mut LocalReplica,
    context: &Context<'_>,
    out: &mut Vec<Effect>,
) -> Result<bool, StoreError> {
    match local.staged_delta() {
        StagedDelta::Incomplete => return Ok(false),
        StagedDelta::TooLarge => {
            local.drop_staging(out);
            subscription.refuse_delta();
            subscription.subscribe(local, context, out);
        }
        StagedDelta::Complete => {
            if local.is_flushed() {
                local.switch_delta(context, out)?;
            }
            subscription.on_staged(local.emitted(), context.now);
        }
    }
    Ok(true)
}

/// Falls back to a snapshot if `result` is a corruption error and a delta was staged before the step (`has_delta`).
/// The corruption may be in the delta or in the live contents. No data are lost, because the replica is joining and has
/// no diverged records.
pub fn or_begin_snapshot(
    subscription: &mut Subscription,
    local: &mut LocalReplica,
    context: &Context<'_>,
    has_delta: bool,
    result: Result<(), StoreError>,
    out: &mut Vec<Effect>,
) -> Result<(), StoreError> {
    match result {
        Err(StoreError::Corrupt(_)) if has_delta => {
            local.drop_staging(out);
            let batch = local.begin_snapshot(out);
            subscription.on_staged(batch, context.now);
            Ok(())
        }
        done => done,
    }
}
