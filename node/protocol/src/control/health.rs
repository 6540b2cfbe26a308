//! Detects degraded replicas: their nodes send heartbeats, but replication to them makes no progress.
//!
//! A heartbeat only shows that a node reaches the managers. So the leader regularly compares, for each replica and its
//! primary, the traffic that the two nodes have received from each other ([`LinkReport`]) and their log positions
//! ([`ReplicaReport`]):
//!
//! | observation | verdict |
//! |---|---|
//! | the replica's node receives nothing from the primary's node | the link to the replica is broken |
//! | it receives messages, but the primary's node receives nothing from it | the link to the primary is broken |
//! | both receive, but the replica lags, stores nothing, and no large message is arriving | the replica makes no progress |
//!
//! A primary sends replication heartbeats (pulses) and each replica responds, so a broken link shows in an idle shard
//! too. A slow link keeps delivering bytes, and is never mistaken for a broken one. Nodes of earlier versions send no
//! link reports, and get no verdict.
//!
//! No invariant depends on a verdict. Verdicts are shown to operators, keep primaries and replicas away from broken
//! links, cause unreachable replicas to be replaced (`plan.rs`), and start ordinary failovers (`isolation.rs`).

use super::isolation::Probes;
use super::leader::Leader;
use super::message::{Link, LinkReport, ReplicaReport};
use super::outages::Outages;
use super::step_context::StepContext;
use crate::detector::Liveness;
use crate::tables::{NodeState, ShardRow};
use crate::time::{Duration, Instant};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use understudy_proto::ids::{Epoch, LogPosition, NodeId, ReplicaId, ShardId};

/// The minimum time between the beginnings of two passes over all shards.
const PASS_INTERVAL: Duration = Duration::from_millis(500);
/// The number of shards to check per tick. Heartbeats are delayed while the check runs.
const SHARDS_PER_TICK: usize = 1_024;

/// The replicas that are degraded for one cause on one link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Degradation {
    pub link: Link,
    pub cause: DegradationCause,
    /// The shard and node of each replica.
    pub copies: Vec<(ShardId, NodeId)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DegradationCause {
    /// Nothing arrives over the link.
    LinkBroken,
    /// The link from the primary to the replicas works, but the replicas lag and do not advance.
    NoProgress,
}

#[derive(Debug, Default)]
pub(super) struct Health {
    pub(super) outages: Outages,
    /// Only the shards that have a lagging or unreachable replica.
    pub(super) shards: BTreeMap<ShardId, ShardHealth>,
    pub(super) probes: Probes,
    pass_began: Instant,
    /// The last shard that the pass has checked. `None` between two passes.
    cursor: Option<ShardId>,
}

#[derive(Debug, Default)]
pub(super) struct ShardHealth {
    /// The epoch in which the replicas were observed.
    epoch: Epoch,
    checked: Instant,
    pub(super) unreachable: BTreeMap<ReplicaId, Unreachable>,
    /// Separate from `unreachable`, so that a flapping link does not hide a stuck replica.
    behind: BTreeMap<ReplicaId, Behind>,
    /// The number of isolation failovers since a primary last reached a replica.
    pub(super) failovers: u32,
}

/// A replica whose link from or to the primary is silent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unreachable {
    pub(super) since: Instant,
    /// True once the outage has lasted long enough to place a replica on another node.
    replace: bool,
}

/// A replica that lacks records.
#[derive(Clone, Copy, Debug)]
struct Behind {
    /// A value that changes whenever the replica stores data from its primary.
    progress: (LogPosition, u64),
    since: Instant,
    /// True if `since` is the time of the last advance, not of the first observation.
    advanced: bool,
}

impl Leader {
    /// Checks the next shards of the pass.
    pub(super) fn check_health(&mut self, ctx: &mut StepContext) {
        let after = match self.health.cursor {
            Some(cursor) => Excluded(cursor),
            None if ctx.now.since(self.health.pass_began) < PASS_INTERVAL => return,
            None => {
                self.health.pass_began = ctx.now;
                Unbounded
            }
        };
        let tables = ctx.tables;
        let mut rows = tables.shards().range((after, Unbounded));
        for (shard, row) in rows.by_ref().take(SHARDS_PER_TICK) {
            self.check_shard(ctx, *shard, row);
            self.health.cursor = Some(*shard);
        }
        if rows.next().is_none() {
            self.end_pass(ctx);
        }
    }

    fn end_pass(&mut self, ctx: &StepContext) {
        let mut outages = std::mem::take(&mut self.health.outages);
        let is_down = |node: NodeId| {
            let state = ctx.tables.node(node).map(|row| row.state);
            matches!(state, None | Some(NodeState::Down | NodeState::Removed))
        };
        outages.end_pass(self.health.pass_began, |link| {
            let report = self.link_report(ctx, link.to);
            let works = report.is_some_and(|report| report.heard.contains(&link.from));
            works || is_down(link.from) || is_down(link.to)
        });
        self.health.outages = outages;
        self.health.cursor = None;
        let shards = &mut self.health.shards;
        shards.retain(|shard, _| ctx.tables.shard(*shard).is_some());
    }

    fn check_shard(&mut self, ctx: &mut StepContext, shard: ShardId, row: &ShardRow) {
        let primary = row.primary.map(|process| process.copy());
        let Some(primary) = primary.filter(|replica| self.is_running(ctx, *replica)) else {
            self.health.shards.remove(&shard);
            return;
        };
        // Replicas get no pulses during a failover, or before the new epoch has started.
        let head = self.nodes.report(shard, primary).map(|report| report.last);
        let head = head.filter(|head| head.epoch == row.epoch && !self.is_latched(shard));
        let Some(head) = head else {
            return;
        };
        let mut previous = self.health.shards.remove(&shard).unwrap_or_default();
        let was_unreachable = !previous.unreachable.is_empty();
        if previous.epoch != row.epoch {
            previous.unreachable.clear();
            previous.behind.clear();
        }
        let mut health = ShardHealth {
            epoch: row.epoch,
            checked: ctx.now,
            failovers: previous.failovers,
            ..ShardHealth::default()
        };
        for replica in row.copies() {
            if replica == primary || !self.is_running(ctx, replica) {
                continue;
            }
            if let Some(link) = self.silent_link(ctx, shard, primary, replica) {
                let confirm_after = ctx.confirm_outage_after();
                self.health.outages.observe(link, confirm_after, ctx.now);
                let earlier = previous.unreachable.get(&replica).copied();
                health
                    .unreachable
                    .insert(replica, unreachable(ctx, row, earlier));
            }
            if !row.leaving.contains(&replica) {
                let earlier = previous.behind.get(&replica).copied();
                let behind = self.observe_lag(ctx, shard, (primary.node, head), replica, earlier);
                health.behind.extend(behind.map(|behind| (replica, behind)));
            }
        }
        let is_unreachable = !health.unreachable.is_empty();
        if is_unreachable || was_unreachable {
            // A replica may have to be replaced, or a replacement may have become unnecessary.
            self.dirty.insert(shard);
        }
        if is_unreachable || !health.behind.is_empty() {
            self.health.shards.insert(shard, health);
            self.end_isolation(ctx, shard, row, previous.checked);
        }
    }

    /// Returns the direction in which nothing arrives, although the primary and the replica should be exchanging
    /// messages.
    fn silent_link(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        primary: ReplicaId,
        replica: ReplicaId,
    ) -> Option<Link> {
        let (from, to) = (primary.node, replica.node);
        let at_replica = self.link_report(ctx, to)?;
        if !at_replica.heard.contains(&from) {
            return Some(Link { from, to });
        }
        // Pulses queue behind a large message, and a replica that is damaged or not open yet does not respond to them.
        let is_open = self
            .nodes
            .report(shard, replica)
            .is_some_and(|it| !it.damaged);
        let responds = is_open && !at_replica.partial.contains(&from);
        let is_silent = !self.link_report(ctx, from)?.heard.contains(&to);
        (responds && is_silent).then_some(Link { from: to, to: from })
    }

    /// Returns the replica's updated lag state. Returns `None` if it has the primary's log up to `head`, or if its node
    /// reports too little to decide.
    fn observe_lag(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        (primary, head): (NodeId, LogPosition),
        replica: ReplicaId,
        earlier: Option<Behind>,
    ) -> Option<Behind> {
        let is_receiving = self
            .link_report(ctx, replica.node)?
            .partial
            .contains(&primary);
        let report = self.nodes.report(shard, replica);
        let progress = report.map_or((LogPosition::ZERO, 0), |report: &ReplicaReport| {
            (report.last, report.transfer_batches)
        });
        if progress.0 >= head {
            return None;
        }
        let advanced = is_receiving || earlier.is_some_and(|earlier| earlier.progress != progress);
        let fresh = Behind {
            progress,
            since: ctx.now,
            advanced,
        };
        Some(earlier.filter(|_| !advanced).unwrap_or(fresh))
    }

    /// Returns whether the replica's process sends heartbeats and its store accepts writes. Other replicas are reported
    /// as missing, not as degraded.
    pub(super) fn is_running(&self, ctx: &StepContext, replica: ReplicaId) -> bool {
        let status = self.nodes.status(replica.node);
        status.is_some_and(|it| it.process().copy() == replica && it.store_failed().is_none())
            && self.liveness(ctx, replica.node) == Liveness::Alive
    }

    /// Returns the node's latest link report, unless it is more than two leases old.
    pub(super) fn link_report(&self, ctx: &StepContext, node: NodeId) -> Option<&LinkReport> {
        let (report, at) = self.nodes.status(node)?.links()?;
        let max_age = ctx.tables.settings().lease().scale(2, 1);
        (ctx.now.since(at) <= max_age).then_some(report)
    }

    /// Returns the broken link, if any, between the replica and the shard's primary.
    pub(super) fn broken_link(&self, row: &ShardRow, replica: ReplicaId) -> Option<Link> {
        self.health.outages.between(row.primary?.node, replica.node)
    }

    /// Returns whether the replica has been unreachable for so long that it no longer counts towards the shard's
    /// replicas.
    pub(super) fn is_to_be_replaced(
        &self,
        shard: ShardId,
        row: &ShardRow,
        replica: ReplicaId,
    ) -> bool {
        let health = self.health.shards.get(&shard);
        let unreachable = health.and_then(|health| health.unreachable.get(&replica));
        unreachable.is_some_and(|unreachable| unreachable.replace)
            && self.broken_link(row, replica).is_some()
    }

    /// Returns whether an undamaged, lagging secondary has advanced within `window`.
    pub(super) fn is_catching_up(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        row: &ShardRow,
        window: Duration,
    ) -> bool {
        let health = self.health.shards.get(&shard).into_iter();
        let mut behind = health.flat_map(|health| &health.behind);
        behind.any(|(replica, behind)| {
            behind.advanced
                && ctx.now.since(behind.since) < window
                && row.is_secondary(*replica)
                && self.is_sound(shard, *replica)
        })
    }

    /// Returns all degraded replicas, grouped by link and cause.
    pub(super) fn degradations(&self, ctx: &StepContext) -> Vec<Degradation> {
        let mut groups: BTreeMap<_, Vec<(ShardId, NodeId)>> = BTreeMap::new();
        for (shard, health) in &self.health.shards {
            let Some(row) = ctx.tables.shard(*shard) else {
                continue;
            };
            // The first replica is the primary.
            for replica in row.copies().skip(1) {
                if let Some(group) = self.degradation(ctx, row, health, replica) {
                    groups
                        .entry(group)
                        .or_default()
                        .push((*shard, replica.node));
                }
            }
        }
        let degradation = |((link, cause), copies)| Degradation {
            link,
            cause,
            copies,
        };
        groups.into_iter().map(degradation).collect()
    }

    fn degradation(
        &self,
        ctx: &StepContext,
        row: &ShardRow,
        health: &ShardHealth,
        replica: ReplicaId,
    ) -> Option<(Link, DegradationCause)> {
        if let Some(link) = self.broken_link(row, replica) {
            return Some((link, DegradationCause::LinkBroken));
        }
        let stuck_for = health.checked.since(health.behind.get(&replica)?.since);
        // Positions are reported less often than links, and a replica may be queued behind others on a busy link.
        let is_stuck =
            health.epoch == row.epoch && stuck_for >= ctx.confirm_outage_after().scale(5, 1);
        let (from, to) = (row.primary?.node, replica.node);
        is_stuck.then_some((Link { from, to }, DegradationCause::NoProgress))
    }
}

/// Updates the state of an unreachable replica. It is replaced after the same delay as a replica whose node is down. A
/// primary's only other replica is replaced sooner: the new one either restores replication, or shows that the fault is
/// at the primary.
fn unreachable(ctx: &StepContext, row: &ShardRow, earlier: Option<Unreachable>) -> Unreachable {
    let (since, replace) =
        earlier.map_or((ctx.now, false), |earlier| (earlier.since, earlier.replace));
    let wait = match row.copies().count() - row.leaving.len() {
        2 => ctx.isolation_wait(),
        _ => ctx
            .isolation_wait()
            .max(ctx.tables.settings().replace_after),
    };
    let replace = replace || ctx.now.since(since) >= wait;
    Unreachable { since, replace }
}

impl StepContext<'_> {
    /// Returns how long a link must be silent to count as broken. The verdict must rest on several reports, and there
    /// are two per lease. After the lease was shortened, a primary may still send pulses at the pace of the longer one.
    fn confirm_outage_after(&self) -> Duration {
        let minimum = self.tables.settings().lease_longest.scale(2, 1);
        self.settings.degraded_after.max(minimum)
    }

    /// Returns how long a primary may reach no replica. This exceeds `confirm_outage_after`, so that the leader first
    /// learns which other links are broken.
    pub(super) fn isolation_wait(&self) -> Duration {
        let minimum = self.confirm_outage_after() + self.tables.settings().lease_longest;
        self.settings.isolation_max.max(minimum)
    }
}
