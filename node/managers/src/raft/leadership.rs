//! This manager's role as leader: proposing, deciding whether it may grant leases, and transferring leadership.
//!
//! A leader may grant leases to nodes only while [`Leadership::acknowledged`] returns a term. That requires that a quorum acknowledged an
//! append sent within the election timeout, that the first entry of this term is applied, that no leadership transfer has begun, and that
//! the machine was not suspended unnoticed by openraft's clock.

use super::member::{Member, by_quorum_round, not_leader, stopped};
use super::outdated::OutdatedCheck;
use super::types::{LogId, Proposal};
use openraft::LinearizerOption;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::tables::{CommandResponse, Envelope, Refusal};

/// `CLOCK_BOOTTIME` and `CLOCK_MONOTONIC` are read one after the other, so their difference jitters. A shorter suspend goes unnoticed, and
/// is far below the allowance for clock drift.
const SUSPEND_SLACK_US: u64 = 1_000;

/// The time that a leader waits for a quorum to confirm it. Many round trips fit into it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of this manager's own leadership, as the control task needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaderStatus {
    pub(super) term: u64,
    /// The first entry of the term is applied to this manager's tables.
    pub(super) own_term_applied: bool,
    /// A leadership transfer has begun.
    pub(super) closing: bool,
}

/// The result of a command that was applied to the tables.
pub type CommandResult = Result<CommandResponse, Refusal>;

/// The operations that only a leader performs: proposing, confirming its lease, and transferring leadership.
pub(super) struct Leadership {
    member: Arc<Member>,
    outdated: Arc<OutdatedCheck>,
    /// The last term in which a leadership transfer began. No lease is granted in this term or an earlier one.
    closed_term: AtomicU64,
    /// The machine's total suspend time, in microseconds, when a quorum last confirmed this leader after a suspend.
    suspended_seen: AtomicU64,
}

impl Leadership {
    pub(super) fn new(member: Arc<Member>, outdated: Arc<OutdatedCheck>) -> Leadership {
        Leadership {
            member,
            outdated,
            closed_term: AtomicU64::new(0),
            suspended_seen: AtomicU64::new(understudy_runtime::clock::suspended().0),
        }
    }

    /// Returns `None` unless this manager leads.
    pub(super) fn status(&self) -> Option<LeaderStatus> {
        let metrics = self.member.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state.is_leader() && metrics.running_state.is_ok();
        leads.then(|| LeaderStatus {
            term: metrics.current_term,
            own_term_applied: metrics
                .last_applied
                .is_some_and(|id| *metrics.vote.leader_id() == id.leader_id),
            closing: metrics.current_term <= self.closed_term.load(Ordering::SeqCst),
        })
    }

    /// Proposes the command at this manager. Fails unless this manager leads.
    pub(super) async fn propose(
        &self,
        envelope: Envelope,
        timeout: Duration,
    ) -> Result<CommandResult, Failure> {
        self.outdated.ensure_current().await?;
        let writing = self.member.raft.client_write(Proposal::new(envelope)?);
        let written = match tokio::time::timeout(timeout, writing).await {
            Ok(written) => written,
            Err(_) => {
                let why = "the managers did not commit the command in time";
                return Err(Failure::unknown(Reason::DeadlinePassed, why));
            }
        };
        match written {
            Ok(response) => response.data.0.ok_or_else(|| {
                Failure::unknown(
                    Reason::Internal,
                    "the state machine returned no result for a command",
                )
            }),
            Err(RaftError::Fatal(error)) => Err(stopped(&error)),
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
                Err(Failure::unknown(
                    Reason::NotLeader,
                    "leadership changed before the command was committed",
                ))
            }
            Err(RaftError::APIError(error)) => Err(not_leader(&error)),
        }
    }

    /// Returns the term in which this manager leads and may grant leases at this moment. Call it for every request, after the request has
    /// arrived.
    pub(super) async fn acknowledged(&self) -> Option<u64> {
        self.outdated.ensure_current().await.ok()?;
        let term = self.confirm(self.by_leader_lease()).await?;
        let suspended = understudy_runtime::clock::suspended().0;
        let seen = self.suspended_seen.load(Ordering::SeqCst);
        if suspended <= seen + SUSPEND_SLACK_US {
            return Some(term);
        }
        // openraft's clock stopped during the suspend, so only a new round with a quorum can confirm the leader.
        let confirmed = self.confirm(by_quorum_round(CONFIRM_TIMEOUT)).await?;
        self.suspended_seen.fetch_max(suspended, Ordering::SeqCst);
        Some(confirmed)
    }

    /// Requires that a quorum acknowledged an append sent within the election timeout. The shorter of this manager's timeout and the one in
    /// the tables applies: during a rolling restart with a longer timeout, a successor may still use the shorter one.
    fn by_leader_lease(&self) -> LinearizerOption {
        let own = &self.member.config.raft;
        let tables = self
            .member
            .view
            .with(|tables| tables.settings().election_timeout_max);
        let window = own
            .election_timeout_max
            .min(Duration::from_micros(tables.0));
        let is_far = |length: &Duration| own.min_timeout(*length) > window;
        // If managers are too far apart for the settings, the next acknowledgement is in flight and arrives within the window.
        let wait = match self
            .member
            .links
            .round_trips()
            .recent()
            .values()
            .any(is_far)
        {
            true => window.mul_f32(0.9),
            false => Duration::ZERO,
        };
        LinearizerOption::new(Some(window), false).with_wait_timeout(wait)
    }

    /// Returns the term if openraft confirms this leader, the term's first entry is applied, and no transfer has begun
    /// in it.
    async fn confirm(&self, option: LinearizerOption) -> Option<u64> {
        let linearizer = self.member.raft.get_read_linearizer(option).await.ok()?;
        let leader = *linearizer.read_log_id().committed_leader_id();
        let own_entry_applied = linearizer
            .applied()
            .is_some_and(|id: &LogId| id.leader_id == leader);
        let is_open = leader.term > self.closed_term.load(Ordering::SeqCst);
        (own_entry_applied && is_open).then_some(leader.term)
    }

    /// Transfers leadership to the [successor](Self::successor), and returns when another manager leads. Once the transfer has begun, this
    /// manager responds to no node heartbeats until it is elected again.
    ///
    /// A leader that transfers stops its Raft heartbeats, so an election follows if the target does not take over. If this manager
    /// wins that election, the transfer is repeated with a voter that has responded in the new term.
    pub(super) async fn transfer(&self, timeout: Duration) -> Result<(), Failure> {
        let end = Instant::now() + timeout;
        let mut requested = None;
        loop {
            let now = self.member.leader();
            if now.here && requested != Some(now.term) {
                if self.member.membership().voter_ids().eq([self.member.id()]) {
                    let why = "there is no other manager to lead";
                    return Err(Failure::no(Reason::NotAllowed, why));
                }
                if let Some(target) = self.successor() {
                    self.begin_transfer(now.term, target).await?;
                    requested = Some(now.term);
                }
            } else if !now.here && now.leader.is_some_and(|leader| leader != self.member.id()) {
                return Ok(());
            }
            if Instant::now() >= end {
                let why = "no other manager took over leadership in time";
                return Err(Failure::no(Reason::DeadlinePassed, why));
            }
            self.member.wait_for_change(end - Instant::now()).await;
        }
    }

    async fn begin_transfer(&self, term: u64, target: u64) -> Result<(), Failure> {
        self.closed_term.fetch_max(term, Ordering::SeqCst);
        let requested = self.member.raft.trigger().transfer_leader(target).await;
        requested.map_err(|error| stopped(&error))
    }

    /// Returns the most advanced of the other voters that respond in this term. Among equals, the last response decides.
    pub(super) fn successor(&self) -> Option<u64> {
        let silent = self.member.silent_managers();
        let metrics = self.member.raft.metrics();
        let metrics = metrics.borrow_watched();
        let (matched, responded) = (metrics.replication.as_ref()?, metrics.heartbeat.as_ref()?);
        let voters = metrics.membership_config.voter_ids();
        voters
            .filter(|id| *id != self.member.id() && !silent.contains(id))
            .max_by_key(|id| (matched.get(id), responded.get(id)))
    }
}
