//! Decides when a *joining* replica has caught up, so that the managers can make it a secondary. Also requests the
//! demotion of secondaries that must rejoin.
//!
//! The primary treats the replica as a secondary even before it sends the request ([`Tracker::start_completing`]): it
//! retains the log for the replica, and never reports a record as being on all failover candidates while this replica
//! lacks it. So it does not matter when the managers apply the request, or whether the resulting assignment ever
//! arrives here.
//!
//! A replica has caught up when it has everything that was durable on the primary three heartbeats (pulses) ago. Its
//! log must also reach back to the end of every other secondary's log, because a failover could make it undo records
//! from there on. If another secondary is further behind and makes no progress, that secondary is demoted to joining.
//!
//! The replica must have acknowledged under the current assignment or a newer one. An earlier assignment, which neither
//! the replica nor the primary need have seen, may have omitted it. The managers may then have allowed its deletion,
//! and that permission, or an older acknowledgement, may still be in flight. A replica that knows the current
//! assignment ignores older permissions. A newer permission implies a newer assignment, under which the managers reject
//! the request.

use super::tracker::{RECENT_INTERVALS, Tracker};
use crate::shard::effect::{AssignmentRequest, Effect};
use crate::shard::local::LocalReplica;
use crate::shard::step::Step;
use crate::time::Instant;
use std::collections::{BTreeSet, VecDeque};
use understudy_proto::{LogPosition, ReplicaId};

#[derive(Debug, Default)]
pub struct Joining {
    /// The durable end of the log at each of the last pulses, oldest first.
    pulse_ends: VecDeque<LogPosition>,
    /// The secondaries that were left behind, or are receiving a snapshot.
    demotions: Demotions,
}

/// The secondaries whose demotion to joining was requested for one reason, under the current assignment.
#[derive(Debug, Default)]
pub struct Demotions(BTreeSet<ReplicaId>);

impl Joining {
    /// Handles a newer assignment, which settles all earlier requests.
    pub fn on_assignment(&mut self) {
        self.demotions.on_assignment();
    }

    /// Requests the demotion of a secondary that needs a snapshot. It cannot be a secondary during the transfer.
    pub fn on_rebuild(&mut self, step: &mut Step<'_>, replica: ReplicaId) {
        if step.local.assignment().secondaries.contains(&replica) {
            self.demotions.0.insert(replica);
            step.out
                .push(Effect::Request(too_far_behind(step.local, replica)));
        }
    }

    /// Records the durable end of the log when a pulse is sent.
    pub fn on_pulse(&mut self, position: LogPosition) {
        self.pulse_ends.push_back(position);
        if self.pulse_ends.len() as u64 > RECENT_INTERVALS {
            self.pulse_ends.pop_front();
        }
    }

    /// Requests that joining replicas that have caught up become secondaries, and that secondaries that must rejoin are
    /// demoted.
    pub fn maintain(&mut self, step: &mut Step<'_>, tracker: &mut Tracker) {
        let assignment = step.local.assignment();
        let (epoch, revision) = (assignment.epoch, assignment.revision);
        let has_managers = step.lease.holds(step.shard(), epoch, step.now);
        let now = step.now;
        for replica in assignment.joining.iter().copied() {
            if has_managers
                && !assignment.leaving.contains(&replica)
                && !tracker.has_older_assignment(step.local, replica)
                && self.is_near(step.local, tracker, replica)
                && all_can_undo(step.local, now, replica, tracker)
            {
                tracker.start_completing(step.local, replica);
            } else {
                tracker.cancel_completing(replica);
            }
            if tracker.request_completion(replica) {
                step.out.push(Effect::Request(AssignmentRequest::Complete {
                    epoch,
                    revision,
                    copy: replica,
                }));
            }
        }
        let mut to_demote = stuck_secondaries(step.local, now, tracker);
        to_demote.extend(secondaries(step.local).filter(|replica| tracker.is_rebuilding(*replica)));
        self.demotions.update(step, to_demote);
    }

    /// Whether the replica has everything that was durable here a few pulses ago, and the log still has the rest. Under
    /// load, a replica would match the current end of the log only by luck.
    fn is_near(&self, local: &LocalReplica, tracker: &Tracker, replica: ReplicaId) -> bool {
        let recent_end = *self.pulse_ends.front().expect("a pulse has been sent");
        let durable = tracker.durable(replica);
        durable > LogPosition::ZERO && durable >= recent_end.max(local.base())
    }
}

impl Demotions {
    /// Handles a newer assignment, which settles all earlier requests.
    pub fn on_assignment(&mut self) {
        self.0.clear();
    }

    /// Requests the demotion of `copies`, and withdraws the requests for all others. A request may reach the managers
    /// late, when the replica has caught up and is the only failover candidate. If a withdrawn request still has
    /// another reason, it is soon sent again.
    pub fn update(&mut self, step: &mut Step<'_>, copies: BTreeSet<ReplicaId>) {
        let request = |copy: &ReplicaId| too_far_behind(step.local, *copy);
        let obsolete = self.0.difference(&copies).copied();
        step.out
            .extend(obsolete.map(|copy| Effect::Withdraw(request(&copy))));
        step.out
            .extend(copies.iter().map(request).map(Effect::Request));
        self.0 = copies;
    }
}

/// Builds the request to demote a secondary to joining, based on the current assignment.
pub fn too_far_behind(local: &LocalReplica, replica: ReplicaId) -> AssignmentRequest {
    let assignment = local.assignment();
    AssignmentRequest::TooFarBehind {
        epoch: assignment.epoch,
        revision: assignment.revision,
        copy: replica,
    }
}

/// Whether every secondary has the log up to where `replica`'s log begins, because `replica` cannot undo earlier records. A
/// secondary that lacks them is waited for, unless it is stuck. A stuck secondary is demoted only after `replica` has
/// become a secondary (`stuck_secondaries`), because otherwise the shard might have no secondary in between.
fn all_can_undo(local: &LocalReplica, now: Instant, replica: ReplicaId, tracker: &Tracker) -> bool {
    let base = tracker.base(replica);
    let has_base = |other| tracker.durable(other) >= base;
    secondaries(local).all(|other| has_base(other) || tracker.is_left_behind(local, other, now))
}

/// Returns the stuck secondaries that must be demoted, because they lack records that another, progressing secondary
/// could not undo. That other secondary received a snapshot, so its log begins later than the primary's.
fn stuck_secondaries(local: &LocalReplica, now: Instant, tracker: &Tracker) -> BTreeSet<ReplicaId> {
    let following = secondaries(local).filter(|replica| tracker.is_following(local, *replica, now));
    let base = following.map(|replica| tracker.base(replica)).max();
    let Some(base) = base.filter(|base| *base > local.base()) else {
        return BTreeSet::new();
    };
    // A secondary that has not acknowledged in this epoch is assumed to have the records of earlier epochs. A snapshot
    // begins at the slowest secondary's position, unless that secondary lags so far that its log is no longer retained
    // (`trim`).
    let lacks = |replica: &ReplicaId| match tracker.furthest(*replica) {
        Some(furthest) => furthest < base,
        None => base.epoch == local.assignment().epoch,
    };
    let lacks =
        |replica: &ReplicaId| lacks(replica) && tracker.is_left_behind(local, *replica, now);
    let demotable = secondaries(local).filter(|replica| local.may_demote(*replica));
    demotable.filter(lacks).collect()
}

/// Returns the secondaries other than this replica.
fn secondaries(local: &LocalReplica) -> impl Iterator<Item = ReplicaId> {
    let secondaries = local.assignment().secondaries.iter().copied();
    secondaries.filter(|replica| *replica != local.id())
}
