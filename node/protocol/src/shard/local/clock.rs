//! The time that a primary writes into its records. Normally that is the wall clock.
//!
//! In a namespace with transactions across shards, record times also follow causality: a record's time is at least that
//! of the previous record, and at least that of every message from another shard. So the records up to any time are a
//! consistent state of the namespace, which backups rely on (I16). The wall clock counts only up to a minute beyond the
//! cluster's time, so that one wrong clock cannot take the namespace far ahead.
//!
//! In every namespace, times do not advance while the process lacks the cluster's time, because its wall clock may have any
//! value after a boot. That only keeps a time at its floor, so the order above still holds. A backup recognises such
//! *undated* records by an epoch that starts at the time of the previous record, and refuses the times that they may be from.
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
    /// Zero while the cluster's time is unknown.
    ceiling_ms: u64,
    /// False if the bounds are needed only until the cluster's time arrives.
    is_causal: bool,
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
            if clock.ceiling_ms == 0 {
                clock.ceiling_ms = ceiling_ms(context);
            }
            clock.floor_ms = context.wall_ms.min(clock.ceiling_ms).max(clock.floor_ms);
            if clock.ceiling_ms > 0 && !clock.is_causal {
                self.clock = None;
            }
        }
    }

    /// Gives all later records of this primary at least this time.
    pub fn raise_clock(&mut self, context: &Context<'_>, at_least_ms: u64) {
        let clock = self.clock.unwrap_or_else(|| self.start_clock(context));
        self.clock = Some(CausalClock {
            floor_ms: clock.floor_ms.max(at_least_ms),
            is_causal: true,
            ..clock
        });
        self.hold_clock(context);
    }

    /// Follows the namespace's setting and the cluster's time. A primary calls this when it begins, and periodically.
    pub fn refresh_clock(&mut self, context: &Context<'_>) {
        match &mut self.clock {
            Some(clock) => clock.ceiling_ms = ceiling_ms(context),
            None if ceiling_ms(context) == 0 => self.clock = Some(self.start_clock(context)),
            None => {}
        }
        match context.clients.has_transactions(self.shard) {
            true => self.raise_clock(context, 0),
            false => self.hold_clock(context),
        }
    }

    fn start_clock(&self, context: &Context<'_>) -> CausalClock {
        let ceiling_ms = ceiling_ms(context);
        let without_log = if ceiling_ms == 0 { context.wall_ms } else { 0 };
        CausalClock {
            floor_ms: self.last_record_time(context).unwrap_or(without_log),
            ceiling_ms,
            is_causal: false,
        }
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
    time.map_or(0, |time| time.latest_ms.saturating_add(AHEAD_MS_MAX))
}
