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

use super::dirty::Dirty;
use super::message::{Link, ReplicaReport};
use super::nodes::Nodes;
use super::outages::Outages;
use super::shards::Shards;
use super::step_context::{Step, StepContext};
use crate::tables::{NodeState, ShardRow, Tables};
use crate::time::{Duration, Instant};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use understudy_proto::ids::{Epoch, LogPosition, NodeId, ReplicaId, ShardId};

/// The minimum time between the beginnings of two passes over all shards.
const PASS_INTERVAL: Duration = Duration::from_millis(500);
/// The number of shards to check per tick. Heartbeats are delayed while the check runs.
const SHARDS_PER_TICK: usize = 1_024;
/// The maximum number of times that the isolation wait doubles, which gives about an hour and a half.
const DOUBLINGS_MAX: u32 = 10;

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
    /// Only the shards that have a lagging or unreachable replica.
    shards: BTreeMap<ShardId, ShardHealth>,

    pass_began: Instant,
    /// The last shard that the pass has checked. `None` between two passes.
    cursor: Option<ShardId>,
}

#[derive(Debug, Default)]
pub(super) struct ShardHealth {
    /// The epoch in which the replicas were observed.
    epoch: Epoch,
    checked: Instant,
    checked_before: Instant,
    unreachable: BTreeMap<ReplicaId, Unreachable>,
    /// Separate from `unreachable`, so that a flapping link does not hide a stuck replica.
    behind: BTreeMap<ReplicaId, Behind>,
    /// The number of isolation failovers since a primary last reached a replica.
    failovers: u32,
}

/// A replica whose link from or to the primary is silent.
#[derive(Clone, Copy, Debug)]
struct Unreachable {
    link: Link,
    since: Instant,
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

impl Health {
    /// Returns the next shards of the pass, or `None` until a pass is due.
    pub(super) fn next_shards(&mut self, tables: &Tables, now: Instant) -> Option<Vec<ShardId>> {
        let after = match self.cursor {
            Some(cursor) => Excluded(cursor),
            None if now.since(self.pass_began) < PASS_INTERVAL => return None,
            None => {
                self.pass_began = now;
                Unbounded
            }
        };
        let mut rest = tables.shards().range((after, Unbounded)).map(|(id, _)| *id);
        let shards = Vec::from_iter(rest.by_ref().take(SHARDS_PER_TICK));
        self.cursor = rest.next().and(shards.last().copied());
        Some(shards)
    }

    /// Ends the pass if it has checked the last shard, and forgets the outages that are over.
    pub(super) fn end_pass(&mut self, step: &Step, nodes: &Nodes, outages: &mut Outages) {
        if self.cursor.is_some() {
            return;
        }
        let is_down = |node: NodeId| {
            let state = step.tables.node(node).map(|row| row.state);
            matches!(state, None | Some(NodeState::Down | NodeState::Removed))
        };
        outages.end_pass(self.pass_began, |link| {
            let report = nodes.link_report(link.to, step.now, step.tables);
            let works = report.is_some_and(|report| report.heard.contains(&link.from));
            works || is_down(link.from) || is_down(link.to)
        });
        self.shards.retain(|id, _| step.tables.shard(*id).is_some());
    }

    /// Returns the shard's new state, if it could be checked and has a lagging or unreachable replica.
    pub(super) fn check_shard(
        &mut self,
        ctx: &StepContext,
        shards: &Shards,
        dirty: &mut Dirty,
        shard: ShardId,
    ) -> Option<&mut ShardHealth> {
        let row = ctx.tables.shard(shard)?;
        let primary = row.primary.map(|process| process.copy());
        let Some(primary) = primary.filter(|replica| ctx.is_running(*replica)) else {
            self.shards.remove(&shard);
            return None;
        };
        // Replicas get no pulses during a failover, or before the new epoch has started.
        let head = ctx.nodes.report(shard, primary).map(|report| report.last);
        let head = head.filter(|head| head.epoch == row.epoch && !shards.is_latched(shard))?;
        let mut previous = self.shards.remove(&shard).unwrap_or_default();
        let was_unreachable = !previous.unreachable.is_empty();
        if previous.epoch != row.epoch {
            previous.unreachable.clear();
            previous.behind.clear();
        }
        let mut health = ShardHealth {
            epoch: row.epoch,
            checked: ctx.now,
            checked_before: previous.checked,
            failovers: previous.failovers,
            ..ShardHealth::default()
        };
        for replica in row.copies() {
            if replica == primary || !ctx.is_running(replica) {
                continue;
            }
            if let Some(link) = silent_link(ctx, shard, primary, replica) {
                let earlier = previous.unreachable.get(&replica).copied();
                health
                    .unreachable
                    .insert(replica, unreachable(ctx, row, link, earlier));
            }
            if !row.leaving.contains(&replica) {
                let earlier = previous.behind.get(&replica).copied();
                let behind = observe_lag(ctx, shard, primary.node, head, replica, earlier);
                health.behind.extend(behind.map(|behind| (replica, behind)));
            }
        }
        let is_unreachable = !health.unreachable.is_empty();
        if is_unreachable || was_unreachable {
            // A replica may have to be replaced, or a replacement may have become unnecessary.
            dirty.insert(shard);
        }
        (is_unreachable || !health.behind.is_empty())
            .then(|| self.shards.entry(shard).or_insert(health))
    }

    /// Returns whether the replica has been unreachable for so long that it no longer counts towards the shard's
    /// replicas.
    pub(super) fn is_to_be_replaced(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        row: &ShardRow,
        replica: ReplicaId,
    ) -> bool {
        let health = self.shards.get(&shard);
        let unreachable = health.and_then(|health| health.unreachable.get(&replica));
        unreachable.is_some_and(|unreachable| unreachable.replace)
            && ctx.broken_link(row, replica).is_some()
    }

    /// Returns whether an undamaged, lagging secondary has advanced within `window`.
    pub(super) fn is_catching_up(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        row: &ShardRow,
        window: Duration,
    ) -> bool {
        let health = self.shards.get(&shard).into_iter();
        let mut behind = health.flat_map(|health| &health.behind);
        behind.any(|(replica, behind)| {
            behind.advanced
                && ctx.now.since(behind.since) < window
                && row.is_secondary(*replica)
                && ctx.is_sound(shard, *replica)
        })
    }

    /// Returns all degraded replicas, grouped by link and cause.
    pub(super) fn degradations(&self, ctx: &StepContext) -> Vec<Degradation> {
        let mut groups: BTreeMap<_, Vec<(ShardId, NodeId)>> = BTreeMap::new();
        for (shard, health) in &self.shards {
            let Some(row) = ctx.tables.shard(*shard) else {
                continue;
            };
            // The first replica is the primary.
            for replica in row.copies().skip(1) {
                if let Some(group) = degradation(ctx, row, health, replica) {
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
}

impl ShardHealth {
    pub(super) fn silent_links(&self) -> impl Iterator<Item = Link> {
        self.unreachable.values().map(|it| it.link)
    }

    /// Returns the time of the check before the latest one.
    pub(super) fn checked_before(&self) -> Instant {
        self.checked_before
    }

    /// Returns whether all `followers` have been unreachable for the whole isolation wait. Resets the doubling if one
    /// is reachable.
    pub(super) fn check_isolation(&mut self, ctx: &StepContext, followers: &[ReplicaId]) -> bool {
        let since = |replica| self.unreachable.get(replica).map(|it| it.since);
        let Some(since) = followers.iter().map(since).collect::<Option<Vec<_>>>() else {
            self.failovers = 0;
            return false;
        };
        let shortest = since.into_iter().map(|since| ctx.now.since(since)).min();
        let factor = 1 << self.failovers.min(DOUBLINGS_MAX);
        shortest >= Some(ctx.isolation_wait().scale(factor, 1))
    }

    /// Doubles the isolation wait.
    pub(super) fn on_isolation_failover(&mut self) {
        self.failovers += 1;
    }
}

/// Updates the state of an unreachable replica. It is replaced after the same delay as a replica whose node is down. A
/// primary's only other replica is replaced sooner: the new one either restores replication, or shows that the fault is
/// at the primary.
fn unreachable(
    ctx: &StepContext,
    row: &ShardRow,
    link: Link,
    earlier: Option<Unreachable>,
) -> Unreachable {
    let (since, replace) =
        earlier.map_or((ctx.now, false), |earlier| (earlier.since, earlier.replace));
    let wait = match row.copies().count() - row.leaving.len() {
        2 => ctx.isolation_wait(),
        _ => ctx
            .isolation_wait()
            .max(ctx.tables.settings().replace_after),
    };
    let replace = replace || ctx.now.since(since) >= wait;
    Unreachable {
        link,
        since,
        replace,
    }
}

impl StepContext<'_> {
    /// Returns how long a link must be silent to count as broken. The verdict must rest on several reports, and there
    /// are two per lease. After the lease was shortened, a primary may still send pulses at the pace of the longer one.
    pub(super) fn confirm_outage_after(&self) -> Duration {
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

/// Returns the direction in which nothing arrives, although the primary and the replica should be exchanging
/// messages.
fn silent_link(
    ctx: &StepContext,
    shard: ShardId,
    primary: ReplicaId,
    replica: ReplicaId,
) -> Option<Link> {
    let (from, to) = (primary.node, replica.node);
    let at_replica = ctx.link_report(to)?;
    if !at_replica.heard.contains(&from) {
        return Some(Link { from, to });
    }
    // Pulses queue behind a large message, and a replica that is damaged or not open yet does not respond to them.
    let report = ctx.nodes.report(shard, replica);
    let is_open = report.is_some_and(|it| !it.damaged);
    let responds = is_open && !at_replica.partial.contains(&from);
    let is_silent = !ctx.link_report(from)?.heard.contains(&to);
    (responds && is_silent).then_some(Link { from: to, to: from })
}

/// Returns the replica's updated lag state. Returns `None` if it has the primary's log up to `head`, or if its node
/// reports too little to decide.
fn observe_lag(
    ctx: &StepContext,
    shard: ShardId,
    primary: NodeId,
    head: LogPosition,
    replica: ReplicaId,
    earlier: Option<Behind>,
) -> Option<Behind> {
    let is_receiving = ctx.link_report(replica.node)?.partial.contains(&primary);
    let report = ctx.nodes.report(shard, replica);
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

fn degradation(
    ctx: &StepContext,
    row: &ShardRow,
    health: &ShardHealth,
    replica: ReplicaId,
) -> Option<(Link, DegradationCause)> {
    if let Some(link) = ctx.broken_link(row, replica) {
        return Some((link, DegradationCause::LinkBroken));
    }
    let stuck_for = health.checked.since(health.behind.get(&replica)?.since);
    // Positions are reported less often than links, and a replica may be queued behind others on a busy link.
    let is_stuck = health.epoch == row.epoch && stuck_for >= ctx.confirm_outage_after().scale(5, 1);
    let (from, to) = (row.primary?.node, replica.node);
    is_stuck.then_some((Link { from, to }, DegradationCause::NoProgress))
}
