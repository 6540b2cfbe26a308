//! Maintains the stores of single nodes.

use super::cluster::Cluster;
use crate::error::Error;
use crate::routing::any_server::{self, sender};
use understudy_proto::v1::{self, maintenance_client::MaintenanceClient};

impl Cluster {
    /// Starts a compaction of the store of the node at this public address, or returns the progress of the compaction
    /// that the request names.
    pub async fn compact(
        &self,
        address: &str,
        request: v1::CompactStoreRequest,
    ) -> Result<v1::CompactStoreResponse, Error> {
        // A compaction changes no data, so the call can be retried like a read.
        let send = sender!(MaintenanceClient::new, compact, request);
        any_server::call(self.shared(), self.call_to(address), send).await
    }
}
