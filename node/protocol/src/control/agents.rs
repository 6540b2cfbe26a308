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
use super::message::{ExitReport, RestartRequest};
use super::nodes::Nodes;
use super::step_context::Step;
use crate::tables::{Command, NodeRow, NodeState, Tables};
use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::ids::{Incarnation, NodeId, ProcessId};

/// The nodes whose processes recently exited, fell silent or lost their store.
#[derive(Debug, Default)]
pub(super) struct Exits(BTreeMap<NodeId, RecentExits>);

/// The recent exits and restart requests of one node.
#[derive(Debug)]
struct RecentExits {
    /// The number of exits. An exit counts when it is reported, or when a process whose restart was requested has a
    /// successor.
    count: u32,
    last: Instant,
    /// The newest counted incarnation. A report is repeated until it is in the tables, but must count only once.
    counted: Incarnation,
    /// A request is not counted as an exit, because the machine may be rebooting, or the operator may have stopped the
    /// process.
    requested: Option<LastRequest>,
}

/// The last restart request for a node.
#[derive(Clone, Copy, Debug)]
struct LastRequest {
    process: Incarnation,
    at: Instant,
    /// The number of requests so far.
    count: u32,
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
        if let Some(ended) = self.requested.take_if(|it| newest > it.process) {
            self.count(ended.process, now);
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
            Some(last) if last.at >= since => (last.at, last.count),
            _ => (since, 0),
        };
        let due = now.since(from) >= wait.scale(1 << requests.min(5), 1);
        if due {
            let (at, count) = (now, requests + 1);
            self.requested = Some(LastRequest { process, at, count });
        }
        due
    }
}

impl Exits {
    /// Counts the exit and proposes it. Returns the process, unless the report is outdated or already in the tables.
    pub(super) fn on_report(&mut self, step: &mut Step, report: ExitReport) -> Option<ProcessId> {
        let node = reported_node(step.tables, &report).filter(|it| it.ended < it.incarnation)?;
        let exits = self.0.entry(node.id).or_insert(RecentExits::new(step.now));
        exits.count(node.incarnation, step.now);
        step.out.propose(Command::ReportExit {
            node: node.id,
            incarnation: node.incarnation,
            launch: report.launch,
        });
        Some(node.process())
    }

    /// Returns whether the node has recently exited this often.
    pub(super) fn has_reached(&self, node: NodeId, count: u32) -> bool {
        self.0.get(&node).is_some_and(|exits| exits.count >= count)
    }

    /// Requests restarts of processes that are silent or cannot write.
    pub(super) fn request_restarts(&mut self, step: &mut Step, nodes: &Nodes) {
        let (now, settings) = (step.now, step.settings);
        for node in step.tables.nodes() {
            if let Some(exits) = self.0.get_mut(&node.id) {
                exits.on_incarnation(node.incarnation, now);
            }
            let Some(since) = nodes.unavailable_since(node.id) else {
                let is_old = |it: &RecentExits| now.since(it.last) >= settings.exits_reset_after;
                if self.0.get(&node.id).is_some_and(is_old) {
                    self.0.remove(&node.id);
                }
                continue;
            };
            if node.agent.is_empty() || node.state == NodeState::Removed {
                continue;
            }
            let exits = self.0.entry(node.id).or_insert(RecentExits::new(now));
            if exits.try_request(node.incarnation, since, settings.restart_after, now) {
                step.out.push(Action::Restart(RestartRequest {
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
