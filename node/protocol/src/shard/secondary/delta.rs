//! Completes or abandons a follower's staged *delta*: the latest state of the objects that changed while the follower
//! lagged.

use super::subscription::Subscription;
use crate::shard::local::StagedDelta;
use crate::shard::step::Step;
use crate::store::StoreError;

/// Abandons a staged delta that has grown too large, or merges a complete one once all its batches are durable. Returns
/// false if there was nothing to do.
pub fn advance(step: &mut Step<'_>, subscription: &mut Subscription) -> Result<bool, StoreError> {
    match step.local.staged_delta() {
        StagedDelta::Incomplete => return Ok(false),
        StagedDelta::TooLarge => {
            step.local.drop_staging(step.out);
            subscription.refuse_delta();
            subscription.subscribe(step);
        }
        StagedDelta::Complete => {
            if step.local.is_flushed() {
                step.local.switch_delta(step.context, step.out)?;
            }
            subscription.on_staged(step.local.emitted(), step.now);
        }
    }
    Ok(true)
}

/// Falls back to a snapshot if `result` is a corruption error and a delta was staged before the step (`has_delta`).
/// The corruption may be in the delta or in the live contents. No data are lost, because the replica is joining and has
/// no diverged records.
pub fn or_begin_snapshot(
    step: &mut Step<'_>,
    subscription: &mut Subscription,
    has_delta: bool,
    result: Result<(), StoreError>,
) -> Result<(), StoreError> {
    match result {
        Err(StoreError::Corrupt(_)) if has_delta => {
            step.local.drop_staging(step.out);
            let batch = step.local.begin_snapshot(step.out);
            subscription.on_staged(batch, step.now);
            Ok(())
        }
        done => done,
    }
}
