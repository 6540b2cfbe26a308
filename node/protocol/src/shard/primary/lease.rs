//! Maintains the primary's lease from its *witnesses*, and requests changes to the witness set.
//!
//! The primary sends a lease request (*beacon*) with each replication heartbeat, and followers respond in their
//! acknowledgements. The lease is valid while every *required* replica has responded: each witness in the newest
//! assignment, and each replica that the primary has requested to add. A response counts from the beacon's send time,
//! for the requested duration minus the allowance for clock drift.
//!
//! A silent witness is removed only while another witness is responding. It is not enough that the other one has been
//! silent for a shorter time. Both may have failed, and if the primary fails too, whichever returns first must be able
//! to confirm that the lease has ended.

use super::additions::PendingAdditions;
use super::tracker::Tracker;
use crate::assignment::Assignment;
use crate::shard::effect::{AssignmentRequest, Effect};
use crate::shard::message::BeaconResponse;
use crate::shard::step::Step;
use crate::tables::ClusterSettings;
use crate::time::{Duration, Instant};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{ReplicaId, Revision};

/// The primary requests the removal of a witness that misses more than this many beacons, counting one per heartbeat
/// interval.
const UNANSWERED_MAX: u32 = 10;
/// A witness that has missed at most this many beacons counts as responding.
const UNANSWERED_FEW: u32 = 3;

/// The primary's state for the witness lease.
#[derive(Debug)]
pub struct Witnesses {
    /// The expiry of the lease that each replica has granted.
    grants: BTreeMap<ReplicaId, Instant>,
    /// The number of beacons sent to each witness since its last response.
    unanswered: BTreeMap<ReplicaId, u32>,
    /// The earliest time at which another beacon is counted in `unanswered`.
    next_count: Instant,
    /// The replicas that are being added.
    adding: PendingAdditions,
    /// The witnesses whose removal was requested under the current assignment.
    dropping: BTreeSet<ReplicaId>,
    /// The revision at which the removal of the last witness was requested. There is no witness lease until a newer
    /// assignment arrives.
    relinquished: Option<Revision>,
}

impl Witnesses {
    pub fn new(now: Instant) -> Witnesses {
        Witnesses {
            grants: BTreeMap::new(),
            unanswered: BTreeMap::new(),
            next_count: now,
            adding: PendingAdditions::default(),
            dropping: BTreeSet::new(),
            relinquished: None,
        }
    }

    /// Whether the witness lease is valid.
    pub fn has_lease(&self, assignment: &Assignment, now: Instant) -> bool {
        if assignment.witnesses.is_empty() {
            return false;
        }
        let mut required = self.required(assignment).into_iter();
        !self.is_relinquished() && required.all(|replica| has_grant(&self.grants, replica, now))
    }

    /// Returns the replicas whose responses the lease requires: the current witnesses, and those being added.
    pub fn required(&self, assignment: &Assignment) -> BTreeSet<ReplicaId> {
        let mut required = assignment.witnesses.clone();
        required.extend(self.adding.copies());
        required
    }

    /// Whether the primary has requested the removal of its last witness, and waits for the resulting assignment.
    pub fn is_relinquished(&self) -> bool {
        self.relinquished.is_some()
    }

    pub fn on_response(&mut self, replica: ReplicaId, response: BeaconResponse) {
        let duration = response.lease;
        let until =
            response.sent + duration.saturating_sub(ClusterSettings::drift_allowance(duration));
        let expiry = self.grants.entry(replica).or_insert(until);
        *expiry = until.max(*expiry);
        self.unanswered.remove(&replica);
    }

    /// Handles a newer assignment, which settles the requests based on older revisions.
    ///
    /// If the only remaining witness is a joining replica, the lease is relinquished here, before this step sends any
    /// response. If the lease returned even briefly, a beacon would report it and make the witness keep waiting, and
    /// responses would be sent under it.
    pub fn on_assignment(&mut self, assignment: &Assignment) {
        let (set, revision) = (&assignment.witnesses, assignment.revision);
        self.adding.on_assignment(set, revision);
        self.dropping.clear();
        let only_joining = set.len() == 1
            && !set
                .iter()
                .any(|replica| assignment.secondaries.contains(replica));
        let pending = self.relinquished.filter(|pending| *pending >= revision);
        self.relinquished = pending.or(only_joining.then_some(revision));
    }

    /// Requests the removal of witnesses that are silent or no longer secondaries, and the addition of secondaries that
    /// respond. Called once per heartbeat interval. `sent_beacon` means that a beacon was just sent.
    pub fn maintain(&mut self, step: &mut Step<'_>, tracker: &Tracker, sent_beacon: bool) {
        let (now, interval) = (step.now, step.interval());
        let assignment = step.local.assignment();
        let (set, revision, epoch) = (&assignment.witnesses, assignment.revision, assignment.epoch);
        if sent_beacon {
            self.count_beacon(set, interval, now);
        }
        let any_responds = set
            .iter()
            .any(|replica| self.missed(*replica) <= UNANSWERED_FEW);
        for replica in set.iter().copied() {
            let is_last = set.len() == 1;
            let is_joining = !assignment.secondaries.contains(&replica);
            if is_last && is_joining {
                self.relinquished = Some(revision);
            }
            let silent = any_responds && self.missed(replica) > UNANSWERED_MAX;
            let request = AssignmentRequest::DropWitness {
                epoch,
                revision,
                copy: replica,
            };
            if is_joining || silent {
                self.dropping.insert(replica);
                step.out.push(Effect::Request(request));
            } else {
                step.out.extend(
                    self.dropping
                        .take(&replica)
                        .map(|_| Effect::Withdraw(request)),
                );
            }
        }
        let grants = &self.grants;
        let ready = |replica: &ReplicaId| {
            // Requiring a replica whose grant has expired would end the lease in the middle of a step.
            let granted = has_grant(grants, *replica, now)
                && tracker.is_responsive(step.local, *replica, now);
            !set.contains(replica) && granted
        };
        self.adding.begin(step, epoch, ready);
        for replica in self.adding.poll_requests(|_| true, |_| true) {
            step.out
                .push(Effect::Request(AssignmentRequest::AddWitness {
                    epoch,
                    revision,
                    copy: replica,
                }));
        }
    }

    /// Counts a beacon sent to each witness. Counting beacons, not time, keeps a pause of this process from looking
    /// like a witness's silence.
    fn count_beacon(&mut self, set: &BTreeSet<ReplicaId>, interval: Duration, now: Instant) {
        if now < self.next_count {
            return;
        }
        self.next_count = now.next_beat(interval);
        self.unanswered.retain(|replica, _| set.contains(replica));
        for replica in set {
            *self.unanswered.entry(*replica).or_default() += 1;
        }
    }

    /// Returns the number of beacons since the replica's last response. Elapsed time would mislead, because an idle
    /// shard sends few beacons.
    fn missed(&self, replica: ReplicaId) -> u32 {
        self.unanswered.get(&replica).copied().unwrap_or(0)
    }
}

/// Whether the replica's last grant is still valid.
fn has_grant(grants: &BTreeMap<ReplicaId, Instant>, replica: ReplicaId, now: Instant) -> bool {
    grants.get(&replica).is_some_and(|until| now < *until)
}
