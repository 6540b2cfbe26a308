//! The `Usage` service of a data node. It reports a namespace's load on this node, the resources used, the
//! round-trip times to other nodes, the sizes of namespaces, and the node's recent load.

use crate::data_node::node::{Node, store_failure};
use crate::shard::Traffic;
use bytes::Bytes;
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tonic::{Request, Response};
use understudy_proto::failure::Failure;
use understudy_proto::limits::{RESTORE_SPLIT_MAX, ROUND_TRIP_NODES_MAX};
use understudy_proto::v1::replica_client::ReplicaClient;
use understudy_proto::v1::usage_server::Usage;
use understudy_proto::v1::{
    ControlRequest, GetLoadHistoryRequest, GetLoadHistoryResponse, GetSizesRequest,
    GetSizesResponse, GetUsageRequest, GetUsageResponse, NamespaceSize, RoundTrip, SiteUsage,
    TrafficUsage,
};
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::tables::{Namespace, NodeState};
use understudy_runtime::clock;
use understudy_runtime::identity::ServerId;
use understudy_runtime::listening::Reply;
use understudy_runtime::machine::Machine;

/// The number of probe calls per node. The first call may have to connect, and a busy node responds late.
const PROBES: usize = 5;
/// The time limit for all probes of one node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The service on a node's public port.
#[derive(Clone, Debug)]
pub struct UsageServer {
    node: Arc<Node>,
}

impl UsageServer {
    pub fn new(node: Arc<Node>) -> UsageServer {
        UsageServer { node }
    }
}

#[tonic::async_trait]
impl Usage for UsageServer {
    async fn get(&self, request: Request<GetUsageRequest>) -> Reply<GetUsageResponse> {
        let (node, request) = (&self.node, request.into_inner());
        let namespace = node.resolve_namespace(&request.namespace).await?;
        let round_trips = match request.round_trips {
            true => round_trips(node).await,
            false => Vec::new(),
        };
        let traffic = Some(traffic(node, &namespace).await);
        let shards = (0..namespace.shards).filter_map(|index| namespace.shard(index));
        let usage = &node.counts.usage;
        let times = usage.update_times(shards.map(|shard: ShardId| shard));
        let progress = node.writer.progress();
        let sites = usage.sites(namespace.id).into_iter();
        Ok(Response::new(GetUsageResponse {
            node: node.me.node.0,
            incarnation: node.me.incarnation.0,
            at_us: clock::now().0,
            cpu_us: clock::processor_time().0,
            cores: Machine::current().processors() as u32,
            syncs: progress.syncs.load(Relaxed),
            sync_us: progress.sync_us.load(Relaxed),
            requests: usage.requests(),
            sites: sites
                .map(|(site, usage)| SiteUsage {
                    site,
                    reads: usage.reads,
                    reads_anywhere: usage.reads_anywhere,
                    keys: usage.keys,
                    updates: usage.updates,
                    operations: usage.operations,
                    writes: usage.writes,
                    written_bytes: usage.written_bytes,
                })
                .collect(),
            timed_updates: times.count,
            update_us: times.us,
            round_trips,
            traffic,
        }))
    }

    async fn get_sizes(&self, request: Request<GetSizesRequest>) -> Reply<GetSizesResponse> {
        let (node, request) = (&self.node, request.into_inner());
        let census = &node.metrics.objects;
        if !request.cached {
            census.refresh(node).await;
        }
        let growth_bytes = growth_bytes(node, &request).await?;
        let (counts, loads) = (census.latest(), node.metrics.thread_loads.lock().clone());
        let sizes = counts.iter().map(|(id, count)| NamespaceSize {
            namespace_id: id.0,
            shards: count.shards,
            objects: count.size.objects,
            bytes: count.size.bytes,
            estimated: count.is_estimate,
            largest_shard_bytes: count.largest_bytes,
            thread_load: loads.get(id).copied().unwrap_or(0),
        });
        Ok(Response::new(GetSizesResponse {
            namespaces: sizes.collect(),
            usable_bytes: node.database.spare_bytes(),
            growth_bytes,
        }))
    }

    async fn get_load_history(
        &self,
        _: Request<GetLoadHistoryRequest>,
    ) -> Reply<GetLoadHistoryResponse> {
        let samples = self.node.metrics.history.lock().clone().into();
        Ok(Response::new(GetLoadHistoryResponse { samples }))
    }
}

async fn traffic(node: &Node, namespace: &Namespace) -> TrafficUsage {
    let primaries = node.host.primaries().await.into_iter();
    let own = primaries.filter(|primary| namespace.shard_range().contains(&primary.shard));
    let count = |kind| node.counts.usage.traffic(namespace.id, kind);
    TrafficUsage {
        operations: node.operation_usage(namespace.id),
        http_requests: count(Traffic::Http),
        forwarded_requests: count(Traffic::Forwarded),
        updates_across_shards: count(Traffic::UpdateAcrossShards),
        reads_across_shards: count(Traffic::ReadAcrossShards),
        function_calls: count(Traffic::FunctionCall),
        watch_seconds: count(Traffic::WatchSecond),
        log_readers: own.map(|primary| primary.log_readers as u64).sum(),
    }
}

/// Estimates the disk space that this node's replicas need for the requested growth.
async fn growth_bytes(node: &Node, request: &GetSizesRequest) -> Result<u64, Failure> {
    let Ok(namespace) = node.namespace(&request.grow_namespace) else {
        return Ok(0);
    };
    let children = (request.grow_shards / namespace.shards).min(RESTORE_SPLIT_MAX);
    let mut replicas = Vec::new();
    for shard in namespace.shard_ids() {
        let view = node.host.view_contents(shard).await;
        replicas.extend(view.map(|view| (shard, view.log.generation)));
    }
    if replicas.is_empty() {
        return Ok(0);
    }
    let read = node.read_store(move |database| {
        let bytes = |(shard, generation)| database.split_bytes(shard, generation, children);
        let in_files: u64 = replicas.into_iter().map(bytes).sum();
        Ok(in_files + database.unflushed_split_bytes(children))
    });
    read.await?.map_err(|error| store_failure(&error))
}

/// Measures the round trips to the other nodes that are up, concurrently. Nodes that do not respond are omitted.
async fn round_trips(node: &Node) -> Vec<RoundTrip> {
    let others: Vec<NodeId> = {
        let directory = node.directory.read();
        let up = directory
            .nodes()
            .filter(|other| other.state == NodeState::Up);
        let others = up.map(|other| other.id).filter(|id| *id != node.me.node);
        others.take(ROUND_TRIP_NODES_MAX).collect()
    };
    let probes = others.into_iter().map(|other| async move {
        let shortest = timeout(PROBE_TIMEOUT, min_round_trip(node, other))
            .await
            .ok()??;
        Some(RoundTrip {
            node: other.0,
            shortest_us: shortest.as_micros() as u64,
        })
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Returns the shortest time of several calls. The call is nearly free for the server, and exists in every release.
async fn min_round_trip(node: &Node, other: NodeId) -> Option<Duration> {
    let address = node.directory.read().internal_address(other)?;
    let expected = ServerId::node(node.cluster, other);
    let mut stub = ReplicaClient::new(node.channels.get(&address, expected).ok()?);
    let probe = ControlRequest {
        cluster_id: Bytes::copy_from_slice(&node.cluster.to_bytes()),
        ..ControlRequest::default()
    };
    let mut shortest = None;
    for _ in 0..PROBES {
        let began = Instant::now();
        stub.managers(probe.clone()).await.ok()?;
        let took = began.elapsed();
        shortest = Some(shortest.map_or(took, |known: Duration| known.min(took)));
    }
    shortest
}
