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
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalReplica;
use crate::shard::message::{Branch, BranchMode, Message, Reject, Subscribe};
use crate::store::{SnapshotProgress, StoreError};
use understudy_proto::{NodeId, ReplicaId};

impl Primary {
    pub(super) fn on_subscribe(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        from: NodeId,
        subscribe: Subscribe,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        self.log
            .set_format(context.clients.replication_format(local.shard()));
        let (epoch, replica) = (self.epoch(), subscribe.copy);
        if subscribe.epoch < epoch {
            out.push(Effect::Send {
                to: from,
                message: Message::Reject(Reject { epoch }),
            });
            return Ok(());
        }
        let is_ready = self.serving || local.is_in_sync();
        // A reordered, older subscription must not replace the one that the follower is listening to.
        let is_stale = self.streams.is_stale(replica, subscribe.stream);
        if subscribe.epoch > epoch
            || !local.assignment().has_follower(replica)
            || !is_ready
            || is_stale
        {
            return Ok(());
        }
        let progress = match &subscribe.copying {
            None | Some(SnapshotProgress::Records) => {
                return self.respond_to_subscription(local, context, subscribe, true, out);
            }
            Some(_) if is_replica_outdated(local, &subscribe) => {
                return self.respond_to_subscription(local, context, subscribe, true, out);
            }
            Some(progress) => progress.clone(),
        };
        let since = subscribe.delta_since;
        self.scrubs.update_rebuild(replica, since.is_none());
        self.register(local, &subscribe, Feed::Chunks);
        let Some(since) = since else {
            self.joining.on_rebuild(local, replica, out);
            let sent = self.streams.sent_chunk(replica);
            let answered = self.tracker.answered_beacon(replica);
            if !sent.is_some_and(|it| it.is_in_flight(local, context, answered, &progress)) {
                self.streams.request_chunk(replica, progress);
            }
            return Ok(self.send_chunks(local, context, out)?);
        };
        match self
            .deltas
            .resume(local, context, &self.log, &subscribe, since, out)?
        {
            true => self.advance_delta(local, context, replica, out),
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
        local: &mut LocalReplica,
        context: &Context<'_>,
        subscribe: Subscribe,
        allow_delta: bool,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        let replica = subscribe.copy;
        let (cut, mut mode) = self.log.compare_logs(local, context, &subscribe)?;
        // A follower that failed a scrub must be rebuilt: its objects are no base for records or a delta.
        let is_rebuilding = subscribe.copying.is_some() && subscribe.delta_since.is_none();
        // A member of the in-sync set keeps its contents until the managers can do without it.
        let may_rebuild =
            local.assignment().joining.contains(&replica) || local.may_demote(replica);
        let sends_records = mode == BranchMode::Records;
        if sends_records && self.scrubs.update_rebuild(replica, is_rebuilding) && may_rebuild {
            mode = BranchMode::Rebuild;
        }
        let (log, tracker) = (&self.log, &self.tracker);
        let held = self
            .trimming
            .held_for_transfer(local, context, log, tracker);
        let allow_delta = allow_delta && self.serving && held.is_none();
        let offer = match allow_delta && mode == BranchMode::Records {
            true => self
                .deltas
                .offer(local, context, log, tracker, &subscribe)?,
            false => Offer::Records,
        };
        let feed = match offer {
            Offer::Delta | Offer::Later => {
                self.register(local, &subscribe, Feed::Chunks);
                return self.advance_delta(local, context, replica, out);
            }
            Offer::RecordsForNow => Feed::RecordsForNow,
            Offer::Records => Feed::Records,
        };
        self.deltas.forget(replica);
        if mode == BranchMode::Records {
            self.register(local, &subscribe, feed);
        }
        if mode == BranchMode::Rebuild {
            self.tracker.on_rebuild(replica);
            self.joining.on_rebuild(local, replica, out);
        }
        let branch = Branch {
            epoch: self.epoch(),
            stream: subscribe.stream,
            cut,
            mode,
        };
        out.push(Effect::Send {
            to: replica.node,
            message: Message::Branch(branch),
        });
        self.replicate(local, context, out)?;
        self.on_follower_progress(local, context, out)
    }

    // ---- followers that are far behind

    pub(super) fn send_chunks(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let (log, tracker, trimming) = (&self.log, &self.tracker, &self.trimming);
        let streams = &mut self.streams;
        snapshot::send_chunks(local, context, log, tracker, trimming, streams, out)
    }

    /// Runs one step of each delta in progress.
    pub(super) fn advance_deltas(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        for replica in self.deltas.copies() {
            self.advance_delta(local, context, replica, out)?;
        }
        self.deltas.withdraw_demotions(local, out);
        Ok(())
    }

    fn advance_delta(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        replica: ReplicaId,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        let (log, tracker) = (&self.log, &self.tracker);
        match self
            .deltas
            .advance(local, context, log, tracker, replica, out)?
        {
            Some(subscribe) => self.respond_to_subscription(local, context, subscribe, false, out),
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
