//! Advances the clock in the managers' tables, and renews and expires client sessions by it.
//!
//! The tables' clock is a cluster-wide time in milliseconds. A leader *raises* it by at most the time that its own
//! monotonic clock has measured. A new leader may also *step* it once, to its own wall clock, if that is close to the
//! median of the nodes' clocks. One machine's wrong clock therefore cannot expire sessions. The leader expires sessions
//! that were idle for too long, but only after every node that is not down has reported all its activity.

use super::controller::{Action, Warning};
use super::leader::Leader;
use super::message::CLIENTS_PER_HEARTBEAT_MAX;
use super::step_context::StepContext;
use crate::tables::command::RENEWALS_MAX;
use crate::tables::{Command, NodeState};
use crate::time::{Duration, Instant};
use std::collections::BTreeSet;
use understudy_proto::ids::{ClientId, ProcessId};

/// A reading of the tables' clock, and the local time of that reading.
#[derive(Clone, Copy, Debug)]
struct Anchor {
    ms: u64,
    at: Instant,
}

impl Anchor {
    fn ms_at(self, now: Instant) -> u64 {
        self.ms + now.since(self.at).as_millis()
    }
}

#[derive(Debug, Default)]
pub(super) struct Clock {
    /// The point from which this leader measures. It is kept across raises, because the clock would otherwise lose the
    /// time that each raise takes to be applied.
    anchor: Option<Anchor>,
    /// Whether this leader has made its one step to the wall clock.
    stepped: bool,
    /// The target of a proposed step, and the time of the proposal. The step is done when the tables' clock reaches the
    /// target.
    step_to: Option<Anchor>,
    warned: bool,
    proposed_at: Option<Instant>,
    /// Clients that were active since the last renewal.
    pub(super) active: BTreeSet<ClientId>,
    renewed_at: Option<Instant>,
    /// Processes that have reported all their client activity to this leader.
    reported_all: BTreeSet<ProcessId>,
    expired_at: Option<Instant>,
    /// True if the last scan found as many idle sessions as one command can expire.
    more_idle: bool,
}

/// The interval between scans for idle sessions.
const EXPIRE_INTERVAL: Duration = Duration::from_millis(60_000);
/// The scan interval while there is a backlog. At this rate, sessions expire faster than nodes can register new ones.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(500);

impl Clock {
    /// Returns the time for the nodes. Returns 0 until this leader has made its step, because
    /// the clock is behind by the time without a leader. A time to live that counted from it would end too early.
    pub(super) fn reading(&self, ctx: &StepContext) -> u64 {
        let (tables_ms, now) = (ctx.tables.clock_ms(), ctx.now);
        let Some(step) = self.step_to.filter(|to| tables_ms >= to.ms) else {
            return 0;
        };
        let measured = self.anchor.map_or(0, |anchor| anchor.ms_at(now));
        // The tables' clock has lost the time that the step took to be applied, and the next leader would make it up.
        let checked = step.ms_at(now);
        // A recovery of the managers can put the tables' clock far ahead, without a comparison with the nodes' clocks.
        measured
            .max(tables_ms)
            .clamp(checked, checked + ctx.settings.clock_skew_limit.as_millis())
    }

    /// Records the active clients from a heartbeat. `knows_leader` means that the node knows about this leader, and so
    /// repeats the activity that it had reported to an earlier one.
    pub(super) fn on_activity(
        &mut self,
        process: ProcessId,
        active: &[ClientId],
        knows_leader: bool,
    ) {
        self.active.extend(active);
        match knows_leader && active.len() < CLIENTS_PER_HEARTBEAT_MAX {
            true => self.reported_all.insert(process),
            false => self.reported_all.remove(&process),
        };
    }
}

impl Leader {
    pub(super) fn update_clock(&mut self, ctx: &mut StepContext, wall_ms: u64) {
        self.renew_sessions(ctx);
        self.expire_sessions(ctx);
        let clock = ctx.tables.clock_ms();
        let anchor = self.anchor_clock(clock, ctx.now);
        let interval = ctx.settings.clock_interval;
        let proposed = self.clock.proposed_at;
        if proposed.is_some_and(|at| ctx.now.since(at) < interval) {
            return;
        }
        self.clock.stepped |= self.clock.step_to.is_some_and(|to| clock >= to.ms);
        if !self.clock.stepped {
            self.step_clock(ctx, clock, wall_ms);
            return;
        }
        let to_ms = anchor.ms_at(ctx.now);
        if clock > 0 && to_ms >= clock + interval.as_millis() {
            self.raise(ctx, clock, to_ms, false);
        }
    }

    /// Returns the anchor. It is reset only if the tables' clock is ahead of the measured time: after a step, or when
    /// an earlier leader's raise was applied late.
    fn anchor_clock(&mut self, ms: u64, now: Instant) -> Anchor {
        let measured = self.clock.anchor.filter(|anchor| ms <= anchor.ms_at(now));
        *self
            .clock
            .anchor
            .insert(measured.unwrap_or(Anchor { ms, at: now }))
    }

    fn raise(&mut self, ctx: &mut StepContext, from_ms: u64, to_ms: u64, step: bool) {
        self.clock.proposed_at = Some(ctx.now);
        ctx.propose(Command::RaiseClock {
            from_ms,
            to_ms,
            step,
        });
    }

    fn step_clock(&mut self, ctx: &mut StepContext, clock: u64, wall_ms: u64) {
        let Some(median_ms) = self.median_wall(ctx) else {
            return;
        };
        let limit = ctx.settings.clock_skew_limit.as_millis();
        if wall_ms.abs_diff(median_ms) > limit {
            if !self.clock.warned {
                self.clock.warned = true;
                let far = Warning::ClockFar { wall_ms, median_ms };
                ctx.out.push(Action::Warn(far));
            }
            return;
        }
        self.clock.step_to = Some(Anchor {
            ms: wall_ms,
            at: ctx.now,
        });
        if wall_ms > clock {
            self.raise(ctx, clock, wall_ms, true);
        }
    }

    /// Returns the median of the nodes' wall clocks, once every node that is not down has sent a heartbeat or has had
    /// time to be declared down.
    fn median_wall(&self, ctx: &StepContext) -> Option<u64> {
        let silent = |n: &crate::tables::NodeRow| {
            !matches!(n.state, NodeState::Down | NodeState::Removed)
                && self.nodes.status(n.id).is_none()
        };
        let waited = ctx.now.since(self.elected_at) >= ctx.tables.settings().down_after();
        if !waited && ctx.tables.nodes().any(silent) {
            return None;
        }
        let status = self.nodes.statuses();
        let mut walls: Vec<u64> = status.map(|status| status.wall_ms(ctx.now)).collect();
        walls.sort_unstable();
        walls.get(walls.len() / 2).copied()
    }

    fn expire_sessions(&mut self, ctx: &mut StepContext) {
        let pause = match self.clock.more_idle {
            true => BACKLOG_INTERVAL,
            false => EXPIRE_INTERVAL,
        };
        let last = self.clock.expired_at;
        let too_soon = last.is_some_and(|at| ctx.now.since(at) < pause);
        let unreported = |n: &crate::tables::NodeRow| {
            !matches!(n.state, NodeState::Down | NodeState::Removed)
                && !self.clock.reported_all.contains(&n.process())
        };
        if too_soon || ctx.tables.nodes().any(unreported) {
            return;
        }
        self.clock.expired_at = Some(ctx.now);
        let is_newest = |process: &ProcessId| {
            let node = ctx.tables.node(process.node);
            node.is_some_and(|node| node.process() == *process)
        };
        self.clock.reported_all.retain(is_newest);
        let mut clients = ctx.tables.idle_clients(RENEWALS_MAX);
        self.clock.more_idle = clients.len() == RENEWALS_MAX;
        clients.retain(|client| !self.clock.active.contains(client));
        if !clients.is_empty() {
            ctx.propose(Command::ExpireSessions { clients });
        }
    }

    fn renew_sessions(&mut self, ctx: &mut StepContext) {
        let interval = ctx.settings.renewal_interval;
        let last = self.clock.renewed_at;
        let too_soon = last.is_some_and(|at| ctx.now.since(at) < interval);
        if self.clock.active.is_empty() || too_soon {
            return;
        }
        self.clock.renewed_at = Some(ctx.now);
        let active = std::mem::take(&mut self.clock.active);
        let active: Vec<ClientId> = active.into_iter().collect();
        for chunk in active.chunks(RENEWALS_MAX) {
            let clients = chunk.to_vec();
            ctx.propose(Command::RenewSessions { clients });
        }
    }
}
