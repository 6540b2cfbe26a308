//! When the next pulse is due: once an interval, and rarer while the shard rests.
//!
//! It rests when nothing was logged and nobody asked how old a copy is for a while, and every copy has everything, answered the last
//! pulse, and is all that its row lets it be: then a pulse only keeps the lease from the witnesses. The shards of a node take
//! turns, so that thousands of them are no burst. One answer that fails to come, a record or a new row ends the rest.
//!
//! A pulse has both ends of the primary's log, the commit point, and the beacon. A copy that finds that it lacks records subscribes again.

use super::tracker::Tracker;
use crate::shard::effect::Context;
use crate::shard::local::LocalCopy;
use crate::time::Instant;
use understudy_proto::{LogPosition, ShardId};

/// Nothing was new for so many intervals.
const QUIET_INTERVALS: u64 = 3;
/// So many pulses fit into the lease that each of them asks for, and half of one for the way: one may be lost.
const PULSES_IN_LEASE: u64 = 2;

#[derive(Debug)]
pub struct Pulses {
    /// The next interval after it.
    next: Instant,
    /// While the log ends here, the next one is due only then.
    rests: Option<(LogPosition, Instant)>,
    /// The end of the log when the last one went, and since when nothing is new.
    position: LogPosition,
    quiet_since: Instant,
}

impl Pulses {
    pub fn new(now: Instant) -> Pulses {
        Pulses {
            next: now,
            rests: None,
            position: LogPosition::ZERO,
            quiet_since: now,
        }
    }

    pub fn due(&self, local: &LocalCopy) -> Instant {
        match self.rests {
            Some((position, until)) if position == local.position() => until,
            _ => self.next,
        }
    }

    /// Something is new, or somebody wants to know where the primary stands: the next one is due at once.
    pub fn hurry(&mut self, now: Instant) {
        (self.next, self.quiet_since) = (now, now);
        self.rests = None;
    }

    /// Whether nobody hears of this primary for longer than an interval.
    pub fn are_rare(&self) -> bool {
        self.rests.is_some()
    }

    /// One goes out.
    pub fn on_pulse(&mut self, local: &LocalCopy, context: &Context<'_>, tracker: &Tracker) {
        let (now, interval) = (context.now, local.interval());
        if local.position() != self.position {
            (self.position, self.quiet_since) = (local.position(), now);
        }
        let is_quiet = now.since(self.quiet_since) >= interval.scale(QUIET_INTERVALS, 1);
        let rests = is_quiet && is_settled(local, tracker);
        let every = context.lease.beacon(now).map_or(1, |lease| {
            let pulse = lease.scale(2, 2 * PULSES_IN_LEASE + 1);
            pulse.0 / interval.0.max(1)
        });
        self.next = now.next_beat(interval);
        self.rests = (rests && every > 1).then(|| {
            let turn = turn_of(local.shard(), every);
            (self.position, now.next_beat_of(interval, every, turn))
        });
    }
}

/// Shards that were made together are spread over nodes by their numbers: those of one node are to have different turns.
fn turn_of(shard: ShardId, turns: u64) -> u64 {
    (shard.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % turns
}

/// Whether every copy has everything, answered the last pulse, and is a member of all that it may be.
fn is_settled(local: &LocalCopy, tracker: &Tracker) -> bool {
    let (row, end) = (local.row(), local.position());
    let set = local.in_sync_set();
    let others = row.secondaries.iter().filter(|copy| **copy != local.id());
    let mut others = others.copied();
    row.joining.is_empty()
        && row.oldest_open_cut.is_none()
        && local.visible() == end
        && others.all(|copy| {
            tracker.is_settled(local, copy)
                && row.witnesses.contains(&copy)
                && set.is_none_or(|set| set.members.contains(&copy))
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Duration;

    #[test]
    fn each_shard_has_its_turn_and_all_turns_are_taken() {
        let interval = Duration::from_millis(100);
        let now = Instant(12_345_678);
        for every in 2..=6 {
            let beats = (0..50).map(|shard| {
                let turn = turn_of(ShardId(3 * shard), every);
                let next = now.next_beat_of(interval, every, turn);
                let after = next.next_beat_of(interval, every, turn);
                assert_eq!(after.since(next), interval.scale(every, 1));
                assert!(next > now && next.since(now) <= interval.scale(every, 1));
                next
            });
            let beats: std::collections::BTreeSet<Instant> = beats.collect();
            assert_eq!(beats.len() as u64, every);
        }
    }
}
