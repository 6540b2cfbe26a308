//! Moves a shard's primary to the site from which most updates come, in namespaces that enable this.
//!
//! A site's *share* is its fraction of the shard's updates, as the primary reports it. The reports are kept in memory
//! only. They are dropped when they stop arriving, and when the leader changes. A move is a hand-over, as with `cluster
//! transfer`. It waits until one site has dominated for a while and the last change of primary is long past. Failovers,
//! drains and operator requests take priority.

use super::load::Role;
use super::message::WRITERS_PER_HEARTBEAT_MAX;
use super::shards::Shards;
use super::step_context::StepContext;
use crate::tables::ShardRow;
use crate::time::{Duration, Instant};
use crate::writers::{FULL_SHARE, WriterShares};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use understudy_proto::ids::{Epoch, NodeId, ProcessId, ReplicaId, ShardId};

/// A report expires after this time, or after `REPORT_TTL_INTERVALS` heartbeat intervals per heartbeat's worth of
/// shards, whichever is longer.
const REPORT_TTL: Duration = Duration::from_millis(15_000);
const REPORT_TTL_INTERVALS: u64 = 4;
/// No move starts while this many hand-overs are in progress, for whatever reason.
const HAND_OVERS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct NearWriters {
    /// The latest report for each shard.
    reports: BTreeMap<ShardId, ReportedShares>,
    /// The site that last had the required share of the updates, and the time of that report. Kept while the writers
    /// pause.
    writer_sites: BTreeMap<ShardId, (String, Instant)>,
    epochs: BTreeMap<ShardId, Epoch>,
    /// The time at which this leader last saw each shard's epoch change.
    moved_at: BTreeMap<ShardId, Instant>,
}

#[derive(Debug)]
struct ReportedShares {
    at: Instant,
    shares: WriterShares,
    /// The site that has the required share and exceeds the primary's site by the margin, and since when this has held
    /// continuously.
    dominant: Option<(String, Instant)>,
}

impl NearWriters {
    pub(super) fn row_changed(&mut self, shard: ShardId, row: Option<&ShardRow>, now: Instant) {
        let Some(row) = row else {
            self.reports.remove(&shard);
            self.writer_sites.remove(&shard);
            self.epochs.remove(&shard);
            self.moved_at.remove(&shard);
            return;
        };
        // The first placement does not count as a move.
        let known = self.epochs.insert(shard, row.epoch);
        if known.is_some_and(|epoch| epoch != row.epoch && epoch != Epoch::ZERO) {
            self.reports.remove(&shard);
            self.moved_at.insert(shard, now);
        }
    }

    /// Returns the site that has the required share of the shard's updates, whether or not the primary is there. The
    /// site is remembered for a while after its writers pause.
    pub(super) fn writer_site(&self, shard: ShardId) -> Option<&str> {
        let (site, _) = self.writer_sites.get(&shard)?;
        Some(site)
    }

    /// Restarts the wait after a failed hand-over, because each attempt blocks writes.
    pub(super) fn on_hand_over_failed(&mut self, shard: ShardId, now: Instant) {
        let dominant = self
            .reports
            .get_mut(&shard)
            .and_then(|report| report.dominant.as_mut());
        if let Some((_, since)) = dominant {
            *since = now;
        }
    }

    pub(super) fn shares(&self, shard: ShardId) -> Option<&WriterShares> {
        self.reports.get(&shard).map(|report| &report.shares)
    }

    pub(super) fn on_report(
        &mut self,
        ctx: &StepContext,
        process: ProcessId,
        shares: WriterShares,
    ) {
        let shard = shares.shard;
        let Some(row) = ctx.tables.shard(shard) else {
            return;
        };
        if row.primary != Some(process) || row.epoch != shares.epoch {
            return;
        }
        let previous = self.reports.remove(&shard);
        let namespace = ctx.tables.namespace(row.namespace);
        if shares.sites.is_empty() || !namespace.is_some_and(|n| n.settings.primary_near_writers) {
            return;
        }
        let here = site(ctx, process.node).to_string();
        let writer_site = top_site(&shares, ctx.settings.near_writers_share);
        let share = |site: &str| shares.sites.get(site).copied().unwrap_or(0);
        let margin = to_share(ctx.settings.near_writers_margin);
        let dominant = writer_site.as_ref().filter(|site| **site != here);
        let dominant = dominant.filter(|site| share(site) >= share(&here) + margin);
        let since = previous.and_then(|report| report.dominant);
        let since = since.filter(|(site, _)| Some(site) == dominant);
        let dominant = dominant.map(|site| (site.clone(), since.map_or(ctx.now, |(_, at)| at)));
        let total: u32 = shares.sites.values().sum();
        match writer_site {
            Some(site) => drop(self.writer_sites.insert(shard, (site, ctx.now))),
            // The primary has only just begun to count, so the lack of a dominant site means nothing yet. Forgetting
            // the site now would let rebalancing move the primary away from its writers.
            None if total < to_share(ctx.settings.near_writers_share) => {}
            None => drop(self.writer_sites.remove(&shard)),
        };
        let report = ReportedShares {
            at: ctx.now,
            shares,
            dominant,
        };
        self.reports.insert(shard, report);
    }

    /// Drops old reports. Returns true if a shard has lost its writer site, and may therefore be rebalanced.
    pub(super) fn expire(&mut self, ctx: &StepContext) -> bool {
        let interval = ctx.tables.settings().heartbeat_interval;
        let now = ctx.now;
        let (reports, writer_sites) = (&mut self.reports, &mut self.writer_sites);
        let heartbeats = 1 + (reports.len() / WRITERS_PER_HEARTBEAT_MAX) as u64;
        let ttl = REPORT_TTL.max(interval.scale(REPORT_TTL_INTERVALS * heartbeats, 1));
        reports.retain(|_, report| now.since(report.at) < ttl);
        let old_len = writer_sites.len();
        let site_ttl = ctx.settings.near_writers_cooldown.max(REPORT_TTL);
        writer_sites.retain(|_, (_, at)| now.since(*at) < site_ttl);
        writer_sites.len() < old_len
    }

    pub(super) fn follow(&self, ctx: &mut StepContext, shards: &mut Shards) {
        let (now, after) = (ctx.now, ctx.settings.near_writers_after);
        let is_due = |report: &ReportedShares| {
            let leads = report.dominant.as_ref();
            leads.is_some_and(|(_, since)| now.since(*since) >= after)
        };
        for (&shard, _) in self.reports.iter().filter(|(_, report)| is_due(report)) {
            if shards.handing_over().count() >= HAND_OVERS_MAX {
                return;
            }
            if let Some(target) = self.target_near_writers(ctx, shards, shard) {
                shards.start_hand_over(ctx, shard, target);
            }
        }
    }

    /// Returns the replica to hand over to, or `None` if the primary should not move now.
    fn target_near_writers(
        &self,
        ctx: &StepContext,
        shards: &Shards,
        shard: ShardId,
    ) -> Option<ReplicaId> {
        let row = ctx.tables.shard(shard)?;
        let primary = row.primary?;
        let settings = &ctx.tables.namespace(row.namespace)?.settings;
        let (writer_site, _) = self.reports.get(&shard)?.dominant.as_ref()?;
        // A change of primary might restart the transfer to a joining replica.
        let under_way = row.begun.is_some()
            || !row.joining.is_subset(&row.leaving)
            || shards.is_latched(shard)
            || shards.of(shard).hand_over.is_some()
            || shards.is_pending(ctx, shard, row);
        // A drain chooses its own targets, and a hand-over that just failed would fail again.
        let must_wait = ctx.is_emptying(primary.node)
            || shards.of(shard).no_hand_over_before.is_some()
            || !self.is_cooled_down(ctx, shard);
        let allowed = settings.primary_near_writers && settings.allows_site(writer_site);
        if under_way || must_wait || !allowed {
            return None;
        }
        let follows = |replica: &ReplicaId| {
            let report = ctx.nodes.report(shard, *replica);
            report.is_some_and(|r| r.followed == row.epoch && r.orphans == 0)
        };
        let local = row.secondaries.iter().copied();
        let local = local.filter(|replica| site(ctx, replica.node) == writer_site);
        local
            .filter(|replica| ctx.may_take_over(shard, *replica) && follows(replica))
            .min_by_key(|replica| {
                let load = shards.load(ctx, Role::Primary, row, replica.node);
                let position = ctx.nodes.report(shard, *replica).map(|report| report.last);
                (load, Reverse(position), replica.node)
            })
    }

    /// Returns whether the cooldown since the last change of primary has passed. A leader that saw no change counts
    /// from its election.
    fn is_cooled_down(&self, ctx: &StepContext, shard: ShardId) -> bool {
        let moved_at = self.moved_at.get(&shard).copied();
        let moved_at = moved_at.unwrap_or(ctx.term.elected_at());
        ctx.now.since(moved_at) >= ctx.settings.near_writers_cooldown
    }
}

fn site<'t>(ctx: &StepContext<'t>, node: NodeId) -> &'t str {
    ctx.tables.node(node).map_or("", |n| n.site.as_str())
}

fn to_share(percent: u32) -> u32 {
    percent.saturating_mul(FULL_SHARE) / 100
}

/// Returns the site with the most updates, if it has at least `share` per cent.
fn top_site(shares: &WriterShares, share: u32) -> Option<String> {
    let enough = shares.sites.iter();
    let enough = enough.filter(|(_, part)| **part >= to_share(share).max(1));
    let most = enough.max_by_key(|(site, part)| (**part, Reverse(*site)));
    most.map(|(site, _)| site.clone())
}
