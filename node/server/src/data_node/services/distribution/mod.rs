//! The `Distribution` service of a data node: subscribers of a namespace, served from the copy here.
//!
//! A node without a copy passes the stream on to one that has one. `follow` reads the log for all subscribers, with `reading`, which makes
//! messages of what the store has; `crate::distribution` tells them. `consent` speaks for them to the primary, where `tell` hears it.
//! `list` tells who is there.

mod consent;
mod follow;
mod list;
mod reading;
mod tell;

use crate::data_node::node::{Node, distribution_client};
use crate::distribution::{Role, SubscribeOut, SubscriberState, SubscriberStream, begin};
use follow::Feeds;
use futures::future::pending;
use futures::{StreamExt, stream};
use reading::{ServedCopy, StoredCopy};
use std::sync::Arc;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};
use understudy_ports::access::{Who, who};
use understudy_ports::wire::deadline::call_limit;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::SUBSCRIBERS_CATCHING_UP_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::v1::distribution_server::Distribution;
use understudy_proto::v1::subscribe_request::{Begin, Kind as Said};
use understudy_proto::v1::subscribe_response::Begun;
use understudy_proto::v1::{
    ListSubscribersRequest, ListSubscribersResponse, SubscribeRequest, TellRequest, TellResponse,
    list_subscribers_response as listed,
};
use understudy_proto::{NodeId, ShardId, SubscriberId};
use understudy_protocol::shard::ReadLevel;
use understudy_protocol::tables::{Namespace, NodeState};

/// The service on a node's public port.
#[derive(Clone, Debug)]
pub struct DistributionServer {
    node: Arc<Node>,
    feeds: Arc<Feeds>,
    turns: Arc<Semaphore>,
}

impl DistributionServer {
    pub fn new(node: Arc<Node>) -> DistributionServer {
        DistributionServer {
            node,
            feeds: Arc::default(),
            turns: Arc::new(Semaphore::new(SUBSCRIBERS_CATCHING_UP_MAX)),
        }
    }

    fn begin(
        &self,
        begin: Begin,
        copy: StoredCopy,
        has: Option<SubscriberState>,
        said: Streaming<SubscribeRequest>,
        begun: Begun,
    ) -> Result<SubscribeOut, Failure> {
        let (role, scope) = (Role::of(&begin), Scope::new(begin.scope.clone())?);
        let (node, shard) = (&self.node, copy.shard);
        let namespace = begin.namespace.clone();
        let subscriber = listed::Subscriber {
            node: node.me.node.0,
            ..begin::listed(begin, has.as_ref())
        };
        let place = self.feeds.enter(node, shard, &namespace, subscriber)?;
        let subscriber = SubscriberStream {
            source: Arc::new(ServedCopy {
                copy,
                feed: place.feed.clone(),
            }),
            place,
            turns: self.turns.clone(),
            role,
            scope,
            has,
        };
        Ok(subscriber.start(begun, said, pending()))
    }

    /// To a node that has a copy, for as long as the subscriber stays.
    async fn pass_on(
        &self,
        who: &Who,
        mut begin: Begin,
        shard: ShardId,
        said: Streaming<SubscribeRequest>,
        here: Failure,
    ) -> Result<SubscribeOut, Status> {
        let here = self.node.with_primary(shard, here);
        let others = nodes_with_copies(&self.node, shard);
        let other = others.into_iter().find(|other| *other != self.node.me.node);
        let Some(other) = other.filter(|_| !begin.refuse_forwarding) else {
            return Err(here.into());
        };
        begin.refuse_forwarding = true;
        let apart = self.node.channels.apart();
        let mut client = distribution_client(self.node.channel_apart(&apart, other)?);
        let first = SubscribeRequest {
            kind: Some(Said::Begin(begin)),
        };
        let rest = said.take_while(|message| std::future::ready(message.is_ok()));
        let rest = rest.filter_map(|message| std::future::ready(message.ok()));
        let said = stream::iter([first]).chain(rest);
        let stream = client.subscribe(who.asks(said)).await?.into_inner();
        // Its connection is counted as long as it is read.
        Ok(Box::pin(stream.inspect(move |_| {
            let _counted = &apart;
        })))
    }
}

#[tonic::async_trait]
impl Distribution for DistributionServer {
    type SubscribeStream = SubscribeOut;

    async fn subscribe(
        &self,
        request: Request<Streaming<SubscribeRequest>>,
    ) -> Result<Response<SubscribeOut>, Status> {
        let (who, begin, said) = begin::first(request).await?;
        let namespace = self.node.new_namespace(&begin.namespace).await?;
        let shard = shard_of(&namespace)?;
        let cluster_id = self.node.cluster.to_bytes().to_vec();
        let has = match &begin.has {
            Some(has) => {
                let (id, name) = (namespace.id.0, namespace.name.as_str());
                Some(begin::known(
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
            let stream = self.pass_on(&who, begin, shard, said, failure).await?;
            return Ok(Response::new(stream));
        }
        let copy = StoredCopy {
            node: self.node.clone(),
            shard,
        };
        if Role::of(&begin) == Role::Consents
            && let Some(id) = SubscriberId::from_slice(&begin.subscriber_id)
            && let Some(scope) = copy.scopes_of(vec![id]).await?.remove(&id)
        {
            // It takes the place of the one that is asked: whoever could not be that one must not keep it from refusing.
            who.check(&Begin {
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
        let stream = self.begin(begin, copy, has, said, begun)?;
        Ok(Response::new(stream))
    }

    async fn list_subscribers(
        &self,
        request: Request<ListSubscribersRequest>,
    ) -> Result<Response<ListSubscribersResponse>, Status> {
        let who = who(&request)?;
        let asked = request.into_inner();
        who.check(&asked)?;
        let (node, feeds) = (&self.node, &self.feeds);
        let namespace = node.new_namespace(&asked.namespace).await?;
        let shard = shard_of(&namespace)?;
        if asked.local_only {
            return Ok(Response::new(list::at_this_node(node, feeds, shard).await));
        }
        // Who followed a node that is down follows another one by now, or nobody.
        let others = nodes_with_copies(node, shard).into_iter();
        let others = others.filter(|other| *other != node.me.node && is_up(node, *other));
        let listed = list::everywhere(node, &who, feeds, shard, others.collect(), asked);
        Ok(Response::new(listed.await))
    }

    async fn tell(&self, request: Request<TellRequest>) -> Result<Response<TellResponse>, Status> {
        let (who, limit) = (who(&request)?, call_limit(&request));
        let asked = request.into_inner();
        who.check(&asked)?;
        let told = tell::run(&self.node, &who, asked, limit).await?;
        Ok(Response::new(told))
    }
}

/// A distribution has one log, which says what everybody has.
fn shard_of(namespace: &Namespace) -> Result<ShardId, Failure> {
    let shard = namespace.shard(0).filter(|_| namespace.is_distribution());
    shard.ok_or_else(|| {
        let name = &namespace.name;
        let why = format!(
            "'{name}' is no distribution: that is an in_sync namespace with one shard (`understudy namespace create NAME --mode in_sync --shards 1`)"
        );
        Failure::no(Reason::NotAllowed, why)
    })
}

/// Those that are up first.
fn nodes_with_copies(node: &Node, shard: ShardId) -> Vec<NodeId> {
    let directory = node.directory.read();
    let Some(row) = directory.shard(shard) else {
        return Vec::new();
    };
    let primary = row.primary.map(|primary| primary.node);
    let secondaries = row.secondaries.iter().map(|copy| copy.node);
    let mut nodes: Vec<NodeId> = primary.into_iter().chain(secondaries).collect();
    drop(directory);
    nodes.sort_by_key(|id| !is_up(node, *id));
    nodes
}

fn is_up(node: &Node, other: NodeId) -> bool {
    let directory = node.directory.read();
    let known = directory.node(other);
    known.is_some_and(|known| known.state == NodeState::Up)
}

fn addresses(node: &Node, shard: ShardId, site: &str) -> Vec<String> {
    let nodes = nodes_with_copies(node, shard).into_iter();
    let directory = node.directory.read();
    nodes
        .filter_map(|id| directory.public_address(id, site))
        .collect()
}
