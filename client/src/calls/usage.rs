//! Reads the usage statistics of single nodes: their load and the sizes of their shards.

use super::cluster::Cluster;
use crate::check;
use crate::error::Error;
use crate::routing::any_server::{self, Call, Idempotent, sender};
use understudy_proto::v1::{self, usage_client::UsageClient};

impl Cluster {
    /// Returns the requests that the node at this public address has served for a namespace since its process started,
    /// and their cost. With `round_trips`, the node also measures its round-trip times to other nodes.
    pub async fn usage(
        &self,
        address: &str,
        namespace: &str,
        round_trips: bool,
    ) -> Result<v1::GetUsageResponse, Error> {
        check::name("namespace", namespace).map_err(Error::Invalid)?;
        let request = v1::GetUsageRequest {
            namespace: namespace.to_string(),
            round_trips,
        };
        let send = sender!(UsageClient::new, get, request);
        any_server::call(self.shared(), self.call_to(address), send).await
    }

    /// Returns the sizes of the shards whose primary is the node at this public address, by namespace.
    pub async fn sizes(&self, address: &str) -> Result<v1::GetSizesResponse, Error> {
        self.sizes_with(address, v1::GetSizesRequest::default())
            .await
    }

    /// Like [`Cluster::sizes`], with the options of the request.
    pub async fn sizes_with(
        &self,
        address: &str,
        request: v1::GetSizesRequest,
    ) -> Result<v1::GetSizesResponse, Error> {
        let send = sender!(UsageClient::new, get_sizes, request);
        any_server::call(self.shared(), self.call_to(address), send).await
    }

    /// Returns the recent request rate, latency and replication lag of the node at this public address.
    pub async fn load_history(&self, address: &str) -> Result<v1::GetLoadHistoryResponse, Error> {
        let request = v1::GetLoadHistoryRequest {};
        let send = sender!(UsageClient::new, get_load_history, request);
        any_server::call(self.shared(), self.call_to(address), send).await
    }

    pub(super) fn call_to(&self, address: &str) -> Call {
        let (servers, deadline) = (vec![address.to_string()], self.shared().deadline(None));
        Call::new(servers, deadline, Idempotent::Read)
            .direct_only()
            .long_running()
    }
}
