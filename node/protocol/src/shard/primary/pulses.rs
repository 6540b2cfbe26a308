//! Schedules the replication heartbeats (*pulses*): one per heartbeat interval, and fewer while the shard is idle.
//!
//! A pulse carries both ends of the primary's log, the commit point, and the lease request (beacon). A follower that
//! sees from a pulse that it lacks records resubscribes.
//!
//! A shard is idle if it has logged nothing and no follower has requested a staleness bound for a while, and every
//! follower has the whole log, responded to the last pulse, and is in all sets of the assignment that apply. Pulses
//! then only renew the witness lease. A node's idle shards use different time slots, so that thousands of them cause no
//! burst. A missed response, a new record or a new assignment ends the idle state.

use super::tracker::Tracker;
use crate::shard::local::LocalReplica;
use crate::shard::step::Step;
use crate::time::Instant;
use understudy_proto::{LogPosition, ShardId};

/// A shard can become idle after this many intervals without activity.
const QUIET_INTERVALS: u64 = 3;
/// The number of idle pulses per lease duration, so that one may be lost. Another half period is left for network
/// delay.
const PULSES_IN_LEASE: u64 = 2;

#[derive(Debug)]
pub struct Pulses {
    /// The start of the interval after the last pulse.
    next: Instant,
    /// Set while the shard is idle: the end of the log, and the time of the next pulse if the log still ends there.
    idle: Option<(LogPosition, Instant)>,
    /// The end of the log at the last pulse.
    position: LogPosition,
    /// The time of the last activity.
    quiet_since: Instant,
}

impl Pulses {
    pub fn new(now: Instant) -> Pulses {
        Pulses {
            next: now,
            idle: None,
            position: LogPosition::ZERO,
            quiet_since: now,
        }
    }

    pub fn next_due(&self, local: &LocalReplica) -> Instant {
        match self.idle {
            Some((position, until)) if position == local.position() => until,
            _ => self.next,
        }
    }

    /// Makes the next pulse due immediately, after a change or a follower's request.
    pub fn send_now(&mut self, now: Instant) {
        (self.next, self.quiet_since) = (now, now);
        self.idle = None;
    }

    /// Whether the shard is idle, so that pulses are more than one interval apart.
    pub fn is_idle(&self) -> bool {
        self.idle.is_some()
    }

    /// Schedules the next pulse when one is sent.
    pub fn on_pulse(&mut self, step: &Step<'_>, tracker: &Tracker) {
        let (now, interval) = (step.now, step.interval());
        if step.local.position() != self.position {
            (self.position, self.quiet_since) = (step.local.position(), now);
        }
        let is_quiet = now.since(self.quiet_since) >= interval.scale(QUIET_INTERVALS, 1);
        let is_idle = is_quiet && is_steady(step.local, tracker);
        let idle_intervals = step.lease.beacon_lease(now).map_or(1, |lease| {
            let period = lease.scale(2, 2 * PULSES_IN_LEASE + 1);
            period.0 / interval.0.max(1)
        });
        self.next = now.next_beat(interval);
        self.idle = (is_idle && idle_intervals > 1).then(|| {
            let slot = slot_of(step.shard(), idle_intervals);
            (
                self.position,
                now.next_beat_of(interval, idle_intervals, slot),
            )
        });
    }
}

/// Returns a shard's time slot. Shards created together are spread over the nodes by id, so the id is hashed to give
/// one node's shards different slots.
fn slot_of(shard: ShardId, slots: u64) -> u64 {
    (shard.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % slots
}

/// Whether every follower has the whole log, responded to the last pulse, is a witness, and is in the in-sync set if
/// there is one.
fn is_steady(local: &LocalReplica, tracker: &Tracker) -> bool {
    let (assignment, end) = (local.assignment(), local.position());
    let set = local.in_sync_set();
    let others = assignment
        .secondaries
        .iter()
        .filter(|replica| **replica != local.id());
    let mut others = others.copied();
    assignment.joining.is_empty()
        && assignment.oldest_open_cut.is_none()
        && local.visible() == end
        && others.all(|replica| {
            tracker.is_up_to_date(local, replica)
                && assignment.witnesses.contains(&replica)
                && set.is_none_or(|set| set.members.contains(&replica))
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Duration;

    #[test]
    fn each_shard_keeps_its_slot_and_all_slots_are_used() {
        let interval = Duration::from_millis(100);
        let now = Instant(12_345_678);
        for every in 2..=6 {
            let beats = (0..50).map(|shard| {
                let slot = slot_of(ShardId(3 * shard), every);
                let next = now.next_beat_of(interval, every, slot);
                let after = next.next_beat_of(interval, every, slot);
                assert_eq!(after.since(next), interval.scale(every, 1));
                assert!(next > now && next.since(now) <= interval.scale(every, 1));
                next
            });
            let beats: std::collections::BTreeSet<Instant> = beats.collect();
            assert_eq!(beats.len() as u64, every);
        }
    }
}
