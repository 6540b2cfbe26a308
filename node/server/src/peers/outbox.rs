//! The messages that wait for one peer, between the data threads and the peer's stream. The [`SendQueue`] decides what is sent next;
//! the outbox decides when, so that messages for which nobody waits share a batch.

use parking_lot::Mutex;
use prost::Message as _;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use understudy_ports::clock;
use understudy_ports::wire::peer;
use understudy_proto::{ShardId, v1};
use understudy_protocol::flow::{Batch, Label, SendQueue};
use understudy_protocol::shard::message::Message;

/// How long a message waits for others for which nobody waits either. The pulses of all shards of a node, and the answers to
/// them, so make one batch each, and under load the records of many writes, and what acknowledges them; a lease lasts a hundred
/// times as long.
pub const GATHER: Duration = Duration::from_millis(5);
/// How often a node that stops says so to those for whom it has nothing else.
const TELL_EVERY: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct Outbox {
    waiting: Mutex<Waiting>,
    changed: Notify,
}

#[derive(Default)]
struct Waiting {
    queue: SendQueue<v1::PeerMessage>,
    /// The queued messages are not to wait for further ones.
    urgent: bool,
    /// A batch is due even if it has no messages.
    must_tell: bool,
    /// When the last batch was taken.
    taken: Option<Instant>,
}

impl Outbox {
    /// `awaited`: somebody waits for the message.
    pub fn push(&self, shard: ShardId, message: Message, awaited: bool) {
        let (label, is_records) = (Label::of(&message), matches!(message, Message::Records(_)));
        let message = peer::encode(shard, message);
        let bytes = message.encoded_len();
        self.change(|waiting| {
            // The record of a lone write waits for no others.
            waiting.urgent |= awaited || is_records && waiting.has_rested(GATHER);
            waiting.queue.push(shard, label, bytes, message);
        });
    }

    /// A batch is to go soon, whatever it has; `now`: at once.
    pub fn tell(&self, now: bool) {
        self.change(|waiting| waiting.must_tell |= now || waiting.has_rested(TELL_EVERY));
    }

    pub fn on_receipt(&self, number: u64) {
        self.change(|waiting| waiting.queue.on_receipt(number, clock::now()));
    }

    pub fn disable_window(&self) {
        self.change(|waiting| waiting.queue.disable_window());
    }

    /// Drops all messages, and what was measured of the connection.
    pub fn reset(&self) {
        *self.waiting.lock() = Waiting::default();
    }

    pub fn inspect<T>(&self, read: impl FnOnce(&SendQueue<v1::PeerMessage>) -> T) -> T {
        read(&self.waiting.lock().queue)
    }

    /// Waits until a batch can be sent, and up to `gather` longer while nobody waits for any of it.
    pub async fn take(&self, gather: Duration) -> Batch<v1::PeerMessage> {
        self.has_some().await;
        // Either way there is a batch.
        let _ = tokio::time::timeout(gather, self.wait_for(Waiting::is_due)).await;
        let mut waiting = self.waiting.lock();
        let batch = waiting.queue.take(clock::now());
        // The rest has waited long enough.
        waiting.urgent = !waiting.queue.is_empty();
        (waiting.must_tell, waiting.taken) = (false, Some(Instant::now()));
        batch
    }

    pub async fn has_some(&self) {
        self.wait_for(Waiting::has_some).await;
    }

    /// Wakes the stream if the change matters to it.
    fn change(&self, change: impl FnOnce(&mut Waiting)) {
        let mut waiting = self.waiting.lock();
        let before = (waiting.has_some(), waiting.is_due());
        change(&mut waiting);
        if before != (waiting.has_some(), waiting.is_due()) {
            self.changed.notify_one();
        }
    }

    async fn wait_for(&self, holds: impl Fn(&Waiting) -> bool) {
        loop {
            let changed = self.changed.notified();
            if holds(&self.waiting.lock()) {
                return;
            }
            changed.await;
        }
    }
}

impl Waiting {
    fn has_some(&self) -> bool {
        self.must_tell || self.queue.can_send()
    }

    fn is_due(&self) -> bool {
        self.must_tell || self.urgent
    }

    fn has_rested(&self, time: Duration) -> bool {
        self.taken.is_none_or(|taken| taken.elapsed() >= time)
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
    async fn pulses_go_together_or_with_the_first_message_that_somebody_waits_for() {
        let outbox = Outbox::default();
        let mut taken = pin!(outbox.take(LONG));
        assert!(poll!(&mut taken).is_pending());
        for shard in 1..=3 {
            outbox.push(ShardId(shard), pulse(), false);
            assert!(poll!(&mut taken).is_pending());
        }
        outbox.push(ShardId(4), awaited(), true);
        assert_eq!(shards(taken.await), [1, 2, 3, 4]);
        // What nobody waits for does not wait for ever either.
        outbox.push(ShardId(5), pulse(), false);
        assert_eq!(shards(outbox.take(Duration::ZERO).await), [5]);
        outbox.push(ShardId(6), awaited(), true);
        assert_eq!(shards(outbox.take(LONG).await), [6]);
    }

    #[tokio::test]
    async fn the_records_of_a_lone_write_wait_for_no_others() {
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
