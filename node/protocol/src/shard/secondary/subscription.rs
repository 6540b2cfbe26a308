//! A follower's subscription to its primary: its phase, its retries, and its acknowledgements.
//!
//! Messages may be lost, duplicated and reordered. A follower that misses one resubscribes from its position with a new
//! *stream* number, and the primary's response says where the two logs diverge.

use crate::shard::effect::Context;
use crate::shard::local::disk_space::reports_low_space;
use crate::shard::local::{LocalReplica, disk_space};
use crate::shard::message::{Ack, BeaconResponse, Message, Subscribe};
use crate::shard::step::Step;
use crate::store::SnapshotProgress;
use crate::time::{Duration, Instant};
use understudy_proto::{Epoch, LogPosition, NodeId};

/// The maximum number of times that the subscription timeout doubles.
const TIMEOUT_DOUBLINGS_MAX: u32 = 5;

/// The number of retries with the same timeout before it doubles.
const RETRIES_PER_DOUBLING: u32 = 4;

/// A snapshot starts again if a new primary sends this many heartbeats (pulses) without confirming it. An `in_sync` primary
/// may be unable to confirm anything until this replica is complete.
const PROBE_PULSES_MAX: u32 = 30;

/// The event for which a follower is waiting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// Waits for the response to a subscription.
    Subscribing,
    /// Waits for records.
    Streaming,
    /// Waits for the disk between two rounds of undoing the records after `to`. A snapshot follows if `then_rebuild`
    /// is set.
    Undoing { to: LogPosition, then_rebuild: bool },
    /// Waits for `batch` to be durable, before requesting the next chunk of a snapshot or a delta, or merging a delta.
    Staging { batch: u64 },
}

#[derive(Debug)]
pub struct Subscription {
    epoch: Epoch,
    primary: NodeId,
    phase: Phase,
    /// The stream number of the newest subscription.
    stream: u64,
    /// The time of the last progress: a subscription was sent, or records or a chunk were accepted.
    progress_at: Instant,
    /// The number of retries since the last response.
    retries: u32,
    /// Whether a delta grew too large, so that the follower wants records instead.
    refuses_delta: bool,
    /// Whether the follower needs full records in their logged form, because it could not reproduce a record from
    /// another form.
    needs_logged_form: bool,
    /// The flow control credit announced in the newest subscription.
    credit: u64,
    /// While a snapshot from an earlier primary is unconfirmed, the number of pulses so far.
    probing: Option<u32>,
}

impl Subscription {
    /// Starts following `primary`. Chunks that an earlier role staged must be durable first, as always: a record reads
    /// its objects from the disk, and is skipped if they are not in the state that it expects.
    pub fn new(step: &mut Step<'_>, primary: NodeId, epoch: Epoch) -> Subscription {
        let mut subscription = Subscription {
            epoch,
            primary,
            phase: Phase::Subscribing,
            stream: 0,
            progress_at: step.now,
            retries: 0,
            refuses_delta: false,
            needs_logged_form: false,
            credit: 0,
            probing: step.local.has_earlier_staging(epoch).then_some(0),
        };
        match step.local.is_staging() && !step.local.is_flushed() {
            true => subscription.on_staged(step.local.emitted(), step.now),
            false => subscription.subscribe(step),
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

    // ---- the probe

    pub fn is_probing(&self) -> bool {
        self.probing.is_some()
    }

    /// Counts a pulse, and returns whether the probe has timed out.
    pub fn count_probe_pulse(&mut self) -> bool {
        self.probing = self.probing.map(|pulses| pulses + 1);
        self.probing > Some(PROBE_PULSES_MAX)
    }

    /// Continues the staged snapshot if it is confirmed, and otherwise starts again.
    pub fn end_probe(&mut self, step: &mut Step<'_>, is_confirmed: bool) {
        if !is_confirmed {
            step.local.drop_staging(step.out);
        }
        (self.probing, self.retries) = (None, 0);
        self.subscribe(step);
    }

    // ---- phases

    /// Enters the streaming phase, after the primary has accepted the follower's position.
    pub fn start_streaming(&mut self, local: &mut LocalReplica, now: Instant) {
        self.phase = Phase::Streaming;
        self.progress_at = now;
        local.set_followed(self.epoch);
    }

    /// Starts undoing the records after `to`, which the new primary lacks.
    pub fn start_undo(&mut self, to: LogPosition, then_rebuild: bool) {
        self.phase = Phase::Undoing { to, then_rebuild };
    }

    /// Waits for `batch`, which stages more data.
    pub fn on_staged(&mut self, batch: u64, now: Instant) {
        self.phase = Phase::Staging { batch };
        self.progress_at = now;
        self.retries = 0;
    }

    /// Resets the retry count after a response from the primary.
    pub fn on_response(&mut self) {
        self.retries = 0;
    }

    pub fn refuse_delta(&mut self) {
        self.refuses_delta = true;
    }

    /// Requests full records in their logged form from the next subscription on.
    pub fn require_full_records(&mut self) {
        self.needs_logged_form = true;
    }

    /// Whether there has been no progress for longer than `timeout`.
    pub fn is_stalled(&self, timeout: Duration, now: Instant) -> bool {
        now.since(self.progress_at) > timeout
    }

    /// Whether the disk now allows more than twice the announced credit. Only a new subscription can raise the credit.
    pub fn has_more_credit(&self, context: &Context<'_>) -> bool {
        disk_space::credit(context.stored.disk_space()) > 2 * self.credit
    }

    // ---- messages to the primary

    /// Subscribes to everything after the follower's position, with a new stream number.
    pub fn subscribe(&mut self, step: &mut Step<'_>) {
        self.probing = self.probing.filter(|_| step.local.is_staging());
        if step.local.is_staging() && !self.is_probing() {
            // The staged data are on this branch, and staging began after all diverged records were undone. So the
            // follower counts as being on this branch now, because the rest of the transfer may never fit on the disk.
            step.local.set_followed(self.epoch);
        }
        let resume_point = step.local.resume_point();
        self.stream = step.local.next_stream();
        self.progress_at = step.now;
        self.phase = Phase::Subscribing;
        self.credit = disk_space::credit(step.stored.disk_space());
        let message = Message::Subscribe(Box::new(Subscribe {
            epoch: self.epoch,
            stream: self.stream,
            copy: step.local.id(),
            position: resume_point.position,
            checksum: resume_point.checksum,
            epoch_starts: resume_point.epoch_starts,
            credit: self.credit,
            copying: self
                .probing
                .map(|_| SnapshotProgress::PROBE)
                .or(resume_point.copying),
            base: resume_point.base,
            delta_since: step.local.delta_since(self.refuses_delta),
            whole: self.needs_logged_form,
            knows_flow_control: true,
        }));
        step.send(self.primary, message);
    }

    /// Resubscribes if the response has timed out.
    pub fn subscribe_when_due(&mut self, step: &mut Step<'_>) {
        let interval = step.interval();
        // A response may take longer than an interval, and each retry invalidates the previous response or causes a
        // chunk to be resent. So retries back off: immediately for chunks, and otherwise after a few attempts, because
        // a newly assigned primary may not know its role yet.
        let doublings = match step.local.is_staging() {
            true => self.retries,
            false => self.retries / RETRIES_PER_DOUBLING,
        };
        let timeout = interval.scale(1 << doublings.min(TIMEOUT_DOUBLINGS_MAX), 1);
        if self.is_stalled(timeout, step.now) {
            self.retries += 1;
            self.subscribe(step);
        }
    }

    /// Acknowledges the durable position, together with the response to a lease request (beacon) if there is one.
    /// Staged data are acknowledged only once they are live.
    pub fn acknowledge(&self, step: &mut Step<'_>, beacon: Option<BeaconResponse>) {
        if step.local.is_staging() {
            return;
        }
        // Records that are being removed from the log must not be acknowledged, although they are still on disk.
        let position = match step.local.is_truncating() {
            true => LogPosition::ZERO,
            false => step.local.durable(),
        };
        let ack = Ack {
            epoch: self.epoch,
            stream: self.stream,
            copy: step.local.id(),
            position,
            sent: step.now,
            beacon,
            revision: Some(step.local.assignment().revision),
            low_space: beacon.is_some() && reports_low_space(step.context),
        };
        step.send(self.primary, Message::Ack(ack));
    }
}
