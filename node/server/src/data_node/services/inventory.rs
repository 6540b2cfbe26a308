//! The `Inventory` service of a data node, and its client. An inventory lists the contents of a store, from which new
//! managers rebuild their tables after the old managers were lost.
//!
//! Until a manager accepts the node's registration, the node serves only this service.

use crate::data_node::inventory::InventorySource;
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
use understudy_proto::ClusterId;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::inventory_client::InventoryClient;
use understudy_proto::v1::inventory_server::{
    Inventory as InventoryService, InventoryServer as Served,
};
use understudy_proto::v1::{InventoryPart, InventoryRequest};
use understudy_protocol::control::message;
use understudy_protocol::tables::recovery::Inventory;
use understudy_runtime::identity::{Channel, MemberId, OwnId, ServerId};
use understudy_runtime::listening::{self, Listener};
use understudy_runtime::stop::{Stop, Stopper, stopper};

const PART_BYTES: usize = 1024 * 1024;
/// The delay before the temporary server starts. A registration that succeeds at once needs no such server.
const START_DELAY: Duration = Duration::from_millis(500);
/// The time that open connections get to finish when the node's regular services take over the port.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub struct InventoryServer {
    source: InventorySource,
    /// `None` while the process has not opened any replica.
    node: Option<Arc<Node>>,
}

impl InventoryServer {
    pub(crate) fn new(node: Arc<Node>) -> InventoryServer {
        InventoryServer {
            source: node.inventory_source.clone(),
            node: Some(node),
        }
    }
}

type Parts = Pin<Box<dyn Stream<Item = Result<InventoryPart, Status>> + Send>>;

#[tonic::async_trait]
impl InventoryService for InventoryServer {
    type TakeStream = Parts;

    async fn take(&self, request: Request<InventoryRequest>) -> Result<Response<Parts>, Status> {
        let InventoryRequest { cluster_id, fence } = request.into_inner();
        let cluster = ClusterId::from_slice(&cluster_id);
        // A caller that only reads need not know the cluster.
        let cluster = cluster.or(self
            .source
            .cluster
            .filter(|_| cluster_id.is_empty() && fence == 0));
        let cluster =
            cluster.ok_or_else(|| Failure::field("cluster_id", "cluster_id has 16 bytes"))?;
        if self.source.cluster.is_some_and(|own| own != cluster) {
            let why = "this node belongs to another cluster";
            return Err(Failure::no(Reason::NotAllowed, why).into());
        }
        let source = self.source.clone();
        let reading = tokio::task::spawn_blocking(move || source.inventory(fence));
        let inventory = reading.await.map_err(|_| stopping())?;
        let mut inventory = inventory.map_err(|error| store_failure(&error))?;
        if let Some(node) = &self.node {
            let reports: BTreeMap<_, _> = node.host.reports().await.into_iter().collect();
            inventory.mask_deleted(|shard| Some(reports.get(&shard)?.position));
            let time = node
                .control()
                .cluster_time(understudy_runtime::clock::now());
            inventory.cluster_time_ms = time.map_or(0, |time| time.latest_ms);
        }
        let mut rest = Bytes::from(message::encode(&inventory));
        let mut parts = Vec::new();
        while !rest.is_empty() {
            let part = rest.split_to(rest.len().min(PART_BYTES));
            parts.push(Ok(InventoryPart { part }));
        }
        Ok(Response::new(Box::pin(futures::stream::iter(parts))))
    }
}

/// Serves the inventory on the internal port until the node's regular services take over the port.
#[derive(Debug)]
pub(crate) struct TemporaryServer {
    stopper: Stopper,
    serving: JoinHandle<()>,
}

impl TemporaryServer {
    pub(crate) fn start(
        port: &Listener,
        connections_max: usize,
        source: InventorySource,
    ) -> TemporaryServer {
        let (stopper, stop) = stopper();
        // This duplicates the socket's descriptor, so the socket stays open for the regular services afterwards.
        let shared = port.try_clone();
        let serving = tokio::spawn(async move {
            match shared {
                Ok(port) => serve(port, connections_max, source, stop).await,
                Err(error) => tracing::warn!(%error, "inventory service failed to start"),
            }
        });
        TemporaryServer { stopper, serving }
    }

    pub(crate) async fn end(mut self) {
        self.stopper.stop();
        if tokio::time::timeout(STOP_TIMEOUT, &mut self.serving)
            .await
            .is_err()
        {
            self.serving.abort();
        }
    }
}

async fn serve(port: Listener, connections_max: usize, source: InventorySource, stop: Stop) {
    tokio::select! {
        () = tokio::time::sleep(START_DELAY) => {}
        () = stop.wait() => return,
    }
    let own = ServerId {
        cluster: source.cluster,
        member: source.node.map(MemberId::Node),
    };
    let port = port.with_own_id(OwnId::new(move || own));
    let routes = Routes::new(Served::new(InventoryServer { source, node: None }));
    listening::serve(listening::server(), routes, port, connections_max, stop).await;
}

/// Fetches the inventory of the node behind `channel`. The error is a message for the operator.
pub async fn fetch(
    channel: Channel,
    cluster: impl Into<Option<ClusterId>>,
    fence: u64,
    limit: Duration,
) -> Result<Inventory, String> {
    let download = async {
        let request = InventoryRequest {
            cluster_id: cluster
                .into()
                .into_iter()
                .flat_map(ClusterId::to_bytes)
                .collect(),
            fence,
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
    let bytes = match tokio::time::timeout(limit, download).await {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(status)) => return Err(describe_error(&status)),
        Err(_) => return Err("it does not answer in time".to_string()),
    };
    message::decode(&bytes).map_err(|why| format!("its answer cannot be read: {why}"))
}

fn describe_error(status: &Status) -> String {
    match (status.code(), Failure::from_status(status)) {
        (Code::Unimplemented, _) => {
            "it is not a data node, or too old to report its inventory: restart it with this version"
                .to_string()
        }
        (_, Some(failure)) => failure.message,
        (_, None) => format!("it is unreachable: {}", status.message()),
    }
}
