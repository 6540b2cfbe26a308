//! Bounds a replica's staleness (its *age*): tracks the latest time, on the replica's own clock, such that the replica
//! has every write that was acknowledged to a client before that time.
//!
//! Each acknowledgement of a replica carries its send time. A primary that holds its lease echoes this time together
//! with its own log position. Every write acknowledged before the send time is at or before that position, or was
//! orphaned by a failover. So once the replica reaches the position, its age counts from the send time. A replication
//! heartbeat (pulse) without an echo proves nothing, because it may have been delayed. No other machine's clock is
//! used.

use crate::time::Instant;
use std::collections::VecDeque;
use understudy_proto::LogPosition;

/// The maximum number of echoes kept for positions that the replica has not reached. Beyond it, a new echo replaces the
/// last one.
const PENDING_MAX: usize = 16;

/// The age of one replica. The age is unknown after a process start.
#[derive(Debug, Default)]
pub struct Age {
    /// The replica has every write that was acknowledged before this time.
    fresh: Option<Instant>,
    /// Echoes for positions that the replica has not reached yet, ordered by send time.
    pending: VecDeque<(Instant, LogPosition)>,
}

impl Age {
    /// Records that the primary, under its lease, was at `position` after the replica sent a message at the time
    /// `sent`.
    pub fn on_echo(&mut self, sent: Instant, position: LogPosition) {
        let newest = self.pending.back().map(|(sent, _)| *sent).max(self.fresh);
        if newest.is_some_and(|newest| newest >= sent) {
            return;
        }
        if self.pending.len() == PENDING_MAX {
            self.pending.pop_back();
        }
        self.pending.push_back((sent, position));
    }

    /// Advances the freshness time to the newest echo whose position the replica has reached.
    pub fn advance(&mut self, reached: impl Fn(LogPosition) -> bool) {
        // A position that a failover orphaned is never reached. Its echo is dropped when a later position is reached.
        if let Some(last) = self
            .pending
            .iter()
            .rposition(|(_, position)| reached(*position))
        {
            let (sent, _) = self
                .pending
                .drain(..=last)
                .next_back()
                .expect("the drained range is not empty");
            self.fresh = self.fresh.max(Some(sent));
        }
    }

    /// Makes the age unknown. Called when records are removed from the log, which may invalidate the bound.
    pub fn reset(&mut self) {
        *self = Age::default();
    }

    /// Returns the time before which the replica has all acknowledged writes, or `None` if unknown.
    pub fn fresh_as_of(&self) -> Option<Instant> {
        self.fresh
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Instant {
        Instant(ms * 1_000)
    }

    fn age_at(age: &Age, now: u64) -> Option<u64> {
        age.fresh_as_of()
            .map(|fresh| ms(now).since(fresh).as_millis())
    }

    #[test]
    fn age_counts_from_the_send_time_once_the_position_is_reached() {
        let mut age = Age::default();
        age.on_echo(ms(10), LogPosition::new(1, 5));
        age.on_echo(ms(20), LogPosition::new(1, 7));
        age.advance(|position| position <= LogPosition::new(1, 4));
        assert_eq!(age_at(&age, 50), None);
        age.advance(|position| position <= LogPosition::new(1, 6));
        assert_eq!(age_at(&age, 50), Some(40));
        age.advance(|position| position <= LogPosition::new(1, 7));
        assert_eq!(age_at(&age, 50), Some(30));
        // A reordered, older echo changes nothing.
        age.on_echo(ms(15), LogPosition::new(1, 6));
        age.advance(|_| true);
        assert_eq!(age_at(&age, 50), Some(30));
        age.reset();
        assert_eq!(age_at(&age, 50), None);
    }

    #[test]
    fn lagging_replica_keeps_the_oldest_echoes_and_the_newest() {
        let mut age = Age::default();
        for at in 1..=100 {
            age.on_echo(ms(at), LogPosition::new(1, at));
        }
        assert_eq!(age.pending.len(), PENDING_MAX);
        age.advance(|position| position <= LogPosition::new(1, 3));
        assert_eq!(age_at(&age, 100), Some(97));
        age.advance(|position| position <= LogPosition::new(1, 100));
        assert_eq!(age_at(&age, 100), Some(0));
    }

    #[test]
    fn echo_from_an_abandoned_branch_does_not_block_later_echoes() {
        let mut age = Age::default();
        age.on_echo(ms(1), LogPosition::new(1, 9));
        age.on_echo(ms(2), LogPosition::new(2, 7));
        age.advance(|position| position == LogPosition::new(2, 7));
        assert_eq!(age_at(&age, 2), Some(0));
    }
}
