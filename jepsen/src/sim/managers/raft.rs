//! A model of the managers' Raft group: heartbeats, elections, commits and log application.
//!
//! The log is a single list of committed commands. Only Raft's observable behaviour is modelled: a command commits only
//! while its leader reaches a quorum, an old leader's proposals may or may not survive, an isolated leader believes
//! that it leads until it hears of a newer term, followers apply with a delay, and a command can be in the log twice.

use super::{Manager, Managers};
use crate::sim::env::Env;
use crate::sim::event::{Event, Packet};
use crate::sim::faults::Moment;
use crate::sim::network::Endpoint;
use crate::sim::releases::Releases;
use understudy_proto::{RequestId, Sequence};
use understudy_protocol::control::Input;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::invariants::{Checked, Violation};
use understudy_protocol::tables::{Command, Envelope};

const RAFT_STEP_US: u64 = 10_000;
const COMMIT_MIN_US: u64 = 1_000;
pub(super) const COMMIT_MAX_US: u64 = 15_000;

impl Managers {
    /// Runs one step of heartbeats, elections and log application, every few milliseconds.
    pub fn on_raft(&mut self, env: &mut Env) {
        // The stretching of ticks is capped, because a leader still has to hear from its quorum.
        env.after(RAFT_STEP_US * env.tick_factor.min(5), Event::Raft);
        self.depose_stale_leaders(env);
        match self.leader.filter(|leader| self.has_quorum(*leader, env)) {
            Some(leader) => self.heartbeat(leader, env),
            None => self.elect_if_due(env),
        }
        self.apply_everywhere(env);
    }

    fn are_connected(&self, one: usize, other: usize, env: &Env) -> bool {
        let (one, other) = (Endpoint::Manager(one), Endpoint::Manager(other));
        env.network.reaches(one, other) && env.network.reaches(other, one)
    }

    pub(super) fn has_quorum(&self, manager: usize, env: &Env) -> bool {
        let is_reached = |other: &&Manager| {
            other.number == manager
                || (other.is_running() && self.are_connected(manager, other.number, env))
        };
        let reached = self.members.iter().filter(is_reached).count();
        self.members[manager].is_running() && reached * 2 > self.members.len()
    }

    fn heartbeat(&mut self, leader: usize, env: &mut Env) {
        self.election_after_us = 0;
        self.last_quorum_us = env.now_us();
        if env.now_us() < self.next_acked_us {
            return;
        }
        self.next_acked_us = env.now_us() + 50_000;
        let round_trip = self.rng.between(500, 20_000);
        let clock = self.members[leader].clock;
        let sent = clock.read(env.now_us().saturating_sub(round_trip));
        self.step_controller(leader, Input::QuorumAcked { sent }, env);
        self.report_feature_levels(leader, env);
        self.notify_followers(leader, env);
    }

    fn report_feature_levels(&mut self, leader: usize, env: &mut Env) {
        let Some(releases) = env.releases else {
            return;
        };
        let members = self.members.iter();
        let levels = members.map(|member| {
            let number = member.number;
            let responses = number == leader || self.are_connected(leader, number, env);
            let level = releases.of_manager(number, member.run);
            let level = (responses && member.is_running()).then_some(level);
            (Env::manager_id(number), level)
        });
        let levels = levels.collect();
        self.step_controller(leader, Input::ManagerLevels(levels), env);
    }

    /// Announces the leader to the followers, each after a random delay.
    fn notify_followers(&mut self, leader: usize, env: &mut Env) {
        for number in (0..self.members.len()).filter(|number| *number != leader) {
            let member = &self.members[number];
            let is_unaware = member.known_leader != Some(leader) && member.leading.is_none();
            if is_unaware
                && member.is_running()
                && self.are_connected(leader, number, env)
                && self.rng.permille(300)
            {
                self.members[number].known_leader = Some(leader);
                let leader = Some(Env::manager_id(leader));
                self.step_controller(number, Input::SteppedDown { leader }, env);
            }
        }
    }

    /// Elects a new leader after a random delay, unless the old one regains its quorum first. The delay can be very
    /// short, as after a restart of the voters.
    fn elect_if_due(&mut self, env: &mut Env) {
        if self.election_after_us == 0 {
            self.election_after_us = env.now_us() + self.rng.between(1, 900_000);
        }
        if env.now_us() < self.election_after_us {
            return;
        }
        let candidates: Vec<usize> = (0..self.members.len())
            .filter(|m| self.has_quorum(*m, env))
            .collect();
        if candidates.is_empty() {
            return;
        }
        let winner = *self.rng.pick(&candidates);
        self.elect(winner, env);
    }

    pub(super) fn elect(&mut self, winner: usize, env: &mut Env) {
        let blank_us = self.rng.between(COMMIT_MIN_US, self.blank_max_us);
        self.elect_with(winner, blank_us, env);
    }

    /// Elects `winner`. The blank entry of its term commits after `blank_us`, and until then the winner applies
    /// nothing.
    pub(super) fn elect_with(&mut self, winner: usize, blank_us: u64, env: &mut Env) {
        self.election_after_us = 0;
        self.salvage_proposals(winner, env);
        self.term += 1;
        self.leader = Some(winner);
        self.next_acked_us = 0;
        let term = self.term;
        env.note(format_args!("m{} LEADS term {term}", winner + 1));
        env.trigger(Moment::Elected, None, None);
        let member = &mut self.members[winner];
        member.leading = Some(term);
        member.blank_applied = false;
        member.committing = true;
        self.step_controller(winner, Input::Elected { term }, env);
        env.after(
            blank_us,
            Event::Commit {
                manager: winner,
                term,
            },
        );
    }

    /// Commits a random prefix of the old leader's proposals, which the winner may have in its log.
    fn salvage_proposals(&mut self, winner: usize, env: &mut Env) {
        let Some(old) = self.leader.filter(|old| *old != winner) else {
            return;
        };
        let count = self.rng.index(self.members[old].proposals.len() + 1);
        let surviving: Vec<Envelope> = self.members[old]
            .proposals
            .iter()
            .take(count)
            .cloned()
            .collect();
        if !surviving.is_empty() {
            env.note(format_args!(
                "m{} keeps {count} proposals of m{}",
                winner + 1,
                old + 1
            ));
        }
        self.log.extend(surviving);
    }

    fn depose_stale_leaders(&mut self, env: &mut Env) {
        for number in 0..self.members.len() {
            let Some(own_term) = self.members[number].leading else {
                continue;
            };
            let hears = |other: &Manager| {
                other.number != number
                    && other.is_running()
                    && self.are_connected(number, other.number, env)
            };
            let is_stale = own_term < self.term && self.members[number].is_running();
            if is_stale && self.members.iter().any(hears) {
                self.step_down(number, env);
            }
        }
    }

    fn step_down(&mut self, number: usize, env: &mut Env) {
        let leader = self.leader.filter(|l| *l != number).map(Env::manager_id);
        env.note(format_args!("m{} steps down", number + 1));
        let member = &mut self.members[number];
        member.leading = None;
        member.known_leader = None;
        member.proposals.clear();
        for (endpoint, id) in std::mem::take(&mut member.callers).into_values() {
            env.send(
                Endpoint::Manager(number),
                endpoint,
                Packet::NotLeading { id },
            );
        }
        self.step_controller(number, Input::SteppedDown { leader }, env);
    }

    /// Commits the term's blank entry first, then one proposal per call.
    pub fn on_commit(&mut self, manager: usize, term: u64, env: &mut Env) {
        if self.members[manager].leading != Some(term) || !self.members[manager].up {
            return;
        }
        let true_leader = self.leader == Some(manager) && self.term == term;
        if !true_leader || !self.has_quorum(manager, env) {
            env.after(20_000, Event::Commit { manager, term });
            return;
        }
        if !self.members[manager].blank_applied {
            self.members[manager].blank_applied = true;
            self.apply(manager, usize::MAX, env);
            self.step_controller(manager, Input::OwnTermApplied { term }, env);
            self.propose_queued(manager, env);
        } else if let Some(envelope) = self.members[manager].proposals.pop_front() {
            self.log.push(envelope.clone());
            if self.rng.permille(30) {
                self.log.push(envelope);
            }
            self.apply(manager, usize::MAX, env);
        }
        let more = !self.members[manager].proposals.is_empty();
        self.members[manager].committing = more;
        if more {
            let delay = self.rng.between(COMMIT_MIN_US / 2, COMMIT_MAX_US / 4);
            env.after(delay, Event::Commit { manager, term });
        }
    }

    /// Proposes the commands that waited for a leader, such as the cluster's initial settings and namespaces.
    fn propose_queued(&mut self, leader: usize, env: &mut Env) {
        for command in std::mem::take(&mut self.queued) {
            self.propose(leader, None, command, env);
        }
    }

    pub(super) fn propose(
        &mut self,
        leader: usize,
        id: Option<RequestId>,
        command: Command,
        env: &mut Env,
    ) {
        self.sequence += 1;
        let own = RequestId {
            client: self.members[leader].tables.id_of_server(self.client),
            sequence: Sequence(self.sequence),
        };
        let id = id.unwrap_or(own);
        let member = &mut self.members[leader];
        let Some(term) = member.leading else { return };
        member.proposals.push_back(Envelope { id, command });
        if !member.committing {
            member.committing = true;
            let delay = self.rng.between(COMMIT_MIN_US, COMMIT_MAX_US);
            env.after(
                delay,
                Event::Commit {
                    manager: leader,
                    term,
                },
            );
        }
    }

    fn apply_everywhere(&mut self, env: &mut Env) {
        for number in 0..self.members.len() {
            let member = &self.members[number];
            let reached = self
                .leader
                .is_some_and(|l| l == number || self.are_connected(l, number, env));
            let awaits_blank = member.leading.is_some() && !member.blank_applied;
            let behind = (member.tables.applied() as usize) < self.log.len() && !awaits_blank;
            if member.is_running() && reached && behind && self.rng.permille(self.apply_permille) {
                let count = 1 + self.rng.index(8);
                self.apply(number, count, env);
            }
        }
    }

    pub(super) fn apply(&mut self, number: usize, count_max: usize, env: &mut Env) {
        let member = &mut self.members[number];
        let from = member.tables.applied() as usize;
        let mut changed = false;
        for at in from..self.log.len().min(from.saturating_add(count_max)) {
            let envelope = &self.log[at];
            env.check(check_known(
                number,
                member.run,
                &envelope.command,
                env.releases,
            ));
            let applied = self
                .tables_check
                .apply(&mut member.tables, at, envelope, env);
            changed |= !applied.changes.is_empty();
            if let Some((endpoint, id)) = member.callers.remove(&envelope.id) {
                let response = applied.response;
                env.send(
                    Endpoint::Manager(number),
                    endpoint,
                    Packet::ProposeResponse { id, response },
                );
            }
        }
        if changed {
            self.step_controller(number, Input::TablesChanged, env);
        }
    }
}

/// Checks that the manager's release knows the command. An older manager exits on an unknown command, and the group
/// loses it.
fn check_known(number: usize, run: u64, command: &Command, releases: Option<Releases>) -> Checked {
    let level = releases.map_or(FeatureLevel::KNOWN, |v| v.of_manager(number, run));
    match command.required_level() <= level {
        true => Ok(()),
        false => Err(Violation {
            invariant: "I11",
            what: format!("manager {} does not know {command:?}", number + 1),
        }),
    }
}
