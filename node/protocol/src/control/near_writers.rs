//! Where a namespace wants it, the primary goes to the site where most updates come from.
//!
//! What the primaries report of their writers is in memory only: it is forgotten when they report it no more, and when the
//! leader changes. A move is a hand-over, as after `cluster transfer`. It waits until a site led for long and the last change
//! of primary is long past, and comes after everything else: failovers, drains, what a person wants.

use super::leader::Leader;
use super::message::WRITERS_PER_HEARTBEAT_MAX;
use super::turn::Turn;
use crate::tables::ShardRow;
use crate::time::{Duration, Instant};
use crate::writers::{WHOLE, WriterShares};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use understudy_proto::ids::{CopyId, Epoch, NodeId, ProcessId, ShardId};

/// What was told is forgotten after so long, or after so many heartbeat intervals for each heartbeat's worth of shards.
const FORGOTTEN_AFTER: Duration = Duration::from_millis(15_000);
const FORGOTTEN_INTERVALS: u64 = 4;
/// Shards that are handed over at a time, whatever for, while one more may begin for its writers' sake.
const AT_A_TIME: usize = 16;

#[derive(Debug, Default)]
pub(super) struct NearWriters {
    told: BTreeMap<ShardId, ReportedShares>,
    /// The site that had enough of the updates when it was last told, and when that was: kept over a pause of the writers.
    wanted: BTreeMap<ShardId, (String, Instant)>,
    /// The epoch of each row, and when this leader saw it change.
    moved: BTreeMap<ShardId, (Epoch, Option<Instant>)>,
}

#[derive(Debug)]
struct ReportedShares {
    at: Instant,
    shares: WriterShares,
    /// The site with enough of the updates where the primary is not and has less by the margin, and since when that was told
    /// without a break.
    leads: Option<(String, Instant)>,
}

impl NearWriters {
    pub(super) fn row_changed(&mut self, shard: ShardId, row: Option<&ShardRow>, now: Instant) {
        let Some(row) = row else {
            self.told.remove(&shard);
            self.wanted.remove(&shard);
            self.moved.remove(&shard);
            return;
        };
        let known = self.moved.get(&shard).copied();
        match known {
            Some((epoch, _)) if epoch == row.epoch => {}
            // The first placement is nobody's choice.
            None | Some((Epoch::ZERO, _)) => {
                self.moved.insert(shard, (row.epoch, None));
            }
            Some(_) => {
                self.told.remove(&shard);
                self.moved.insert(shard, (row.epoch, Some(now)));
            }
        }
    }

    /// The site where enough of the shard's updates come from, as far as is known, whether the primary is there or not. Writers who
    /// pause are expected back for a while.
    pub(super) fn wanted(&self, shard: ShardId) -> Option<&str> {
        let (site, _) = self.wanted.get(&shard)?;
        Some(site)
    }

    /// It holds writes while it is tried: the wait begins anew.
    pub(super) fn failed(&mut self, shard: ShardId, now: Instant) {
        let leads = self
            .told
            .get_mut(&shard)
            .and_then(|told| told.leads.as_mut());
        if let Some((_, since)) = leads {
            *since = now;
        }
    }

    pub(super) fn shares(&self, shard: ShardId) -> Option<&WriterShares> {
        self.told.get(&shard).map(|told| &told.shares)
    }
}

impl Leader {
    pub(super) fn on_writers(&mut self, turn: &Turn, process: ProcessId, shares: WriterShares) {
        let shard = shares.shard;
        let Some(row) = turn.tables.shard(shard) else {
            return;
        };
        if row.primary != Some(process) || row.epoch != shares.epoch {
            return;
        }
        let before = self.near_writers.told.remove(&shard);
        let follows = turn.tables.namespace(row.namespace);
        if shares.sites.is_empty() || !follows.is_some_and(|n| n.settings.primary_near_writers) {
            return;
        }
        let here = site(turn, process.node).to_string();
        let wanted = most(&shares, turn.settings.near_writers_share);
        let of = |site: &str| shares.sites.get(site).copied().unwrap_or(0);
        let margin = per_cent(turn.settings.near_writers_margin);
        let leads = wanted.as_ref().filter(|site| **site != here);
        let leads = leads.filter(|site| of(site) >= of(&here) + margin);
        let since = before.and_then(|told| told.leads);
        let since = since.filter(|(site, _)| Some(site) == leads);
        let leads = leads.map(|site| (site.clone(), since.map_or(turn.now, |(_, at)| at)));
        let known: u32 = shares.sites.values().sum();
        match wanted {
            Some(site) => drop(self.near_writers.wanted.insert(shard, (site, turn.now))),
            // A primary that has just begun to count: that no site has enough yet says nothing, and what is forgotten now is moved
            // away from its writers by the next who evens out the nodes.
            None if known < per_cent(turn.settings.near_writers_share) => {}
            None => drop(self.near_writers.wanted.remove(&shard)),
        };
        let told = ReportedShares {
            at: turn.now,
            shares,
            leads,
        };
        self.near_writers.told.insert(shard, told);
    }

    pub(super) fn follow_writers(&mut self, turn: &mut Turn) {
        let interval = turn.tables.settings().heartbeat_interval;
        let now = turn.now;
        let (told, wanted) = (&mut self.near_writers.told, &mut self.near_writers.wanted);
        let heartbeats = 1 + (told.len() / WRITERS_PER_HEARTBEAT_MAX) as u64;
        let lasts = FORGOTTEN_AFTER.max(interval.scale(FORGOTTEN_INTERVALS * heartbeats, 1));
        told.retain(|_, told| now.since(told.at) < lasts);
        let known = wanted.len();
        let expected = turn.settings.near_writers_calm.max(FORGOTTEN_AFTER);
        wanted.retain(|_, (_, at)| now.since(*at) < expected);
        if wanted.len() < known {
            // What was kept where it is may be moved.
            self.balance.row_changed();
        }
        let told = &self.near_writers.told;
        let after = turn.settings.near_writers_after;
        let led = |told: &ReportedShares| {
            let leads = told.leads.as_ref();
            leads.is_some_and(|(_, since)| now.since(*since) >= after)
        };
        let led = told.iter().filter(|(_, told)| led(told));
        let led: Vec<ShardId> = led.map(|(shard, _)| *shard).collect();
        for shard in led {
            if self.shards.handing_over().count() >= AT_A_TIME {
                return;
            }
            if let Some(target) = self.near_the_writers(turn, shard) {
                self.start_hand_over(turn, shard, target);
            }
        }
    }

    /// The copy that takes the primary's place; `None`: nothing is to be moved now.
    fn near_the_writers(&self, turn: &Turn, shard: ShardId) -> Option<CopyId> {
        let row = turn.tables.shard(shard)?;
        let primary = row.primary?;
        let settings = &turn.tables.namespace(row.namespace)?.settings;
        let (wanted, _) = self.near_writers.told.get(&shard)?.leads.as_ref()?;
        let under_way = row.begun.is_some()
            || self.is_latched(shard)
            || self.shards.of(shard).hand_over.is_some()
            || self.is_pending(turn, shard, row);
        // Whoever empties a node chooses where its primaries go; and what just failed would fail again.
        let later = self.is_emptying(turn.tables, primary.node)
            || self.shards.of(shard).no_hand_over_before.is_some()
            || !self.is_calm_since_its_last_move(turn, shard);
        let allowed = settings.primary_near_writers && settings.allows_site(wanted);
        if under_way || later || !allowed {
            return None;
        }
        let follows = |copy: &CopyId| {
            let report = self.nodes.report(shard, *copy);
            report.is_some_and(|r| r.followed == row.epoch && r.orphans == 0)
        };
        let there = row.secondaries.iter().copied();
        let there = there.filter(|copy| site(turn, copy.node) == wanted);
        there
            .filter(|copy| self.may_take_over(turn, shard, *copy) && follows(copy))
            .min_by_key(|copy| {
                let load = self.load(turn.tables, copy.node, 0) + self.handing_to(copy.node);
                let has = self.nodes.report(shard, *copy).map(|report| report.last);
                (load, Reverse(has), copy.node)
            })
    }

    /// A leader that did not see the last one waits as if it was just before its election.
    fn is_calm_since_its_last_move(&self, turn: &Turn, shard: ShardId) -> bool {
        let moved = self.near_writers.moved.get(&shard);
        let moved = moved.and_then(|(_, at)| *at).unwrap_or(self.elected_at);
        turn.now.since(moved) >= turn.settings.near_writers_calm
    }
}

fn site<'t>(turn: &Turn<'t>, node: NodeId) -> &'t str {
    turn.tables.node(node).map_or("", |n| n.site.as_str())
}

fn per_cent(of: u32) -> u32 {
    of.saturating_mul(WHOLE) / 100
}

/// The site with the most, if that is enough.
fn most(shares: &WriterShares, share: u32) -> Option<String> {
    let enough = shares.sites.iter();
    let enough = enough.filter(|(_, of)| **of >= per_cent(share).max(1));
    let most = enough.max_by_key(|(site, of)| (**of, Reverse(*site)));
    most.map(|(site, _)| site.clone())
}
