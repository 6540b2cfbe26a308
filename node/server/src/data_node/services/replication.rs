//! Receives the replication streams of other nodes: `Peer.Send`, and `Replication.Deliver` from nodes of older
//! releases. The calls have their own routes instead of generated services, so that large batches are not copied and
//! every frame counts as an arrival.
//!
//! A stream for another cluster or node is refused. A message that fails to decode ends its stream, and the sender opens
//! a new one.

use super::replica::check_cluster;
use crate::data_node::arrivals::StreamMeter;
use crate::data_node::node::Node;
use crate::framing::MessageReader;
use crate::peers::{BatchDecoder, DELIVER_PATH, SEND_PATH};
use crate::shard::Delivery;
use crate::shard::admission::admit_message;
use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use axum::routing::any;
use futures::{Stream, TryStreamExt, future, stream};
use prost::Message;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::codec::EncodeBody;
use tonic::metadata::GRPC_CONTENT_TYPE;
use understudy_proto::codec::Exact;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::v1::{DeliverEnd, PeerBatch, PeerReceipt};
use understudy_proto::{NodeId, ReplicaId, StoreId};
use understudy_protocol::control::Arrival;
use understudy_protocol::control::shutdown::Stage;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::shard::effect::Pace;

pub fn routes(node: Arc<Node>) -> Router {
    Router::new()
        .route(SEND_PATH, any(send))
        .route(DELIVER_PATH, any(deliver))
        .with_state(node)
}

async fn send(State(node): State<Arc<Node>>, body: Body) -> Response {
    respond(Incoming::new(node, body))
}

async fn deliver(State(node): State<Arc<Node>>, body: Body) -> Response {
    match Incoming::new(node, body)
        .try_for_each(|_| future::ok(()))
        .await
    {
        Ok(()) => respond(stream::iter([Ok(DeliverEnd {})])),
        Err(status) => status.into_http(),
    }
}

fn respond<T: Message + 'static>(
    messages: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> Response {
    let body = EncodeBody::new_server(Exact::default(), messages, None, Default::default(), None);
    let mut response = Response::new(Body::new(body));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// One stream from another node. Polling it processes batches, and yields the receipts that they request. A receipt
/// tells the sender how far its batches were received.
struct Incoming {
    node: Arc<Node>,
    batches: MessageReader,
    decoder: BatchDecoder,
    /// The sender, from the last batch that named it.
    from: Option<ReplicaId>,
    meter: StreamMeter,
    delivery: Delivery,
}

impl Stream for Incoming {
    type Item = Result<PeerReceipt, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            let on_frame = || this.meter.on_frame(&this.node);
            let Some(encoded) = ready!(this.batches.poll_message(context, on_frame))? else {
                return Poll::Ready(None);
            };
            let batch =
                PeerBatch::decode(encoded).map_err(|why| Status::internal(why.to_string()))?;
            let number = batch.receipt;
            this.on_batch(batch)?;
            if number != 0 {
                return Poll::Ready(Some(Ok(PeerReceipt { number })));
            }
        }
    }
}

impl Incoming {
    fn new(node: Arc<Node>, body: Body) -> Incoming {
        Incoming {
            batches: MessageReader::new(body, INTERNAL_MESSAGE_BYTES_MAX).slicing_frames(),
            decoder: BatchDecoder::default(),
            from: None,
            meter: StreamMeter::default(),
            delivery: node.host.new_delivery(),
            node,
        }
    }

    fn on_batch(&mut self, batch: PeerBatch) -> Result<(), Status> {
        let from = match self.from {
            Some(from) if batch.cluster_id.is_empty() => from,
            _ => self.accept_sender(&batch)?,
        };
        let stage = Stage::from_wire(batch.stop_stage);
        self.node.stopping_peers.on_stage(from.node, stage);
        let mut arrival = Arrival::Bytes;
        let is_writer_full = self.node.pace.is_writer_full();
        let result = self.decoder.decode(from, batch, |shard, message| {
            arrival = Arrival::Message;
            if admit_message(&message, is_writer_full) {
                self.delivery.push(shard, message);
            }
        });
        self.meter.on_batch(&self.node, from.node, arrival);
        // Messages before a malformed one are still delivered, because the batch carries the replication heartbeats of
        // all shards.
        self.delivery.deliver(from.node);
        result.map_err(|why| malformed(why.0))
    }

    /// Checks the fields that later batches of the stream may omit, and returns the sender.
    fn accept_sender(&mut self, batch: &PeerBatch) -> Result<ReplicaId, Status> {
        check_cluster(&self.node, &batch.cluster_id)?;
        if batch.to_node != self.node.me.node.0 {
            return Err(
                Failure::no(Reason::NotAllowed, "the messages are for another node").into(),
            );
        }
        let store = StoreId::from_slice(&batch.from_store)
            .ok_or_else(|| malformed("a store id has 16 bytes"))?;
        // The sender may have learned of a new feature level before this node did.
        let level = FeatureLevel::from_wire(batch.feature_level);
        self.node.database.raise_feature_level(level);
        let node = NodeId(batch.from_node);
        Ok(*self.from.insert(ReplicaId { node, store }))
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if let Some(from) = self.from {
            self.node.stopping_peers.on_disconnect(from.node);
        }
    }
}

fn malformed(why: &str) -> Status {
    Failure::field("messages", why).into()
}
