//! Sends one statistics request to every running node, for figures that only the nodes know.

use crate::commands::public_address;
use futures::{StreamExt, stream};
use std::time::Duration;
use understudy_client::v1::NodeInfo;
use understudy_client::{Client, Cluster, Error};

/// The maximum number of requests in flight.
const CONCURRENCY_MAX: usize = 128;
/// The time for all requests together. An unreachable node must not delay the caller for a whole deadline.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Calls `request` with the public address of each node that is not down. Returns the ids and responses of the nodes
/// that responded in time. A node of an earlier version may not know the request, and is then omitted too.
pub async fn query_nodes<T, F>(
    client: &Client,
    nodes: &[NodeInfo],
    request: impl Fn(Cluster, String) -> F,
) -> Vec<(u64, T)>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut requests = Vec::new();
    for node in nodes {
        if !matches!(node.state.as_str(), "down" | "removed") {
            let address = public_address(node, &client.settings().site).to_string();
            let (id, response) = (node.node, request(client.cluster(), address));
            requests.push(async move { Some((id, response.await.ok()?)) });
        }
    }
    let responses = stream::iter(requests).buffer_unordered(CONCURRENCY_MAX);
    let responses: Vec<_> = responses
        .take_until(tokio::time::sleep(TIMEOUT))
        .collect()
        .await;
    responses.into_iter().flatten().collect()
}
