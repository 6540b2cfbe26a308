//! Which copies are degraded: their nodes send heartbeats, but replication to them makes no progress.
//!
//! A heartbeat only shows that a node reaches the managers. So the leader regularly compares, for each copy and its primary, what the two
//! nodes have received from each other ([`LinkReport`]) and how far their logs go ([`CopyReport`]):
//!
//! | observation | verdict |
//! |---|---|
//! | the copy's node receives nothing from the primary's node | the link to the copy is broken |
//! | it receives messages, and the primary's node receives nothing from it | the link to the primary is broken |
//! | both receive, but the copy is behind, stores nothing, and no large message is arriving | the copy makes no progress |
//!
//! A primary sends pulses and each copy responds to them, so a broken link shows in an idle shard, too. A slow link delivers bytes all the
//! time, and is never taken for a broken one. Nodes of earlier versions send no link reports, and nothing is concluded from that.
//!
//! No invariant depends on a verdict. Verdicts are shown to operators, keep primaries and copies away from broken links, have unreachable
//! copies replaced (`plan.rs`), and start ordinary failovers (`isolation.rs`).

use super::isolation::Probes;
use super::leader::Leader;
use super::message::{CopyReport, Link, LinkReport};
use super::outages::Outages;
use super::turn::Turn;
use crate::detector::Liveness;
use crate::tables::{NodeState, ShardRow};
use crate::time::{Duration, Instant};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use understudy_proto::ids::{CopyId, Epoch, LogPosition, NodeId, ShardId};

/// The minimum time between the beginnings of two passes over all shards.
const PASS_INTERVAL: Duration = Duration::from_millis(500);
/// Shards that are checked in one tick. Heartbeats wait meanwhile.
const SHARDS_PER_TICK: usize = 1_024;

/// The copies that are degraded for one cause on one link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Degradation {
    pub link: Link,
    pub cause: DegradationCause,
    /// Each copy as its shard and its node.
    pub copies: Vec<(ShardId, NodeId)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DegradationCause {
    /// Nothing arrives over the link.
    LinkBroken,
    /// The link leads from the primary to the copies, and works. The copies are behind and do not advance.
    NoProgress,
}

#[derive(Debug, Default)]
pub(super) struct Health {
    pub(super) outages: Outages,
    /// Only shards with a copy that is behind or unreachable.
    pub(super) shards: BTreeMap<ShardId, ShardHealth>,
    pub(super) probes: Probes,
    pass_began: Instant,
    /// The last shard that the pass has checked. `None` between two passes.
    cursor: Option<ShardId>,
}

#[derive(Debug, Default)]
pub(super) struct ShardHealth {
    /// The epoch in which the copies were observed.
    epoch: Epoch,
    checked: Instant,
    pub(super) unreachable: BTreeMap<CopyId, Unreachable>,
    /// Kept apart from `unreachable`, so that a link that fails again and again for a moment does not hide that a copy is stuck.
    behind: BTreeMap<CopyId, Behind>,
    /// Failovers because of isolation since a primary last reached a copy.
    pub(super) failovers: u32,
}

/// A copy whose link from or to the primary is silent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unreachable {
    pub(super) since: Instant,
    /// The outage has lasted for so long that another node gets a copy.
    replace: bool,
}

/// A copy that lacks records.
#[derive(Clone, Copy, Debug)]
struct Behind {
    /// Changes whenever the copy stores something from its primary.
    progress: (LogPosition, u64),
    since: Instant,
    /// `since` is the time of an advance, and not of the first observation.
    advanced: bool,
}

impl Leader {
    /// Checks the next shards of the pass.
    pub(super) fn check_health(&mut self, turn: &mut Turn) {
        let after = match self.health.cursor {
            Some(cursor) => Excluded(cursor),
            None if turn.now.since(self.health.pass_began) < PASS_INTERVAL => return,
            None => {
                self.health.pass_began = turn.now;
                Unbounded
            }
        };
        let tables = turn.tables;
        let mut rows = tables.shards().range((after, Unbounded));
        for (shard, row) in rows.by_ref().take(SHARDS_PER_TICK) {
            self.check_shard(turn, *shard, row);
            self.health.cursor = Some(*shard);
        }
        if rows.next().is_none() {
            self.end_pass(turn);
        }
    }

    fn end_pass(&mut self, turn: &Turn) {
        let mut outages = std::mem::take(&mut self.health.outages);
        let is_down = |node: NodeId| {
            let state = turn.tables.node(node).map(|row| row.state);
            matches!(state, None | Some(NodeState::Down | NodeState::Removed))
        };
        outages.end_pass(self.health.pass_began, |link| {
            let report = self.link_report(turn, link.to);
            let works = report.is_some_and(|report| report.heard.contains(&link.from));
            works || is_down(link.from) || is_down(link.to)
        });
        self.health.outages = outages;
        self.health.cursor = None;
        let shards = &mut self.health.shards;
        shards.retain(|shard, _| turn.tables.shard(*shard).is_some());
    }

    fn check_shard(&mut self, turn: &mut Turn, shard: ShardId, row: &ShardRow) {
        let primary = row.primary.map(|process| process.copy());
        let Some(primary) = primary.filter(|copy| self.is_running(turn, *copy)) else {
            self.health.shards.remove(&shard);
            return;
        };
        // During a failover, and before the new epoch has started, the copies get no pulses.
        let head = self.nodes.report(shard, primary).map(|report| report.last);
        let head = head.filter(|head| head.epoch == row.epoch && !self.is_latched(shard));
        let Some(head) = head else {
            return;
        };
        let mut before = self.health.shards.remove(&shard).unwrap_or_default();
        let was_unreachable = !before.unreachable.is_empty();
        if before.epoch != row.epoch {
            before.unreachable.clear();
            before.behind.clear();
        }
        let mut health = ShardHealth {
            epoch: row.epoch,
            checked: turn.now,
            failovers: before.failovers,
            ..ShardHealth::default()
        };
        for copy in row.copies() {
            if copy == primary || !self.is_running(turn, copy) {
                continue;
            }
            if let Some(link) = self.silent_link(turn, shard, primary, copy) {
                let confirm_after = turn.confirm_outage_after();
                self.health.outages.observe(link, confirm_after, turn.now);
                let known = before.unreachable.get(&copy).copied();
                health
                    .unreachable
                    .insert(copy, unreachable(turn, row, known));
            }
            if !row.leaving.contains(&copy) {
                let known = before.behind.get(&copy).copied();
                let behind = self.observe_lag(turn, shard, (primary.node, head), copy, known);
                health.behind.extend(behind.map(|behind| (copy, behind)));
            }
        }
        let is_unreachable = !health.unreachable.is_empty();
        if is_unreachable || was_unreachable {
            // A copy may have to be replaced, or a replacement may have become unnecessary.
            self.dirty.insert(shard);
        }
        if is_unreachable || !health.behind.is_empty() {
            self.health.shards.insert(shard, health);
            self.end_isolation(turn, shard, row, before.checked);
        }
    }

    /// The direction in which nothing arrives, although the primary and the copy should exchange messages.
    fn silent_link(
        &self,
        turn: &Turn,
        shard: ShardId,
        primary: CopyId,
        copy: CopyId,
    ) -> Option<Link> {
        let (from, to) = (primary.node, copy.node);
        let at_copy = self.link_report(turn, to)?;
        if !at_copy.heard.contains(&from) {
            return Some(Link { from, to });
        }
        // Pulses wait behind a large message, and a copy that is damaged or not open yet does not respond to them.
        let is_open = self.nodes.report(shard, copy).is_some_and(|it| !it.damaged);
        let responds = is_open && !at_copy.partial.contains(&from);
        let is_silent = !self.link_report(turn, from)?.heard.contains(&to);
        (responds && is_silent).then_some(Link { from: to, to: from })
    }

    /// `None`: the copy has the primary's log up to `head`, or its node does not report enough to judge it.
    fn observe_lag(
        &self,
        turn: &Turn,
        shard: ShardId,
        (primary, head): (NodeId, LogPosition),
        copy: CopyId,
        known: Option<Behind>,
    ) -> Option<Behind> {
        let is_receiving = self
            .link_report(turn, copy.node)?
            .partial
            .contains(&primary);
        let report = self.nodes.report(shard, copy);
        let progress = report.map_or((LogPosition::ZERO, 0), |report: &CopyReport| {
            (report.last, report.transfer_batches)
        });
        if progress.0 >= head {
            return None;
        }
        let advanced = is_receiving || known.is_some_and(|known| known.progress != progress);
        let anew = Behind {
            progress,
            since: turn.now,
            advanced,
        };
        Some(known.filter(|_| !advanced).unwrap_or(anew))
    }

    /// Whether the copy's process sends heartbeats, and its store takes writes. Other copies are reported as missing, not as degraded.
    pub(super) fn is_running(&self, turn: &Turn, copy: CopyId) -> bool {
        let status = self.nodes.status(copy.node);
        status.is_some_and(|it| it.process().copy() == copy && it.store_failed().is_none())
            && self.liveness(turn, copy.node) == Liveness::Alive
    }

    /// The node's latest report, unless several later ones are missing.
    pub(super) fn link_report(&self, turn: &Turn, node: NodeId) -> Option<&LinkReport> {
        let (report, at) = self.nodes.status(node)?.links()?;
        let max_age = turn.tables.settings().lease().scale(2, 1);
        (turn.now.since(at) <= max_age).then_some(report)
    }

    /// The broken link that keeps the copy from following the shard's primary.
    pub(super) fn broken_link(&self, row: &ShardRow, copy: CopyId) -> Option<Link> {
        self.health.outages.between(row.primary?.node, copy.node)
    }

    /// Whether the copy has been unreachable for so long that it no longer counts as one of the shard's copies.
    pub(super) fn is_to_be_replaced(&self, shard: ShardId, row: &ShardRow, copy: CopyId) -> bool {
        let health = self.health.shards.get(&shard);
        let unreachable = health.and_then(|health| health.unreachable.get(&copy));
        unreachable.is_some_and(|unreachable| unreachable.replace)
            && self.broken_link(row, copy).is_some()
    }

    /// Whether a sound secondary that lacks records has advanced within `window`.
    pub(super) fn is_catching_up(
        &self,
        turn: &Turn,
        shard: ShardId,
        row: &ShardRow,
        window: Duration,
    ) -> bool {
        let health = self.health.shards.get(&shard).into_iter();
        let mut behind = health.flat_map(|health| &health.behind);
        behind.any(|(copy, behind)| {
            behind.advanced
                && turn.now.since(behind.since) < window
                && row.is_secondary(*copy)
                && self.is_sound(shard, *copy)
        })
    }

    /// All degraded copies, grouped by link and cause.
    pub(super) fn degradations(&self, turn: &Turn) -> Vec<Degradation> {
        let mut groups: BTreeMap<_, Vec<(ShardId, NodeId)>> = BTreeMap::new();
        for (shard, health) in &self.health.shards {
            let Some(row) = turn.tables.shard(*shard) else {
                continue;
            };
            // The first copy is the primary.
            for copy in row.copies().skip(1) {
                if let Some(group) = self.degradation(turn, row, health, copy) {
                    groups.entry(group).or_default().push((*shard, copy.node));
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
        turn: &Turn,
        row: &ShardRow,
        health: &ShardHealth,
        copy: CopyId,
    ) -> Option<(Link, DegradationCause)> {
        if let Some(link) = self.broken_link(row, copy) {
            return Some((link, DegradationCause::LinkBroken));
        }
        let stuck_for = health.checked.since(health.behind.get(&copy)?.since);
        // Positions are reported less often than links, and a copy may have to wait for its turn on a busy link.
        let is_stuck =
            health.epoch == row.epoch && stuck_for >= turn.confirm_outage_after().scale(5, 1);
        let (from, to) = (row.primary?.node, copy.node);
        is_stuck.then_some((Link { from, to }, DegradationCause::NoProgress))
    }
}

/// An unreachable copy is replaced as late as one whose node is down. A primary's only other copy is replaced sooner: the new copy either
/// restores replication, or shows that the fault is at the primary.
fn unreachable(turn: &Turn, row: &ShardRow, known: Option<Unreachable>) -> Unreachable {
    let (since, replace) = known.map_or((turn.now, false), |known| (known.since, known.replace));
    let wait = match row.copies().count() - row.leaving.len() {
        2 => turn.isolation_wait(),
        _ => turn
            .isolation_wait()
            .max(turn.tables.settings().replace_after),
    };
    let replace = replace || turn.now.since(since) >= wait;
    Unreachable { since, replace }
}

impl Turn<'_> {
    /// How long a link has to be observed as silent. The observation has to rest on several reports, of which there are two in a lease.
    /// After the lease has been shortened, a primary may still send its pulses at the pace of the longer one.
    fn confirm_outage_after(&self) -> Duration {
        let least = self.tables.settings().lease_longest.scale(2, 1);
        self.settings.degraded_after.max(least)
    }

    /// How long a primary may reach no copy. Longer than the above, so that the leader first learns which other links are broken.
    pub(super) fn isolation_wait(&self) -> Duration {
        let least = self.confirm_outage_after() + self.tables.settings().lease_longest;
        self.settings.isolation_max.max(least)
    }
}
