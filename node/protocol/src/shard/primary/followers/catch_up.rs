//! Handles subscriptions: finds where a follower's log diverges from the primary's, and chooses how the follower
//! catches up.
//!
//! A follower subscribes with the end of its log, the checksum there, and the first position of each epoch. From these
//! the primary computes the divergence point (`branch.rs`).
//!
//! | situation | the follower |
//! |---|---|
//! | its log is a prefix of the primary's | receives the following records, or a delta (the latest state of the changed objects) |
//! | it has records after the divergence point | undoes them, newest first, keeps them as orphans, and resubscribes |
//! | the primary's log begins after the divergence point, or the checksums differ | undoes such records too, and then receives a snapshot |
//! | it cannot undo its records, because an object is damaged | still keeps them as orphans, and receives a snapshot |

use super::Followers;
use crate::shard::local::LocalReplica;
use crate::shard::message::{Branch, BranchMode, Message, Reject, Subscribe};
use crate::shard::primary::authority::Authority;
use crate::shard::primary::delta::Offer;
use crate::shard::primary::log::Log;
use crate::shard::primary::replication::Feed;
use crate::shard::primary::snapshot;
use crate::shard::step::Step;
use crate::store::{SnapshotProgress, StoreError};
use understudy_proto::{NodeId, ReplicaId};

/// The state of a follower's subscription after a step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CatchUp {
    /// The follower was sent the divergence point. The caller must send records, and handle the follower's progress.
    Branched,
    /// The follower receives chunks, or has to repeat its subscription.
    Pending,
}

impl Followers {
    pub fn on_subscribe(
        &mut self,
        step: &mut Step<'_>,
        log: &mut Log,
        authority: &Authority,
        from: NodeId,
        subscribe: Subscribe,
    ) -> Result<CatchUp, StoreError> {
        log.set_format(step.clients.replication_format(step.shard()));
        let (epoch, replica) = (log.epoch(), subscribe.copy);
        if subscribe.epoch < epoch {
            step.send(from, Message::Reject(Reject { epoch }));
            return Ok(CatchUp::Pending);
        }
        let is_ready = authority.is_serving() || step.local.is_in_sync();
        // A reordered, older subscription must not replace the one that the follower is listening to.
        let is_stale = self.streams.is_stale(replica, subscribe.stream);
        if subscribe.epoch > epoch
            || !step.local.assignment().has_follower(replica)
            || !is_ready
            || is_stale
        {
            return Ok(CatchUp::Pending);
        }
        let needs_chunks = |progress: &SnapshotProgress| {
            *progress != SnapshotProgress::Records && !is_replica_outdated(step.local, &subscribe)
        };
        let Some(progress) = subscribe.copying.clone().filter(needs_chunks) else {
            return self.respond_to_subscription(step, log, subscribe, authority.is_serving());
        };
        let since = subscribe.delta_since;
        self.scrubs.update_rebuild(replica, since.is_none());
        self.register(step.local, &subscribe, Feed::Chunks);
        let Some(since) = since else {
            self.joining.on_rebuild(step, replica);
            let sent = self.streams.sent_chunk(replica);
            let answered = self.tracker.answered_beacon(replica);
            if !sent.is_some_and(|it| it.is_in_flight(step, answered, &progress)) {
                self.streams.request_chunk(replica, progress);
            }
            return self.send_chunks(step, log).map(|()| CatchUp::Pending);
        };
        match self.deltas.resume(step, log, &subscribe, since)? {
            true => self.advance_delta(step, log, replica),
            false => Ok(CatchUp::Pending),
        }
    }

    fn register(&mut self, local: &LocalReplica, subscribe: &Subscribe, feed: Feed) {
        self.streams.register(local, subscribe, feed);
        self.tracker.on_subscribe(subscribe, feed);
    }

    /// Sends a follower the divergence point and the catch-up mode, or starts its delta. `allow_delta` permits a
    /// delta instead of records.
    fn respond_to_subscription(
        &mut self,
        step: &mut Step<'_>,
        log: &mut Log,
        subscribe: Subscribe,
        allow_delta: bool,
    ) -> Result<CatchUp, StoreError> {
        let replica = subscribe.copy;
        let (cut, mut mode) = log.compare_logs(step, &subscribe)?;
        // A follower that failed a scrub must be rebuilt: its objects are no base for records or a delta.
        let is_rebuilding = subscribe.copying.is_some() && subscribe.delta_since.is_none();
        // A member of the in-sync set keeps its contents until the managers can do without it.
        let may_rebuild =
            step.local.assignment().joining.contains(&replica) || step.local.may_demote(replica);
        let sends_records = mode == BranchMode::Records;
        if sends_records && self.scrubs.update_rebuild(replica, is_rebuilding) && may_rebuild {
            mode = BranchMode::Rebuild;
        }
        let tracker = &self.tracker;
        let held = self.trimming.held_for_transfer(step, log, tracker);
        let allow_delta = allow_delta && held.is_none();
        let offer = match allow_delta && mode == BranchMode::Records {
            true => self.deltas.offer(step, log, tracker, &subscribe)?,
            false => Offer::Records,
        };
        let feed = match offer {
            Offer::Delta | Offer::Later => {
                self.register(step.local, &subscribe, Feed::Chunks);
                return self.advance_delta(step, log, replica);
            }
            Offer::RecordsForNow => Feed::RecordsForNow,
            Offer::Records => Feed::Records,
        };
        self.deltas.forget(replica);
        if mode == BranchMode::Records {
            self.register(step.local, &subscribe, feed);
        }
        if mode == BranchMode::Rebuild {
            self.tracker.on_rebuild(replica);
            self.joining.on_rebuild(step, replica);
        }
        let branch = Branch {
            epoch: log.epoch(),
            stream: subscribe.stream,
            cut,
            mode,
        };
        step.send(replica.node, Message::Branch(branch));
        Ok(CatchUp::Branched)
    }

    // ---- followers that are far behind

    pub fn send_chunks(&mut self, step: &mut Step<'_>, log: &Log) -> Result<(), StoreError> {
        snapshot::send_chunks(step, log, &self.tracker, &self.trimming, &mut self.streams)
    }

    pub fn delta_scans(&self) -> usize {
        self.deltas.running()
    }

    pub fn set_other_delta_scans(&mut self, scans: usize) {
        self.deltas.set_other_scans(scans);
    }

    /// Returns the followers whose delta needs a call of `advance_delta`.
    pub fn awaiting_deltas(&self) -> Vec<ReplicaId> {
        self.deltas.copies()
    }

    pub fn withdraw_delta_demotions(&mut self, step: &mut Step<'_>) {
        self.deltas.withdraw_demotions(step);
    }

    /// Runs one step of a follower's delta.
    pub fn advance_delta(
        &mut self,
        step: &mut Step<'_>,
        log: &mut Log,
        replica: ReplicaId,
    ) -> Result<CatchUp, StoreError> {
        match self.deltas.advance(step, log, &self.tracker, replica)? {
            Some(subscribe) => self.respond_to_subscription(step, log, subscribe, false),
            None => Ok(CatchUp::Pending),
        }
    }
}

/// Whether the records that a snapshot needs after its chunks have already been trimmed. The follower would have to
/// restart after the last chunk, so it is restarted now. The first chunk determines where these records begin.
fn is_replica_outdated(local: &LocalReplica, subscribe: &Subscribe) -> bool {
    let has_begun = subscribe.copying != Some(SnapshotProgress::Objects { after: None });
    has_begun && subscribe.delta_since.is_none() && subscribe.position < local.base()
}
