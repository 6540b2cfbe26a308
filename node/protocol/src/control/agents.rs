//! The agents on the nodes' machines: their exit reports are taken, and they are asked to restart what stays silent.
//!
//! A report ends the waits for exactly one process. That a leader asks for a restart decides nothing: the new process registers
//! like any other. How often a node failed is known to this leader only, and forgotten with its leadership.
//!
//! The first restart is asked for when a node has been down for 2 s, the next ones after 4 s, 8 s and so on, at most every 64 s. The agent
//! sends SIGTERM, and a second later SIGKILL.

use super::controller::Action;
use super::leader::Leader;
use super::message::{ExitReport, RestartRequest};
use super::turn::Turn;
use crate::tables::{Command, NodeRow, NodeState, Tables};
use crate::time::{Duration, Instant};
use understudy_proto::ids::{Incarnation, NodeId};

/// What became of a node's processes lately.
#[derive(Debug)]
pub(super) struct RecentExits {
    /// Processes that ended: by the report of an exit, or because the one that was to be restarted has a successor.
    times: u32,
    last: Instant,
    /// Up to this one they are counted: a report is repeated until it is in the tables, and counts once.
    counted: Incarnation,
    /// The process that the agent was asked about, when last, and how often. That it was asked counts for nothing: the
    /// machine may be starting anew, or a person may have stopped the process.
    asked: Option<(Incarnation, Instant, u32)>,
}

impl RecentExits {
    fn new(now: Instant) -> RecentExits {
        RecentExits {
            times: 0,
            last: now,
            counted: Incarnation::ZERO,
            asked: None,
        }
    }

    fn count(&mut self, incarnation: Incarnation, now: Instant) {
        if incarnation > self.counted {
            self.counted = incarnation;
            self.times += 1;
            self.last = now;
        }
    }

    /// The process that was to be restarted has a successor: it ended.
    fn follow(&mut self, newest: Incarnation, now: Instant) {
        if let Some((ended, ..)) = self.asked.take_if(|(asked, ..)| newest > *asked) {
            self.count(ended, now);
        }
    }

    /// Whether the agent is to be asked about a process that is away `since` then: first after `wait`, then ever more rarely. Then it
    /// counts as asked.
    fn ask(&mut self, process: Incarnation, since: Instant, wait: Duration, now: Instant) -> bool {
        let (from, times) = match self.asked {
            Some((_, at, times)) if at >= since => (at, times),
            _ => (since, 0),
        };
        let due = now.since(from) >= wait.scale(1 << times.min(5), 1);
        if due {
            self.asked = Some((process, now, times + 1));
        }
        due
    }
}

impl Leader {
    pub(super) fn on_exit_report(&mut self, turn: &mut Turn, report: ExitReport) {
        let Some(node) = reported(turn.tables, &report) else {
            return;
        };
        if node.ended >= node.incarnation {
            return;
        }
        let (process, launch) = (node.process(), report.launch);
        let failing = self.nodes.recent_exits_mut(node.id);
        let failing = failing.get_or_insert_with(|| RecentExits::new(turn.now));
        failing.count(process.incarnation, turn.now);
        // The failovers begin in the same breath; their waits fall away when the report is in the tables.
        turn.propose(Command::ReportExit {
            node: process.node,
            incarnation: process.incarnation,
            launch,
        });
        self.begin_for(turn, process);
    }

    /// Whether a node that is away is not waited for any longer.
    pub(super) fn is_given_up(&self, turn: &Turn, node: NodeId) -> bool {
        let Some(since) = self.nodes.away_since(node) else {
            return false;
        };
        let failing = self.nodes.recent_exits(node);
        let often = failing.is_some_and(|f| f.times >= turn.settings.restarts_max);
        often || turn.now.since(since) >= turn.tables.settings().replace_after
    }

    /// Asks the agents to start anew what is silent or cannot write.
    pub(super) fn ask_agents(&mut self, turn: &mut Turn) {
        let (now, settings) = (turn.now, turn.settings);
        for node in turn.tables.nodes() {
            let away = self.nodes.away_since(node.id);
            let failing = self.nodes.recent_exits_mut(node.id);
            if let Some(failing) = failing {
                failing.follow(node.incarnation, now);
            }
            let Some(since) = away else {
                failing.take_if(|f| now.since(f.last) >= settings.restart_forgets);
                continue;
            };
            if node.agent.is_empty() || node.state == NodeState::Removed {
                continue;
            }
            let failing = failing.get_or_insert_with(|| RecentExits::new(now));
            if failing.ask(node.incarnation, since, settings.restart_after, now) {
                turn.out.push(Action::Restart(RestartRequest {
                    process: node.process(),
                    launch: node.launch.clone(),
                    agent: node.agent.clone(),
                }));
            }
        }
    }
}

/// The process that the report is about, if it is the newest one of its node.
fn reported<'t>(tables: &'t Tables, report: &ExitReport) -> Option<&'t NodeRow> {
    let launched = tables.launched(&report.launch);
    let Some((node, incarnation)) = report.process else {
        return launched;
    };
    launched.filter(|n| n.id == node && n.incarnation == incarnation)
}
