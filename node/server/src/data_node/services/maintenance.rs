//! The `Maintenance` service of a data node, which compacts the store on request.

use crate::data_node::node::Node;
use std::sync::Arc;
use tonic::{Request, Response, Status};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::maintenance_server::Maintenance;
use understudy_proto::v1::{CompactStoreRequest, CompactStoreResponse};

/// The service on a node's public port.
#[derive(Clone, Debug)]
pub struct MaintenanceServer(pub Arc<Node>);

#[tonic::async_trait]
impl Maintenance for MaintenanceServer {
    async fn compact(
        &self,
        request: Request<CompactStoreRequest>,
    ) -> Result<Response<CompactStoreResponse>, Status> {
        let (node, request) = (&self.0, request.into_inner());
        if request.node != node.me.node.0 {
            let why = format!("this is node {}, not node {}", node.me.node, request.node);
            return Err(Failure::no(Reason::NotAllowed, why).into());
        }
        let (compactions, incarnation) = (&node.database.compactions, node.me.incarnation.0);
        let polled = (request.incarnation == incarnation).then_some(request.run);
        if polled.is_some_and(|run| !compactions.is_known(run)) {
            return Err(Failure::field("run", "no compaction has this number").into());
        }
        // In this order, the first response has the size before the compaction, and the last one the size after it.
        let result = polled.and_then(|run| compactions.result(run));
        let database = node.database.clone();
        let disk_bytes = node.store_reads.run(move || database.bytes_on_disk()).await;
        let stopping = || Failure::no(Reason::Stopping, "this node is stopping");
        Ok(Response::new(CompactStoreResponse {
            disk_bytes: disk_bytes.ok_or_else(stopping)?,
            incarnation,
            run: polled.unwrap_or_else(|| compactions.request()),
            done: result.is_some(),
            error: result
                .and_then(Result::err)
                .map_or_else(String::new, |failure| failure.message),
        }))
    }
}
