//! The `Naming` service of a data node, which serves routes from the node's cached tables. Only managers serve the
//! other methods.

mod route_watches;

use crate::data_node::node::Node;
use route_watches::RouteWatches;
use std::pin::Pin;
use std::sync::Arc;
use tonic::{Request, Response, Status};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::KNOWN_NODES_MAX;
use understudy_proto::v1;
use understudy_proto::v1::naming_server::Naming;
use understudy_runtime::access::principal_of;
use understudy_runtime::listening::Reply;
use understudy_wire::tables::{addresses, earlier_layouts};

/// The service on a node's public port.
#[derive(Clone, Debug)]
pub struct RoutesServer {
    node: Arc<Node>,
    watches: Arc<RouteWatches>,
}

type Out<T> = Pin<Box<dyn futures::Stream<Item = Result<T, Status>> + Send>>;

impl RoutesServer {
    pub fn new(node: Arc<Node>) -> RoutesServer {
        let watches = Arc::new(RouteWatches::new(node.clone()));
        RoutesServer { node, watches }
    }
}

fn route(node: &Node, request: &v1::RouteRequest) -> Result<v1::RouteResponse, Failure> {
    if request.namespace.is_empty() {
        // Without a namespace, the response only lists servers for later requests.
        let directory = node.directory.read();
        return Ok(v1::RouteResponse {
            revision: directory.revision.0,
            managers: directory.managers(),
            nodes: addresses(directory.nodes().take(KNOWN_NODES_MAX), &request.site),
            ..v1::RouteResponse::default()
        });
    }
    let namespace = node.namespace(&request.namespace)?;
    let directory = node.directory.read();
    let mut response = v1::RouteResponse {
        namespace_id: namespace.id.0,
        namespace: namespace.name.clone(),
        revision: directory.revision.0,
        shard_count: namespace.shards,
        transactions: namespace.settings.transactions,
        earlier: earlier_layouts(&namespace),
        managers: directory.managers(),
        ..v1::RouteResponse::default()
    };
    for (index, shard) in (0..).zip(namespace.shard_ids()) {
        let Some(entry) = directory.shard(shard) else {
            continue;
        };
        response.shards.push(v1::ShardRoute {
            index,
            shard: shard.0,
            epoch: entry.epoch.0,
            primary: entry.primary.map_or(0, |primary| primary.node.0),
            secondaries: entry
                .secondaries
                .iter()
                .map(|replica| replica.node.0)
                .collect(),
        });
    }
    response.nodes = addresses(directory.nodes(), &request.site);
    Ok(response)
}

fn managers_only<T>() -> Reply<T> {
    let message = "data nodes answer routes only; ask a manager";
    Err(Failure::no(Reason::Unimplemented, message).into())
}

#[tonic::async_trait]
impl Naming for RoutesServer {
    async fn route(&self, request: Request<v1::RouteRequest>) -> Reply<v1::RouteResponse> {
        principal_of(&request)?.check(request.get_ref())?;
        let request = request.into_inner();
        self.node.wait_for_namespace(&request.namespace).await;
        Ok(Response::new(route(&self.node, &request)?))
    }

    type WatchRoutesStream = Out<v1::RouteResponse>;

    async fn watch_routes(
        &self,
        request: Request<v1::RouteRequest>,
    ) -> Reply<Self::WatchRoutesStream> {
        let caller = principal_of(&request)?;
        let request = request.into_inner();
        caller.check_while_open(request.clone())?;
        self.node.resolve_namespace(&request.namespace).await?;
        Ok(Response::new(Box::pin(self.watches.clone().watch(request))))
    }

    async fn lookup(&self, _: Request<v1::LookupRequest>) -> Reply<v1::LookupResponse> {
        managers_only()
    }

    async fn bind(&self, _: Request<v1::BindRequest>) -> Reply<v1::BindResponse> {
        managers_only()
    }

    async fn unbind(&self, _: Request<v1::UnbindRequest>) -> Reply<v1::UnbindResponse> {
        managers_only()
    }

    async fn list_bindings(
        &self,
        _: Request<v1::ListBindingsRequest>,
    ) -> Reply<v1::ListBindingsResponse> {
        managers_only()
    }

    type WatchStream = Out<v1::NamingWatchResponse>;

    async fn watch(&self, _: Request<v1::NamingWatchRequest>) -> Reply<Self::WatchStream> {
        managers_only()
    }
}
