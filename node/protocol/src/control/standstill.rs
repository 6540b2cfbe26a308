//! in_sync shards in which nothing commits though enough copies are well: somebody else takes over.
//!
//! A primary that reaches the managers and no other copy keeps its lease from them. It asks to let one member after the other go, and
//! then its set is below the minimum for good. Whoever left it in that moment is still a candidate, since nothing has committed without
//! it, and may lead the others. The old primary is sealed like in every failover, but it is not a candidate for a while: what it has beyond
//! the others was never acknowledged.
//!
//! If a sound candidate stays out of the set, the primary does not reach it. Then copies that are damaged or still join count as well,
//! for another primary would complete them. Else they do not: this one may be at it, and a failover would begin their full copies anew.
//!
//! The leader also waits while a secondary catches up over a slow link. That ends, because the primary logs no new writes meanwhile.
//!
//! Nobody can tell from here whether the others reach each other. So the wait doubles with each attempt. Where a copy has to be
//! completed first it doubles for much longer: two candidates that do not reach each other take turns, and one turn has to last a full copy.

use super::leader::Leader;
use super::turn::Turn;
use crate::tables::ShardRow;
use crate::time::{Duration, Instant};
use understudy_proto::ids::{CopyId, Epoch, ProcessId, ShardId};

/// Doublings of the wait.
const DOUBLINGS_MAX: u32 = 5;
/// The same where the next primary would begin a full copy anew: at last about a day.
const FULL_COPY_DOUBLINGS_MAX: u32 = 14;

/// Of a shard whose row lets nothing commit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Standstill {
    epoch: Epoch,
    /// In that epoch.
    since: Instant,
    /// How often somebody else took over and it did not help.
    attempts: u32,
}

impl Standstill {
    /// After the row has changed.
    pub(super) fn follow(
        known: Option<Standstill>,
        row: Option<&ShardRow>,
        now: Instant,
    ) -> Option<Standstill> {
        let epoch = row
            .filter(|row| !row.commits() && row.epoch > Epoch::ZERO)?
            .epoch;
        let attempts = known.map_or(0, |known| known.attempts);
        let same = known.filter(|known| known.epoch == epoch);
        Some(same.unwrap_or(Standstill {
            epoch,
            since: now,
            attempts,
        }))
    }

    fn is_over(&self, wait: Duration, now: Instant) -> bool {
        self.has_lasted(wait, DOUBLINGS_MAX, now)
    }

    fn has_lasted(&self, wait: Duration, doublings_max: u32, now: Instant) -> bool {
        now.since(self.since) >= wait.scale(1 << self.attempts.min(doublings_max), 1)
    }
}

impl Leader {
    /// Whether nothing has committed for so long that whoever could enter the set by itself would have.
    pub(super) fn stands_still(&self, turn: &Turn, shard: ShardId) -> bool {
        let standstill = self.shards.of(shard).standstill;
        standstill.is_some_and(|it| it.is_over(turn.settings.standstill_max, turn.now))
    }

    pub(super) fn end_standstills(&mut self, turn: &mut Turn) {
        let wait = turn.settings.standstill_max;
        let stuck = self.shards.all().filter(|(_, it)| {
            let over = it.standstill.is_some_and(|it| it.is_over(wait, turn.now));
            over && !it.is_changing()
        });
        let stuck: Vec<ShardId> = stuck.map(|(shard, _)| shard).collect();
        // A damaged copy may begin anew now.
        self.dirty.extend(stuck.iter().copied());
        for shard in stuck {
            let Some(row) = turn.tables.shard(shard) else {
                continue;
            };
            if self.is_catching_up(turn, shard, row, wait) {
                continue;
            }
            let primary = row.primary.map(ProcessId::copy);
            let Some(primary) =
                primary.filter(|it| self.others_would_commit(turn, shard, row, *it))
            else {
                continue;
            };
            self.begin(turn, shard, Epoch::ZERO, None);
            let until = turn.now + wait;
            self.shards.change(shard, |it| {
                if let Some(standstill) = &mut it.standstill {
                    standstill.attempts += 1;
                }
                if let Some(failover) = &mut it.failover {
                    failover.pass_over(primary, until);
                }
            });
        }
    }

    fn others_would_commit(
        &self,
        turn: &Turn,
        shard: ShardId,
        row: &ShardRow,
        primary: CopyId,
    ) -> bool {
        let is_sound = |copy: &CopyId| {
            let report = self.nodes.report(shard, *copy);
            let is_usable = self.is_usable(turn, copy.node);
            is_usable && report.is_some_and(|report| !report.damaged)
        };
        let others = || row.copies().filter(|copy| *copy != primary);
        let leaders = row.candidates().filter(|it| *it != primary && is_sound(it));
        let leaders: Vec<CopyId> = leaders.collect();
        let wait = turn.settings.standstill_max;
        let standstill = self.shards.of(shard).standstill;
        let had_time =
            standstill.is_some_and(|it| it.has_lasted(wait, FULL_COPY_DOUBLINGS_MAX, turn.now));
        let able = if had_time && leaders.iter().any(|copy| !row.in_sync.contains(copy)) {
            let stays = |copy: &CopyId| !row.leaving.contains(copy);
            let is_usable = |copy: &CopyId| self.is_usable(turn, copy.node);
            others().filter(stays).filter(is_usable).count()
        } else {
            let is_complete = |copy: &CopyId| row.is_secondary(*copy);
            others().filter(is_complete).filter(is_sound).count()
        };
        !leaders.is_empty() && row.min_in_sync.is_some_and(|min| able >= min as usize)
    }
}
