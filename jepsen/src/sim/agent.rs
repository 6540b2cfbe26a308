//! The simulated agents. An agent is a separate process on a node's machine, with its own connections. It reports the
//! exit of the node's process to the managers, and restarts the process on request.
//!
//! An agent repeats each exit report, so reports arrive twice, late, and after the node's next process has taken over.
//! The agent restarts only the process whose launch id (the id of one start of the node) the leader names.

use super::event::{Event, Packet};
use super::network::Endpoint;
use super::simulation::Simulation;
use understudy_protocol::control::message::ExitReport;
use understudy_protocol::tables::LaunchId;

/// The maximum number of repeats of an exit report.
const REPEATS_MAX: u64 = 5;
const START_US_MAX: u64 = 300_000;
/// The chance, in permille, that the previous process's exit report is repeated when a process stalls.
const REPEAT_ON_STALL_PERMILLE: u32 = 700;

impl Simulation {
    /// Schedules the agent's report that the node's process has exited.
    pub(super) fn schedule_exit_report(&mut self, node: usize) {
        let Some(mut report) = self.hosts[node].exit_report() else {
            return;
        };
        if self.agent_rng.permille(500) {
            report.process = None;
        }
        let delay = self.agent_rng.between(100, 20_000);
        let repeats = self.agent_rng.below(REPEATS_MAX + 1) as u32;
        self.report_exit_after(delay, node, report, repeats);
    }

    /// Repeats the previous process's exit report at the worst time: its successor is paused or cannot write to disk,
    /// so the successor cannot be sealed while it still holds a lease.
    pub(super) fn repeat_exit_report(&mut self, node: usize, always: bool) {
        let is_repeated = always || self.agent_rng.permille(REPEAT_ON_STALL_PERMILLE);
        let delay = self.agent_rng.between(100, 50_000);
        if let Some(report) = self.hosts[node].exit_report().filter(|_| is_repeated) {
            self.report_exit_after(delay, node, report, 1);
        }
    }

    fn report_exit_after(&mut self, delay_us: u64, node: usize, report: ExitReport, more: u32) {
        let event = Event::AgentReports { node, report, more };
        self.env.after(delay_us, event);
    }

    pub(super) fn send_exit_report(&mut self, node: usize, report: ExitReport, repeats: u32) {
        let random = self.agent_rng.index(self.managers.count());
        let leader = self
            .managers
            .leader()
            .filter(|_| self.agent_rng.permille(700));
        let to = Endpoint::Manager(leader.unwrap_or(random));
        let packet = Packet::Exit(report.clone());
        self.env.send(Endpoint::Node(node), to, packet);
        if repeats > 0 {
            let soon = self.agent_rng.permille(700);
            let delay = self
                .agent_rng
                .between(1_000, if soon { 200_000 } else { 4_000_000 });
            self.report_exit_after(delay, node, report, repeats - 1);
        }
    }

    /// Handles the leader's restart request. Only the process with that launch id is killed, and the new one starts
    /// once no fault holds it down.
    pub(super) fn on_restart_request(&mut self, node: usize, launch: LaunchId) {
        let host = &mut self.hosts[node];
        let running = host.process.as_ref();
        if running.is_some_and(|process| *process.launch() != launch) {
            return;
        }
        if host.kill_even_if_paused(&mut self.env) {
            self.schedule_exit_report(node);
        }
        let delay = self.agent_rng.between(1_000, START_US_MAX);
        self.env.after(delay, Event::StartNode { node });
    }
}
