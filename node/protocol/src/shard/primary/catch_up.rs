//! Copies that subscribe: where their logs part from this one, and by what each of them catches up.
//!
//! A copy subscribes with the end of its log, the checksum there, and the first log position of each epoch. From these the primary finds
//! the cut (`branch.rs`).
//!
//! | the two logs | the copy |
//! |---|---|
//! | the copy's log is a part of the primary's | gets the records after its end, or a delta |
//! | the copy has records after the cut | undoes them, the last one first, and keeps them as orphans. Then it subscribes again |
//! | the primary's log begins after the cut, or the checksums differ | undoes its records, too, and then gets a full copy |
//! | the copy cannot undo its records, because an object is damaged | still keeps them as orphans, and gets a full copy |

use super::delta::Offer;
use super::replication::Feed;
use super::{Primary, StepDown, full_copy};
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalCopy;
use crate::shard::message::{Branch, BranchMode, Message, Reject, Subscribe};
use crate::store::{CopyProgress, StoreError};
use understudy_proto::{CopyId, NodeId};

impl Primary {
    pub(super) fn on_subscribe(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        from: NodeId,
        subscribe: Subscribe,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        self.log
            .set_format(context.clients.replication_format(local.shard()));
        let (epoch, copy) = (self.epoch(), subscribe.copy);
        if subscribe.epoch < epoch {
            out.push(Effect::Send {
                to: from,
                message: Message::Reject(Reject { epoch }),
            });
            return Ok(());
        }
        let open = self.serving || local.is_in_sync();
        // A subscription that was overtaken must not take the place of the one that the copy listens to.
        let overtaken = self.streams.is_overtaken(copy, subscribe.stream);
        if subscribe.epoch > epoch || !local.row().has_follower(copy) || !open || overtaken {
            return Ok(());
        }
        let progress = match &subscribe.copying {
            None | Some(CopyProgress::Records) => {
                return self.answer_subscription(local, context, subscribe, true, out);
            }
            Some(_) if is_in_vain(local, &subscribe) => {
                return self.answer_subscription(local, context, subscribe, true, out);
            }
            Some(progress) => progress.clone(),
        };
        let since = subscribe.delta_since;
        self.scrubs.is_to_begin_anew(copy, since.is_none());
        self.register(local, &subscribe, Feed::Chunks);
        let Some(since) = since else {
            self.joining.begins_anew(local, copy, out);
            let sent = self.streams.sent_chunk(copy);
            let answered = self.tracker.answered_beacon(copy);
            if !sent.is_some_and(|it| it.is_in_flight(local, context, answered, &progress)) {
                self.streams.wait_for_chunk(copy, progress);
            }
            return Ok(self.send_chunks(local, context, out)?);
        };
        match self
            .deltas
            .resume(local, context, &self.log, &subscribe, since, out)?
        {
            true => self.advance_delta(local, context, copy, out),
            false => Ok(()),
        }
    }

    fn register(&mut self, local: &LocalCopy, subscribe: &Subscribe, feed: Feed) {
        self.streams.register(local, subscribe, feed);
        self.tracker.on_subscribe(subscribe, feed);
    }

    /// Tells a copy how its log relates to this one, and feeds it. `delta`: a coalesced delta is possible.
    fn answer_subscription(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        subscribe: Subscribe,
        delta: bool,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        let copy = subscribe.copy;
        let (cut, mut mode) = self.log.branch_of(local, context, &subscribe)?;
        // What differs is no base for a delta either.
        let begins = subscribe.copying.is_some() && subscribe.delta_since.is_none();
        // A member goes on with what it has until the managers can spare it.
        let may_begin = local.row().joining.contains(&copy) || local.may_join_anew(copy);
        let records = mode == BranchMode::Records;
        if records && self.scrubs.is_to_begin_anew(copy, begins) && may_begin {
            mode = BranchMode::Rebuild;
        }
        let offer = match delta && mode == BranchMode::Records && self.serving {
            true => {
                let (log, tracker) = (&self.log, &self.tracker);
                self.deltas
                    .offer(local, context, log, tracker, &subscribe)?
            }
            false => Offer::Records,
        };
        let feed = match offer {
            Offer::Delta | Offer::Later => {
                self.register(local, &subscribe, Feed::Chunks);
                return self.advance_delta(local, context, copy, out);
            }
            Offer::RecordsForNow => Feed::RecordsForNow,
            Offer::Records => Feed::Records,
        };
        self.deltas.forget(copy);
        if mode == BranchMode::Records {
            self.register(local, &subscribe, feed);
        }
        if mode == BranchMode::Rebuild {
            self.tracker.on_begins_anew(copy);
            self.joining.begins_anew(local, copy, out);
        }
        let branch = Branch {
            epoch: self.epoch(),
            stream: subscribe.stream,
            cut,
            mode,
        };
        out.push(Effect::Send {
            to: copy.node,
            message: Message::Branch(branch),
        });
        self.feed(local, context, out)?;
        self.on_copies_moved(local, context, out)
    }

    // ---- copies that are far behind

    pub(super) fn send_chunks(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if self.streams.has_waiting() && !self.log.trim_points().tell_of(local.base()) {
            // A new primary has not looked at its log yet, and a full copy may need all of it.
            self.log.look_back(local, context)?;
        }
        let (log, tracker) = (&self.log, &self.tracker);
        full_copy::send_chunks(local, context, log, tracker, &mut self.streams, out)
    }

    /// A step of each delta that is being made.
    pub(super) fn advance_deltas(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        for copy in self.deltas.copies() {
            self.advance_delta(local, context, copy, out)?;
        }
        self.deltas.unask(local, out);
        Ok(())
    }

    fn advance_delta(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        copy: CopyId,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        let (log, tracker) = (&self.log, &self.tracker);
        match self
            .deltas
            .advance(local, context, log, tracker, copy, out)?
        {
            Some(subscribe) => self.answer_subscription(local, context, subscribe, false, out),
            None => Ok(()),
        }
    }
}

/// Whether the log no longer has the records that a full copy needs after its chunks. It would be told to begin again after the last
/// chunk, for the log never reaches further back than now; so it is told before the next one. The first chunk says where its records begin.
fn is_in_vain(local: &LocalCopy, subscribe: &Subscribe) -> bool {
    let has_begun = subscribe.copying != Some(CopyProgress::Objects { after: None });
    has_begun && subscribe.delta_since.is_none() && subscribe.position < local.base()
}
