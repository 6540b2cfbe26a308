//! The queue of messages for one peer, between the data threads and the peer's stream. The [`SendQueue`] decides what
//! is sent next. The outbox decides when, so that non-urgent messages share a batch.

use parking_lot::Mutex;
use prost::Message as _;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use understudy_proto::{ShardId, v1};
use understudy_protocol::flow::{Batch, Label, SendQueue};
use understudy_protocol::shard::message::Message;
use understudy_runtime::clock;
use understudy_wire::peer;

/// The time that a non-urgent message waits for others. The replication heartbeats (pulses) of all shards then form one
/// batch, and so do their responses. Under load, the same goes for the records of many writes, and for their acks. A
/// lease lasts a hundred times as long.
pub const BATCH_DELAY: Duration = Duration::from_millis(5);
/// The interval at which a stopping node announces its stage on an otherwise idle stream.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct Outbox {
    state: Mutex<OutboxState>,
    changed: Notify,
}

#[derive(Default)]
struct OutboxState {
    queue: SendQueue<v1::PeerMessage>,
    /// Whether the queued messages must be sent without waiting for more.
    urgent: bool,
    /// Whether a batch is due even without messages, to announce the shutdown stage.
    must_announce: bool,
    /// The time at which the last batch was taken.
    taken_at: Option<Instant>,
}

impl Outbox {
    /// Queues a message. `awaited` makes it urgent.
    pub fn push(&self, shard: ShardId, message: Message, awaited: bool) {
        let (label, is_records) = (Label::of(&message), matches!(message, Message::Records(_)));
        let message = peer::encode(shard, message);
        let bytes = message.encoded_len();
        self.update(|state| {
            // Records on an idle stream are sent at once, so that a single write is not delayed.
            state.urgent |= awaited || is_records && state.is_idle_for(BATCH_DELAY);
            state.queue.push(shard, label, bytes, message);
        });
    }

    /// Requests a batch, even an empty one, if `force` is set or the stream has been idle for `ANNOUNCE_INTERVAL`.
    pub fn announce(&self, force: bool) {
        self.update(|state| state.must_announce |= force || state.is_idle_for(ANNOUNCE_INTERVAL));
    }

    pub fn on_receipt(&self, number: u64) {
        self.update(|state| state.queue.on_receipt(number, clock::now()));
    }

    /// Stops waiting for receipts, which a node of an older release does not send.
    pub fn disable_window(&self) {
        self.update(|state| state.queue.disable_window());
    }

    /// Drops all messages, and the flow-control state of the connection.
    pub fn reset(&self) {
        *self.state.lock() = OutboxState::default();
    }

    pub fn inspect<T>(&self, read: impl FnOnce(&SendQueue<v1::PeerMessage>) -> T) -> T {
        read(&self.state.lock().queue)
    }

    /// Waits until a batch can be sent, and then up to `delay` longer while no message is urgent.
    pub async fn take(&self, delay: Duration) -> Batch<v1::PeerMessage> {
        self.wait_until_sendable().await;
        // A batch is taken whether or not the wait times out.
        let _ = tokio::time::timeout(delay, self.wait_for(OutboxState::is_due)).await;
        let mut state = self.state.lock();
        let batch = state.queue.take(clock::now());
        // The remaining messages have already waited long enough.
        state.urgent = !state.queue.is_empty();
        (state.must_announce, state.taken_at) = (false, Some(Instant::now()));
        batch
    }

    pub async fn wait_until_sendable(&self) {
        self.wait_for(OutboxState::is_sendable).await;
    }

    /// Applies a change, and wakes the stream if its wait conditions changed.
    fn update(&self, change: impl FnOnce(&mut OutboxState)) {
        let mut state = self.state.lock();
        let before = (state.is_sendable(), state.is_due());
        change(&mut state);
        if before != (state.is_sendable(), state.is_due()) {
            self.changed.notify_one();
        }
    }

    async fn wait_for(&self, condition: impl Fn(&OutboxState) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.state.lock()) {
                return;
            }
            changed.await;
        }
    }
}

impl OutboxState {
    fn is_sendable(&self) -> bool {
        self.must_announce || self.queue.can_send()
    }

    fn is_due(&self) -> bool {
        self.must_announce || self.urgent
    }

    fn is_idle_for(&self, time: Duration) -> bool {
        self.taken_at.is_none_or(|taken| taken.elapsed() >= time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::poll;
    use std::pin::pin;
    use understudy_proto::{Epoch, LogPosition};
    use understudy_protocol::shard::message::{Pulse, Records, Reject};

    const LONG: Duration = Duration::from_secs(3_600);

    fn pulse() -> Message {
        Message::Pulse(Pulse {
            epoch: Epoch(1),
            position: LogPosition::ZERO,
            base: LogPosition::ZERO,
            echo: None,
            commit: LogPosition::ZERO,
            stream: 1,
            beacon: None,
            held_back_after: None,
        })
    }

    fn awaited() -> Message {
        Message::Reject(Reject { epoch: Epoch(1) })
    }

    fn shards(batch: Batch<v1::PeerMessage>) -> Vec<u64> {
        let mut shards: Vec<u64> = batch.pieces.iter().map(|piece| piece.shard.0).collect();
        shards.sort_unstable();
        shards
    }

    #[tokio::test]
    async fn pulses_are_batched_until_the_delay_or_an_urgent_message() {
        let outbox = Outbox::default();
        let mut taken = pin!(outbox.take(LONG));
        assert!(poll!(&mut taken).is_pending());
        for shard in 1..=3 {
            outbox.push(ShardId(shard), pulse(), false);
            assert!(poll!(&mut taken).is_pending());
        }
        outbox.push(ShardId(4), awaited(), true);
        assert_eq!(shards(taken.await), [1, 2, 3, 4]);
        // A non-urgent message is sent once the delay has passed.
        outbox.push(ShardId(5), pulse(), false);
        assert_eq!(shards(outbox.take(Duration::ZERO).await), [5]);
        outbox.push(ShardId(6), awaited(), true);
        assert_eq!(shards(outbox.take(LONG).await), [6]);
    }

    #[tokio::test]
    async fn records_on_an_idle_stream_are_sent_at_once() {
        let outbox = Outbox::default();
        outbox.push(ShardId(1), pulse(), false);
        let records = Message::Records(Records {
            epoch: Epoch(1),
            stream: 1,
            records: Vec::new(),
            commit: LogPosition::ZERO,
            may_wait: true,
            catches_up: false,
        });
        outbox.push(ShardId(2), records, false);
        assert_eq!(shards(outbox.take(LONG).await), [1, 2]);
    }

    #[tokio::test]
    async fn a_full_window_waits_for_a_receipt() {
        let outbox = Outbox::default();
        for shard in 1..=20_000 {
            outbox.push(ShardId(shard), pulse(), true);
        }
        let mut receipt = None;
        while outbox.inspect(SendQueue::can_send) {
            receipt = outbox.take(LONG).await.receipt.or(receipt);
        }
        let mut taken = pin!(outbox.take(LONG));
        assert!(poll!(&mut taken).is_pending());
        outbox.on_receipt(receipt.unwrap());
        assert!(!taken.await.pieces.is_empty());
    }
}
