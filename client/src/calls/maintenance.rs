//! Maintains the stores of single nodes.

use super::cluster::Cluster;
use crate::error::Error;
use crate::routing::any_server::{self, Call, Idempotent};
use understudy_proto::v1::{self, maintenance_client::MaintenanceClient};

impl Cluster {
    /// Starts a compaction of the store of the node at this public address, or returns the progress of the compaction
    /// that the request names.
    pub async fn compact(
        &self,
        address: &str,
        request: v1::CompactStoreRequest,
    ) -> Result<v1::CompactStoreResponse, Error> {
        let shared = self.shared();
        let servers = vec![address.to_string()];
        // A compaction changes no data, so the call can be retried like a read.
        let call = Call::new(servers, shared.deadline(None), Idempotent::Read).direct_only();
        let response = any_server::call(shared, call.long_running(), move |channel| async move {
            MaintenanceClient::new(channel).compact(request).await
        });
        response.await
    }
}
