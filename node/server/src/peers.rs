//! Outgoing messages between data nodes. There is one stream to each other node, fed by all data threads. Each stream
//! has its own connection, which one data thread serves. The messages of a shard stay in order.
//! [`understudy_protocol::flow`] decides how shards share the stream.
//!
//! A broken stream is reopened after a delay. Messages in flight, and messages beyond the queue's limit, are lost. The
//! protocol tolerates that, because a replica that waits for a message retries.
//!
//! The peer confirms the batches that it has received with *receipts*. The *send window* limits the bytes that are sent
//! but not yet confirmed. Large messages are cut into *pieces* that fit the window.
//!
//! Receipts count as activity, so a connection gets a keep-alive ping only when nothing has arrived for a while.
//! Because of the window, little data is queued ahead of that ping, so even a very large record does not make the ping
//! time out.

mod breaks;
mod outbox;
mod parts;

pub use parts::Joiner;

use crate::directory::Directory;
use breaks::Breaks;
use bytes::Bytes;
use outbox::{BATCH_DELAY, Outbox};
use parking_lot::RwLock;
use parts::Splitter;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use understudy_proto::failure::Failure;
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::no_answer::why_no_answer;
use understudy_proto::v1::peer_client::PeerClient;
use understudy_proto::v1::peer_message::Kind;
use understudy_proto::v1::replication_client::ReplicationClient;
use understudy_proto::{ClusterId, NodeId, ProcessId, ShardId, v1};
use understudy_protocol::control::leaving::Stage;
use understudy_protocol::flow::{Batch, Piece};
use understudy_protocol::shard::effect::{Bulk, InTransit};
use understudy_protocol::shard::message::Message;
use understudy_runtime::channels::Channels;
use understudy_runtime::identity::{Channel, ServerId};

/// The number of batches buffered between the outbox and the connection.
const BATCHES_WAITING: usize = 4;
/// The delay before a broken stream is reopened.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// The outgoing streams to all other nodes.
pub struct Peers {
    me: ProcessId,
    cluster: ClusterId,
    directory: Arc<RwLock<Directory>>,
    channels: Channels,
    threads: Vec<Handle>,
    outboxes: RwLock<HashMap<NodeId, Arc<Outbox>>>,
    sent: SentBytes,
    /// This node's shutdown stage, which every batch carries.
    stage: AtomicU32,
}

/// The bytes passed to the streams, counted separately for log records, deltas and full copies.
#[derive(Default, Debug)]
pub struct SentBytes {
    pub records: AtomicU64,
    pub deltas: AtomicU64,
    pub full_copies: AtomicU64,
}

/// Why a stream ended.
enum StreamEnd {
    /// The peer was not reached, or refused the stream.
    NotOpened(String),
    Broke(String),
}

impl Peers {
    /// `channels` must not be shared, because a connection runs on the thread that first requests it.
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
            outboxes: RwLock::default(),
            sent: SentBytes::default(),
            stage: AtomicU32::new(Stage::Serving as u32),
        }
    }

    pub fn sent(&self) -> &SentBytes {
        &self.sent
    }

    /// Adds a message's size to the counter of its kind. Only the first piece carries the message, so it is counted
    /// once.
    fn count_bytes(&self, piece: &Piece<v1::PeerMessage>) {
        let counter = match piece.message.as_ref().and_then(|it| it.kind.as_ref()) {
            Some(Kind::Records(_)) => &self.sent.records,
            Some(Kind::Delta(_)) => &self.sent.deltas,
            Some(Kind::Chunk(_)) => &self.sent.full_copies,
            _ => return,
        };
        counter.fetch_add(piece.message_bytes as u64, Relaxed);
    }

    /// Whether the send queue to that node has space for more bulk data of this kind.
    pub fn has_capacity(&self, to: NodeId, bulk: Bulk) -> bool {
        let outbox = self.outboxes.read().get(&to).cloned();
        outbox.is_none_or(|outbox| outbox.inspect(|queue| queue.has_room(bulk)))
    }

    /// Returns the shard's records that are still queued for that node.
    pub fn in_transit(&self, to: NodeId, shard: ShardId) -> Option<InTransit> {
        let outbox = self.outboxes.read().get(&to).cloned()?;
        outbox.inspect(|queue| queue.in_transit(shard))
    }

    /// Queues a message without blocking. `awaited` means that something waits for the message, so it is not delayed
    /// for batching.
    pub fn send(self: &Arc<Self>, to: NodeId, shard: ShardId, message: Message, awaited: bool) {
        self.outbox(to).push(shard, message, awaited);
    }

    /// Announces this node's shutdown stage to other nodes. The caller repeats the call, because an announcement is
    /// lost if its stream breaks.
    pub fn announce_stage(self: &Arc<Self>, others: &[NodeId], stage: Stage) {
        let changed = self.stage.swap(stage as u32, Relaxed) != stage as u32;
        for other in others {
            self.outbox(*other).announce(changed);
        }
    }

    fn outbox(self: &Arc<Self>, to: NodeId) -> Arc<Outbox> {
        if let Some(outbox) = self.outboxes.read().get(&to) {
            return outbox.clone();
        }
        let mut outboxes = self.outboxes.write();
        let start = || {
            let outbox = Arc::new(Outbox::default());
            let thread = &self.threads[to.0 as usize % self.threads.len()];
            thread.spawn(self.clone().run(to, outbox.clone()));
            outbox
        };
        outboxes.entry(to).or_insert_with(start).clone()
    }

    async fn run(self: Arc<Self>, to: NodeId, outbox: Arc<Outbox>) {
        let mut breaks = Breaks::default();
        loop {
            // A stream is only opened when there is something to send, so a removed node causes no reconnects.
            outbox.wait_until_sendable().await;
            match self.stream(to, &outbox).await {
                StreamEnd::NotOpened(why) => {
                    tracing::debug!(%to, %why, "cannot open the replication stream to a node")
                }
                StreamEnd::Broke(why) => match breaks.count(Instant::now()) {
                    Some(times) => tracing::warn!(
                        %to, times, %why,
                        "the replication stream to a node keeps breaking; check the link, or raise network.keepalive_ms"
                    ),
                    None => tracing::debug!(%to, %why, "the replication stream to a node broke"),
                },
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
            outbox.reset();
        }
    }

    /// Opens one stream, and runs it until it ends.
    async fn stream(&self, to: NodeId, outbox: &Outbox) -> StreamEnd {
        let Some(address) = self.directory.read().internal_address(to) else {
            return StreamEnd::NotOpened("its address is not known".to_string());
        };
        let expected = ServerId::node(self.cluster, to);
        let channel = match self.channels.get(&address, expected) {
            Ok(channel) => channel,
            Err(why) => return StreamEnd::NotOpened(why),
        };
        let mut client =
            PeerClient::new(channel.clone()).max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX);
        let (batches, stream) = mpsc::channel(BATCHES_WAITING);
        let end = match client.send(ReceiverStream::new(stream)).await {
            Ok(receipts) => {
                let receipts = take_receipts(receipts.into_inner(), outbox);
                self.send_until(receipts, to, outbox, batches).await
            }
            Err(status) if status.code() == Code::Unimplemented => {
                self.stream_without_receipts(channel, to, outbox).await
            }
            Err(status) => return StreamEnd::NotOpened(describe(&address, &status)),
        };
        StreamEnd::Broke(match end {
            Ok(()) => format!("{address} closed it"),
            Err(status) => describe(&address, &status),
        })
    }

    /// Runs the stream to a node of an older release, which has no `Peer` service.
    async fn stream_without_receipts(
        &self,
        channel: Channel,
        to: NodeId,
        outbox: &Outbox,
    ) -> Result<(), Status> {
        outbox.disable_window();
        let mut client =
            ReplicationClient::new(channel).max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX);
        let (batches, stream) = mpsc::channel(BATCHES_WAITING);
        let delivery = async { client.deliver(ReceiverStream::new(stream)).await.map(drop) };
        self.send_until(delivery, to, outbox, batches).await
    }

    /// Sends batches until the call ends, and returns how it ended.
    async fn send_until(
        &self,
        call: impl Future<Output = Result<(), Status>>,
        to: NodeId,
        outbox: &Outbox,
        batches: mpsc::Sender<v1::PeerBatch>,
    ) -> Result<(), Status> {
        let sending = async {
            let mut splitter = Splitter::default();
            while let Ok(permit) = batches.reserve().await {
                permit.send(self.encode_batch(to, outbox.take(BATCH_DELAY).await, &mut splitter));
            }
        };
        tokio::select! {
            biased;
            end = call => end,
            () = sending => Ok(()),
        }
    }

    fn encode_batch(
        &self,
        to: NodeId,
        batch: Batch<v1::PeerMessage>,
        splitter: &mut Splitter,
    ) -> v1::PeerBatch {
        v1::PeerBatch {
            cluster_id: Bytes::copy_from_slice(&self.cluster.to_bytes()),
            from_node: self.me.node.0,
            from_store: Bytes::copy_from_slice(&self.me.store.to_bytes()),
            from_incarnation: self.me.incarnation.0,
            to_node: to.0,
            messages: batch
                .pieces
                .into_iter()
                .inspect(|piece| self.count_bytes(piece))
                .map(|piece| splitter.encode(piece))
                .collect(),
            feature_level: self.directory.read().settings().feature_level.0,
            stop_stage: self.stage.load(Relaxed),
            receipt: batch.receipt.unwrap_or(0),
            packed: Bytes::new(),
        }
    }
}

async fn take_receipts(
    mut receipts: Streaming<v1::PeerReceipt>,
    outbox: &Outbox,
) -> Result<(), Status> {
    while let Some(receipt) = receipts.message().await? {
        outbox.on_receipt(receipt.number);
    }
    Ok(())
}

fn describe(address: &str, status: &Status) -> String {
    match Failure::from_status(status) {
        Some(failure) => format!("{address}: {failure}"),
        None => why_no_answer(address, status),
    }
}
