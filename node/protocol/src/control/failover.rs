//! The state of one shard's failover: the seal requests that were sent to each replica, and their results.
//!
//! A replica that is sealed for an epoch *promises* to accept no records from earlier epochs, like a Raft vote.
//! Responses take effect only through [`Failover::on_response`]. This file knows nothing about tables or nodes:
//! `latch.rs` starts and ends a failover, and `promotion.rs` acts on its state.

use crate::time::{Duration, Instant};
use std::collections::BTreeMap;
use understudy_proto::ids::{Epoch, LogPosition, ProcessId, ReplicaId};

/// One shard's failover, as run by this leader.
#[derive(Debug)]
pub(super) struct Failover {
    old_epoch: Epoch,
    epoch: Epoch,
    preferred: Option<ReplicaId>,
    primary: ProcessId,
    /// The time of this leader's last heartbeat response to the old primary, from which its lease is counted.
    last_grant_at: Option<Instant>,
    /// A replica that is excluded from promotion, and the end of the exclusion.
    excluded: Option<(ReplicaId, Instant)>,
    /// The candidates, witnesses and old primary that were sent a seal request or have responded.
    copies: BTreeMap<ReplicaId, PromiseRequest>,
}

/// The state of the seal request to one replica.
#[derive(Debug, Default)]
struct PromiseRequest {
    sent_at: Option<Instant>,
    /// Whether the last request said that the old primary's leases had ended.
    leases_ended: bool,
    promise: Promise,
    /// True if the replica reported that it is missing or incomplete. The leader keeps retrying, but does not wait for
    /// it.
    unfit: bool,
}

/// The progress of a replica's promise. It is reset only when the failover's epoch is raised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Promise {
    #[default]
    Awaited,
    /// The replica no longer acts as primary, and as a witness it no longer responds to lease requests (beacons).
    Given,
    /// In addition, the replica's log is frozen at `last`, so it may be promoted.
    Sealed { last: LogPosition, since: Instant },
}

/// The response that the failover needs from a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Needs {
    Promise,
    /// The replica is a candidate, so the end of its log is needed too.
    Seal,
}

/// A replica's response to a seal request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PromiseResponse {
    /// The process has no replica, and promised nothing.
    NoCopy,
    /// The replica promised, but is not complete.
    Incomplete,
    /// The replica promised. It is not a candidate, so its log end is irrelevant.
    Promised,
    /// The replica promised, and may be promoted with its log ending at `last`.
    Sealed { last: LogPosition },
}

impl Failover {
    /// Starts a failover from `primary` in `old_epoch` to `epoch`. `last_grant_at` is the time of this leader's last
    /// heartbeat response to the primary. Later responses grant no lease for the shard.
    pub(super) fn new(
        old_epoch: Epoch,
        epoch: Epoch,
        primary: ProcessId,
        last_grant_at: Option<Instant>,
        preferred: Option<ReplicaId>,
    ) -> Failover {
        assert!(epoch > old_epoch, "a failover from {old_epoch} to {epoch}");
        Failover {
            old_epoch,
            epoch,
            preferred,
            primary,
            last_grant_at,
            excluded: None,
            copies: BTreeMap::new(),
        }
    }

    /// Returns the epoch that this failover ends.
    pub(super) fn old_epoch(&self) -> Epoch {
        self.old_epoch
    }

    /// Returns the epoch for which replicas are sealed.
    pub(super) fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the primary of the old epoch.
    pub(super) fn primary(&self) -> ProcessId {
        self.primary
    }

    pub(super) fn last_grant_at(&self) -> Option<Instant> {
        self.last_grant_at
    }

    pub(super) fn preferred(&self) -> Option<ReplicaId> {
        self.preferred
    }

    /// Whether the old primary is its own preferred successor.
    pub(super) fn keeps_primary(&self) -> bool {
        self.preferred == Some(self.primary.copy())
    }

    /// Excludes `replica` from promotion until `until`, so that another replica that promises by then is promoted instead.
    pub(super) fn exclude(&mut self, replica: ReplicaId, until: Instant) {
        self.excluded = Some((replica, until));
    }

    pub(super) fn is_excluded(&self, replica: ReplicaId, now: Instant) -> bool {
        self.excluded
            .is_some_and(|(excluded, until)| excluded == replica && now < until)
    }

    /// Raises the epoch after a higher promise was found, and discards all responses for the lower epoch. Returns false
    /// if `epoch` is not higher.
    pub(super) fn raise(&mut self, epoch: Epoch) -> bool {
        let higher = epoch > self.epoch;
        if higher {
            self.epoch = epoch;
            self.copies.clear();
        }
        higher
    }

    /// Returns true and records the request if a seal request to `replica` is due. Requests repeat every `retry`.
    /// `leases_ended` means that the request says that the old primary's leases have ended.
    pub(super) fn try_request(
        &mut self,
        replica: ReplicaId,
        needs: Needs,
        leases_ended: bool,
        now: Instant,
        retry: Duration,
    ) -> bool {
        let request = self.copies.entry(replica).or_default();
        let done = match request.promise {
            Promise::Awaited => false,
            Promise::Given => needs == Needs::Promise,
            Promise::Sealed { .. } => true,
        };
        // Resend at once when the leases are known to have ended, so that a witness can stop waiting out its grace
        // period.
        let due = |at| now.since(at) >= retry || (leases_ended && !request.leases_ended);
        let send = !done && request.sent_at.is_none_or(due);
        if send {
            (request.sent_at, request.leases_ended) = (Some(now), leases_ended);
        }
        send
    }

    /// Records a process's response for `epoch`. Responses may be late, duplicated and reordered.
    pub(super) fn on_response(
        &mut self,
        epoch: Epoch,
        from: ProcessId,
        response: PromiseResponse,
        now: Instant,
    ) {
        if epoch != self.epoch {
            return;
        }
        // A promise from an earlier incarnation does not bind the old primary.
        let binds = !self.is_earlier(from);
        let request = self.copies.entry(from.copy()).or_default();
        match response {
            PromiseResponse::NoCopy => request.unfit = true,
            PromiseResponse::Incomplete => {
                request.unfit = true;
                request.on_promised(binds);
            }
            PromiseResponse::Promised => request.on_promised(binds),
            // Accept a last record from any epoch below the failover's, even one above the row's. Recovered tables may
            // be older than a replica whose inventory was not collected, and otherwise no replica might ever be
            // promoted.
            PromiseResponse::Sealed { last } if binds && last.epoch < epoch => {
                request.on_sealed(last, now)
            }
            PromiseResponse::Sealed { .. } => {}
        }
    }

    /// Returns whether `from` is an earlier incarnation of the old primary.
    fn is_earlier(&self, from: ProcessId) -> bool {
        from.copy() == self.primary.copy() && from.incarnation < self.primary.incarnation
    }

    /// Returns the replica's last log position if it is sealed and may be promoted.
    pub(super) fn sealed(&self, replica: ReplicaId) -> Option<LogPosition> {
        match self.copies.get(&replica)?.promise {
            Promise::Sealed { last, .. } => Some(last),
            Promise::Awaited | Promise::Given => None,
        }
    }

    /// Returns the time at which the first replica was sealed.
    pub(super) fn first_sealed(&self) -> Option<Instant> {
        let since = |request: &PromiseRequest| match request.promise {
            Promise::Sealed { since, .. } => Some(since),
            Promise::Awaited | Promise::Given => None,
        };
        self.copies.values().filter_map(since).min()
    }

    /// Returns whether the replica has promised, complete or not.
    pub(super) fn promised(&self, replica: ReplicaId) -> bool {
        let request = self.copies.get(&replica);
        request.is_some_and(|request| request.promise != Promise::Awaited)
    }

    /// Returns whether the replica has promised and is complete.
    pub(super) fn promised_complete(&self, replica: ReplicaId) -> bool {
        self.promised(replica) && !self.is_unfit(replica)
    }

    /// Returns whether the candidate is not sealed yet, but could be if it is reachable.
    pub(super) fn is_sealable(&self, candidate: ReplicaId) -> bool {
        self.sealed(candidate).is_none() && !self.is_unfit(candidate)
    }

    fn is_unfit(&self, replica: ReplicaId) -> bool {
        self.copies
            .get(&replica)
            .is_some_and(|request| request.unfit)
    }
}

impl PromiseRequest {
    fn on_promised(&mut self, binds: bool) {
        if binds && self.promise == Promise::Awaited {
            self.promise = Promise::Given;
        }
    }

    fn on_sealed(&mut self, last: LogPosition, now: Instant) {
        let since = match self.promise {
            Promise::Sealed { since, .. } => since,
            Promise::Awaited | Promise::Given => now,
        };
        self.promise = Promise::Sealed { last, since };
        self.unfit = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::ids::{Incarnation, NodeId, StoreId};

    const RETRY: Duration = Duration::from_millis(200);

    fn process(n: u64, incarnation: u64) -> ProcessId {
        ProcessId {
            node: NodeId(n),
            store: StoreId(n.into()),
            incarnation: Incarnation(incarnation),
        }
    }

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    /// Returns a failover from epoch 1, whose primary was node 1's second incarnation, to epoch 2.
    fn failover() -> Failover {
        Failover::new(Epoch(1), Epoch(2), process(1, 2), None, None)
    }

    fn sealed(version: u64) -> PromiseResponse {
        let last = LogPosition::new(1, version);
        PromiseResponse::Sealed { last }
    }

    #[test]
    fn seal_is_retried_after_the_interval_or_when_the_old_leases_end() {
        let mut failover = failover();
        let replica = process(2, 1).copy();
        let mut request =
            |ms, over| failover.try_request(replica, Needs::Seal, over, at(ms), RETRY);
        let sent = [
            (0, false),
            (199, false),
            (200, false),
            (201, true),
            (202, true),
        ];
        let sent = sent.map(|(ms, over)| request(ms, over));
        assert_eq!(sent, [true, false, true, true, false]);
    }

    #[test]
    fn witness_needs_only_a_promise_but_candidate_must_report_its_log_end() {
        let mut failover = failover();
        let witness = process(2, 1);
        failover.on_response(Epoch(2), witness, PromiseResponse::Promised, at(0));
        assert!(failover.promised(witness.copy()));
        assert!(!failover.try_request(witness.copy(), Needs::Promise, false, at(1), RETRY));
        assert!(failover.try_request(witness.copy(), Needs::Seal, false, at(1), RETRY));
    }

    #[test]
    fn reordered_responses_keep_the_first_seal_time() {
        let mut failover = failover();
        let from = process(2, 1);
        for (response, ms) in [
            (PromiseResponse::Incomplete, 1),
            (sealed(5), 2),
            (PromiseResponse::Promised, 3),
            (sealed(5), 4),
        ] {
            failover.on_response(Epoch(2), from, response, at(ms));
        }
        let replica = from.copy();
        assert_eq!(failover.sealed(replica), Some(LogPosition::new(1, 5)));
        assert_eq!(failover.first_sealed(), Some(at(2)));
        assert!(failover.promised_complete(replica) && !failover.is_sealable(replica));
    }

    #[test]
    fn raising_the_epoch_discards_earlier_responses() {
        let mut failover = failover();
        let from = process(2, 1);
        failover.on_response(Epoch(2), from, sealed(5), at(1));
        assert!(!failover.raise(Epoch(2)));
        assert!(failover.raise(Epoch(4)));
        failover.on_response(Epoch(2), from, sealed(5), at(2));
        assert!(!failover.promised(from.copy()) && failover.is_sealable(from.copy()));
    }

    #[test]
    fn promise_of_an_earlier_incarnation_does_not_bind_the_old_primary() {
        let mut failover = failover();
        failover.on_response(Epoch(2), process(1, 1), sealed(5), at(1));
        assert!(!failover.promised(process(1, 2).copy()));
        failover.on_response(Epoch(2), process(1, 2), sealed(5), at(1));
        assert!(failover.promised(process(1, 2).copy()));
    }
}
