//! Computes the commit point of an `in_sync` shard, and requests changes to its in-sync set.
//!
//! A record is committed when it is durable on every *required* replica: the members of the set in the newest
//! assignment, and each replica that this primary wants to add. Such a replica is required even before the primary
//! sends the request to add it. Only acknowledgements from this epoch count. Nothing commits while the set is below its
//! minimum size, and no record of an earlier epoch commits before this epoch's first record. The batch that advances
//! the commit point applies the records to the objects, in log order.

use super::additions::PendingAdditions;
use super::tracker::Tracker;
use crate::assignment::InSyncSet;
use crate::shard::effect::{AssignmentRequest, Effect};
use crate::shard::local::LocalReplica;
use crate::shard::step::Step;
use crate::time::Instant;
use std::collections::BTreeSet;
use understudy_proto::{LogPosition, ReplicaId, Revision};

/// The primary's pending changes to the in-sync set.
#[derive(Debug, Default)]
pub struct InSyncChanges {
    /// The replicas that are being added.
    adding: PendingAdditions,
    /// The members whose removal was requested under the current assignment.
    dropping: BTreeSet<ReplicaId>,
    /// The position that a new member had to reach at the last heartbeat (pulse).
    last_target: LogPosition,
}

impl InSyncChanges {
    /// Returns the position up to which the log can be committed now, or `None` if nothing can be. `start` is the
    /// epoch's first record.
    pub fn commit_target(
        &self,
        local: &LocalReplica,
        tracker: &Tracker,
        start: LogPosition,
    ) -> Option<LogPosition> {
        let set = local.in_sync_set()?;
        if !set.can_commit() {
            return None;
        }
        let acked = self
            .required(local, set)
            .map(|replica| tracker.durable(replica));
        let upto = acked.fold(local.durable(), LogPosition::min);
        (upto >= start).then_some(upto)
    }

    /// Returns the other replicas whose acknowledgements a commit requires.
    fn required<'a>(
        &'a self,
        local: &LocalReplica,
        set: &'a InSyncSet,
    ) -> impl Iterator<Item = ReplicaId> + use<'a> {
        let me = local.id();
        let all = set.members.iter().chain(self.adding.copies());
        all.copied().filter(move |replica| *replica != me)
    }

    /// Whether commits are blocked until the managers add or remove a member. If such a primary cannot reach the
    /// managers, it is useless, and its lease only prevents another replica from taking over.
    pub fn needs_managers(&self, local: &LocalReplica, tracker: &Tracker, now: Instant) -> bool {
        let Some(set) = local.in_sync_set() else {
            return false;
        };
        let mut required = self.required(local, set);
        !set.can_commit() || required.any(|replica| tracker.is_stuck(local, replica, now))
    }

    /// Settles the requests that were based on an older assignment. Each was either applied, or never will be.
    pub fn on_assignment(&mut self, set: &InSyncSet, revision: Revision) {
        self.adding.on_assignment(&set.members, revision);
        self.dropping.clear();
    }

    /// Requests the removal of stuck members, and the addition of replicas that have caught up. Called once per
    /// heartbeat interval. `start` is the epoch's first record.
    pub fn maintain(&mut self, step: &mut Step<'_>, start: LogPosition, tracker: &Tracker) {
        self.drop_stuck(step, start, tracker);
        let Some(set) = step.local.in_sync_set() else {
            return;
        };
        // An earlier primary may have committed more than this one knows, but nothing after the epoch start.
        let target = step.local.committed().map_or(start, |at| at.max(start));
        let previous = std::mem::replace(&mut self.last_target, target).max(start);
        let progresses = |copy| tracker.is_progressing(step.local, copy, step.now);
        // Under load, a slightly slower replica never catches up completely. So it becomes required when it is close,
        // and from then on no commit can pass it.
        let is_near = |copy: &ReplicaId| {
            !set.members.contains(copy) && progresses(*copy) && tracker.durable(*copy) >= previous
        };
        self.adding.begin(step, start.epoch, is_near);
        let (epoch, revision) = (start.epoch, step.local.assignment().revision);
        let caught_up = |copy| tracker.durable(copy) >= target;
        for copy in self.adding.poll_requests(caught_up, progresses) {
            step.out.push(Effect::Request(AssignmentRequest::AddInSync {
                epoch,
                revision,
                copy,
            }));
        }
    }

    fn drop_stuck(&mut self, step: &mut Step<'_>, start: LogPosition, tracker: &Tracker) {
        let members = step.local.in_sync_set().map(|set| &set.members);
        let (epoch, revision) = (start.epoch, step.local.assignment().revision);
        for copy in members.into_iter().flatten().copied() {
            let request = AssignmentRequest::DropInSync {
                epoch,
                revision,
                copy,
            };
            if copy != step.local.id() && tracker.is_stuck(step.local, copy, step.now) {
                self.dropping.insert(copy);
                step.out.push(Effect::Request(request));
            } else {
                step.out
                    .extend(self.dropping.take(&copy).map(|_| Effect::Withdraw(request)));
            }
        }
    }
}
