//! A timer queue for the ticks of replicas, so that idle replicas cost nothing.

use crate::time::Instant;
use std::collections::BTreeSet;
use understudy_proto::ShardId;

/// The replicas that need a tick. The caller stores each replica's [`Deadline`], which saves a lookup in every step.
#[derive(Debug, Default)]
pub struct Ticks {
    /// The replicas that need the next tick, whenever it comes.
    always: Vec<ShardId>,
    /// The others, ordered by time.
    queue: BTreeSet<(Instant, ShardId)>,
}

/// The time for which a replica is in the queue, if it is.
#[derive(Debug, Default)]
pub struct Deadline(Option<Instant>);

impl Ticks {
    /// Schedules a tick, unless an earlier one is scheduled. An early tick is harmless, and a busy replica whose
    /// deadline keeps changing costs only one comparison.
    #[inline]
    pub fn schedule(&mut self, shard: ShardId, deadline: &mut Deadline, at: Option<Instant>) {
        if let Some(at) = at
            && deadline.0.is_none_or(|scheduled| at < scheduled)
        {
            self.cancel(shard, deadline);
            match at {
                Instant::ZERO => self.always.push(shard),
                _ => drop(self.queue.insert((at, shard))),
            }
            deadline.0 = Some(at);
        }
    }

    pub fn cancel(&mut self, shard: ShardId, deadline: &mut Deadline) {
        match deadline.0.take() {
            Some(Instant::ZERO) => self.always.retain(|other| *other != shard),
            Some(at) => drop(self.queue.remove(&(at, shard))),
            None => {}
        }
    }

    /// Removes and returns the replicas that are due, in id order. The caller must reset their deadlines.
    pub fn take_due(&mut self, now: Instant) -> Vec<ShardId> {
        let mut due = self.always.clone();
        self.always.clear();
        while let Some((at, shard)) = self.queue.first().copied()
            && at <= now
        {
            self.queue.pop_first();
            due.push(shard);
        }
        due.sort_unstable();
        due
    }

    pub fn next(&self) -> Option<Instant> {
        match self.always.is_empty() {
            true => self.queue.first().map(|(at, _)| *at),
            false => Some(Instant::ZERO),
        }
    }

    /// Returns the replicas that need every tick, in no particular order.
    pub fn always_due(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.always.iter().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: ShardId = ShardId(1);
    const B: ShardId = ShardId(2);

    fn at(time: u64) -> Option<Instant> {
        Some(Instant(time))
    }

    #[test]
    fn only_due_replicas_get_a_tick() {
        let mut ticks = Ticks::default();
        ticks.schedule(B, &mut Deadline::default(), at(10));
        ticks.schedule(A, &mut Deadline::default(), at(20));
        assert_eq!(ticks.next(), at(10));
        assert_eq!(ticks.take_due(Instant(9)), []);
        assert_eq!(ticks.take_due(Instant(20)), [A, B]);
        assert_eq!(ticks.next(), None, "nothing was scheduled since");
    }

    #[test]
    fn the_earliest_deadline_applies_until_its_tick() {
        let (mut ticks, mut a) = (Ticks::default(), Deadline::default());
        ticks.schedule(A, &mut a, at(10));
        ticks.schedule(A, &mut a, at(30));
        ticks.schedule(A, &mut a, None);
        assert_eq!(ticks.next(), at(10));
        ticks.schedule(A, &mut a, at(0));
        ticks.schedule(B, &mut Deadline::default(), at(5));
        assert_eq!(ticks.always_due().collect::<Vec<_>>(), [A]);
        assert_eq!(ticks.take_due(Instant(4)), [A]);
        assert_eq!(ticks.take_due(Instant(40)), [B], "each tick fires once");
    }

    #[test]
    fn a_cancelled_tick_does_not_fire() {
        for time in [0, 10] {
            let (mut ticks, mut a) = (Ticks::default(), Deadline::default());
            ticks.schedule(A, &mut a, at(time));
            ticks.cancel(A, &mut a);
            assert_eq!(ticks.next(), None);
        }
    }
}
