//! Renews and expires client sessions by the tables' clock. The leader expires sessions that were idle for too long, but
//! only after every node that is not down has reported all its activity.

use super::message::CLIENTS_PER_HEARTBEAT_MAX;
use super::step_context::Step;
use crate::tables::command::RENEWALS_MAX;
use crate::tables::{Command, NodeState};
use crate::time::{Duration, Instant};
use std::collections::BTreeSet;
use understudy_proto::ids::{ClientId, ProcessId};

#[derive(Debug, Default)]
pub(super) struct SessionActivity {
    /// Clients that were active since the last renewal.
    active: BTreeSet<ClientId>,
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

impl SessionActivity {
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

    pub(super) fn expire(&mut self, step: &mut Step) {
        let pause = match self.more_idle {
            true => BACKLOG_INTERVAL,
            false => EXPIRE_INTERVAL,
        };
        let last = self.expired_at;
        let too_soon = last.is_some_and(|at| step.now.since(at) < pause);
        let unreported = |n: &crate::tables::NodeRow| {
            !matches!(n.state, NodeState::Down | NodeState::Removed)
                && !self.reported_all.contains(&n.process())
        };
        if too_soon || step.tables.nodes().any(unreported) {
            return;
        }
        self.expired_at = Some(step.now);
        let is_newest = |process: &ProcessId| {
            let node = step.tables.node(process.node);
            node.is_some_and(|node| node.process() == *process)
        };
        self.reported_all.retain(is_newest);
        let mut clients = step.tables.idle_clients(RENEWALS_MAX);
        self.more_idle = clients.len() == RENEWALS_MAX;
        clients.retain(|client| !self.active.contains(client));
        if !clients.is_empty() {
            step.out.propose(Command::ExpireSessions { clients });
        }
    }

    pub(super) fn renew(&mut self, step: &mut Step) {
        let interval = step.settings.renewal_interval;
        let last = self.renewed_at;
        let too_soon = last.is_some_and(|at| step.now.since(at) < interval);
        if self.active.is_empty() || too_soon {
            return;
        }
        self.renewed_at = Some(step.now);
        let active = std::mem::take(&mut self.active);
        let active: Vec<ClientId> = active.into_iter().collect();
        for chunk in active.chunks(RENEWALS_MAX) {
            let clients = chunk.to_vec();
            step.out.propose(Command::RenewSessions { clients });
        }
    }
}
