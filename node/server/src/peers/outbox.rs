//! The queue of messages for one peer, between the data threads and the peer's stream. The [`SendQueue`] decides what
//! is sent next. The outbox decides when, so that non-urgent messages share a batch.

use super::outgoing::Outgoing;
use crate::shard::rounds::take_unless_deferred;
use futures::Stream;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::time::Sleep;
use understudy_proto::ShardId;
use understudy_protocol::flow::{Batch, Label, SendQueue};
use understudy_protocol::shard::message::Message;
use understudy_protocol::time::{Duration, Instant};
use understudy_runtime::clock;

/// The time that a non-urgent message waits for others. The replication heartbeats (pulses) of all shards then form one
/// batch, and so do their responses. Under load, the same goes for the records of many writes, and for their acks. A
/// lease lasts a hundred times as long.
pub const BATCH_DELAY: Duration = Duration::from_millis(5);
/// The interval at which a stopping node announces its stage on an otherwise idle stream.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct Outbox(Mutex<OutboxState>);

#[derive(Default)]
struct OutboxState {
    queue: SendQueue<Outgoing>,
    /// Whether the queued messages must be sent without waiting for more.
    urgent: bool,
    /// Whether a batch is due even without messages, to announce the shutdown stage.
    must_announce: bool,
    /// The time at which the last batch was taken.
    taken_at: Option<Instant>,
    /// The number of the current stream. The connection may still poll an earlier one, which must take nothing.
    stream: u64,
    /// Whether the current stream may take batches.
    is_open: bool,
    /// The task that waits for messages.
    waiter: Option<Waker>,
}

/// The batches of one stream, which the connection polls when it can send.
pub struct Batches {
    outbox: Arc<Outbox>,
    stream: u64,
    delay: Duration,
    /// Set while non-urgent messages wait for others.
    timer: Pin<Box<Option<Sleep>>>,
}

impl Outbox {
    /// Queues a message. `awaited` makes it urgent, and `may_pack` allows the packed form.
    #[inline]
    pub fn push(&self, shard: ShardId, message: Message, awaited: bool, may_pack: bool) {
        let (label, is_records) = (Label::of(&message), matches!(message, Message::Records(_)));
        let message = Outgoing::new(shard, message, may_pack);
        let bytes = message.encoded_len();
        self.update(|state| {
            // Records on an idle stream are sent at once, so that a single write is not delayed.
            state.urgent = state.urgent || awaited || is_records && state.is_idle_for(BATCH_DELAY);
            state.queue.push(label.queue(shard), label, bytes, message);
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

    /// Drops all messages, and the flow-control state of the connection. Call this after [`Outbox::end_stream`].
    pub fn reset(&self) {
        let mut state = self.0.lock();
        *state = OutboxState {
            stream: state.stream,
            ..OutboxState::default()
        };
    }

    pub fn inspect<T>(&self, read: impl FnOnce(&SendQueue<Outgoing>) -> T) -> T {
        read(&self.0.lock().queue)
    }

    /// Returns the batches of the current stream. The first one comes after [`Outbox::open_stream`]. A batch waits up to
    /// `delay` while no message is urgent.
    pub fn batches(self: &Arc<Self>, delay: Duration) -> Batches {
        Batches {
            outbox: self.clone(),
            stream: self.0.lock().stream,
            delay,
            timer: Box::pin(None),
        }
    }

    pub fn open_stream(&self) {
        self.update_and_wake(|state| state.is_open = true);
    }

    /// Ends the batches of the current stream.
    pub fn end_stream(&self) {
        self.update_and_wake(|state| (state.stream, state.is_open) = (state.stream + 1, false));
    }

    /// Waits until there is something to send. Call this only between streams.
    pub async fn wait_until_sendable(&self) {
        poll_fn(|context| {
            let mut state = self.0.lock();
            if state.is_sendable() {
                return Poll::Ready(());
            }
            state.waiter = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Applies a change, and wakes the waiting task if its conditions changed. They may also hold already, if another thread
    /// has deferred the wake-up and is stalled.
    #[inline]
    fn update(&self, change: impl FnOnce(&mut OutboxState)) {
        let mut state = self.0.lock();
        let before = (state.is_sendable(), state.is_due());
        change(&mut state);
        let after = (state.is_sendable(), state.is_due());
        if (before != after || state.is_open && after == (true, true))
            && let Some(waiter) = take_unless_deferred(&mut state.waiter)
        {
            drop(state);
            waiter.wake();
        }
    }

    fn update_and_wake(&self, change: impl FnOnce(&mut OutboxState)) {
        let mut state = self.0.lock();
        change(&mut state);
        if let Some(waiter) = state.waiter.take() {
            drop(state);
            waiter.wake();
        }
    }
}

impl Stream for Batches {
    type Item = Batch<Outgoing>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let batches = self.get_mut();
        let mut state = batches.outbox.0.lock();
        if state.stream != batches.stream {
            return Poll::Ready(None);
        }
        let mut has_waited = || {
            if batches.timer.is_none() {
                let delay = std::time::Duration::from_micros(batches.delay.0);
                batches.timer.set(Some(tokio::time::sleep(delay)));
            }
            let timer = batches.timer.as_mut().as_pin_mut();
            timer.is_some_and(|timer| timer.poll(context).is_ready())
        };
        if !(state.is_open && state.is_sendable() && (state.is_due() || has_waited())) {
            if !state
                .waiter
                .as_ref()
                .is_some_and(|it| it.will_wake(context.waker()))
            {
                state.waiter = Some(context.waker().clone());
            }
            return Poll::Pending;
        }
        let batch = state.take(clock::now());
        drop(state);
        batches.timer.set(None);
        Poll::Ready(Some(batch))
    }
}

impl OutboxState {
    fn take(&mut self, now: Instant) -> Batch<Outgoing> {
        let batch = self.queue.take(now);
        // The remaining messages have already waited long enough.
        self.urgent = !self.queue.is_empty();
        (self.must_announce, self.taken_at) = (false, Some(now));
        batch
    }

    #[inline]
    fn is_sendable(&self) -> bool {
        self.must_announce || self.queue.can_send()
    }

    fn is_due(&self) -> bool {
        self.must_announce || self.urgent
    }

    fn is_idle_for(&self, time: Duration) -> bool {
        self.taken_at
            .is_none_or(|taken| clock::now().since(taken) >= time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{StreamExt, poll};
    use understudy_proto::{Epoch, LogPosition};
    use understudy_protocol::shard::message::{Pulse, Records, Reject};

    const LONG: Duration = Duration::from_millis(3_600_000);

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

    fn opened(delay: Duration) -> (Arc<Outbox>, Batches) {
        let outbox = Arc::new(Outbox::default());
        let batches = outbox.batches(delay);
        outbox.open_stream();
        (outbox, batches)
    }

    async fn next_shards(batches: &mut Batches) -> Vec<u64> {
        let batch = batches.next().await.unwrap();
        let mut shards: Vec<u64> = batch.pieces.iter().map(|piece| piece.shard.0).collect();
        shards.sort_unstable();
        shards
    }

    #[tokio::test]
    async fn pulses_are_batched_until_the_delay_or_an_urgent_message() {
        let (outbox, mut batches) = opened(LONG);
        assert!(poll!(batches.next()).is_pending());
        for shard in 1..=3 {
            outbox.push(ShardId(shard), pulse(), false, true);
            assert!(poll!(batches.next()).is_pending());
        }
        outbox.push(ShardId(4), awaited(), true, true);
        assert_eq!(next_shards(&mut batches).await, [1, 2, 3, 4]);
        // A non-urgent message is sent once the delay has passed.
        batches.delay = Duration::ZERO;
        outbox.push(ShardId(5), pulse(), false, true);
        assert_eq!(next_shards(&mut batches).await, [5]);
        batches.delay = LONG;
        outbox.push(ShardId(6), awaited(), true, true);
        assert_eq!(next_shards(&mut batches).await, [6]);
    }

    #[tokio::test]
    async fn records_on_an_idle_stream_are_sent_at_once() {
        let (outbox, mut batches) = opened(LONG);
        outbox.push(ShardId(1), pulse(), false, true);
        let records = Message::Records(Records {
            epoch: Epoch(1),
            stream: 1,
            records: Vec::new(),
            commit: LogPosition::ZERO,
            may_wait: true,
            catches_up: false,
        });
        outbox.push(ShardId(2), records, false, true);
        assert_eq!(next_shards(&mut batches).await, [1, 2]);
    }

    #[tokio::test]
    async fn a_thread_that_stalls_in_its_round_holds_up_no_other() {
        let (outbox, mut batches) = opened(LONG);
        assert!(poll!(batches.next()).is_pending());
        let stall = || {
            crate::shard::rounds::set_collecting(true);
            outbox.push(ShardId(1), awaited(), true, true);
        };
        std::thread::scope(|scope| drop(scope.spawn(stall)));
        assert!(outbox.0.lock().waiter.is_some());
        outbox.push(ShardId(2), awaited(), true, true);
        assert!(outbox.0.lock().waiter.is_none());
    }

    #[tokio::test]
    async fn a_full_window_waits_for_a_receipt() {
        let (outbox, mut batches) = opened(LONG);
        for shard in 1..=20_000 {
            outbox.push(ShardId(shard), pulse(), true, true);
        }
        let mut receipt = None;
        while outbox.inspect(SendQueue::can_send) {
            receipt = batches.next().await.unwrap().receipt.or(receipt);
        }
        let waiting = tokio::spawn(async move { next_shards(&mut batches).await });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        outbox.on_receipt(receipt.unwrap());
        assert!(!waiting.await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn only_the_open_stream_takes_messages() {
        let (outbox, mut ended) = opened(LONG);
        outbox.end_stream();
        outbox.reset();
        let mut current = outbox.batches(LONG);
        outbox.push(ShardId(1), awaited(), true, true);
        assert!(poll!(current.next()).is_pending());
        outbox.open_stream();
        assert!(ended.next().await.is_none());
        assert_eq!(next_shards(&mut current).await, [1]);
    }
}
