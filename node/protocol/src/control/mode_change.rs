//! Brings shards into the mode of their namespace, a few at a time.
//!
//! A shard changes its mode with a new epoch (`tables/mode.rs`). The leader starts that epoch by a hand-over in which
//! the primary succeeds itself. So the placement stays as it is, and a shard with one replica needs no special case.
//! The pending shards follow from the tables, so a new leader continues the change.

use super::failover::Failover;
use super::shards::Shards;
use super::step_context::StepContext;
use crate::tables::{ReplicationMode, ShardRow, Tables};
use crate::time::Instant;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use understudy_proto::ids::{ReplicaId, ShardId};

/// The maximum number of shards that hold their writes for a change of mode at the same time.
const CONCURRENT_MAX: usize = 16;
/// The time between two attempts for one shard, in hand-over limits. A failed attempt holds writes for one limit, so a
/// shard whose secondaries cannot catch up still accepts writes four fifths of the time.
const RETRY_LIMITS: u64 = 5;

/// The shards that are not in the mode of their namespace, each with the time of its next attempt or check.
#[derive(Debug, Default)]
pub(super) struct ModeChanges(BTreeMap<ShardId, Instant>);

impl ModeChanges {
    /// Handles a change of the shard's row or namespace.
    pub(super) fn on_row(&mut self, tables: &Tables, shard: ShardId, now: Instant) {
        if tables
            .shard(shard)
            .is_some_and(|row| tables.is_changing_mode(row))
        {
            self.0.entry(shard).or_insert(now);
        } else {
            self.0.remove(&shard);
        }
    }

    pub(super) fn drive(&mut self, ctx: &mut StepContext, shards: &mut Shards) {
        let mut free = CONCURRENT_MAX.saturating_sub(self.active_mode_changes(ctx, shards));
        let due = self.0.iter().filter(|(_, at)| free > 0 && **at <= ctx.now);
        let mut due: Vec<(Instant, ShardId)> = due.map(|(shard, at)| (*at, *shard)).collect();
        // The longest wait goes first, so that shards whose attempts keep failing do not starve the others.
        due.sort_unstable();
        for (_, shard) in due.into_iter().take(ctx.settings.plans_per_step) {
            if free == 0 {
                return;
            }
            let primary = ctx.tables.shard(shard).and_then(|row| row.primary);
            let wait = match primary.zip(mode_change_target(ctx, shards, shard)) {
                Some((primary, target)) => {
                    shards.request_hand_over(ctx, shard, target, primary.copy());
                    free -= 1;
                    ctx.settings.hand_over_limit.scale(RETRY_LIMITS, 1)
                }
                None => ctx.settings.request_retry,
            };
            self.0.insert(shard, ctx.now + wait);
        }
    }

    /// Counts the attempts in progress. A failover whose primary is gone may last indefinitely, and does not count.
    fn active_mode_changes(&self, ctx: &StepContext, shards: &Shards) -> usize {
        let holding = shards.handing_over().map(|(shard, _)| shard);
        let sealing = shards.failing_over().filter(|(_, failover)| {
            failover.keeps_primary() && ctx.is_reachable(failover.primary().copy())
        });
        let active = holding.chain(sealing.map(|(shard, _)| shard));
        active.filter(|shard| self.0.contains_key(shard)).count()
    }
}

/// Whether the failover was started to change the mode. Other failovers keep the mode: their replicas had no time to
/// catch up, so a change would leave fewer candidates just after a failure.
pub(super) fn is_mode_change(tables: &Tables, failover: &Failover, row: &ShardRow) -> bool {
    failover.keeps_primary() && row.forcing().is_none() && tables.is_changing_mode(row)
}

/// Returns the replica for which the hand-over waits, or `None` if the shard cannot change now.
///
/// For `in_sync`, that replica is the slowest one that the minimum needs. For `lazy` it is the primary itself,
/// because every hand-over of an `in_sync` shard already waits for the in-sync set.
fn mode_change_target(ctx: &StepContext, shards: &Shards, shard: ShardId) -> Option<ReplicaId> {
    let row = ctx.tables.shard(shard)?;
    let primary = row.primary?.copy();
    if shards.of(shard).is_changing() || !ctx.is_reachable(primary) {
        return None;
    }
    let settings = &ctx.tables.namespace(row.namespace)?.settings;
    if settings.mode == ReplicationMode::Lazy || settings.min_in_sync == 1 {
        return Some(primary);
    }
    let mut secondaries = row.secondaries.clone();
    secondaries.retain(|replica| ctx.may_take_over(shard, *replica));
    secondaries.sort_by_key(|replica| Reverse(ctx.nodes.report(shard, *replica).map(|it| it.last)));
    let others_needed = settings.min_in_sync as usize - 1;
    secondaries.get(others_needed - 1).copied()
}
