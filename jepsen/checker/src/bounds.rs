//! The lowest and highest sum of changes that a read of a counter or an account can see.
//!
//! A change definitely counts if it completed before the read began. It may count if it began before the read completed
//! and did not fail. The lower bound is the sum of the definite changes and the negative possible ones, and the upper
//! bound uses the positive ones instead. Sums are `i128`, which no history can overflow.

use crate::history::{NEVER, Operation, Outcome};

pub(crate) struct Bounds {
    begun: Totals,
    completed: Totals,
}

impl Bounds {
    pub fn of(changes: &[(&Operation, i128)]) -> Bounds {
        let possible = changes
            .iter()
            .filter(|(operation, _)| operation.outcome != Outcome::Failed);
        Bounds {
            begun: Totals::of(
                possible
                    .clone()
                    .map(|(operation, by)| (operation.invoked, *by)),
            ),
            completed: Totals::of(possible.map(|(operation, by)| (operation.ended, *by))),
        }
    }

    /// Returns the bounds for a read that must see the changes that were acknowledged before it.
    pub fn fresh(&self, read: &Operation) -> (i128, i128) {
        let (definite, possible) = (
            self.completed.before(read.invoked),
            self.begun.before(read.ended),
        );
        (definite.up + possible.down, definite.down + possible.up)
    }

    /// Returns the bounds for a read that may see any of the changes.
    pub fn at_any_time(&self) -> (i128, i128) {
        let all = self.begun.before(NEVER);
        (all.down, all.up)
    }
}

/// The sums of the positive and of the negative changes.
#[derive(Clone, Copy, Default)]
struct Sums {
    up: i128,
    down: i128,
}

/// Running sums, by ascending event index.
struct Totals(Vec<(u32, Sums)>);

impl Totals {
    fn of(changes: impl Iterator<Item = (u32, i128)>) -> Totals {
        let mut changes: Vec<_> = changes.collect();
        changes.sort_unstable();
        let mut sums = Sums::default();
        let running = changes.into_iter().map(|(event, by)| {
            sums.up += by.max(0);
            sums.down += by.min(0);
            (event, sums)
        });
        Totals(running.collect())
    }

    fn before(&self, event: u32) -> Sums {
        let earlier = &self.0[..self.0.partition_point(|(at, _)| *at < event)];
        earlier.last().map_or_else(Sums::default, |(_, sums)| *sums)
    }
}
