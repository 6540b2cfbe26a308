//! Reads the usage statistics of single nodes, as input for planning the placement of copies.

use super::cluster::Cluster;
use crate::check;
use crate::error::Error;
use crate::routing::any_server::{self, Call, Idempotent};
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
        let shared = self.shared();
        let servers = vec![address.to_string()];
        let call = Call::new(servers, shared.deadline(None), Idempotent::Read).direct_only();
        let request = v1::GetUsageRequest {
            namespace: namespace.to_string(),
            round_trips,
        };
        let answer = any_server::call(shared, call.long_running(), move |channel| {
            let request = request.clone();
            async move { UsageClient::new(channel).get(request).await }
        });
        answer.await
    }
}
