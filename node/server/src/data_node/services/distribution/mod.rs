//! The `Distribution` service of a data node, which serves a namespace's subscribers from the local replica.
//!
//! A distribution is an `in_sync` namespace with one shard. Its subscribers keep the objects of a scope (a set of key
//! prefixes), and may have to consent to updates. A node without a replica forwards the stream to a node that has one.
//!
//! `follow` reads the log once for all subscribers, `reading` converts stored data to messages, and
//! `crate::distribution` sends them. `consent` reports the subscribers and their answers to the primary, where `tell`
//! receives them. `list` lists subscribers.

mod consent;
mod follow;
mod list;
mod reading;
mod tell;

use crate::client_queue::paced;
use crate::data_node::node::{Node, distribution_client, stream_not_opened};
use crate::distribution::{Role, SubscribeOut, SubscriberState, SubscriberStream, begin};
use follow::Feeds;
use futures::future::pending;
use futures::{StreamExt, stream};
use reading::{ServedReplica, StoredReplica};
use std::sync::Arc;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::SUBSCRIBERS_CATCHING_UP_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::v1::distribution_server::Distribution;
use understudy_proto::v1::subscribe_request::{Begin, Kind as RequestKind};
use understudy_proto::v1::subscribe_response::Begun;
use understudy_proto::v1::{
    ListSubscribersRequest, ListSubscribersResponse, SubscribeRequest, TellRequest, TellResponse,
    list_subscribers_response as listed,
};
use understudy_proto::{NodeId, ShardId, SubscriberId};
use understudy_protocol::shard::ReadLevel;
use understudy_protocol::tables::{Namespace, NodeState};
use understudy_runtime::access::{Principal, principal_of};
use understudy_runtime::listening::Reply;
use understudy_wire::deadline::call_timeout;

/// The service on a node's public port.
#[derive(Clone, Debug)]
pub struct DistributionServer {
    node: Arc<Node>,
    feeds: Arc<Feeds>,
    /// Limits the number of subscribers that catch up at the same time.
    catch_up_permits: Arc<Semaphore>,
}

impl DistributionServer {
    pub fn new(node: Arc<Node>) -> DistributionServer {
        DistributionServer {
            node,
            feeds: Arc::default(),
            catch_up_permits: Arc::new(Semaphore::new(SUBSCRIBERS_CATCHING_UP_MAX)),
        }
    }

    /// Adds the subscriber to the shard's feed (the broadcast of its changes), and starts its stream. `held` is the
    /// state that the subscriber already holds.
    fn start_stream(
        &self,
        begin: Begin,
        replica: StoredReplica,
        held: Option<SubscriberState>,
        incoming: Streaming<SubscribeRequest>,
        begun: Begun,
    ) -> Result<SubscribeOut, Failure> {
        let (role, scope) = (Role::from_begin(&begin), Scope::new(begin.scope.clone())?);
        let (node, shard) = (&self.node, replica.shard);
        let namespace = begin.namespace.clone();
        let subscriber = listed::Subscriber {
            node: node.me.node.0,
            ..begin::to_entry(begin, held.as_ref())
        };
        let membership = self.feeds.enter(node, shard, &namespace, subscriber)?;
        let subscriber = SubscriberStream {
            source: Arc::new(ServedReplica {
                stored: replica,
                feed: membership.feed.clone(),
            }),
            membership,
            permits: self.catch_up_permits.clone(),
            role,
            scope,
            held,
        };
        Ok(subscriber.start(begun, incoming, pending()))
    }

    /// Forwards the stream to a node that has a replica, until the subscriber disconnects. Returns `local_failure` if
    /// there is no such node or the request forbids forwarding.
    async fn forward(
        &self,
        caller: &Principal,
        mut begin: Begin,
        shard: ShardId,
        incoming: Streaming<SubscribeRequest>,
        local_failure: Failure,
    ) -> Result<SubscribeOut, Status> {
        let local_failure = self.node.with_primary(shard, local_failure);
        let others = nodes_with_replicas(&self.node, shard);
        let other = others.into_iter().find(|other| *other != self.node.me.node);
        let Some(other) = other.filter(|_| !begin.refuse_forwarding) else {
            return Err(local_failure.into());
        };
        begin.refuse_forwarding = true;
        let dedicated = self.node.channels.dedicated();
        let mut client = distribution_client(self.node.own_channel(&dedicated, other)?);
        let first = SubscribeRequest {
            kind: Some(RequestKind::Begin(begin)),
        };
        let rest = incoming.take_while(|message| std::future::ready(message.is_ok()));
        let rest = rest.filter_map(|message| std::future::ready(message.ok()));
        let incoming = stream::iter([first]).chain(rest);
        let stream = client
            .subscribe(caller.forwarded(incoming))
            .await
            .map_err(stream_not_opened)?
            .into_inner();
        // The closure owns `dedicated`, so that the connection counts as in use for as long as the stream lives.
        Ok(Box::pin(stream.inspect(move |_| {
            let _keep_alive = &dedicated;
        })))
    }
}

#[tonic::async_trait]
impl Distribution for DistributionServer {
    type SubscribeStream = SubscribeOut;

    async fn subscribe(
        &self,
        request: Request<Streaming<SubscribeRequest>>,
    ) -> Reply<SubscribeOut> {
        let (caller, begin, incoming) = begin::receive(request).await?;
        let namespace = self.node.resolve_namespace(&begin.namespace).await?;
        let shard = shard_of(&namespace)?;
        self.node.check_in_sync(&namespace)?;
        let cluster_id = self.node.cluster.to_bytes().to_vec();
        let held = match &begin.has {
            Some(has) => {
                let (id, name) = (namespace.id.0, namespace.name.as_str());
                Some(begin::held_state(
                    has,
                    &cluster_id,
                    id,
                    name,
                    begin::Server::Node,
                )?)
            }
            None => None,
        };
        if let Err(failure) = self.node.host.view(shard, ReadLevel::Any).await {
            let stream = self
                .forward(&caller, begin, shard, incoming, failure)
                .await?;
            return Ok(Response::new(stream));
        }
        let replica = StoredReplica {
            node: self.node.clone(),
            shard,
        };
        if Role::from_begin(&begin) == Role::Consents
            && let Some(id) = SubscriberId::from_slice(&begin.subscriber_id)
            && let Some(scope) = replica.scopes_of(vec![id]).await?.remove(&id)
        {
            // This stream replaces the registered subscriber with the same id, and takes over its right to reject
            // updates. The caller must therefore also have access to that subscriber's scope.
            caller.check(&Begin {
                scope: scope.prefixes().to_vec(),
                ..begin.clone()
            })?;
        }
        let begun = Begun {
            cluster_id: cluster_id.into(),
            namespace_id: namespace.id.0,
            addresses: addresses(&self.node, shard, &begin.site),
            takes_moves: true,
            ..Begun::default()
        };
        let stream = self.start_stream(begin, replica, held, incoming, begun)?;
        Ok(Response::new(Box::pin(paced(caller.memory(), stream))))
    }

    async fn list_subscribers(
        &self,
        request: Request<ListSubscribersRequest>,
    ) -> Reply<ListSubscribersResponse> {
        let caller = principal_of(&request)?;
        let request = request.into_inner();
        caller.check(&request)?;
        let (node, feeds) = (&self.node, &self.feeds);
        let namespace = node.resolve_namespace(&request.namespace).await?;
        let shard = shard_of(&namespace)?;
        self.node.check_in_sync(&namespace)?;
        if request.local_only {
            return Ok(Response::new(list::at_this_node(node, feeds, shard).await));
        }
        // Nodes that are down are skipped: their subscribers have moved to another node or are disconnected.
        let others = nodes_with_replicas(node, shard).into_iter();
        let others = others.filter(|other| *other != node.me.node && is_up(node, *other));
        let listed = list::at_all_nodes(node, &caller, feeds, shard, others.collect(), request);
        Ok(Response::new(listed.await))
    }

    async fn tell(&self, request: Request<TellRequest>) -> Reply<TellResponse> {
        let (caller, limit) = (principal_of(&request)?, call_timeout(&request));
        let request = request.into_inner();
        caller.check(&request)?;
        let response = tell::run(&self.node, &caller, request, limit).await?;
        Ok(Response::new(response))
    }
}

/// Returns the only shard of a distribution. With a single log, one log position describes a subscriber's whole state.
fn shard_of(namespace: &Namespace) -> Result<ShardId, Failure> {
    let shard = namespace.shard(0).filter(|_| namespace.is_distribution());
    shard.ok_or_else(|| {
        let name = &namespace.name;
        let why = format!(
            "'{name}' is not a distribution, which is an in_sync namespace with one shard (`understudy namespace create NAME --mode in_sync --shards 1`)"
        );
        Failure::no(Reason::NotAllowed, why)
    })
}

/// Returns the nodes of the shard's primary and secondaries. Nodes that are up come first.
fn nodes_with_replicas(node: &Node, shard: ShardId) -> Vec<NodeId> {
    let directory = node.directory.read();
    let Some(row) = directory.shard(shard) else {
        return Vec::new();
    };
    let primary = row.primary.map(|primary| primary.node);
    let secondaries = row.secondaries.iter().map(|replica| replica.node);
    let mut nodes: Vec<NodeId> = primary.into_iter().chain(secondaries).collect();
    drop(directory);
    nodes.sort_by_key(|id| !is_up(node, *id));
    nodes
}

fn is_up(node: &Node, other: NodeId) -> bool {
    let directory = node.directory.read();
    let row = directory.node(other);
    row.is_some_and(|row| row.state == NodeState::Up)
}

fn addresses(node: &Node, shard: ShardId, site: &str) -> Vec<String> {
    let nodes = nodes_with_replicas(node, shard).into_iter();
    let directory = node.directory.read();
    nodes
        .filter_map(|id| directory.public_address(id, site))
        .collect()
}
