//! A primary: it numbers and logs what clients write, answers when it may, and feeds its copies.
//!
//! Each of its files owns a part of its state. These put the parts together, and say which has its turn upon which input: `requests` from
//! clients, `advance` when something is durable or time passed, `row` for a new row and the pulses, `give_back` for what failovers cut off.
//!
//! - `write` decides what becomes of a request (`compute` has a function work it out), `log` gives new records their positions, and
//!   `answers` has the answers that wait for their conditions.
//! - `tracker` knows how far each copy is and who of them counts: all others ask it.
//! - `lease` knows whether the witnesses give a lease, `commit` how far an in_sync shard is committed, `pulses` when all copies hear
//!   of that. `asking` has the copies that these two want to count on.
//! - `replication` feeds the copies (`cached_record`: what is kept for them, `window`: how much may be under way). `catch_up`
//!   answers who subscribes; `full_copy` and `delta` are for copies that are far behind (`sent_chunk`: whether a chunk is still in flight);
//!   `joining` tells when one is complete.
//! - `reconcile` decides on what failovers cut off (`deletions`: what the log deleted since, `given_back`: how far a copy's orphans
//!   came), `scrub` compares the copies' objects, `hand_over` is a clean change of primary.
//! - `distribution` asks subscribers for their consent to updates, and decides.
//! - `dedup_expiry` lets dedup entries go (`client_sequences`: what it remembers of each client), `trim` the log (`trim_points`:
//!   to where).
//! - `mistakes` are built in on purpose.

mod advance;
mod answers;
mod asking;
mod cached_record;
mod catch_up;
mod client_sequences;
mod commit;
mod compute;
mod dedup_expiry;
mod deletions;
mod delta;
mod distribution;
mod full_copy;
mod give_back;
mod given_back;
mod hand_over;
mod joining;
mod lease;
mod log;
#[cfg(feature = "mutants")]
pub mod mistakes;
mod pulses;
mod reconcile;
mod replication;
mod requests;
mod row;
mod same_effect;
mod scrub;
mod sent_chunk;
mod tracker;
mod trim;
mod trim_points;
mod window;
mod write;

use super::local::LocalCopy;
use super::message::{Ack, Message};
use crate::shard::effect::{Caller, Context, Effect};
use crate::store::StoreError;
use crate::time::Instant;
use answers::Answers;
use commit::Members;
use dedup_expiry::DedupExpiry;
use delta::Deltas;
use distribution::Distribution;
use hand_over::HandingOver;
use joining::Joining;
use lease::Witnesses;
use log::Log;
use pulses::Pulses;
use reconcile::Reconciler;
use replication::Streams;
use scrub::Scrubs;
use std::collections::{BTreeMap, BTreeSet};
use tracker::Tracker;
use trim::Trimming;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{CopyId, Epoch, NodeId};

/// The state of a primary.
#[derive(Debug)]
pub struct Primary {
    /// The epoch-start record is durable, in_sync committed: it may answer.
    serving: bool,
    /// The batch with the epoch-start record.
    start_batch: u64,
    pulses: Pulses,
    log: Log,
    answers: Answers,
    hand_over: HandingOver,
    streams: Streams,
    tracker: Tracker,
    joining: Joining,
    members: Members,
    witnesses: Witnesses,
    deltas: Deltas,
    scrubs: Scrubs,
    reconciler: Reconciler,
    distribution: Distribution,
    expiry: DedupExpiry,
    trimming: Trimming,
}

/// Why a primary is one no more.
#[derive(Debug)]
pub enum StepDown {
    /// Its copy cannot go on.
    Broken(StoreError),
    /// Another copy has everything: these get the promise of that epoch.
    HandedOver(Vec<Caller>, Epoch),
}

impl From<StoreError> for StepDown {
    fn from(error: StoreError) -> StepDown {
        StepDown::Broken(error)
    }
}

impl Primary {
    /// A new configuration names this process: its first record is the epoch start.
    pub fn begin(
        local: &mut LocalCopy,
        context: &Context<'_>,
        epoch: Epoch,
        out: &mut Vec<Effect>,
    ) -> Result<Primary, StoreError> {
        let (log, start_batch) = Log::begin(local, context, epoch, out)?;
        Ok(Primary::new(local, context, log, start_batch))
    }

    fn new(local: &LocalCopy, context: &Context<'_>, log: Log, start_batch: u64) -> Primary {
        let keep = context.clients.dedup_retention(local.shard());
        Primary {
            serving: false,
            start_batch,
            pulses: Pulses::new(context.now),
            answers: Answers::default(),
            hand_over: HandingOver::default(),
            streams: Streams::default(),
            tracker: Tracker::default(),
            joining: Joining::default(),
            members: Members::default(),
            witnesses: Witnesses::new(context.now),
            deltas: Deltas::default(),
            scrubs: Scrubs::default(),
            reconciler: Reconciler::default(),
            distribution: Distribution::default(),
            expiry: DedupExpiry::new(log.start(), context.now, keep),
            trimming: Trimming::default(),
            log,
        }
    }

    /// The role ends: whoever waits is told what is known of his request.
    pub fn dismiss(self, local: &LocalCopy, out: &mut Vec<Effect>) {
        self.answers.dismiss(out);
        self.distribution.dismiss(out);
        self.scrubs.dismiss(&local.not_primary(), out);
        self.hand_over.dismiss(local, out);
    }

    // ---- what it is asked

    pub fn epoch(&self) -> Epoch {
        self.log.epoch()
    }

    pub fn is_serving(&self) -> bool {
        self.serving
    }

    /// Whether it may answer right now.
    pub fn check(&self, local: &LocalCopy, context: &Context<'_>) -> Result<(), Failure> {
        let (reason, why) = match self.serving {
            true if self.is_leased(local, context) => return Ok(()),
            true => (
                Reason::NoLease,
                "the primary has no lease at the moment; ask again",
            ),
            false => (Reason::Starting, "the primary is taking over; ask again"),
        };
        Err(Failure::no(reason, why))
    }

    fn may_answer(&self, local: &LocalCopy, context: &Context<'_>) -> bool {
        self.serving && self.is_leased(local, context)
    }

    /// Whether it has a lease, from the managers or from its witnesses.
    fn is_leased(&self, local: &LocalCopy, context: &Context<'_>) -> bool {
        let (lease, now) = (context.lease, context.now);
        let managers = || lease.holds(local.shard(), self.epoch(), now);
        let either = || managers() || self.has_witnesses(local, now);
        !lease.retired() && either()
    }

    pub fn has_witnesses(&self, local: &LocalCopy, now: Instant) -> bool {
        self.witnesses.hold(local.row(), now)
    }

    pub fn gave_up_witnesses(&self) -> bool {
        self.witnesses.gave_up()
    }

    pub fn demanded_witnesses(&self, local: &LocalCopy) -> BTreeSet<CopyId> {
        self.witnesses.demanded(local.row())
    }

    /// Whether a secondary that may still get it lacks something that is logged here.
    pub fn is_ahead_of_copies(&self, local: &LocalCopy, now: Instant) -> bool {
        self.tracker.lacks_something(local, now)
    }

    /// How many deltas are being made here.
    pub fn delta_scans(&self) -> usize {
        self.deltas.under_way()
    }

    /// The nodes to which records from the store are under way.
    pub fn fed_from_store(&self) -> impl Iterator<Item = NodeId> {
        self.streams.fed_from_store()
    }

    pub fn set_elsewhere(&mut self, delta_scans: usize, shares: &BTreeMap<NodeId, usize>) {
        self.deltas.set_elsewhere(delta_scans);
        self.streams.set_shares(shares);
    }

    // ---- messages

    pub fn on_message(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        from: NodeId,
        message: Message,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        match message {
            Message::Subscribe(subscribe) => {
                self.on_subscribe(local, context, from, subscribe, out)
            }
            Message::Ack(ack) if ack.epoch == self.epoch() => {
                self.on_ack(local, context, &ack, out)
            }
            Message::Submit(submit) if submit.epoch == self.epoch() => {
                Ok(self.on_submit(local, context, from, &submit, out)?)
            }
            Message::Scrubbed(scrubbed) if scrubbed.epoch == self.epoch() => {
                let streams = &self.streams;
                let told = self
                    .scrubs
                    .on_scrubbed(local, context, streams, scrubbed, out);
                Ok(told?)
            }
            // Stale, or for a role that this copy does not have: whoever waits asks again.
            _ => Ok(()),
        }
    }

    fn on_ack(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        ack: &Ack,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        match ack.beacon {
            Some(answer) => {
                self.witnesses.answered(ack.copy, answer);
                self.tracker.on_beacon_answer(ack.copy, answer, context.now);
            }
            // It answers no pulse: the copy wants to know how old it is.
            None if self.pulses.are_rare() => self.pulses.hurry(context.now),
            None => {}
        }
        if !self.streams.is_of_newest(ack) || !self.tracker.on_ack(local, ack, context.now) {
            return Ok(());
        }
        self.streams.on_ack(ack);
        self.feed(local, context, out)?;
        self.on_copies_moved(local, context, out)
    }
}
