//! Handles exit reports from agents, and requests restarts of silent nodes. An agent is the process supervisor on a
//! node's machine.
//!
//! An exit report ends the lease waits for exactly one process. A restart request has no effect on the protocol: the
//! new process registers like any other. Failure counts are in the leader's memory only, and are lost with its
//! leadership.
//!
//! The first restart is requested when a node has been down for 2 s. The interval then doubles, up to 64 s. The agent
//! sends SIGTERM, and SIGKILL a second later.

use super::controller::Action;
use super::leader::Leader;
use super::message::{ExitReport, RestartRequest};
use super::step_context::StepContext;
use crate::tables::{Command, NodeRow, NodeState, Tables};
use crate::time::{Duration, Instant};
use understudy_proto::ids::{Incarnation, NodeId};

/// The recent exits and restart requests of one node.
#[derive(Debug)]
pub(super) struct RecentExits {
    /// The number of exits. An exit counts when it is reported, or when a process whose restart was requested has a
    /// successor.
    count: u32,
    last: Instant,
    /// The newest counted incarnation. A report is repeated until it is in the tables, but must count only once.
    counted: Incarnation,
    /// The last restart request: the process, the time, and the number of requests so far. A request is not counted as
    /// an exit, because the machine may be rebooting, or the operator may have stopped the process.
    requested: Option<(Incarnation, Instant, u32)>,
}

impl RecentExits {
    fn new(now: Instant) -> RecentExits {
        RecentExits {
            count: 0,
            last: now,
            counted: Incarnation::ZERO,
            requested: None,
        }
    }

    fn count(&mut self, incarnation: Incarnation, now: Instant) {
        if incarnation > self.counted {
            self.counted = incarnation;
            self.count += 1;
            self.last = now;
        }
    }

    /// Counts an exit if the process whose restart was requested now has a successor.
    fn on_incarnation(&mut self, newest: Incarnation, now: Instant) {
        if let Some((ended, ..)) = self
            .requested
            .take_if(|(requested, ..)| newest > *requested)
        {
            self.count(ended, now);
        }
    }

    /// Returns true and records the request if a restart is due for a process that has been unavailable `since` then.
    /// The first is due after `wait`, and later ones back off exponentially.
    fn try_request(
        &mut self,
        process: Incarnation,
        since: Instant,
        wait: Duration,
        now: Instant,
    ) -> bool {
        let (from, requests) = match self.requested {
            Some((_, at, requests)) if at >= since => (at, requests),
            _ => (since, 0),
        };
        let due = now.since(from) >= wait.scale(1 << requests.min(5), 1);
        if due {
            self.requested = Some((process, now, requests + 1));
        }
        due
    }
}

impl Leader {
    pub(super) fn on_exit_report(&mut self, ctx: &mut StepContext, report: ExitReport) {
        let Some(node) = reported_node(ctx.tables, &report) else {
            return;
        };
        if node.ended >= node.incarnation {
            return;
        }
        let (process, launch) = (node.process(), report.launch);
        let exits = self.nodes.recent_exits_mut(node.id);
        let exits = exits.get_or_insert_with(|| RecentExits::new(ctx.now));
        exits.count(process.incarnation, ctx.now);
        // Begin the failovers right away. Their lease waits end once the report is in the tables.
        ctx.propose(Command::ReportExit {
            node: process.node,
            incarnation: process.incarnation,
            launch,
        });
        self.fail_over_process(ctx, process);
    }

    /// Returns whether a node has been unavailable for so long, or has exited so often, that its replicas should be
    /// replaced.
    pub(super) fn is_abandoned(&self, ctx: &StepContext, node: NodeId) -> bool {
        let Some(since) = self.nodes.unavailable_since(node) else {
            return false;
        };
        let exits = self.nodes.recent_exits(node);
        let exits_often = exits.is_some_and(|f| f.count >= ctx.settings.restarts_max);
        exits_often || ctx.now.since(since) >= ctx.tables.settings().replace_after
    }

    /// Requests restarts of processes that are silent or cannot write.
    pub(super) fn request_restarts(&mut self, ctx: &mut StepContext) {
        let (now, settings) = (ctx.now, ctx.settings);
        for node in ctx.tables.nodes() {
            let down_since = self.nodes.unavailable_since(node.id);
            let exits = self.nodes.recent_exits_mut(node.id);
            if let Some(exits) = exits {
                exits.on_incarnation(node.incarnation, now);
            }
            let Some(since) = down_since else {
                exits.take_if(|f| now.since(f.last) >= settings.exits_reset_after);
                continue;
            };
            if node.agent.is_empty() || node.state == NodeState::Removed {
                continue;
            }
            let exits = exits.get_or_insert_with(|| RecentExits::new(now));
            if exits.try_request(node.incarnation, since, settings.restart_after, now) {
                ctx.out.push(Action::Restart(RestartRequest {
                    process: node.process(),
                    launch: node.launch.clone(),
                    agent: node.agent.clone(),
                }));
            }
        }
    }
}

/// Returns the node that the report refers to, if the report is about the node's newest process.
fn reported_node<'t>(tables: &'t Tables, report: &ExitReport) -> Option<&'t NodeRow> {
    let launched = tables.node_by_launch(&report.launch);
    let Some((node, incarnation)) = report.process else {
        return launched;
    };
    launched.filter(|n| n.id == node && n.incarnation == incarnation)
}
