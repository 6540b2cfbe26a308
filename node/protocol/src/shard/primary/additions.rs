//! Tracks the replicas that the primary wants the managers to add to the in-sync set or the witness set. The primary
//! treats such a replica as a member (*requires* it) even before it sends the request, so it does not matter when the
//! managers apply the request.
//!
//! Each request is a compare-and-set on the assignment's revision, so a newer assignment settles all requests based on
//! an older one. Until then the primary cannot know whether the managers applied a request, and keeps requiring the
//! replica even if it fails. That is why no request starts while the managers are unreachable.

use crate::shard::step::Step;
use crate::time::Instant;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{Epoch, ReplicaId, Revision};

/// A request that is still pending after this many heartbeat intervals no longer blocks others. The managers may be
/// rejecting that replica.
const TIMEOUT_INTERVALS: u64 = 10;

#[derive(Debug, Default)]
pub struct PendingAdditions {
    pending: BTreeMap<ReplicaId, Asked>,
}

/// One pending addition.
#[derive(Debug)]
struct Asked {
    /// The revision of the assignment on which the request is based.
    revision: Revision,
    at: Instant,
    /// Whether the request has been sent, so that the managers may have applied it.
    told: bool,
}

impl PendingAdditions {
    pub fn copies(&self) -> impl Iterator<Item = &ReplicaId> {
        self.pending.keys()
    }

    /// Drops the additions that a newer assignment settles. `set` is the set in that assignment.
    pub fn on_assignment(&mut self, set: &BTreeSet<ReplicaId>, revision: Revision) {
        self.pending
            .retain(|replica, addition| addition.revision >= revision && !set.contains(replica));
    }

    /// Returns the replicas to request from the managers: those that have caught up at any time since they became
    /// required. A replica that stops progressing before its request was sent is no longer required.
    pub fn poll_requests(
        &mut self,
        caught_up: impl Fn(ReplicaId) -> bool,
        progresses: impl Fn(ReplicaId) -> bool,
    ) -> Vec<ReplicaId> {
        self.pending.retain(|replica, addition| {
            addition.told |= caught_up(*replica);
            addition.told || progresses(*replica)
        });
        let sent = self.pending.iter().filter(|(_, addition)| addition.told);
        sent.map(|(replica, _)| *replica).collect()
    }

    /// Starts requiring one more secondary, if one is ready, the managers are reachable, and no recent addition is
    /// pending.
    pub fn begin(&mut self, step: &Step<'_>, epoch: Epoch, ready: impl Fn(&ReplicaId) -> bool) {
        let (now, assignment) = (step.now, step.local.assignment());
        let timeout = step.interval().scale(TIMEOUT_INTERVALS, 1);
        let is_recent = |addition: &Asked| now.since(addition.at) < timeout;
        let has_managers = step.lease.holds(step.shard(), epoch, now);
        if !has_managers || self.pending.values().any(is_recent) {
            return;
        }
        let mut secondaries = assignment.secondaries.iter().copied();
        let next =
            secondaries.find(|replica| !self.pending.contains_key(replica) && ready(replica));
        if let Some(replica) = next {
            let revision = assignment.revision;
            let addition = Asked {
                revision,
                at: now,
                told: false,
            };
            self.pending.insert(replica, addition);
        }
    }
}
