//! Lists a distribution's subscribers: those connected to any node, and disconnected ones that the primary still
//! requires consent from.

use super::follow::Feeds;
use crate::data_node::node::{Node, OTHER_NODES_TIMEOUT, forwarded};
use crate::distribution::keep_first_by_name;
use bytes::Bytes;
use std::collections::HashMap;
use tonic::Request;
use understudy_proto::failure::Failure;
use understudy_proto::v1::list_subscribers_response::Subscriber;
use understudy_proto::v1::{ListSubscribersRequest, ListSubscribersResponse};
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::shard::subscriber_call::KnownSubscriber;
use understudy_runtime::access::Principal;
use understudy_wire as wire;

/// Merges the lists of this node and of `others`, the other nodes that have a replica and are up.
pub(super) async fn at_all_nodes(
    node: &Node,
    caller: &Principal,
    feeds: &Feeds,
    shard: ShardId,
    others: Vec<NodeId>,
    query: ListSubscribersRequest,
) -> ListSubscribersResponse {
    let mut all = at_this_node(node, feeds, shard).await;
    let calls = others.into_iter().map(|other| {
        let request = caller.forwarded(ListSubscribersRequest {
            local_only: true,
            ..query.clone()
        });
        async move { (other, at_other_node(node, other, request).await) }
    });
    for (other, answer) in futures::future::join_all(calls).await {
        match answer {
            Ok(answer) => {
                let newest = wire::to_log_position(answer.newest);
                let newest = newest.max(wire::to_log_position(all.newest));
                all.newest = Some(wire::log_position(newest));
                all.subscribers.extend(answer.subscribers);
                all.open.extend(answer.open);
                all.primary_answered |= answer.primary_answered;
            }
            Err(_) => all.unreachable_nodes.push(other.0),
        }
    }
    let mut subscribers = merge(all.subscribers);
    all.total = subscribers.len() as u32;
    keep_first_by_name(&mut subscribers, query.limit);
    ListSubscribersResponse { subscribers, ..all }
}

async fn at_other_node(
    node: &Node,
    other: NodeId,
    request: Request<ListSubscribersRequest>,
) -> Result<ListSubscribersResponse, Failure> {
    let mut client = node.distribution_client(other)?;
    forwarded(OTHER_NODES_TIMEOUT, client.list_subscribers(request)).await
}

/// Lists the locally connected subscribers. The primary also lists all subscribers that take part in consent, with node
/// 0.
pub(super) async fn at_this_node(
    node: &Node,
    feeds: &Feeds,
    shard: ShardId,
) -> ListSubscribersResponse {
    let (mut subscribers, newest) = feeds.list(shard);
    let report = node.host.distribution(shard).await.ok();
    let known = report.iter().flat_map(|report| &report.subscribers);
    subscribers.extend(known.map(from_registered));
    ListSubscribersResponse {
        total: subscribers.len() as u32,
        subscribers,
        newest: Some(wire::log_position(newest)),
        open: report.as_ref().map(wire::open_updates).unwrap_or_default(),
        primary_answered: report.is_some(),
        ..ListSubscribersResponse::default()
    }
}

fn from_registered(known: &KnownSubscriber) -> Subscriber {
    let subscriber = &known.subscriber;
    Subscriber {
        subscriber_id: wire::subscriber_id(known.id),
        name: subscriber.name.clone(),
        scope: subscriber.scope.prefixes().to_vec(),
        keep_ms: u32::try_from(subscriber.keep.as_millis()).unwrap_or(u32::MAX),
        since: Some(wire::log_position(known.since)),
        ..Subscriber::default()
    }
}

/// Merges the primary's entries (node 0) into those of connected subscribers, which gain the position since which they
/// take part in consent.
fn merge(subscribers: Vec<Subscriber>) -> Vec<Subscriber> {
    let (mut connected, registered): (Vec<_>, Vec<_>) = subscribers
        .into_iter()
        .partition(|subscriber| subscriber.node != 0);
    let registered = registered
        .into_iter()
        .map(|subscriber| (subscriber.subscriber_id.clone(), subscriber));
    let mut registered: HashMap<Bytes, Subscriber> = registered.collect();
    let mut seen = Vec::new();
    for subscriber in &mut connected {
        if let Some(known) = registered.get(&subscriber.subscriber_id) {
            subscriber.since = known.since;
            seen.push(subscriber.subscriber_id.clone());
        }
    }
    for id in seen {
        registered.remove(&id);
    }
    connected.extend(registered.into_values());
    connected
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::v1::Pair;

    #[test]
    fn merge_drops_registered_duplicates_and_keeps_disconnected_subscribers() {
        let one = |id: u8, node: u64, version: Option<u64>| Subscriber {
            subscriber_id: vec![id; 16].into(),
            node,
            since: version.map(|version| Pair { epoch: 1, version }),
            ..Subscriber::default()
        };
        let mut merged = merge(vec![
            one(1, 7, None),
            one(1, 0, Some(5)),
            one(2, 0, Some(6)),
            // A cloned machine is connected twice with the same id.
            one(1, 8, None),
            one(3, 8, None),
        ]);
        merged.sort_by_key(|one| (one.subscriber_id.clone(), one.node));
        let expected = [
            one(1, 7, Some(5)),
            one(1, 8, Some(5)),
            one(2, 0, Some(6)),
            one(3, 8, None),
        ];
        assert_eq!(merged, expected);
    }
}
