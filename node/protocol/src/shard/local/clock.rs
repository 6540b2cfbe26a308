//! The time that a primary writes into its records. Normally that is the wall clock.
//!
//! In a namespace with transactions across shards, record times also follow causality: a record's time is at least that
//! of the previous record, and at least that of every message from another shard. So the records up to any time are a
//! consistent state of the namespace, which backups rely on (I16). The wall clock counts only up to a minute beyond the
//! cluster's time, so that one wrong clock cannot take the namespace far ahead.
//!
//! The time is stored only in the records. A new primary whose log is empty starts from its wall clock, which may be
//! behind. A backup therefore checks that no earlier time follows its cut.

use super::replica::LocalReplica;
use crate::record::Record;
use crate::shard::effect::Context;

/// How far beyond the cluster's time the wall clock counts.
const AHEAD_MS_MAX: u64 = 60_000;

/// The bounds that apply to the wall clock, in milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct CausalClock {
    floor_ms: u64,
    ceiling_ms: u64,
}

impl LocalReplica {
    /// Returns the time for a new record.
    pub fn record_time(&self, context: &Context<'_>) -> u64 {
        match self.clock {
            None => context.wall_ms,
            Some(clock) => context.wall_ms.min(clock.ceiling_ms).max(clock.floor_ms),
        }
    }

    /// Keeps later records from getting an earlier time than those of this step.
    pub fn hold_clock(&mut self, context: &Context<'_>) {
        if let Some(clock) = &mut self.clock {
            clock.floor_ms = context.wall_ms.min(clock.ceiling_ms).max(clock.floor_ms);
        }
    }

    /// Gives all later records of this primary at least this time.
    pub fn raise_clock(&mut self, context: &Context<'_>, at_least_ms: u64) {
        let clock = self.clock.unwrap_or_else(|| CausalClock {
            floor_ms: self.last_record_time(context).unwrap_or(0),
            ceiling_ms: ceiling_ms(context),
        });
        self.clock = Some(CausalClock {
            floor_ms: clock.floor_ms.max(at_least_ms),
            ..clock
        });
        self.hold_clock(context);
    }

    /// Follows the namespace's setting and the cluster's time. A primary calls this when it begins, and periodically.
    pub fn refresh_clock(&mut self, context: &Context<'_>) {
        match &mut self.clock {
            Some(clock) => clock.ceiling_ms = ceiling_ms(context),
            None if context.clients.has_transactions(self.shard) => {}
            None => return,
        }
        self.raise_clock(context, 0);
    }

    /// Drops the bounds when a role ends, because another primary will continue the log.
    pub fn reset_clock(&mut self) {
        self.clock = None;
    }

    fn last_record_time(&self, context: &Context<'_>) -> Option<u64> {
        let last = self.position();
        if let Some(record) = self.live.uncommitted.get(last.version) {
            return Some(record.time_ms);
        }
        let encoded = self.record(context, last).ok()??;
        Some(Record::decode(&encoded.bytes).ok()?.0.time_ms)
    }
}

fn ceiling_ms(context: &Context<'_>) -> u64 {
    let time = context.lease.cluster_time(context.now);
    time.map_or(u64::MAX, |time| time.latest_ms.saturating_add(AHEAD_MS_MAX))
}
