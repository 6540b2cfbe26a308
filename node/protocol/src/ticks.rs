//! A timer queue for the ticks of replicas, so that idle replicas cost nothing.

use crate::time::Instant;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ShardId;

/// The time of the next tick for each replica that needs one.
#[derive(Debug, Default)]
pub struct Ticks {
    deadlines: BTreeMap<ShardId, Instant>,
    /// The same entries, ordered by time.
    queue: BTreeSet<(Instant, ShardId)>,
}

impl Ticks {
    /// Schedules a tick, unless an earlier one is scheduled. An early tick is harmless, and a busy replica whose
    /// deadline keeps changing costs only one lookup.
    pub fn schedule(&mut self, shard: ShardId, at: Option<Instant>) {
        let Some(at) = at else { return };
        let scheduled = self.deadlines.get(&shard).copied();
        if scheduled.is_some_and(|scheduled| scheduled <= at) {
            return;
        }
        if let Some(scheduled) = scheduled {
            self.queue.remove(&(scheduled, shard));
        }
        self.deadlines.insert(shard, at);
        self.queue.insert((at, shard));
    }

    /// Cancels the tick of a removed replica.
    pub fn cancel(&mut self, shard: ShardId) {
        if let Some(at) = self.deadlines.remove(&shard) {
            self.queue.remove(&(at, shard));
        }
    }

    /// Removes and returns the replicas that are due, in id order. Each must schedule its next tick afterwards.
    pub fn take_due(&mut self, now: Instant) -> Vec<ShardId> {
        let mut due = Vec::new();
        while let Some((at, shard)) = self.queue.first().copied()
            && at <= now
        {
            self.queue.pop_first();
            self.deadlines.remove(&shard);
            due.push(shard);
        }
        due.sort_unstable();
        due
    }

    pub fn next(&self) -> Option<Instant> {
        self.queue.first().map(|(at, _)| *at)
    }

    /// Returns the replicas that need every tick.
    pub fn always_due(&self) -> impl Iterator<Item = ShardId> + '_ {
        let always = self.queue.iter();
        let always = always.take_while(|(at, _)| *at == Instant::ZERO);
        always.map(|(_, shard)| *shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: ShardId = ShardId(1);
    const B: ShardId = ShardId(2);

    fn at(us: u64) -> Option<Instant> {
        Some(Instant(us))
    }

    #[test]
    fn only_due_replicas_get_a_tick() {
        let mut ticks = Ticks::default();
        ticks.schedule(B, at(10));
        ticks.schedule(A, at(20));
        assert_eq!(ticks.next(), at(10));
        assert_eq!(ticks.take_due(Instant(9)), []);
        assert_eq!(ticks.take_due(Instant(20)), [A, B]);
        assert_eq!(ticks.next(), None, "nothing was scheduled since");
    }

    #[test]
    fn the_earliest_deadline_applies_until_its_tick() {
        let mut ticks = Ticks::default();
        ticks.schedule(A, at(10));
        ticks.schedule(A, at(30));
        ticks.schedule(A, None);
        assert_eq!(ticks.next(), at(10));
        ticks.schedule(A, at(0));
        ticks.schedule(B, at(5));
        assert_eq!(ticks.always_due().collect::<Vec<_>>(), [A]);
        assert_eq!(ticks.take_due(Instant(4)), [A]);
        assert_eq!(ticks.take_due(Instant(40)), [B], "each tick fires once");
    }
}
