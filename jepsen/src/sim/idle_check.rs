//! Checks that an idle, healthy cluster is stable: no replica leaves an in-sync or witness set, the tables' clock keeps
//! time, and the tables do not grow.

use super::simulation::Simulation;
use crate::rng::SeededRng;
use std::collections::BTreeSet;
use understudy_proto::{Epoch, ReplicaId, ShardId};
use understudy_protocol::tables::clock::ClockLead;
use understudy_protocol::tables::{Command, SettingsChange};
use understudy_protocol::time::Duration;

/// The time allowed for work in progress to finish.
const SETTLE_US: u64 = 5_000_000;
/// The interval between two checks.
const POLL_US: u64 = 50_000;
/// The share of idle phases that last a day.
const DAY_PERMILLE: u32 = 10;
/// The share of the other idle phases that have a day's slow heartbeats, and last long enough for rebalancing.
const SLOW_HEARTBEATS_PERMILLE: u32 = 250;
/// The tolerance for the tables' clock: the allowed drift, and the size of the steps in which it advances.
const CLOCK_PERMILLE: u64 = 30;
const CLOCK_STEP_MS: u64 = 2_500;

/// The number of command results that the tables keep, and the size of each.
const RESPONSES_KEPT: usize = 4_096;
const RESPONSE_BYTES: usize = 500;

#[derive(Clone, Debug)]
pub struct Rest {
    /// Settings that the operator changes before the idle phase.
    pub interval: Option<Duration>,
    pub lease: Option<Duration>,
    pub lasts_us: u64,
    /// The factor by which tick intervals are stretched, so that a simulated day runs quickly.
    pub ticks: u64,
}

/// The members of a shard's replica, in-sync and witness sets.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Sets {
    shard: ShardId,
    epoch: Epoch,
    copies: BTreeSet<ReplicaId>,
    in_sync: BTreeSet<ReplicaId>,
    witnesses: BTreeSet<ReplicaId>,
}

impl Sets {
    /// Returns a replica that left the in-sync or witness set, although it is still a replica and the epoch is
    /// unchanged.
    fn evicted(&self, before: &Sets) -> Option<ReplicaId> {
        let members = before.in_sync.difference(&self.in_sync);
        let witnesses = before.witnesses.difference(&self.witnesses);
        let mut removed = members.chain(witnesses);
        let same = self.shard == before.shard && self.epoch == before.epoch;
        removed
            .find(|replica| same && self.copies.contains(replica))
            .copied()
    }
}

impl Rest {
    pub fn draw(rng: &mut SeededRng) -> Rest {
        if rng.permille(DAY_PERMILLE) {
            return Rest::a_day();
        }
        let lease = *rng.pick(&[None, Some(4_000), Some(15_000), Some(60_000)]);
        let lasts_us = *rng.pick(&[20_000_000, 20_000_000, 120_000_000]);
        if rng.permille(SLOW_HEARTBEATS_PERMILLE) {
            return Rest {
                lasts_us: 300_000_000,
                ..Rest::a_day()
            };
        }
        Rest {
            interval: None,
            lease: lease.map(Duration::from_millis),
            lasts_us,
            ticks: 1,
        }
    }

    fn a_day() -> Rest {
        Rest {
            interval: Some(Duration::from_millis(5_000)),
            lease: Some(Duration::from_millis(20_000)),
            lasts_us: 86_400_000_000,
            ticks: 50,
        }
    }
}

impl Simulation {
    pub(super) fn run_idle(&mut self, rest: &Rest) {
        let change = SettingsChange {
            heartbeat_interval: rest.interval,
            lease: rest.lease,
            ..SettingsChange::default()
        };
        self.managers
            .command(Command::SetSettings(change), &mut self.env);
        self.run_for(SETTLE_US);
        let (bytes, began_us, behind_ms) =
            (self.table_bytes(), self.env.now_us(), self.clock_lag_ms());
        self.env.note(format_args!("EVERYBODY RESTS"));
        self.env.tick_factor = rest.ticks;
        let end_us = began_us + rest.lasts_us;
        let mut before = self.sets();
        while self.env.now_us() < end_us && !self.is_over() {
            self.run_for(POLL_US * rest.ticks);
            let current = self.sets();
            let evicted = |(old, new): (&Sets, &Sets)| Some((new.shard, new.evicted(old)?));
            if let Some((shard, replica)) = before.iter().zip(&current).find_map(evicted) {
                return self.report_unstable(format!("{replica} left a set of shard {shard}"));
            }
            before = current;
        }
        if self.is_over() {
            return;
        }
        self.env.tick_factor = 1;
        let lasted_ms = (self.env.now_us() - began_us) / 1_000;
        let drift_ms = self
            .clock_lag_ms()
            .zip(behind_ms)
            .map_or(0, |(now, then)| now.abs_diff(then));
        if drift_ms > lasted_ms * CLOCK_PERMILLE / 1_000 + CLOCK_STEP_MS {
            self.report_unstable(format!(
                "the tables' clock is {drift_ms} ms off after {lasted_ms} ms"
            ));
        }
        let results = self.managers.commands().min(RESPONSES_KEPT);
        let new_bytes = self.table_bytes();
        if new_bytes > bytes * 2 + results * RESPONSE_BYTES {
            self.report_unstable(format!("{bytes} bytes of tables became {new_bytes}"));
        }
    }

    fn report_unstable(&mut self, what: String) {
        let what = format!("while all was well and nobody did anything, {what}");
        self.env.fail("REST", what);
    }

    fn sets(&self) -> Vec<Sets> {
        let rows = self.managers.tables().shards().iter();
        let sets = rows.map(|(shard, row)| Sets {
            shard: *shard,
            epoch: row.epoch,
            copies: row.complete_replicas().collect(),
            in_sync: row.in_sync.clone(),
            witnesses: row.witnesses.clone(),
        });
        sets.collect()
    }

    fn table_bytes(&self) -> usize {
        self.managers.tables().encode().len()
    }

    /// After a recovery, the tables' clock waits for the cluster time. That wait is no lag.
    fn clock_lag_ms(&self) -> Option<i64> {
        let (wall_ms, tables) = (
            super::env::wall_ms(self.env.now_us()),
            self.managers.tables(),
        );
        let is_waiting = tables.version().recovery > 0 && tables.clock_lead() == ClockLead::Unknown;
        (!is_waiting).then(|| wall_ms as i64 - tables.clock_ms() as i64)
    }
}
