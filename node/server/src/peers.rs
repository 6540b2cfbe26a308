//! Outgoing messages between data nodes: one stream to each other node, fed by all data threads, over a connection of its own that one
//! of them serves. The messages of a shard stay in order. [`understudy_protocol::flow`] decides how shards share the stream.
//!
//! A stream that breaks is opened again after a pause; what was on it, and what gathers beyond the bound, is lost. The
//! protocol expects that: whoever waits asks again.
//!
//! The peer's receipts count as activity, so a connection gets a keep-alive ping only when no bytes have arrived for a while. The ping
//! then waits behind one send window at most, however large a record is.

mod breaks;
mod outbox;
mod parts;

pub use parts::Joiner;

use crate::directory::Directory;
use breaks::Breaks;
use bytes::Bytes;
use outbox::{GATHER, Outbox};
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
use understudy_ports::channels::Channels;
use understudy_ports::identity::{Channel, ServerId};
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

/// Batches between the outbox and the connection.
const BATCHES_WAITING: usize = 4;
/// Before a broken stream is opened again.
const PAUSE: Duration = Duration::from_millis(50);

/// The ways to all other nodes.
pub struct Peers {
    me: ProcessId,
    cluster: ClusterId,
    directory: Arc<RwLock<Directory>>,
    channels: Channels,
    threads: Vec<Handle>,
    outboxes: RwLock<HashMap<NodeId, Arc<Outbox>>>,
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

/// Why a stream ended.
enum Ended {
    /// The peer was not reached, or refused the stream.
    NotOpened(String),
    Broke(String),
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
            outboxes: RwLock::default(),
            sent: SentBytes::default(),
            stage: AtomicU32::new(Stage::Serving as u32),
        }
    }

    pub fn sent(&self) -> &SentBytes {
        &self.sent
    }

    /// A message counts when its first piece is sent.
    fn count(&self, piece: &Piece<v1::PeerMessage>) {
        let counter = match piece.message.as_ref().and_then(|it| it.kind.as_ref()) {
            Some(Kind::Records(_)) => &self.sent.records,
            Some(Kind::Delta(_)) => &self.sent.deltas,
            Some(Kind::Chunk(_)) => &self.sent.full_copies,
            _ => return,
        };
        counter.fetch_add(piece.message_bytes as u64, Relaxed);
    }

    /// Whether the send queue to that node needs more data of this kind.
    pub fn has_room(&self, to: NodeId, bulk: Bulk) -> bool {
        let outbox = self.outboxes.read().get(&to).cloned();
        outbox.is_none_or(|outbox| outbox.inspect(|queue| queue.has_room(bulk)))
    }

    /// The records of the shard that still wait for that node.
    pub fn in_transit(&self, to: NodeId, shard: ShardId) -> Option<InTransit> {
        let outbox = self.outboxes.read().get(&to).cloned()?;
        outbox.inspect(|queue| queue.in_transit(shard))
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
            // To a node that was removed nothing is sent any more.
            outbox.has_some().await;
            match self.stream(to, &outbox).await {
                Ended::NotOpened(why) => {
                    tracing::debug!(%to, %why, "cannot open a stream to a node")
                }
                Ended::Broke(why) => match breaks.count(Instant::now()) {
                    Some(times) => tracing::warn!(
                        %to, times, %why,
                        "the replication stream to a node keeps breaking; check the link, or raise network.keepalive_ms"
                    ),
                    None => tracing::debug!(%to, %why, "the stream to a node broke"),
                },
            }
            tokio::time::sleep(PAUSE).await;
            outbox.reset();
        }
    }

    /// One stream, until it ends.
    async fn stream(&self, to: NodeId, outbox: &Outbox) -> Ended {
        let Some(address) = self.directory.read().internal_address(to) else {
            return Ended::NotOpened("its address is not known".to_string());
        };
        let expected = ServerId::node(self.cluster, to);
        let channel = match self.channels.get(&address, expected) {
            Ok(channel) => channel,
            Err(why) => return Ended::NotOpened(why),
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
            Err(status) => return Ended::NotOpened(describe(&address, &status)),
        };
        Ended::Broke(match end {
            Ok(()) => format!("{address} closed it"),
            Err(status) => describe(&address, &status),
        })
    }

    /// The stream to a node of a release that has no `Peer` service.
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
                permit.send(self.batch(to, outbox.take(GATHER).await, &mut splitter));
            }
        };
        tokio::select! {
            biased;
            end = call => end,
            () = sending => Ok(()),
        }
    }

    fn batch(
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
                .inspect(|piece| self.count(piece))
                .map(|piece| splitter.encode(piece))
                .collect(),
            feature_level: self.directory.read().settings().feature_level.0,
            stop_stage: self.stage.load(Relaxed),
            receipt: batch.receipt.unwrap_or(0),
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
