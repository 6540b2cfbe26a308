//! Outgoing messages between data nodes: one ordered stream to each other node, fed by all data threads, over a connection of its own
//! that one of them serves.
//!
//! A stream that breaks is opened again after a pause; what was on it, and what gathers beyond the bound, is lost. The
//! protocol expects that: whoever waits asks again.

use crate::directory::Directory;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use understudy_ports::channels::Channels;
use understudy_ports::wire::peer;
use understudy_proto::failure::Failure;
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::no_answer::why_no_answer;
use understudy_proto::v1::peer_message::Kind;
use understudy_proto::v1::replication_client::ReplicationClient;
use understudy_proto::{ClusterId, NodeId, ProcessId, ShardId, v1};
use understudy_protocol::control::leaving::Stage;
use understudy_protocol::object::Object;
use understudy_protocol::shard::message::Message;

/// Bytes that wait for one peer; beyond it further messages are dropped.
const WAITING_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bytes of one batch, unless a single message is larger.
const BATCH_BYTES: usize = 1024 * 1024;
/// How long a message waits for others for which nobody waits either. The pulses of all shards of a node, and the answers to
/// them, so make one batch each, and under load the records of many writes, and what acknowledges them; a lease lasts a hundred
/// times as long.
const GATHER: Duration = Duration::from_millis(5);
/// How often a node that stops says so to those for whom it has nothing else.
const TELL_EVERY: Duration = Duration::from_millis(100);
/// Before a broken stream is opened again.
const PAUSE: Duration = Duration::from_millis(50);

/// The ways to all other nodes.
pub struct Peers {
    me: ProcessId,
    cluster: ClusterId,
    directory: Arc<RwLock<Directory>>,
    channels: Channels,
    threads: Vec<Handle>,
    outboxes: Mutex<HashMap<NodeId, Arc<Outbox>>>,
    sent: SentBytes,
    /// What every batch tells of this node's own stop.
    stage: AtomicU32,
}

/// Bytes of messages that were handed to the streams, by what brings a copy up to date.
#[derive(Default, Debug)]
pub struct SentBytes {
    pub records: AtomicU64,
    pub deltas: AtomicU64,
    pub full_copies: AtomicU64,
}

#[derive(Default)]
struct Outbox {
    waiting: Mutex<Queued>,
    arrived: Notify,
}

#[derive(Default)]
struct Queued {
    messages: Vec<(ShardId, Message)>,
    bytes: usize,
    /// Somebody waits for one of them, or for a batch without any.
    urgent: bool,
    /// When the last batch went.
    taken: Option<Instant>,
}

impl Peers {
    /// `channels`: which nobody else uses, for a connection lives on the thread that first asks for it.
    pub fn new(
        me: ProcessId,
        cluster: ClusterId,
        directory: Arc<RwLock<Directory>>,
        channels: Channels,
        threads: Vec<Handle>,
    ) -> Peers {
        Peers {
            me,
            cluster,
            directory,
            channels,
            threads,
            outboxes: Mutex::default(),
            sent: SentBytes::default(),
            stage: AtomicU32::new(Stage::Serving as u32),
        }
    }

    pub fn sent(&self) -> &SentBytes {
        &self.sent
    }

    fn count(&self, message: &v1::PeerMessage) {
        let counter = match message.kind {
            Some(Kind::Records(_)) => &self.sent.records,
            Some(Kind::Delta(_)) => &self.sent.deltas,
            Some(Kind::Chunk(_)) => &self.sent.full_copies,
            _ => return,
        };
        counter.fetch_add(message.encoded_len() as u64, Relaxed);
    }

    /// Puts a message on the way. Never waits. `awaited`: somebody waits for it.
    pub fn send(self: &Arc<Self>, to: NodeId, shard: ShardId, message: Message, awaited: bool) {
        self.outbox(to).push(shard, message, awaited);
    }

    /// Tells other nodes how far this one is with its stop. Said again and again, it gets over streams that break.
    pub fn tell(self: &Arc<Self>, others: &[NodeId], stage: Stage) {
        let new = self.stage.swap(stage as u32, Relaxed) != stage as u32;
        for other in others {
            self.outbox(*other).tell(new);
        }
    }

    fn outbox(self: &Arc<Self>, to: NodeId) -> Arc<Outbox> {
        let mut outboxes = self.outboxes.lock();
        let start = || {
            let outbox = Arc::new(Outbox::default());
            let thread = &self.threads[to.0 as usize % self.threads.len()];
            thread.spawn(self.clone().run(to, outbox.clone()));
            outbox
        };
        outboxes.entry(to).or_insert_with(start).clone()
    }

    async fn run(self: Arc<Self>, to: NodeId, outbox: Arc<Outbox>) {
        loop {
            // To a node that was removed nothing is sent any more.
            outbox.has_some().await;
            if let Err(why) = self.stream(to, &outbox).await {
                tracing::debug!(%to, %why, "the stream to a node broke");
            }
            tokio::time::sleep(PAUSE).await;
            *outbox.waiting.lock() = Queued::default();
        }
    }

    /// One stream, until it breaks.
    async fn stream(&self, to: NodeId, outbox: &Outbox) -> Result<(), String> {
        let address = self
            .directory
            .read()
            .internal_address(to)
            .ok_or("its address is not known")?;
        let channel = self.channels.get(&address)?;
        let mut client = ReplicationClient::new(channel)
            .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX);
        let (batches, stream) = mpsc::channel(4);
        let delivery = client.deliver(ReceiverStream::new(stream));
        tokio::pin!(delivery);
        let ended = |ended: Result<_, Status>| match ended {
            Ok(_) => format!("{address} closed it"),
            Err(status) => match Failure::from_status(&status) {
                Some(failure) => format!("{address}: {failure}"),
                None => why_no_answer(&address, &status),
            },
        };
        loop {
            tokio::select! {
                end = &mut delivery => return Err(ended(end)),
                permit = batches.reserve() => {
                    let permit = permit.map_err(|_| "closed")?;
                    tokio::select! {
                        end = &mut delivery => return Err(ended(end)),
                        messages = outbox.take(GATHER) => permit.send(self.batch(to, messages)),
                    }
                }
            }
        }
    }

    fn batch(&self, to: NodeId, messages: Vec<(ShardId, Message)>) -> v1::PeerBatch {
        v1::PeerBatch {
            cluster_id: Bytes::copy_from_slice(&self.cluster.to_bytes()),
            from_node: self.me.node.0,
            from_store: Bytes::copy_from_slice(&self.me.store.to_bytes()),
            from_incarnation: self.me.incarnation.0,
            to_node: to.0,
            messages: messages
                .into_iter()
                .map(|(shard, message)| peer::encode(shard, message))
                .inspect(|message| self.count(message))
                .collect(),
            feature_level: self.directory.read().settings().feature_level.0,
            stop_stage: self.stage.load(Relaxed),
        }
    }
}

impl Outbox {
    fn push(&self, shard: ShardId, message: Message, awaited: bool) {
        let size = weight(&message);
        let mut waiting = self.waiting.lock();
        // The record of a lone write waits for no others.
        let urgent = awaited || matches!(message, Message::Records(_)) && waiting.has_rested();
        if waiting.bytes + size > WAITING_BYTES_MAX && !waiting.messages.is_empty() {
            return;
        }
        waiting.bytes += size;
        waiting.messages.push((shard, message));
        if waiting.messages.len() == 1 || (urgent && !waiting.urgent) {
            self.arrived.notify_one();
        }
        waiting.urgent |= urgent;
    }

    /// A batch is to go soon, whatever it has; `now`: at once.
    fn tell(&self, now: bool) {
        let mut waiting = self.waiting.lock();
        if now
            || waiting
                .taken
                .is_none_or(|taken| taken.elapsed() >= TELL_EVERY)
        {
            waiting.urgent = true;
            self.arrived.notify_one();
        }
    }

    /// What gathered, up to the size of a batch; waits for the first, and so much longer while nobody waits for any of it.
    async fn take(&self, gather: Duration) -> Vec<(ShardId, Message)> {
        self.has_some().await;
        let urgent = self.wait_for(|waiting| waiting.urgent);
        // Either way there is a batch.
        let _ = tokio::time::timeout(gather, urgent).await;
        self.waiting.lock().take_batch()
    }

    async fn has_some(&self) {
        let has_some = |waiting: &Queued| waiting.urgent || !waiting.messages.is_empty();
        self.wait_for(has_some).await;
    }

    async fn wait_for(&self, holds: impl Fn(&Queued) -> bool) {
        loop {
            let arrived = self.arrived.notified();
            if holds(&self.waiting.lock()) {
                return;
            }
            arrived.await;
        }
    }
}

impl Queued {
    fn has_rested(&self) -> bool {
        self.taken.is_none_or(|taken| taken.elapsed() >= GATHER)
    }

    fn take_batch(&mut self) -> Vec<(ShardId, Message)> {
        self.taken = Some(Instant::now());
        if self.bytes <= BATCH_BYTES {
            (self.bytes, self.urgent) = (0, false);
            return std::mem::take(&mut self.messages);
        }
        // The rest waited for long enough.
        self.urgent = true;
        let mut bytes = 0;
        let mut count = 0;
        for (_, message) in &self.messages {
            let size = weight(message);
            if count > 0 && bytes + size > BATCH_BYTES {
                break;
            }
            bytes += size;
            count += 1;
        }
        self.bytes -= bytes;
        let rest = self.messages.split_off(count);
        std::mem::replace(&mut self.messages, rest)
    }
}

fn weight(message: &Message) -> usize {
    64 + match message {
        Message::Records(records) => records.records.iter().map(|r| r.size() + 8).sum(),
        Message::CopyChunk(chunk) => {
            let objects = chunk.objects.iter();
            let bytes: usize = objects.map(|(key, o)| key.len() + object_weight(o)).sum();
            bytes + chunk.dedup.len() * 64
        }
        Message::Delta(chunk) => {
            let objects = chunk.objects.iter();
            let bytes: usize = objects
                .map(|(key, o)| key.len() + o.as_ref().map_or(0, object_weight))
                .sum();
            bytes + chunk.dedup.len() * 64
        }
        Message::Submit(submit) => {
            let orphans = submit.orphans.iter();
            orphans
                .map(|o| o.record.bytes.len() + 24 * o.epoch_starts.len() + 8)
                .sum()
        }
        Message::Submitted(submitted) => submitted.reconciled.len() * 48,
        Message::Scrubbed(scrubbed) => {
            let entries = scrubbed.entries.iter();
            entries.map(|entry| entry.key.len() + 40).sum()
        }
        _ => 0,
    }
}

fn object_weight(object: &Object) -> usize {
    let components = object.components.iter();
    components.map(|c| c.name.len() + c.value.size() + 24).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::poll;
    use std::pin::pin;
    use understudy_proto::{Epoch, LogPosition};
    use understudy_protocol::shard::message::{Pulse, Records, Reject};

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

    fn shards(messages: &[(ShardId, Message)]) -> Vec<u64> {
        messages.iter().map(|(shard, _)| shard.0).collect()
    }

    #[tokio::test]
    async fn pulses_go_together_or_with_the_first_message_that_somebody_waits_for() {
        let (outbox, long) = (Outbox::default(), Duration::from_secs(3_600));
        let mut taken = pin!(outbox.take(long));
        assert!(poll!(&mut taken).is_pending());
        for shard in 1..=3 {
            outbox.push(ShardId(shard), pulse(), false);
            assert!(poll!(&mut taken).is_pending());
        }
        outbox.push(ShardId(4), awaited(), true);
        assert_eq!(shards(&taken.await), [1, 2, 3, 4]);
        // What nobody waits for does not wait for ever either.
        outbox.push(ShardId(5), pulse(), false);
        assert_eq!(shards(&outbox.take(Duration::ZERO).await), [5]);
        outbox.push(ShardId(6), awaited(), true);
        assert_eq!(shards(&outbox.take(long).await), [6]);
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
        });
        outbox.push(ShardId(2), records, false);
        let taken = outbox.take(Duration::from_secs(3_600)).await;
        assert_eq!(shards(&taken), [1, 2]);
    }
}
