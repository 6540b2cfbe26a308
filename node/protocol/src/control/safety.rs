//! Decides whether the next node may be taken down, for the probe `/safez` and for `cluster wait`.
//!
//! The check only reads the tables and the nodes' reports, and proposes nothing, so no invariant depends on it.
//!
//! A replica is *current* if the tables call it complete, its process serves, it follows the present primary,
//! and it has the acknowledged writes. In an `in_sync` shard, membership in the in-sync set proves the last
//! point. A replica of a busy `lazy` shard never has the primary's newest record, so it is compared with a *checkpoint*:
//! the primaries' log positions at an earlier check, but after the caller began to wait. Missing evidence counts against
//! a replica, so a new leader confirms nothing until the nodes have reported to it.
//!
//! Kubernetes uses one probe both to pace disruptions and to route clients. One failing pod blocks evictions, and a
//! failure of all pods is an outage. So once a process has passed, only its own faults fail its probe. [`SafetyScope`] has the
//! rules.

use super::health::Health;
use super::message::Condition;
use super::node::POSITION_EVERY;
use super::shards::Shards;
use super::step_context::StepContext;
use crate::tables::sites::SiteHosts;
use crate::tables::{Namespace, NodeRow, NodeState, ShardRow, Tables};
use crate::time::{Duration, Instant};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use understudy_proto::ids::{LogPosition, NodeId, ProcessId, ReplicaId, ShardId};

/// The longest supported time between two checks by one caller. Kubernetes probes every 10 s by default.
pub const CHECK_GAP_MAX: Duration = Duration::from_millis(15_000);
/// The maximum number of obstacles in a response. One is enough for the verdict.
const OBSTACLES_MAX: usize = 8;
/// The number of retained checkpoints. The oldest leaves a replica one report period to catch up, and one to report it.
const CHECKPOINTS_MAX: usize = 3;

/// A request for the obstacles to taking a node down. Field and variant names are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SafetyQuery {
    pub scope: SafetyScope,
    /// The time for which the caller has been waiting. Older evidence does not count.
    pub waited: Duration,
    /// Whether the caller never had a complete replica of the shards that it is joining. Their rows do not show that.
    #[serde(default)]
    pub joins_only_new: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SafetyScope {
    /// All nodes serve, and all shards have their configured number of current replicas, spread over the sites.
    Cluster,
    /// For a process that has not passed yet: every shard has as many current replicas as the serving nodes can
    /// hold. Its own replicas would prove nothing, because an empty store has none until the leader assigns them, and
    /// the lost ones may be rebuilt on other nodes. A shard that has lost its primary counts only against the nodes in its row.
    Returning(ProcessId),
    /// For a process that has recently passed: none of its own replicas has failed. Replicas that it receives in place
    /// of another node's do not count against it.
    Established(ProcessId),
    /// For a process that passed longer ago, because it or the managers were away: as `Established`, and its complete
    /// replicas are current.
    Resuming(ProcessId),
}

/// The primaries' log positions at recent checks, oldest first.
#[derive(Debug, Default)]
pub(super) struct Checkpoints(VecDeque<(Instant, Positions)>);

type Positions = BTreeMap<ShardId, LogPosition>;

impl Checkpoints {
    /// Returns the obstacles as sentences for the operator. An empty list means that the check has passed.
    pub(super) fn safety_obstacles(
        &mut self,
        ctx: &StepContext,
        shards: &Shards,
        health: &Health,
        query: SafetyQuery,
    ) -> Vec<String> {
        if !matches!(query.scope, SafetyScope::Established(_)) {
            self.take_checkpoint(ctx, shards);
        }
        let with_orphans = ctx.nodes.statuses();
        let with_orphans = with_orphans.filter(|it| it.reports().any(|report| report.orphans > 0));
        let check = Check {
            ctx,
            shards,
            health,
            checkpoints: self,
            waited: query.waited,
            serving: serving(ctx),
            with_orphans: with_orphans.map(|it| it.process().copy()).collect(),
        };
        match query.scope {
            SafetyScope::Cluster => check.cluster(),
            SafetyScope::Returning(process)
            | SafetyScope::Established(process)
            | SafetyScope::Resuming(process)
                if !check.is_serving(process) =>
            {
                vec!["the managers do not count this process as a working node".to_string()]
            }
            SafetyScope::Returning(process) => check.returning(process.node),
            SafetyScope::Resuming(process) | SafetyScope::Established(process) => {
                check.own_faults(process.copy(), query)
            }
        }
    }

    fn take_checkpoint(&mut self, ctx: &StepContext, shards: &Shards) {
        let newest = self.0.back();
        if newest.is_some_and(|(at, _)| ctx.now.since(*at) < report_period(ctx.tables)) {
            return;
        }
        let rows = ctx.tables.shards().iter();
        let heads = rows
            .filter_map(|(shard, row)| Some((*shard, primary_position(ctx, shards, *shard, row)?)));
        let heads = heads.collect();
        if self.0.len() == CHECKPOINTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((ctx.now, heads));
    }
}

/// Returns the end of the primary's log, if the primary has begun its epoch and is not being replaced.
fn primary_position(
    ctx: &StepContext,
    shards: &Shards,
    shard: ShardId,
    row: &ShardRow,
) -> Option<LogPosition> {
    let last = ctx.nodes.report(shard, row.primary?.copy())?.last;
    (last.epoch == row.epoch && row.begun.is_none() && !shards.is_latched(shard)).then_some(last)
}

fn serving(ctx: &StepContext) -> BTreeSet<ProcessId> {
    let serves = |node: &&NodeRow| {
        let status = ctx.nodes.status(node.id);
        status.is_some_and(|it| {
            it.process() == node.process() && it.condition() == Condition::Serving
        }) && node.state == node.alive_state()
            && ctx.is_running(node.copy())
            && !ctx.tables.is_lost(node.copy())
    };
    let serving = ctx.tables.nodes().filter(serves);
    serving.map(NodeRow::process).collect()
}

/// Returns the time within which a node reports a new log position.
fn report_period(tables: &Tables) -> Duration {
    tables
        .settings()
        .heartbeat_interval
        .scale(POSITION_EVERY + 1, 1)
}

/// One evaluation of a query.
struct Check<'a> {
    ctx: &'a StepContext<'a>,
    shards: &'a Shards,
    health: &'a Health,
    checkpoints: &'a Checkpoints,
    waited: Duration,
    /// The processes that send heartbeats and can store replicas.
    serving: BTreeSet<ProcessId>,
    /// The stores that report orphans of any shard.
    with_orphans: Vec<ReplicaId>,
}

impl Check<'_> {
    fn cluster(&self) -> Vec<String> {
        // A process that was killed just before the wait still counts as up, so a later heartbeat is required.
        let is_confirmed = |node: &NodeRow| {
            let status = self.ctx.nodes.status(node.id);
            self.is_serving(node.process())
                && status.is_some_and(|it| self.ctx.now.since(it.heard_at()) < self.waited)
        };
        let nodes = self.ctx.tables.nodes();
        let nodes = nodes.filter(|node| node.state != NodeState::Removed && !is_confirmed(node));
        let nodes = nodes.map(|node| {
            format!(
                "{} is silent, is stopping, or cannot use its store",
                self.ctx.tables.describe_node(node.id)
            )
        });
        let hosts = SiteHosts::new(self.ctx.tables);
        let shards = self.each_shard(|shard, row, namespace| {
            let shortage = self.shortage(shard, row, namespace.settings.copies as usize);
            shortage.or_else(|| {
                Some(format!(
                    "a copy has yet to move to site {:?}",
                    hosts.missing_site(row)?
                ))
            })
        });
        nodes.chain(shards).take(OBSTACLES_MAX).collect()
    }

    fn returning(&self, own: NodeId) -> Vec<String> {
        // A node that this leader has not heard yet is expected to serve, until the tables say that it is down.
        let is_expected = |node: &&NodeRow| {
            let status = self.ctx.nodes.status(node.id);
            !matches!(node.state, NodeState::Down | NodeState::Removed)
                && status.is_none_or(|it| it.condition() == Condition::Serving)
                && !self.ctx.tables.is_lost(node.copy())
        };
        let expected: Vec<&NodeRow> = self.ctx.tables.nodes().filter(is_expected).collect();
        self.each_shard(|shard, row, namespace| {
            let is_gone = |primary: ProcessId| {
                let node = self.ctx.tables.node(primary.node);
                !node.is_some_and(|node| node.store == primary.store && is_expected(&node))
            };
            if row.primary.is_some_and(is_gone) && row.copies().all(|replica| replica.node != own) {
                return None;
            }
            let settings = &namespace.settings;
            let hosts = expected
                .iter()
                .filter(|node| settings.allows_site(&node.site));
            self.shortage(shard, row, hosts.take(settings.copies as usize).count())
        })
    }

    fn own_faults(&self, own: ReplicaId, query: SafetyQuery) -> Vec<String> {
        let was_away = matches!(query.scope, SafetyScope::Resuming(_));
        let degraded = self.health.degradations(self.ctx).into_iter();
        let degraded: BTreeSet<_> = degraded.flat_map(|it| it.copies).collect();
        self.each_shard(|shard, row, namespace| {
            let head = self.head(shard, row);
            if was_away && head.is_some() && self.may_hold_orphans(shard, row, own) {
                return Some("this node has yet to resubmit writes".to_string());
            }
            // All nodes may get new replicas at once.
            let is_new = query.joins_only_new && row.joining.contains(&own);
            if !row.has_replica(own) || row.leaving.contains(&own) || is_new {
                return None;
            }
            // A replacement is complete for a moment before it enters the in-sync set.
            // An extra replica excuses nothing while the shard depends on one node.
            let replicas = namespace.settings.copies as usize;
            let has_extra =
                row.copies().count() > replicas && row.candidates().count() >= replicas.min(2);
            let is_dropped =
                row.is_in_sync() && row.is_secondary(own) && !row.in_sync.contains(&own);
            let fault = if !self.ctx.is_sound(shard, own) {
                "is damaged"
            } else if degraded.contains(&(shard, own.node)) {
                "is degraded"
            } else if is_dropped && !has_extra && head.is_some() {
                "is not in sync"
            } else if row.joining.contains(&own) && !has_extra && row.candidates().count() < 2 {
                // A demoted replica counts if the loss of another node would lose the shard.
                "is incomplete, and only one other is complete"
            } else if was_away
                && row.is_secondary(own)
                && head
                    .is_some_and(|head| !self.is_current(shard, row, own, self.target(shard, head)))
            {
                "has not caught up"
            } else {
                return None;
            };
            Some(format!("this node's copy {fault}"))
        })
    }

    /// Collects the first obstacles that `find` returns, each with the name of its shard.
    fn each_shard(
        &self,
        find: impl Fn(ShardId, &ShardRow, &Namespace) -> Option<String>,
    ) -> Vec<String> {
        let tables = self.ctx.tables;
        let obstacles = tables.shards().iter().filter_map(|(shard, row)| {
            let namespace = tables.namespace(row.namespace)?;
            let why = find(*shard, row, namespace)?;
            let index = shard.0 - namespace.first_shard.0;
            Some(format!("shard {index} of {}: {why}", namespace.name))
        });
        obstacles.take(OBSTACLES_MAX).collect()
    }

    /// Describes the shortage if the shard has fewer than `required` current replicas.
    fn shortage(&self, shard: ShardId, row: &ShardRow, required: usize) -> Option<String> {
        let Some(head) = self.head(shard, row) else {
            return (required > 0).then(|| "no primary is working".to_string());
        };
        // A store outside the row may have the only copy of acknowledged writes.
        let listed = row.open_cuts.iter().flat_map(|cut| &cut.stores);
        let stores = listed.chain(&self.with_orphans).copied();
        let mut stores = stores.filter(|replica| {
            self.ctx
                .tables
                .process_of(*replica)
                .is_some_and(|it| self.is_serving(it))
        });
        if let Some(holder) = stores.find(|replica| self.may_hold_orphans(shard, row, *replica)) {
            return Some(format!(
                "{} has yet to resubmit writes",
                self.ctx.tables.describe_node(holder.node)
            ));
        }
        let target = self.target(shard, head);
        let replicas = row.complete_replicas();
        let current = replicas
            .filter(|replica| self.is_current(shard, row, *replica, target))
            .count();
        (current < required).then(|| {
            let hint = self.drain_hint(row).unwrap_or_default();
            format!("{current} of {required} copies are known to be up to date{hint}")
        })
    }

    /// Names a draining node that could hold a missing replica. A drain outlasts the replacement of the node's disk.
    fn drain_hint(&self, row: &ShardRow) -> Option<String> {
        let mut nodes = self
            .ctx
            .tables
            .nodes()
            .filter(|node| self.is_serving(node.process()));
        let id = nodes
            .find(|node| node.drain && !row.has_replica(node.copy()))?
            .id;
        Some(format!(
            ", and {} gets none until `understudy cluster drain {id} --undo`",
            self.ctx.tables.describe_node(id)
        ))
    }

    fn may_hold_orphans(&self, shard: ShardId, row: &ShardRow, replica: ReplicaId) -> bool {
        row.is_in_open_cut(replica)
            || self
                .ctx
                .nodes
                .report(shard, replica)
                .is_some_and(|it| it.orphans > 0)
    }

    /// Returns the end of the primary's log, if the shard has a working primary.
    fn head(&self, shard: ShardId, row: &ShardRow) -> Option<LogPosition> {
        row.primary.filter(|primary| self.is_serving(*primary))?;
        primary_position(self.ctx, self.shards, shard, row)
    }

    /// Returns the position that a `lazy` replica must have reached. Returns `None` while the primary may not have
    /// reported all writes from before the wait.
    fn target(&self, shard: ShardId, head: LogPosition) -> Option<LogPosition> {
        let period = report_period(self.ctx.tables);
        let age_max = CHECK_GAP_MAX + period.scale(CHECKPOINTS_MAX as u64, 1);
        let checkpoints = self.checkpoints.0.iter();
        let earlier = checkpoints
            .filter_map(|(at, heads)| Some((self.ctx.now.since(*at), *heads.get(&shard)?)));
        let (_, oldest) = earlier
            .chain([(Duration(0), head)])
            .find(|(age, position)| {
                *age <= age_max && *age + period <= self.waited && position.epoch == head.epoch
            })?;
        Some(oldest)
    }

    fn is_current(
        &self,
        shard: ShardId,
        row: &ShardRow,
        replica: ReplicaId,
        target: Option<LogPosition>,
    ) -> bool {
        let process = self.ctx.tables.process_of(replica);
        let Some(report) = self.ctx.nodes.report(shard, replica) else {
            return false;
        };
        let has_writes = match row.is_in_sync() {
            true => row.in_sync.contains(&replica),
            false => target.is_some_and(|target| report.last >= target),
        };
        process.is_some_and(|process| self.is_serving(process))
            && !report.damaged
            && (process == row.primary || (report.followed == row.epoch && has_writes))
    }

    fn is_serving(&self, process: ProcessId) -> bool {
        self.serving.contains(&process)
    }
}
