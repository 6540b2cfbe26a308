//! The `Inventory` service of a data node, and the call of it: what a store holds, for new managers after the old were lost.
//!
//! While no manager takes the registration it is all that the node serves.

use crate::data_node::inventory::Holder;
use crate::data_node::node::{Node, stopping, store_failure};
use bytes::{Bytes, BytesMut};
use futures::Stream;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};
use understudy_ports::identity::{Channel, MemberId, OwnId, ServerId};
use understudy_ports::listening::{self, Listener};
use understudy_ports::stop::{Stop, Stopper, stopper};
use understudy_proto::ClusterId;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::inventory_client::InventoryClient;
use understudy_proto::v1::inventory_server::{
    Inventory as InventoryService, InventoryServer as Served,
};
use understudy_proto::v1::{InventoryPart, InventoryRequest};
use understudy_protocol::control::message;
use understudy_protocol::tables::recovery::Inventory;

const PART_BYTES: usize = 1024 * 1024;
/// A registration that is taken at once needs no such server.
const PATIENCE: Duration = Duration::from_millis(500);
/// For connections that are open when the node's own services take the port over.
const END_LIMIT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub struct InventoryServer {
    holder: Holder,
    /// `None`: the process has opened no copy yet.
    node: Option<Arc<Node>>,
}

impl InventoryServer {
    pub(crate) fn new(node: Arc<Node>) -> InventoryServer {
        InventoryServer {
            holder: node.holder.clone(),
            node: Some(node),
        }
    }
}

type Parts = Pin<Box<dyn Stream<Item = Result<InventoryPart, Status>> + Send>>;

#[tonic::async_trait]
impl InventoryService for InventoryServer {
    type TakeStream = Parts;

    async fn take(&self, request: Request<InventoryRequest>) -> Result<Response<Parts>, Status> {
        let asked = ClusterId::from_slice(&request.into_inner().cluster_id);
        let asked = asked.ok_or_else(|| Failure::field("cluster_id", "cluster_id has 16 bytes"))?;
        if self.holder.cluster.is_some_and(|here| here != asked) {
            let why = "this node is of another cluster";
            return Err(Failure::no(Reason::NotAllowed, why).into());
        }
        let holder = self.holder.clone();
        let reading = tokio::task::spawn_blocking(move || holder.inventory());
        let read = reading.await.map_err(|_| stopping())?;
        let mut read = read.map_err(|error| store_failure(&error))?;
        if let Some(node) = &self.node {
            let reports: BTreeMap<_, _> = node.host.reports().await.into_iter().collect();
            read.leave_out_deleted(|shard| Some(reports.get(&shard)?.position));
        }
        let mut rest = Bytes::from(message::encode(&read));
        let mut parts = Vec::new();
        while !rest.is_empty() {
            let part = rest.split_to(rest.len().min(PART_BYTES));
            parts.push(Ok(InventoryPart { part }));
        }
        Ok(Response::new(Box::pin(futures::stream::iter(parts))))
    }
}

/// Serves the inventory on the internal port until the node's own services take it over.
#[derive(Debug)]
pub(crate) struct UntilRegistered {
    stopper: Stopper,
    serving: JoinHandle<()>,
}

impl UntilRegistered {
    pub(crate) fn start(
        port: &Listener,
        connections_max: usize,
        holder: Holder,
    ) -> UntilRegistered {
        let (stopper, stop) = stopper();
        // The same socket under another descriptor: connections that come later are the node's.
        let shared = port.try_clone();
        let serving = tokio::spawn(async move {
            match shared {
                Ok(port) => serve(port, connections_max, holder, stop).await,
                Err(error) => tracing::warn!(%error, "the inventory is not served"),
            }
        });
        UntilRegistered { stopper, serving }
    }

    pub(crate) async fn end(mut self) {
        self.stopper.stop();
        if tokio::time::timeout(END_LIMIT, &mut self.serving)
            .await
            .is_err()
        {
            self.serving.abort();
        }
    }
}

async fn serve(port: Listener, connections_max: usize, holder: Holder, stop: Stop) {
    tokio::select! {
        () = tokio::time::sleep(PATIENCE) => {}
        () = stop.wait() => return,
    }
    let own = ServerId {
        cluster: holder.cluster,
        member: holder.node.map(MemberId::Node),
    };
    let port = port.identified(OwnId::new(move || own));
    let routes = Routes::new(Served::new(InventoryServer { holder, node: None }));
    let served = listening::serve(listening::server(), routes, port, connections_max, stop);
    if let Err(error) = served.await {
        tracing::warn!(%error, "the inventory is not served any more");
    }
}

/// Asks the node at the other end. An error tells a person why there is no answer.
pub async fn ask(
    channel: Channel,
    cluster: ClusterId,
    limit: Duration,
) -> Result<Inventory, String> {
    let asked = async {
        let request = InventoryRequest {
            cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
        };
        let mut stream = InventoryClient::new(channel)
            .take(request)
            .await?
            .into_inner();
        let mut bytes = BytesMut::new();
        while let Some(part) = stream.message().await? {
            bytes.extend_from_slice(&part.part);
        }
        Ok::<_, Status>(bytes)
    };
    let bytes = match tokio::time::timeout(limit, asked).await {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(status)) => return Err(in_words(&status)),
        Err(_) => return Err("it does not answer in time".to_string()),
    };
    message::decode(&bytes).map_err(|why| format!("its answer cannot be read: {why}"))
}

fn in_words(status: &Status) -> String {
    match (status.code(), Failure::from_status(status)) {
        (Code::Unimplemented, _) => {
            "it is no data node, or of a version that cannot tell: stop it and start it with this one"
                .to_string()
        }
        (_, Some(failure)) => failure.message,
        (_, None) => format!("it is not reached: {}", status.message()),
    }
}
