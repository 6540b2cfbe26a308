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

use super::delta::Offer;
use super::replication::Feed;
use super::{Primary, StepDown, snapshot};
use crate::shard::local::LocalReplica;
use crate::shard::message::{Branch, BranchMode, Message, Reject, Subscribe};
use crate::shard::step::Step;
use crate::store::{SnapshotProgress, StoreError};
use understudy_proto::{NodeId, ReplicaId};

impl Primary {
    pub(super) fn on_subscribe(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        subscribe: Subscribe,
    ) -> Result<(), StepDown> {
        self.log
            .set_format(step.clients.replication_format(step.shard()));
        let (epoch, replica) = (self.epoch(), subscribe.copy);
        if subscribe.epoch < epoch {
            step.send(from, Message::Reject(Reject { epoch }));
            return Ok(());
        }
        let is_ready = self.serving || step.local.is_in_sync();
        // A reordered, older subscription must not replace the one that the follower is listening to.
        let is_stale = self.streams.is_stale(replica, subscribe.stream);
        if subscribe.epoch > epoch
            || !step.local.assignment().has_follower(replica)
            || !is_ready
            || is_stale
        {
            return Ok(());
        }
        let progress = match &subscribe.copying {
            None | Some(SnapshotProgress::Records) => {
                return self.respond_to_subscription(step, subscribe, true);
            }
            Some(_) if is_replica_outdated(step.local, &subscribe) => {
                return self.respond_to_subscription(step, subscribe, true);
            }
            Some(progress) => progress.clone(),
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
            return Ok(self.send_chunks(step)?);
        };
        match self.deltas.resume(step, &self.log, &subscribe, since)? {
            true => self.advance_delta(step, replica),
            false => Ok(()),
        }
    }

    fn register(&mut self, local: &LocalReplica, subscribe: &Subscribe, feed: Feed) {
        self.streams.register(local, subscribe, feed);
        self.tracker.on_subscribe(subscribe, feed);
    }

    /// Sends a follower the divergence point and the catch-up mode, and starts sending data. `allow_delta` permits a
    /// delta instead of records.
    fn respond_to_subscription(
        &mut self,
        step: &mut Step<'_>,
        subscribe: Subscribe,
        allow_delta: bool,
    ) -> Result<(), StepDown> {
        let replica = subscribe.copy;
        let (cut, mut mode) = self.log.compare_logs(step, &subscribe)?;
        // A follower that failed a scrub must be rebuilt: its objects are no base for records or a delta.
        let is_rebuilding = subscribe.copying.is_some() && subscribe.delta_since.is_none();
        // A member of the in-sync set keeps its contents until the managers can do without it.
        let may_rebuild =
            step.local.assignment().joining.contains(&replica) || step.local.may_demote(replica);
        let sends_records = mode == BranchMode::Records;
        if sends_records && self.scrubs.update_rebuild(replica, is_rebuilding) && may_rebuild {
            mode = BranchMode::Rebuild;
        }
        let (log, tracker) = (&self.log, &self.tracker);
        let held = self.trimming.held_for_transfer(step, log, tracker);
        let allow_delta = allow_delta && self.serving && held.is_none();
        let offer = match allow_delta && mode == BranchMode::Records {
            true => self.deltas.offer(step, log, tracker, &subscribe)?,
            false => Offer::Records,
        };
        let feed = match offer {
            Offer::Delta | Offer::Later => {
                self.register(step.local, &subscribe, Feed::Chunks);
                return self.advance_delta(step, replica);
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
            epoch: self.epoch(),
            stream: subscribe.stream,
            cut,
            mode,
        };
        step.send(replica.node, Message::Branch(branch));
        self.replicate(step)?;
        self.on_follower_progress(step)
    }

    // ---- followers that are far behind

    pub(super) fn send_chunks(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        let (log, tracker, trimming) = (&self.log, &self.tracker, &self.trimming);
        let streams = &mut self.streams;
        snapshot::send_chunks(step, log, tracker, trimming, streams)
    }

    /// Runs one step of each delta in progress.
    pub(super) fn advance_deltas(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        for replica in self.deltas.copies() {
            self.advance_delta(step, replica)?;
        }
        self.deltas.withdraw_demotions(step);
        Ok(())
    }

    fn advance_delta(&mut self, step: &mut Step<'_>, replica: ReplicaId) -> Result<(), StepDown> {
        let (log, tracker) = (&self.log, &self.tracker);
        match self.deltas.advance(step, log, tracker, replica)? {
            Some(subscribe) => self.respond_to_subscription(step, subscribe, false),
            None => Ok(()),
        }
    }
}

/// Whether the records that a snapshot needs after its chunks have already been trimmed. The follower would have to
/// restart after the last chunk, so it is restarted now. The first chunk determines where these records begin.
fn is_replica_outdated(local: &LocalReplica, subscribe: &Subscribe) -> bool {
    let has_begun = subscribe.copying != Some(SnapshotProgress::Objects { after: None });
    has_begun && subscribe.delta_since.is_none() && subscribe.position < local.base()
}
