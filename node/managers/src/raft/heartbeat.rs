//! Sends the leader's Raft heartbeats, and pauses openraft's timers while they are not needed.
//!
//! openraft checks its timers a hundred times a second, which is the largest cost of an idle manager. But a leader only has to send
//! heartbeats, and a follower that has just heard from its leader cannot start an election before the leader's lease ends. So the timers
//! are paused in both cases. They resume before an election can be due, and whenever no leader is known.

use super::member::Member;
use super::settings::RaftSettings;
use openraft::async_runtime::WatchReceiver;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// This manager's contact with the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LeaderContact {
    Here,
    /// Another manager leads, and its last call was this long ago.
    Silent(Duration),
    /// No leader is known, or the leader has not called since this process started. An election may be due at once.
    Unknown,
}

/// The action for one round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Plan {
    /// Whether openraft's timers run.
    ticks: bool,
    /// Whether a heartbeat is sent.
    beats: bool,
    /// The time until the next round, unless the leader changes earlier.
    pause: Duration,
}

impl Plan {
    fn new(leader: LeaderContact, raft: &RaftSettings) -> Plan {
        let shortest = raft.election_timeout_min;
        match leader {
            LeaderContact::Here => Plan {
                ticks: false,
                beats: true,
                pause: raft.heartbeat,
            },
            // An election is due only after the leader's lease, which is the longest timeout, and one more timeout.
            LeaderContact::Silent(since) if since < shortest => Plan {
                ticks: false,
                beats: false,
                pause: shortest - since,
            },
            LeaderContact::Silent(_) | LeaderContact::Unknown => Plan {
                ticks: true,
                beats: false,
                pause: shortest,
            },
        }
    }
}

/// A guard that resumes openraft's timers if the task ends while the group runs.
struct Timers<'a>(&'a Member);

impl Timers<'_> {
    fn set_enabled(&self, enabled: bool) {
        self.0.raft.runtime_config().tick(enabled);
    }
}

impl Drop for Timers<'_> {
    fn drop(&mut self) {
        self.set_enabled(true);
    }
}

/// Runs until the group stops.
pub(super) async fn send_heartbeats(member: Arc<Member>) {
    let timers = Timers(&member);
    let mut metrics = member.raft.server_metrics();
    loop {
        let leader = {
            let current = metrics.borrow_and_update();
            match current.current_leader {
                Some(_) if current.state.is_leader() => LeaderContact::Here,
                // The vote is this manager's own from before a restart, and it does not resume leading under that vote.
                Some(id) if id == member.id() => LeaderContact::Unknown,
                Some(_) => {
                    let silent_for = member.admission().leader_silent_for();
                    silent_for.map_or(LeaderContact::Unknown, LeaderContact::Silent)
                }
                None => LeaderContact::Unknown,
            }
        };
        let plan = Plan::new(leader, member.raft_settings());
        timers.set_enabled(plan.ticks);
        // The trigger fails only when the group has stopped.
        if plan.beats && member.raft.trigger().heartbeat().await.is_err() {
            return;
        }
        tokio::select! {
            () = sleep(plan.pause) => {}
            changed = metrics.changed() => if changed.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timers_pause_while_a_leader_is_heard_and_run_before_an_election_can_be_due() {
        let raft = RaftSettings::default();
        let plan = |leader| Plan::new(leader, &raft);
        let leads = plan(LeaderContact::Here);
        assert!(leads.beats && !leads.ticks);
        assert_eq!(leads.pause, raft.heartbeat);

        let heard = plan(LeaderContact::Silent(raft.heartbeat));
        assert!(!heard.beats && !heard.ticks);
        // No call arrives before the next round.
        let silent_for = raft.heartbeat + heard.pause;
        assert!(silent_for < raft.election_timeout_max);
        assert!(plan(LeaderContact::Silent(silent_for)).ticks);
        assert!(plan(LeaderContact::Unknown).ticks);
    }
}
