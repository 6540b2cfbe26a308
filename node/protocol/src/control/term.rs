//! The leader's authority in its Raft term: whether it may decide and grant leases, and until when earlier leaders may
//! have granted leases.

use super::controller::Input;
use super::nodes::Nodes;
use super::step_context::Step;
use crate::features::Feature;
use crate::tables::{Command, SettingsChange, Tables};
use crate::time::{Duration, Instant};
use understudy_proto::ids::Revision;

#[derive(Debug, Default)]
pub(super) struct Term {
    number: u64,
    elected_at: Instant,
    /// This manager's maximum election timeout. The tables may have another.
    own_timeout: Duration,
    own_term_applied: bool,
    /// The send time of the latest Raft message that a quorum acknowledged.
    quorum_sent: Option<Instant>,
    /// The end of the last period that `exclude_own_outage` has excluded.
    excluded_until: Instant,
    transferring: bool,
    /// The revision of the settings, and the time since which `lower_lease` has waited under it.
    lease_wait: Option<(Revision, Instant)>,
    /// The time of the last proposal to lower the election timeout.
    lowered_timeout_at: Instant,
}

impl Term {
    pub(super) fn new(number: u64, own_timeout: Duration, now: Instant) -> Term {
        Term {
            number,
            elected_at: now,
            own_timeout,
            excluded_until: now,
            ..Term::default()
        }
    }

    pub(super) fn on_input(&mut self, step: &Step, input: &Input, nodes: &mut Nodes) {
        match input {
            Input::OwnTermApplied { term } if *term == self.number => self.own_term_applied = true,
            Input::QuorumAcked { sent } => {
                let sent = (*sent).min(step.now);
                self.exclude_own_outage(step.tables, sent, nodes);
                self.quorum_sent = self.quorum_sent.max(Some(sent));
            }
            Input::TransferringLeadership => self.transferring = true,
            _ => {}
        }
        self.exclude_own_outage(step.tables, step.now, nodes);
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    pub(super) fn elected_at(&self) -> Instant {
        self.elected_at
    }

    /// Returns the time by which all earlier leaders have stopped granting leases.
    pub(super) fn earlier_grants_end(&self, tables: &Tables) -> Instant {
        self.elected_at + tables.settings().election_timeout_max.max(self.own_timeout)
    }

    /// Returns whether the leader may make decisions. Its tables may be stale until it has applied its term's first
    /// entry, and it starts nothing during a leadership transfer.
    pub(super) fn is_active(&self) -> bool {
        self.own_term_applied && !self.transferring
    }

    /// Returns whether the leader may grant leases. A quorum must have confirmed it within the last election timeout.
    pub(super) fn may_grant(&self, now: Instant, tables: &Tables) -> bool {
        self.is_active() && now < self.confirmed_until(tables)
    }

    /// Returns the time at which the last confirmation by a quorum expires.
    fn confirmed_until(&self, tables: &Tables) -> Instant {
        let window = tables.settings().election_timeout_max.min(self.own_timeout);
        self.quorum_sent.map_or(Instant::ZERO, |sent| sent + window)
    }

    /// A leader that is paused or has no quorum accepts no heartbeats, so that time does not count as the nodes' silence.
    /// Otherwise the leader would fail over every shard when it resumes. This can only delay a failover, and the waits for
    /// leases do not use the failure detector, so no invariant is affected.
    fn exclude_own_outage(&mut self, tables: &Tables, until: Instant, nodes: &mut Nodes) {
        let from = self.confirmed_until(tables).max(self.excluded_until);
        if from < until {
            nodes.on_leader_unavailable(from, until);
            self.excluded_until = until;
        }
    }

    /// Lowers the lease length that failovers wait for, but only after every longer lease has expired, including those
    /// of earlier leaders.
    pub(super) fn lower_lease(&mut self, step: &mut Step) {
        let s = step.tables.settings();
        if s.lease_longest == s.lease() {
            self.lease_wait = None;
            return;
        }
        let wait_start = match self.lease_wait {
            Some((revision, at)) if revision == s.revision => at,
            _ => step.now,
        };
        let last_grant = wait_start.max(self.earlier_grants_end(step.tables));
        if step.now < last_grant + s.lease_longest {
            self.lease_wait = Some((s.revision, wait_start));
            return;
        }
        // The proposal is repeated only after another full wait. This is rare enough to need no further bookkeeping.
        self.lease_wait = Some((s.revision, step.now));
        step.out.propose(Command::LowerLeaseLongest {
            revision: s.revision,
            to: s.lease(),
        });
    }

    /// Lowers the timeout in the tables to this leader's own, so that the operator can shorten the lease again.
    ///
    /// A successor assumes that earlier leaders granted leases for at most that timeout after its election. This leader
    /// keeps to its own timeout (`may_grant`), and the leases of all leaders before it have ended by now. So the assumption holds.
    pub(super) fn lower_election_timeout(&mut self, step: &mut Step) {
        let (settings, own) = (step.tables.settings(), self.own_timeout);
        let since = self.lowered_timeout_at.max(self.elected_at);
        if own < settings.election_timeout_max
            && step.tables.may_use(Feature::LowerElectionTimeout)
            && step.now.since(since)
                >= (settings.election_timeout_max + settings.lease_longest).scale(2, 1)
        {
            self.lowered_timeout_at = step.now;
            step.out.propose(Command::SetSettings(SettingsChange {
                election_timeout_max: Some(own),
                ..SettingsChange::default()
            }));
        }
    }
}
