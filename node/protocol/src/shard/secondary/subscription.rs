//! The stream on which a copy follows its primary: what it waits for, how it asks, and how it acknowledges.
//!
//! Messages may be lost, repeated and reordered. Whoever misses something subscribes again with its position, under a new number,
//! and the primary's answer says how the two logs relate.

use crate::shard::effect::{Context, Effect};
use crate::shard::local::{LocalCopy, disk_space};
use crate::shard::message::{Ack, BeaconAnswer, Message, Subscribe};
use crate::time::{Duration, Instant};
use understudy_proto::{Epoch, LogPosition, NodeId};

/// How often the time doubles after which a subscription is sent again.
const PATIENCE_DOUBLINGS_MAX: u32 = 5;

/// So many subscriptions wait equally long for their answer before the next ones wait twice as long.
const QUESTIONS_OF_EACH_PATIENCE: u32 = 4;

/// What a copy that follows waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// For the answer to a subscription.
    Subscribing,
    /// For records.
    Streaming,
    /// For the disk, between two steps of undoing the records after a position; then perhaps for a rebuild.
    Undoing { to: LogPosition, then_rebuild: bool },
    /// For the disk, before the next chunk of a full copy or a delta is asked for, or a delta is switched in.
    Staging { batch: u64 },
}

#[derive(Debug)]
pub struct Subscription {
    epoch: Epoch,
    primary: NodeId,
    phase: Phase,
    /// The number of the newest subscription.
    stream: u64,
    /// When there last was progress: a subscription sent, records or a chunk taken.
    progress: Instant,
    /// So often a subscription was sent again since the last answer.
    again: u32,
    /// A delta became too large: the records are taken.
    refuses_delta: bool,
    /// What was sent came to another record here: records are wanted as they are logged.
    whole: bool,
    /// As the newest subscription told it.
    credit: u64,
}

impl Subscription {
    /// Begins to follow that primary. Chunks that an earlier role staged have to be on the disk first, as always: a record looks for its
    /// objects there, and is passed over where they are not as it found them.
    pub fn new(
        local: &mut LocalCopy,
        context: &Context<'_>,
        primary: NodeId,
        epoch: Epoch,
        out: &mut Vec<Effect>,
    ) -> Subscription {
        let mut subscription = Subscription {
            epoch,
            primary,
            phase: Phase::Subscribing,
            stream: 0,
            progress: context.now,
            again: 0,
            refuses_delta: false,
            whole: false,
            credit: 0,
        };
        match local.is_staging() && !local.is_at_rest() {
            true => subscription.on_staged(local.emitted(), context.now),
            false => subscription.subscribe(local, context, out),
        }
        subscription
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub fn primary(&self) -> NodeId {
        self.primary
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn stream(&self) -> u64 {
        self.stream
    }

    pub fn refuses_delta(&self) -> bool {
        self.refuses_delta
    }

    // ---- what it waits for

    /// The primary knows where the copy stands: records come.
    pub fn start_streaming(&mut self, local: &mut LocalCopy, now: Instant) {
        self.phase = Phase::Streaming;
        self.progress = now;
        local.follows(self.epoch);
    }

    /// Records have to go that a failover cut off.
    pub fn start_undo(&mut self, to: LogPosition, then_rebuild: bool) {
        self.phase = Phase::Undoing { to, then_rebuild };
    }

    /// More is staged, with that batch.
    pub fn on_staged(&mut self, batch: u64, now: Instant) {
        self.phase = Phase::Staging { batch };
        self.progress = now;
        self.again = 0;
    }

    /// The primary answered.
    pub fn on_answer(&mut self) {
        self.again = 0;
    }

    pub fn refuse_delta(&mut self) {
        self.refuses_delta = true;
    }

    /// Records are wanted as they are logged.
    pub fn want_whole(&mut self) {
        self.whole = true;
    }

    /// Whether there was no progress for so long.
    pub fn is_stalled(&self, time: Duration, now: Instant) -> bool {
        now.since(self.progress) > time
    }

    /// Whether the disk has room for far more than the primary was told. Only another subscription tells it.
    pub fn has_more_credit(&self, context: &Context<'_>) -> bool {
        disk_space::credit(context.stored.room()) > 2 * self.credit
    }

    // ---- what it says

    /// Asks the primary for what comes after this copy's position, under a new stream number.
    pub fn subscribe(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) {
        if local.is_staging() {
            // What is staged is of this epoch, and began when nothing past the cut was left. There may never be room for the rest.
            local.follows(self.epoch);
        }
        let resume_point = local.resume_point();
        self.stream = local.next_stream();
        self.progress = context.now;
        self.phase = Phase::Subscribing;
        self.credit = disk_space::credit(context.stored.room());
        let message = Message::Subscribe(Subscribe {
            epoch: self.epoch,
            stream: self.stream,
            copy: local.id(),
            position: resume_point.position,
            checksum: resume_point.checksum,
            epoch_starts: resume_point.epoch_starts,
            credit: self.credit,
            copying: resume_point.copying,
            base: resume_point.base,
            delta_since: local.takes_delta_since(self.refuses_delta),
            whole: self.whole,
            waits_for_held_back: true,
        });
        out.push(Effect::Send {
            to: self.primary,
            message,
        });
    }

    /// Subscribes again when nothing came back.
    pub fn subscribe_when_due(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) {
        let interval = local.interval();
        // An answer may be longer on its way than an interval, and only the one to the newest question counts, or brings a
        // chunk once more. So the questions get rarer: at once for a chunk, otherwise after a few, because a primary that
        // has just been named may not know it yet.
        let doublings = match local.is_staging() {
            true => self.again,
            false => self.again / QUESTIONS_OF_EACH_PATIENCE,
        };
        let patience = interval.scale(1 << doublings.min(PATIENCE_DOUBLINGS_MAX), 1);
        if self.is_stalled(patience, context.now) {
            self.again += 1;
            self.subscribe(local, context, out);
        }
    }

    /// Tells what is durable here, with the answer to a beacon. What is staged is told of once it is live.
    pub fn acknowledge(
        &self,
        local: &LocalCopy,
        context: &Context<'_>,
        beacon: Option<BeaconAnswer>,
        out: &mut Vec<Effect>,
    ) {
        if local.is_staging() {
            return;
        }
        // What leaves the log counts for nothing, though the disk still has it.
        let position = match local.is_leaving() {
            true => LogPosition::ZERO,
            false => local.durable(),
        };
        let ack = Ack {
            epoch: self.epoch,
            stream: self.stream,
            copy: local.id(),
            position,
            sent: context.now,
            beacon,
            row: Some(local.row().revision),
        };
        out.push(Effect::Send {
            to: self.primary,
            message: Message::Ack(ack),
        });
    }
}
