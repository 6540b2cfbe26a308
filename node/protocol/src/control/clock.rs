//! The leader's *cluster time*, by which objects expire, and the tables' clock, which follows it.
//!
//! Each process has a lower and an upper bound for the time, and continues them on its monotonic clock
//! (`time_bounds.rs`). The leader sends its bounds to the nodes, and the nodes report theirs. A new leader continues from
//! the nodes' bounds, or else from the tables' clock as it has seen it advance. Wall clocks set the time only if none of
//! these has it, if no namespace exists, or if the operator requests it.
//!
//! # Why an object lives at least 99 % of its time to live (I15)
//!
//! A time to live counts from an upper bound, and an object is due by a lower bound. Monotonic clocks are within 0.5 % of
//! real time.
//!
//! 1. **No lower bound in the cluster is above any upper bound.** A bound that is passed on is widened by the longest
//!    possible delay. Only the leader moves its bounds inwards, and never past each other. All other bounds move outwards
//!    faster than the leader's can move. A new leader starts to steer only when its predecessor has stopped responding.
//! 2. **The highest lower bound runs at most 0.9 % fast:** 0.5 % for the clock, and 0.4 % for the steering.
//!
//! By 1, an object's expiry time is at least its time to live above the highest lower bound. By 2, no process reaches that
//! time before 99 % of the time to live has passed. Lower bounds keep rising without a leader, so the object does expire.

use super::controller::{Action, Warning};
use super::node_problems::NodeProblems;
use super::process_status::ProcessStatus;
use super::step_context::StepContext;
use super::time_bounds::TimeBounds;
use crate::tables::clock::{self, ClockLead};
use crate::tables::{Command, NodeRow, NodeState, Tables};
use crate::time::{ClusterTime, Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::ids::{NodeId, Revision};
use understudy_proto::limits::CLIENT_ID_FUTURE_MS;

/// The age that is assumed for a reading whose delay cannot be measured.
const ASSUMED_DELAY: Duration = Duration::from_millis(1_000);
/// If the tables' clock is at most this far ahead, as after a recovery, it waits for the cluster time.
const TABLES_WAIT_MAX_MS: u64 = 2 * CLIENT_ID_FUTURE_MS;

/// The cluster time that a manager derives from the raises of the tables' clock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FollowedClock {
    /// The tables' clock, and the time at which it last changed.
    last: (u64, Instant),
    /// The bounds, and the revision of the lead with which they were computed.
    bounds: Option<(TimeBounds, Revision)>,
}

impl FollowedClock {
    /// Only a clock that advances in step with the local one counts, because a manager that catches up applies old raises.
    pub(super) fn observe(&mut self, tables: &Tables, interval: Duration, now: Instant) {
        let (clock_ms, (last_ms, last_at)) = (tables.clock_ms(), self.last);
        if clock_ms == last_ms {
            return;
        }
        self.last = (clock_ms, now);
        let (elapsed_ms, tolerance_ms) = (now.since(last_at).as_millis(), interval.as_millis() / 2);
        if elapsed_ms >= tolerance_ms
            && clock_ms.abs_diff(last_ms + elapsed_ms) <= tolerance_ms
            && let ClockLead::Known { ms, revision } = tables.clock_lead()
        {
            let time = ClusterTime::exactly(clock_ms.saturating_sub(ms));
            self.bounds = Some((TimeBounds::new(time, now - ASSUMED_DELAY, now), revision));
        }
    }

    fn bounds(self, tables: &Tables) -> Option<TimeBounds> {
        let (bounds, used) = self.bounds?;
        matches!(tables.clock_lead(), ClockLead::Known { revision, .. } if revision == used)
            .then_some(bounds)
    }
}

#[derive(Debug, Default)]
pub(super) struct Clock {
    followed: FollowedClock,
    bounds: Option<TimeBounds>,
    /// The start of the current steering, and the target at that moment.
    steering: Option<(Instant, u64)>,
    /// The target of the proposed *step*: a raise that does not count against sessions and bindings, because clients could
    /// not renew them without a leader. Raises are steps until one has been applied.
    step_to_ms: Option<u64>,
    next_update: Instant,
    /// The distance between the cluster time and the majority of the wall clocks, as of the last update.
    error_ms: u64,
    /// By how many milliseconds each manager's wall clock was last ahead of the cluster time.
    manager_offsets: BTreeMap<NodeId, i64>,
}

impl Clock {
    pub(super) fn new(followed: FollowedClock) -> Clock {
        Clock {
            followed,
            ..Clock::default()
        }
    }

    fn bounds(&self, now: Instant) -> Option<TimeBounds> {
        let bounds = self.bounds?;
        Some(self.steering.map_or(bounds, |(since, target_ms)| {
            bounds.steered(since, target_ms, now)
        }))
    }

    /// Returns the cluster time, or `None` until this leader has found it.
    pub(super) fn time(&self, now: Instant) -> Option<ClusterTime> {
        Some(self.bounds(now)?.at(now))
    }

    pub(super) fn on_manager_clocks(&mut self, walls: Vec<(NodeId, u64)>, now: Instant) {
        self.manager_offsets = self.offsets(walls, now);
    }

    /// Returns the problems with clocks.
    pub(super) fn problems(&self, ctx: &StepContext) -> NodeProblems {
        let (tables, now) = (ctx.tables, ctx.now);
        let wall = |node: &NodeRow| Some((node.id, ctx.nodes.running_status(node)?.wall_ms(now)));
        let wrong = |mut offsets: BTreeMap<NodeId, i64>| {
            offsets.retain(|_, ms| ms.unsigned_abs() > ctx.settings.clock_skew_limit.as_millis());
            offsets
        };
        let wait = tables.settings().down_after().scale(2, 1);
        let has_waited = now.since(ctx.term.elected_at()) > wait;
        NodeProblems {
            node_clocks: wrong(self.offsets(tables.nodes().filter_map(wall), now)),
            manager_clocks: wrong(self.manager_offsets.clone()),
            clock_error_ms: self.error_ms,
            lacks_time: has_waited && self.time(now).is_none() && tables.clock_ms() > 0,
            ..NodeProblems::default()
        }
    }

    /// Returns by how many milliseconds each of these wall clocks is ahead of the cluster time.
    fn offsets(
        &self,
        walls: impl IntoIterator<Item = (NodeId, u64)>,
        now: Instant,
    ) -> BTreeMap<NodeId, i64> {
        let time = self.time(now);
        let offset = |(id, wall_ms): (NodeId, u64)| {
            Some((id, wall_ms.wrapping_sub(time?.middle_ms()).cast_signed()))
        };
        walls.into_iter().filter_map(offset).collect()
    }

    fn set(&mut self, ctx: &mut StepContext, to_ms: u64) {
        let bounds = TimeBounds::new(ClusterTime::exactly(to_ms), ctx.now, ctx.now);
        (self.bounds, self.steering, self.step_to_ms) = (Some(bounds), None, None);
        ctx.out.push(Action::Warn(Warning::ClockSet { to_ms }));
    }

    fn raise_tables(&mut self, ctx: &mut StepContext, time: ClusterTime) {
        let from_ms = ctx.tables.clock_ms();
        let ahead_ms = from_ms.saturating_sub(time.earliest_ms);
        let lead_ms = match ctx.tables.clock_lead() {
            ClockLead::Known { ms, .. } if from_ms.saturating_sub(ms) <= time.latest_ms => ms,
            ClockLead::Known { .. } | ClockLead::ResetRequested => {
                return ctx.out.propose(clock::forget_lead());
            }
            ClockLead::Unknown if (1..=TABLES_WAIT_MAX_MS).contains(&ahead_ms) => return,
            ClockLead::Unknown => {
                ctx.out.propose(clock::record_lead(ahead_ms));
                ahead_ms
            }
        };
        let to_ms = time.earliest_ms.saturating_add(lead_ms);
        if to_ms > from_ms {
            let step = self.step_to_ms.is_none_or(|step_ms| from_ms < step_ms);
            self.step_to_ms.get_or_insert(to_ms);
            ctx.out.propose(Command::RaiseClock {
                from_ms,
                to_ms,
                step,
            });
        }
    }

    /// `wall_ms` is this manager's wall clock.
    pub(super) fn update(&mut self, ctx: &mut StepContext, wall_ms: u64) {
        if ctx.now < self.next_update {
            return;
        }
        let walls = majority_of_wall_clocks(ctx, wall_ms);
        // A leader that was replaced during a pause has only old heartbeats.
        if self.bounds.is_none() && ctx.term.may_grant(ctx.now, ctx.tables) && has_heard_clocks(ctx)
        {
            self.find_time(ctx, walls);
        }
        let Some(time) = self.time(ctx.now) else {
            return;
        };
        self.next_update = ctx.now + ctx.settings.clock_interval;
        let own_ms = time.middle_ms();
        let target_ms = walls.map_or(own_ms, |it| own_ms.clamp(it.earliest_ms, it.latest_ms));
        self.error_ms = own_ms.abs_diff(target_ms);
        let is_far = self.error_ms > ctx.settings.clock_skew_limit.as_millis();
        if ctx.tables.clock_lead() == ClockLead::ResetRequested
            || is_far && ctx.tables.namespaces().next().is_none()
        {
            self.set(ctx, target_ms);
            return self.raise_tables(ctx, ClusterTime::exactly(target_ms));
        }
        if ctx.now >= ctx.term.earlier_grants_end(ctx.tables) {
            self.bounds = self.bounds(ctx.now);
            self.steering = Some((ctx.now, target_ms));
        }
        self.raise_tables(ctx, time);
    }

    fn find_time(&mut self, ctx: &mut StepContext, walls: Option<ClusterTime>) {
        let reached_ms = ctx.tables.reached_ms();
        let carried = time_of_nodes(ctx, reached_ms);
        self.bounds = carried.or(self.followed.bounds(ctx.tables));
        if let (None, Some(walls)) = (self.bounds, walls) {
            self.set(ctx, walls.earliest_ms.max(reached_ms));
        }
    }
}

/// Whether each node that is not down has reported its time with a measured delay, or has had the time to do so.
fn has_heard_clocks(ctx: &StepContext) -> bool {
    let is_final = |status: &ProcessStatus| {
        status
            .time()
            .is_none_or(|it| it.stamp_term == ctx.term.number())
    };
    let is_heard = |node: &NodeRow| {
        matches!(node.state, NodeState::Down | NodeState::Removed)
            || ctx.nodes.status(node.id).is_some_and(is_final)
    };
    ctx.now.since(ctx.term.elected_at()) >= ctx.tables.settings().down_after()
        || ctx.tables.nodes().all(is_heard)
}

/// Combines the nodes' bounds. They contradict each other only if a node has missed that the time was set, or if its
/// monotonic clock has failed. So the median of those from the newest leader decides.
fn time_of_nodes(ctx: &StepContext, reached_ms: u64) -> Option<TimeBounds> {
    let now = ctx.now;
    let reported = ctx.nodes.statuses().filter_map(|status| {
        let (report, heard_at) = (status.time()?, status.heard_at());
        let sent_after = match report.stamp_term == ctx.term.number() {
            true => report.stamp.min(heard_at),
            false => heard_at - ASSUMED_DELAY,
        };
        Some((
            report.source_term,
            TimeBounds::new(report.time, sent_after, heard_at),
        ))
    });
    let mut reported: Vec<_> = reported
        .filter(|(_, it)| it.at(now).latest_ms >= reached_ms)
        .collect();
    let newest = reported.iter().map(|(term, _)| *term).max()?;
    reported.retain(|(term, _)| *term == newest);
    reported.sort_by_key(|(_, bounds)| bounds.at(now).earliest_ms);
    let (_, median) = reported[(reported.len() - 1) / 2];
    Some(
        reported
            .iter()
            .fold(median, |all, (_, it)| all.narrowed_by(*it, now)),
    )
}

/// Returns the latest time that the wall clocks of a majority of all nodes have reached, and the earliest one that a
/// majority has not passed. A single node needs this manager's clock to agree.
fn majority_of_wall_clocks(ctx: &StepContext, own_ms: u64) -> Option<ClusterTime> {
    let votes =
        |node: &&NodeRow| node.state != NodeState::Removed && !ctx.tables.is_lost(node.copy());
    let wall = |node: &NodeRow| Some(ctx.nodes.running_status(node)?.wall_ms(ctx.now));
    let mut walls: Vec<Option<u64>> = ctx.tables.nodes().filter(votes).map(wall).collect();
    if walls.len() == 1 {
        walls.push(Some(own_ms));
    }
    let majority = walls.len() / 2 + 1;
    let mut walls: Vec<u64> = walls.into_iter().flatten().collect();
    walls.sort_unstable();
    Some(ClusterTime {
        earliest_ms: walls[walls.len().checked_sub(majority)?],
        latest_ms: walls[majority - 1],
    })
}
