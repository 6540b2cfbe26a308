//! The internal services of a data node: messages from other copies, and seals from the managers' leader.
//!
//! A call of another cluster or for another node is refused; a message that does not decode ends its stream, and the
//! sender begins a new one.

use crate::data_node::arrivals::StreamMeter;
use crate::data_node::node::{Node, store_failure};
use crate::peers::Joiner;
use futures::stream::{BoxStream, try_unfold};
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};
use understudy_ports::clock;
use understudy_ports::wire::manager_calls::{from_seen_tables, to_seen_tables, with_seen_tables};
use understudy_ports::wire::peer;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::peer_server::Peer;
use understudy_proto::v1::replica_server::Replica;
use understudy_proto::v1::replication_server::Replication;
use understudy_proto::v1::{ControlRequest, ControlResponse, DeliverEnd, PeerBatch, PeerReceipt};
use understudy_proto::{ClusterId, CopyId, NodeId, StoreId};
use understudy_protocol::control::Arrival;
use understudy_protocol::control::describe::{
    DescribeAnswer, DescribeRequest, DescribedCopy, LogEnd, beyond,
};
use understudy_protocol::control::leaving::Stage;
use understudy_protocol::control::message::{
    self, HandOverAnswer, HandOverOutcome, HandOverRequest, SealAnswer, SealOutcome, SealRequest,
};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::store::Stored;

/// The service that other nodes deliver to.
#[derive(Debug)]
pub struct ReplicationServer {
    node: Arc<Node>,
}

/// One stream from another node.
struct Incoming {
    node: Arc<Node>,
    batches: Streaming<PeerBatch>,
    joiner: Joiner,
    from: Option<NodeId>,
    meter: Option<Arc<StreamMeter>>,
}

/// The service that the managers' leader calls.
#[derive(Debug)]
pub struct ReplicaServer {
    node: Arc<Node>,
}

impl ReplicationServer {
    pub fn new(node: Arc<Node>) -> ReplicationServer {
        ReplicationServer { node }
    }
}

impl Incoming {
    fn new(node: Arc<Node>, request: Request<Streaming<PeerBatch>>) -> Incoming {
        Incoming {
            node,
            meter: request.extensions().get().cloned(),
            batches: request.into_inner(),
            joiner: Joiner::default(),
            from: None,
        }
    }

    /// Takes batches until one asks for a receipt. `None`: the stream has ended.
    async fn next_receipt(&mut self) -> Result<Option<PeerReceipt>, Status> {
        while let Some(batch) = self.batches.message().await? {
            self.from = Some(NodeId(batch.from_node));
            let number = batch.receipt;
            self.take(batch)?;
            if number != 0 {
                return Ok(Some(PeerReceipt { number }));
            }
        }
        Ok(None)
    }

    fn take(&mut self, batch: PeerBatch) -> Result<(), Status> {
        let malformed = |why: &str| Status::from(Failure::field("messages", why));
        check_cluster(&self.node, &batch.cluster_id)?;
        if batch.to_node != self.node.me.node.0 {
            return Err(
                Failure::no(Reason::NotAllowed, "the messages are for another node").into(),
            );
        }
        let store = StoreId::from_slice(&batch.from_store)
            .ok_or_else(|| malformed("a store id has 16 bytes"))?;
        let from = CopyId {
            node: NodeId(batch.from_node),
            store,
        };
        // It may have heard of the level before this node.
        let level = FeatureLevel::told(batch.feature_level);
        self.node.database.raise_feature_level(level);
        let stage = Stage::told(batch.stop_stage);
        self.node.others_that_stop.heard(from.node, stage);
        let mut messages = Vec::with_capacity(batch.messages.len());
        let mut taken = Ok(());
        for sent in batch.messages {
            let whole = self.joiner.join(sent);
            match whole.and_then(|whole| whole.map(|it| peer::decode(from, it)).transpose()) {
                Ok(message) => messages.extend(message),
                Err(why) => {
                    taken = Err(malformed(why.0));
                    break;
                }
            }
        }
        if let Some(meter) = &self.meter {
            let arrival = match messages.is_empty() {
                true => Arrival::Bytes,
                false => Arrival::Message,
            };
            meter.on_batch(from.node, arrival);
        }
        // Those before it are as good as if they had come alone: the batch holds the pulses of all shards.
        self.node.host.deliver(from.node, messages);
        taken
    }
}

#[tonic::async_trait]
impl Replication for ReplicationServer {
    async fn deliver(
        &self,
        request: Request<Streaming<PeerBatch>>,
    ) -> Result<Response<DeliverEnd>, Status> {
        let mut incoming = Incoming::new(self.node.clone(), request);
        while incoming.next_receipt().await?.is_some() {}
        Ok(Response::new(DeliverEnd {}))
    }
}

#[tonic::async_trait]
impl Peer for ReplicationServer {
    type SendStream = BoxStream<'static, Result<PeerReceipt, Status>>;

    async fn send(
        &self,
        request: Request<Streaming<PeerBatch>>,
    ) -> Result<Response<Self::SendStream>, Status> {
        let incoming = Incoming::new(self.node.clone(), request);
        let receipts = try_unfold(incoming, |mut incoming| async move {
            let receipt = incoming.next_receipt().await?;
            Ok(receipt.map(|receipt| (receipt, incoming)))
        });
        Ok(Response::new(Box::pin(receipts)))
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if let Some(from) = self.from {
            self.node.others_that_stop.fell_silent(from);
        }
    }
}

impl ReplicaServer {
    pub fn new(node: Arc<Node>) -> ReplicaServer {
        ReplicaServer { node }
    }
}

#[tonic::async_trait]
impl Replica for ReplicaServer {
    async fn seal(
        &self,
        request: Request<ControlRequest>,
    ) -> Result<Response<ControlResponse>, Status> {
        let request = request.into_inner();
        check_cluster(&self.node, &request.cluster_id)?;
        check_managers(&self.node, &request)?;
        let asked: SealRequest = decode(&request)?;
        check_process(&self.node, asked.to)?;
        let sealing = asked.seals.into_iter().map(|seal| async move {
            let (claim, grace) = (seal.claim(), seal.grace(asked.longest));
            let sealed = self.node.host.seal(claim, grace).await;
            (claim, SealOutcome::of(sealed))
        });
        let seals = futures::future::join_all(sealing).await;
        respond(message::encode(&SealAnswer {
            from: self.node.me,
            seals,
        }))
    }

    async fn hand_over(
        &self,
        request: Request<ControlRequest>,
    ) -> Result<Response<ControlResponse>, Status> {
        let request = request.into_inner();
        check_cluster(&self.node, &request.cluster_id)?;
        check_managers(&self.node, &request)?;
        let asked: HandOverRequest = decode(&request)?;
        check_process(&self.node, asked.to)?;
        let give_up_at = clock::now() + asked.limit;
        let handing = asked.hand_overs.into_iter().map(|wanted| async move {
            let sealed = self.node.host.hand_over(wanted, give_up_at).await?;
            Some((wanted, HandOverOutcome::of(sealed)))
        });
        let answered = futures::future::join_all(handing).await;
        let hand_overs = answered.into_iter().flatten().collect();
        respond(message::encode(&HandOverAnswer {
            from: self.node.me,
            hand_overs,
        }))
    }

    async fn describe(
        &self,
        request: Request<ControlRequest>,
    ) -> Result<Response<ControlResponse>, Status> {
        let request = request.into_inner();
        check_cluster(&self.node, &request.cluster_id)?;
        let asked: DescribeRequest = decode(&request)?;
        check_process(&self.node, asked.to)?;
        respond(message::encode(&DescribeAnswer {
            from: self.node.me,
            copy: describe(&self.node, asked).await?,
        }))
    }

    async fn managers(
        &self,
        request: Request<ControlRequest>,
    ) -> Result<Response<ControlResponse>, Status> {
        let request = request.into_inner();
        check_cluster(&self.node, &request.cluster_id)?;
        let theirs = request.managers.unwrap_or_default();
        Ok(Response::new(ControlResponse {
            managers: self
                .node
                .managers
                .known()
                .newer_than(self.node.cluster, theirs),
            tables: from_seen_tables(self.node.managers.seen()),
            ..ControlResponse::default()
        }))
    }
}

/// `None`: there is no copy that can be read.
async fn describe(node: &Node, asked: DescribeRequest) -> Result<Option<DescribedCopy>, Status> {
    let Ok(view) = node.host.view_contents(asked.shard).await else {
        return Ok(None);
    };
    let (log, report) = (view.log, view.report);
    let mine = LogEnd {
        last: report.durable,
        epoch_starts: log.epoch_starts,
    };
    let own = mine.clone();
    let read = node
        .read_store(move |database| {
            let stored: &dyn Stored = database;
            beyond(stored, asked.shard, log.generation, log.base, &own, &asked)
        })
        .await?;
    let beyond = read.map_err(|error| store_failure(&error))?;
    Ok(Some(DescribedCopy {
        log: mine,
        promise: report.promise,
        complete: report.complete,
        orphans: report.orphans,
        beyond,
    }))
}

fn check_cluster(node: &Node, bytes: &[u8]) -> Result<(), Status> {
    match ClusterId::from_slice(bytes) {
        Some(cluster) if cluster == node.cluster => Ok(()),
        Some(_) => Err(Failure::no(Reason::NotAllowed, "the call is of another cluster").into()),
        None => Err(Failure::field("cluster_id", "cluster_id has 16 bytes").into()),
    }
}

/// Managers of before a recovery lead nobody any more. One that does not say which tables it has is believed.
fn check_managers(node: &Node, request: &ControlRequest) -> Result<(), Status> {
    let Some(theirs) = request.tables.map(to_seen_tables) else {
        return Ok(());
    };
    let seen = node.managers.seen().newest;
    if theirs.newest.recovery >= seen.recovery {
        return Ok(());
    }
    let why = "the managers of this cluster were recovered, and the call is of one from before";
    Err(with_seen_tables(Failure::no(Reason::NotAllowed, why), seen).into())
}

fn check_process(node: &Node, to: understudy_proto::ProcessId) -> Result<(), Status> {
    if to == node.me {
        return Ok(());
    }
    Err(Failure::no(
        Reason::NotAllowed,
        format!("the call is for {to}, here is {}", node.me),
    )
    .into())
}

fn decode<T: serde::de::DeserializeOwned>(request: &ControlRequest) -> Result<T, Status> {
    message::decode(&request.payload).map_err(|why| Failure::field("payload", why).into())
}

fn respond(payload: Vec<u8>) -> Result<Response<ControlResponse>, Status> {
    Ok(Response::new(ControlResponse {
        payload: payload.into(),
        ..ControlResponse::default()
    }))
}
