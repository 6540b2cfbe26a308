//! Trims the primary's log by size and age, and after a compaction. Trimming never removes records that a follower still
//! needs, and never passes an *open cut* (the divergence point of a failover whose orphans may still return) or a
//! backup's hold (`log_holds.rs`). While disk space is low, the log is retained only for followers, and less of it for those
//! that lag.
//!
//! The primary decides. Followers trim to the primary's base, which they learn from its heartbeats (pulses). So the log is
//! also kept short while a follower's disk is nearly full. That only raises the target of a trim, as a smaller retention would.
//!
//! # After a change of primary
//!
//! A healthy secondary may need a heartbeat interval to subscribe, and lacks all that the new primary has logged by then.
//! So its lag counts only from a few intervals after its first acknowledgement. That only delays a request to demote it. The
//! log that it requires is retained meanwhile (I7), and the delay occurs once in an epoch (I13).
//!
//! A joining replica may have most of a snapshot, for which the old primary retained the log. So nothing is trimmed until such
//! a replica has had time to subscribe. This delay too occurs once in an epoch. No invariant requires it, so it does not apply
//! while disk space is low.
//!
//! # Large shards
//!
//! A follower whose records are trimmed needs a snapshot of the whole shard. So it may always lag by a fraction of the
//! shard's size, unless a disk is nearly full. That only retains more of the log (I7), and the allowance is finite (I13).
//!
//! # The namespace's budget
//!
//! Unless a log size is configured, a shard of a namespace with many shards retains only its share of the namespace's
//! budget. The share also only raises the target of a trim. The invariants do not depend on the target: `trim_target`
//! lowers every target to the oldest open cut, to the records that a follower requires, and to the last visible record.
//! A reader whose position was trimmed gets the same error as under any other retention.
//!
//! The share spares young records, because it may be smaller than one record, and a reader that keeps up must not lose any.
//!
//! The allowances for lagging followers are multiples of the shard's full log size, and not of its share. So the budget
//! demotes no secondary and restarts no snapshot that would otherwise have continued (I13). Followers need not know the
//! budget, so it needs no feature level.

use super::compaction::Compactions;
use super::dedup_expiry::DedupExpiry;
use super::joining::Demotions;
use super::log::Log;
use super::log_holds::{HeldLog, LogHolds};
use super::tracker::{LogNeeded, Tracker};
use crate::policy::LogHold;
use crate::shard::step::Step;
use crate::store::{DiskSpace, StoreError};
use crate::time::{Duration, Instant};
use std::collections::BTreeSet;
use understudy_proto::{LogPosition, ReplicaId};

const TRIM_EVERY: Duration = Duration::from_millis(1_000);

/// The heartbeat intervals for which a new primary retains its log for the replicas that were already joining.
const RESUME_INTERVALS: u64 = 30;

/// While disk space is low, the log retained for a lagging follower is divided by this factor.
const LOW_SPACE_DIVISOR: u64 = 8;

/// A follower may lag by the size of the shard divided by this.
const SHARD_SIZE_DIVISOR: u64 = 8;

/// The minimum number of trim points in a shard's share of the budget. A trimmed log exceeds its share by at most the
/// distance between two points.
const POINTS_PER_SHARE: u64 = 8;

/// The budget does not apply to records that are younger than this.
const BUDGET_AGE_MS_MIN: u64 = 10_000;

/// The schedule for trimming the log, and the demotions that trimming has requested.
#[derive(Debug, Default)]
pub struct Trimming {
    next_trim: Instant,
    /// Set by the first trim: the time until which a snapshot from the previous primary may resume.
    resume_by: Option<Instant>,
    /// The secondaries that lag by more log than is retained for them.
    demotions: Demotions,
    compactions: Compactions,
    holds: LogHolds,
}

impl Trimming {
    pub fn next_trim_at(&self) -> Instant {
        let poll = self.compactions.next_poll_at();
        poll.map_or(self.next_trim, |at| at.min(self.next_trim))
    }

    pub fn held_log(&self) -> HeldLog {
        self.holds.report()
    }

    pub fn on_assignment(&mut self) {
        self.demotions.on_assignment();
    }

    /// Trims the log if a trim is due, which is about once a second. Only a serving primary calls this.
    pub fn trim(
        &mut self,
        step: &mut Step<'_>,
        log: &mut Log,
        tracker: &Tracker,
        expiry: &mut DedupExpiry,
    ) -> Result<(), StoreError> {
        if step.now < self.next_trim_at() {
            return Ok(());
        }
        let has_released = self.compactions.poll(step, expiry);
        if !has_released && step.now < self.next_trim {
            return Ok(());
        }
        self.next_trim = step.now.next_beat(TRIM_EVERY);
        log.set_trim_step(trim_step(step));
        log.measure_inherited(step)?;
        let mut lagging = BTreeSet::new();
        let compacted = self.compactions.released();
        let upto = trim_target(step, log, tracker, compacted, &mut lagging);
        self.demotions.update(step, lagging);
        // While the log is complete, replicas join without a snapshot.
        let has_joins =
            !step.local.assignment().joining.is_empty() && step.local.base() > LogPosition::ZERO;
        let wait = step
            .interval()
            .scale(RESUME_INTERVALS * u64::from(has_joins), 1);
        let may_resume = step.now < *self.resume_by.get_or_insert(step.now + wait);
        let is_low = is_space_low(step, tracker);
        let waits_for_joins = has_joins && may_resume && !is_low;
        self.holds.check_start(step)?;
        let holds = current_holds(step, tracker);
        let held = self
            .holds
            .limit(&holds, log.trim_points(), step.local.base());
        match upto.filter(|_| !waits_for_joins) {
            Some(upto) => log.trim_to(step, held.map_or(upto, |it| it.min(upto))),
            None => Ok(()),
        }
    }

    /// Returns the position after which a replica that catches up must receive every record, because a backup holds them.
    pub fn held_for_transfer(
        &self,
        step: &Step<'_>,
        log: &Log,
        tracker: &Tracker,
    ) -> Option<LogPosition> {
        if step.local.too_few_in_sync() {
            return None;
        }
        let holds = current_holds(step, tracker);
        self.holds
            .oldest(&holds, log.trim_points(), step.local.base())
    }
}

/// Returns the holds on the shard's log. None applies while disk space is low.
fn current_holds(step: &Step<'_>, tracker: &Tracker) -> Vec<LogHold> {
    match is_space_low(step, tracker) {
        true => Vec::new(),
        false => step.clients.log_holds(step.shard()),
    }
}

/// Returns the shard's log size without regard to the namespace's budget. The allowances for lagging followers are
/// multiples of this size.
pub fn full_log_bytes(step: &Step<'_>) -> u64 {
    let retention = step.clients.log_retention(step.shard()).bytes;
    retention.unwrap_or(step.local.settings().log_bytes)
}

/// Whether the primary or a follower is short of disk space.
fn is_space_low(step: &Step<'_>, tracker: &Tracker) -> bool {
    step.stored.disk_space() != DiskSpace::Enough || tracker.has_low_space(step.local, step.now)
}

fn budget_share(step: &Step<'_>) -> Option<u64> {
    let retention = step.clients.log_retention(step.shard());
    retention.budget_share(step.local.settings().log_bytes)
}

/// Returns the number of bytes between two trim points.
fn trim_step(step: &Step<'_>) -> u64 {
    let bytes = step.local.settings().steps.trim_bytes;
    budget_share(step).map_or(bytes, |share| bytes.min(share / POINTS_PER_SHARE))
}

/// Returns the last record that can be trimmed. Adds to `lagging` the secondaries for which the log can no longer be
/// retained.
fn trim_target(
    step: &Step<'_>,
    log: &Log,
    tracker: &Tracker,
    compacted: Option<LogPosition>,
    lagging: &mut BTreeSet<ReplicaId>,
) -> Option<LogPosition> {
    let retention = step.clients.log_retention(step.shard());
    let log_bytes = full_log_bytes(step);
    let assignment = step.local.assignment();
    // The position of a joining replica is unknown until it subscribes, for example to a new primary.
    let is_unknown =
        |replica: &ReplicaId| matches!(tracker.needs_log(step.local, *replica), LogNeeded::No);
    let share = budget_share(step).filter(|_| !assignment.joining.iter().any(is_unknown));
    let log_age_ms = retention
        .age
        .unwrap_or(step.local.settings().log_age)
        .as_millis();
    let trim_points = log.trim_points();
    let is_own_low = step.stored.disk_space() != DiskSpace::Enough;
    let is_low = is_space_low(step, tracker);
    let target = match is_low {
        false => trim_points.last_expired(step.wall_ms, |bytes_after, age_ms| {
            let exceeds_share = share.is_some_and(|share| bytes_after > share);
            bytes_after > log_bytes
                || age_ms > log_age_ms
                || (exceeds_share && age_ms >= BUDGET_AGE_MS_MIN)
        }),
        true => trim_points.last_before(step.local.visible()),
    };
    let log_bytes = if is_own_low {
        log_bytes / LOW_SPACE_DIVISOR
    } else {
        log_bytes
    };
    // A slow transfer would otherwise restart for ever.
    let may_finish = |replica| !is_low && tracker.is_receiving(step.local, replica, step.now);
    let target = target.max(compacted)?.min(step.local.visible());
    let mut upto = assignment
        .oldest_open_cut
        .map_or(target, |cut| target.min(cut));
    let is_over = |after, factor| {
        let lag = trim_points.bytes_after(after);
        let shard_bytes = || {
            step.stored
                .replica_bytes(step.shard(), step.local.generation())
        };
        lag > log_bytes.saturating_mul(factor)
            && (is_low || lag > shard_bytes() / SHARD_SIZE_DIVISOR)
    };
    // A secondary that has not reported its position yet is given time to do so. Like every secondary, it has the
    // trimmed records.
    let lags_too_far = |replica| match tracker.furthest(replica) {
        Some(furthest) => !tracker.is_new(step.local, replica, step.now) && is_over(furthest, 2),
        None => tracker.is_stuck(step.local, replica, step.now) && is_over(step.local.base(), 2),
    };
    for replica in assignment
        .secondaries
        .iter()
        .chain(&assignment.joining)
        .copied()
    {
        match tracker.needs_log(step.local, replica) {
            LogNeeded::Required { after } => {
                // This applies while a cut is open, too. The cut may stay open only because this secondary lacks the
                // orphans' outcomes.
                let lacks = after.max(step.local.base()) < target;
                let may_demote =
                    assignment.secondaries.contains(&replica) && step.local.may_demote(replica);
                if lacks && may_demote && lags_too_far(replica) {
                    lagging.insert(replica);
                }
                upto = upto.min(after);
            }
            // Retain the log for a joining replica that keeps up. One that is absent or too far behind is rebuilt
            // anyway.
            LogNeeded::Preferred { after } if !is_over(after, 4) || may_finish(replica) => {
                upto = upto.min(after)
            }
            LogNeeded::Preferred { .. } | LogNeeded::No => {}
        }
    }
    // The last visible record always stays. Trimming less is safe for every follower and every open cut.
    match upto < step.local.visible() {
        true => Some(upto),
        false => trim_points.last_before(upto),
    }
}
