//! Switches a growing namespace to its new shards. `tables/growth.rs` describes the whole change.
//!
//! The leader waits until every old shard (*parent*) is healthy, and its replicas have copied their contents into its children. An
//! *attempt* then hands each parent over to its own primary, which seals all replicas at the end of the same log. The leader
//! withholds the promotions, and proposes the switch when all these replicas report final children.
//!
//! An attempt that takes too long is given up. Its failovers then end with ordinary promotions, as they do under a new leader.
//! So an attempt needs no state in the tables, and pauses requests only briefly, whatever fails.

use super::controller::{Action, Warning};
use super::message::{SplitObstacle, SplitReport, SplitStage};
use super::shards::Shards;
use super::step_context::StepContext;
use crate::tables::{Command, Growth, GrowthStep, Namespace, SealedParent, ShardRow, Tables};
use crate::time::Instant;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use understudy_proto::ids::{NamespaceId, NodeId, ReplicaId, ShardId};

/// The time after a failed attempt, in hand-over limits. It doubles with each failure, at most `DOUBLINGS_MAX` times.
const RETRY_LIMITS: u64 = 2;
const DOUBLINGS_MAX: u32 = 5;

/// The namespaces that are growing.
#[derive(Debug, Default)]
pub(super) struct Growths(BTreeMap<NamespaceId, Growing>);

#[derive(Debug)]
struct Growing {
    growth: Growth,
    attempt: Option<Attempt>,
    failures: u32,
    /// The time of the next check whether an attempt can begin.
    check_at: Instant,
}

#[derive(Debug)]
struct Attempt {
    deadline: Instant,
    /// For each parent, the replicas that must be sealed. The primary is the first.
    heirs: Vec<Vec<ReplicaId>>,
    /// The time at which the switch may be proposed again.
    propose_at: Instant,
}

/// The leader's view of a growth.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrowthProgress {
    /// The size of the keys and objects that the slowest replica of each parent has copied.
    pub copied_bytes: u64,
    /// The number of parents that are ready for the switch.
    pub ready_shards: u32,
    /// The first obstacle other than the copying itself.
    pub waits_for: Option<String>,
}

/// The reason why a parent is not ready for the switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    Copy,
    Change,
    Orphans,
    InSync,
    Replica(NodeId),
}

impl Growths {
    pub(super) fn on_row(&mut self, tables: &Tables, row: Option<&ShardRow>, shards: &mut Shards) {
        let namespace = row.and_then(|row| tables.namespace(row.namespace));
        let Some((id, growth)) = namespace.and_then(|it| Some((it.id, it.growth?))) else {
            return;
        };
        if self.0.get(&id).is_none_or(|it| it.growth != growth) {
            let growing = Growing {
                growth,
                attempt: None,
                failures: 0,
                check_at: Instant::ZERO,
            };
            self.0.insert(id, growing);
            shards.withhold_promotions(self.switching());
        }
    }

    /// Returns the namespaces whose failovers are meant to end in the switch.
    fn switching(&self) -> impl Iterator<Item = NamespaceId> {
        let switching = self.0.iter().filter(|(_, it)| it.attempt.is_some());
        switching.map(|(id, _)| *id)
    }

    pub(super) fn drive(&mut self, ctx: &mut StepContext, shards: &mut Shards) {
        for (id, mut growing) in std::mem::take(&mut self.0) {
            let namespace = ctx.tables.namespace(id);
            let Some(namespace) = namespace.filter(|it| it.growth == Some(growing.growth)) else {
                continue;
            };
            if let Some(attempt) = &mut growing.attempt {
                if !continue_attempt(ctx, shards, namespace, attempt) {
                    let limits = RETRY_LIMITS << growing.failures.min(DOUBLINGS_MAX);
                    growing.check_at = ctx.now + ctx.settings.hand_over_limit.scale(limits, 1);
                    (growing.attempt, growing.failures) = (None, growing.failures + 1);
                }
            } else if ctx.now >= growing.check_at {
                growing.check_at = ctx.now + ctx.settings.request_retry;
                cancel_if_blocked(ctx, namespace);
                growing.attempt = begin_attempt(ctx, shards, namespace);
            }
            self.0.insert(id, growing);
        }
        shards.withhold_promotions(self.switching());
    }
}

fn parents<'a>(
    tables: &'a Tables,
    namespace: &Namespace,
) -> impl Iterator<Item = (ShardId, &'a ShardRow)> + use<'a> {
    let shards = namespace.shard_ids();
    shards.filter_map(|shard| Some((shard, tables.shard(shard)?)))
}

fn cancel_if_blocked(ctx: &mut StepContext, namespace: &Namespace) {
    let obstacle = |(shard, row): (ShardId, &ShardRow)| -> Option<(NodeId, SplitObstacle)> {
        row.complete_replicas()
            .find_map(|replica| match split(ctx, shard, row, replica)?.stage {
                SplitStage::Blocked(obstacle) => Some((replica.node, obstacle)),
                _ => None,
            })
    };
    let Some((node, obstacle)) = parents(ctx.tables, namespace).find_map(obstacle) else {
        return;
    };
    ctx.out.push(Action::Warn(Warning::GrowthCancelled {
        namespace: namespace.name.clone(),
        node,
        obstacle,
    }));
    ctx.out.propose(Command::Grow(GrowthStep::Cancel {
        name: namespace.name.clone(),
        only: namespace.growth,
    }));
}

fn begin_attempt(
    ctx: &mut StepContext,
    shards: &mut Shards,
    namespace: &Namespace,
) -> Option<Attempt> {
    let heirs = parents(ctx.tables, namespace).map(|(id, row)| heirs(ctx, shards, id, row).ok());
    let heirs: Vec<Vec<ReplicaId>> = heirs.collect::<Option<_>>()?;
    for (shard, heirs) in namespace.shard_ids().zip(&heirs) {
        let end = |heir: &&ReplicaId| ctx.nodes.report(shard, **heir).map(|it| it.last);
        let slowest = heirs[1..].iter().min_by_key(end).unwrap_or(&heirs[0]);
        shards.request_hand_over(ctx, shard, *slowest, heirs[0]);
    }
    // The lease is longer where links are slow.
    let limit = (ctx.settings.hand_over_limit).max(ctx.tables.settings().lease());
    Some(Attempt {
        deadline: ctx.now + limit,
        heirs,
        propose_at: ctx.now,
    })
}

/// Proposes the switch if all parents are sealed. Returns false if the attempt has failed.
fn continue_attempt(
    ctx: &mut StepContext,
    shards: &Shards,
    namespace: &Namespace,
    attempt: &mut Attempt,
) -> bool {
    let is_held = |shard| {
        let activity = shards.of(shard);
        activity.hand_over.is_some() || activity.failover.is_some()
    };
    if ctx.now >= attempt.deadline || !namespace.shard_ids().all(is_held) {
        return false;
    }
    let parents = parents(ctx.tables, namespace).zip(&attempt.heirs);
    let sealed = parents.map(|((shard, row), heirs)| sealed_parent(ctx, shards, shard, row, heirs));
    if ctx.now >= attempt.propose_at
        && let Some(parents) = sealed.collect::<Option<Vec<SealedParent>>>()
    {
        attempt.propose_at = ctx.now + ctx.settings.request_retry;
        let namespace = namespace.id;
        ctx.out
            .propose(Command::Grow(GrowthStep::Switch { namespace, parents }));
    }
    true
}

/// Returns the parent's entry for the switch, if all heirs are sealed at the end of the primary's log with final children.
fn sealed_parent(
    ctx: &StepContext,
    shards: &Shards,
    shard: ShardId,
    row: &ShardRow,
    heirs: &[ReplicaId],
) -> Option<SealedParent> {
    let failover = shards.of(shard).failover.as_ref()?;
    let end = failover.sealed(row.primary?.copy())?;
    let is_final = |heir: &ReplicaId| {
        // An older report may describe children that have changed since.
        let report = ctx.nodes.report(shard, *heir);
        let stage = split(ctx, shard, row, *heir).map(|it| it.stage);
        failover.sealed(*heir) == Some(end)
            && report.is_some_and(|it| it.promised == failover.epoch() && it.orphans == 0)
            && stage == Some(SplitStage::Sealed)
    };
    let is_recorded = row.begun.is_some_and(|it| it.epoch == failover.epoch());
    let is_sealed = heirs.iter().all(is_final);
    if !is_sealed || !is_recorded || end.epoch != row.epoch {
        return None;
    }
    // The new primaries are spread, but none is in a worse site than the old one.
    let settings = &ctx.tables.namespace(row.namespace)?.settings;
    let site = |it: &ReplicaId| ctx.tables.node(it.node).map_or("", |node| &node.site);
    let is_as_good = |it: &ReplicaId| match settings.primary_near_writers {
        true => site(it) == site(&heirs[0]),
        false => settings.site_rank(site(it)) <= settings.site_rank(site(&heirs[0])),
    };
    let mut primaries = heirs.to_vec();
    primaries.retain(|it| *it == heirs[0] || (is_as_good(it) && ctx.may_take_over(shard, *it)));
    Some(SealedParent {
        revision: row.revision,
        heirs: heirs.to_vec(),
        primaries,
    })
}

/// Returns the replicas that would continue a parent in its children, with the primary first. The children start with all
/// replicas that are expected to stay, so that a growth does not lower the redundancy.
fn heirs(
    ctx: &StepContext,
    shards: &Shards,
    shard: ShardId,
    row: &ShardRow,
) -> Result<Vec<ReplicaId>, Wait> {
    if !row.open_cuts.is_empty() {
        return Err(Wait::Orphans);
    }
    let mut heirs = Vec::from_iter(row.copies());
    heirs.retain(|replica| !ctx.is_gone(row, *replica));
    let mut is_copied = true;
    for heir in &heirs {
        let report = ctx.nodes.report(shard, *heir);
        let is_healthy = report.is_some_and(|it| !it.damaged && it.followed == row.epoch)
            && row.candidates().any(|it| it == *heir)
            && ctx.can_replicate(heir.node)
            && ctx.broken_link(row, *heir).is_none();
        if !is_healthy {
            return Err(Wait::Replica(heir.node));
        }
        if report.is_some_and(|it| it.orphans > 0) {
            return Err(Wait::Orphans);
        }
        let split = split(ctx, shard, row, *heir);
        is_copied &= split.is_some_and(|it| it.stage == SplitStage::Copied);
    }
    let has_primary = (row.primary).is_some_and(|it| heirs.first() == Some(&it.copy()));
    if !has_primary || shards.of(shard).is_changing() || ctx.tables.is_changing_mode(row) {
        return Err(Wait::Change);
    }
    if heirs.len() < row.min_in_sync.unwrap_or(0) as usize {
        return Err(Wait::InSync);
    }
    is_copied.then_some(heirs).ok_or(Wait::Copy)
}

/// Returns the replica's report on its copy into the row's children.
fn split(
    ctx: &StepContext,
    shard: ShardId,
    row: &ShardRow,
    replica: ReplicaId,
) -> Option<SplitReport> {
    let split = ctx.nodes.report(shard, replica)?.split?;
    (split.first_child == row.children?.first).then_some(split)
}

pub(super) fn growth_progress(
    ctx: &StepContext,
    shards: &Shards,
    namespace: &Namespace,
) -> GrowthProgress {
    let mut progress = GrowthProgress::default();
    let is_switching = shards.withholds_promotions(namespace.id);
    for (index, (shard, row)) in parents(ctx.tables, namespace).enumerate() {
        let staying = row.copies().filter(|it| !ctx.is_gone(row, *it));
        let copied = staying.map(|it| split(ctx, shard, row, it).map_or(0, |it| it.copied_bytes));
        progress.copied_bytes += copied.min().unwrap_or(0);
        let wait = heirs(ctx, shards, shard, row)
            .err()
            .filter(|_| !is_switching);
        progress.ready_shards += u32::from(wait.is_none());
        let name = |node| ctx.tables.node(node).map_or("", |it| &it.name);
        let why = match wait.filter(|_| progress.waits_for.is_none()) {
            None | Some(Wait::Copy) => continue,
            Some(Wait::Change) => "is changing its primary or its mode".to_string(),
            Some(Wait::Orphans) => "waits for writes that a failover may have cut off".to_string(),
            Some(Wait::InSync) => "has too few replicas in sync".to_string(),
            Some(Wait::Replica(node)) => format!(
                "has a replica on {} that is unavailable, catching up or leaving",
                name(node)
            ),
        };
        progress.waits_for = Some(format!("shard {index} {why}"));
    }
    progress
}
