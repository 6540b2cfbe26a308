//! The `Tell` call, which carries subscriber messages (join, renew, answer, leave, cancel) to a distribution's primary.
//! Callers are nodes on behalf of their subscribers, programs without a stream, and operators.
//!
//! A caller with read access to a scope may act for that scope's subscribers. Nodes are trusted: they have already
//! authorized their callers.

use crate::data_node::node::{Node, OTHER_NODES_TIMEOUT, forwarded};
use futures::future::join_all;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Request;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::WORDS_PER_CALL_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::v1::tell_request::Word;
use understudy_proto::v1::tell_response::Reply;
use understudy_proto::v1::{TellRequest, TellResponse};
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::shard::subscriber_call::{DistributionReport, SubscriberRequest};
use understudy_protocol::tables::access::Right;
use understudy_runtime::access::{Principal, Resource};
use understudy_wire as wire;

/// A valid message, or the reason for its rejection. A rejection does not affect the other messages of the call.
type Checked = Result<SubscriberRequest, Failure>;

/// Handles one call. `limit` is the caller's timeout.
pub(super) async fn run(
    node: &Node,
    caller: &Principal,
    request: TellRequest,
    limit: Duration,
) -> Result<TellResponse, Failure> {
    let count = request.words.len();
    if count > WORDS_PER_CALL_MAX {
        return Err(Failure::too_large("words", count, WORDS_PER_CALL_MAX));
    }
    let namespace = node.resolve_namespace(&request.namespace).await?;
    node.check_consent(&namespace)?;
    let shard = namespace.shard(0).expect("a distribution has one shard");
    if count == 0 {
        return Ok(TellResponse::default());
    }
    if let Some(primary) = node.other_primary(shard)
        && !request.refuse_forwarding
    {
        let request = caller.forwarded(TellRequest {
            refuse_forwarding: true,
            ..request
        });
        return forward_to(node, (primary, shard), request, limit).await;
    }
    let may_forward = !request.refuse_forwarding;
    let refusal = |failure| node.local_refusal(shard, failure, may_forward);
    let messages = request.words.into_iter().map(wire::to_subscriber_request);
    let mut messages: Vec<Checked> = messages.collect();
    let namespace = namespace.name.as_str();
    let all = Resource::Keys {
        namespace,
        prefix: b"",
    };
    if !caller.is_server() && !caller.rights()?.covers(Right::Admin, all) {
        let report = node.host.distribution(shard).await.map_err(refusal)?;
        for message in &mut messages {
            if let Ok(parsed) = message
                && let Err(failure) = authorize(caller, namespace, parsed, &report)
            {
                *message = Err(failure);
            }
        }
    }
    let replies = handle_locally(node, shard, messages, limit)
        .await
        .map_err(refusal)?;
    Ok(TellResponse { replies })
}

/// Checks that the caller has the rights that the message needs.
fn authorize(
    caller: &Principal,
    namespace: &str,
    message: &SubscriberRequest,
    report: &DistributionReport,
) -> Result<(), Failure> {
    let require =
        |right, prefix: &[u8]| caller.require(right, Resource::Keys { namespace, prefix });
    let may_read = |scope: &Scope| {
        let mut prefixes = scope.prefixes().iter();
        prefixes.try_for_each(|prefix| require(Right::Read, prefix))
    };
    let find_known = |id| {
        let mut known = report.subscribers.iter();
        known.find(|known| known.id == id)
    };
    match message {
        SubscriberRequest::Subscribe(id, subscriber) => {
            may_read(&subscriber.scope)?;
            find_known(*id).map_or(Ok(()), |known| may_read(&known.subscriber.scope))
        }
        SubscriberRequest::Answer(answer) => {
            let known = find_known(answer.subscriber);
            known.map_or(Ok(()), |known| may_read(&known.subscriber.scope))
        }
        // Subscriber ids are only revealed to callers that may read all keys.
        SubscriberRequest::Renew(_) => Ok(()),
        SubscriberRequest::Leave(_) => require(Right::Admin, b""),
        SubscriberRequest::Cancel(update) => {
            let mut open = report.open.iter();
            let writes = open.find(|open| open.update == *update);
            let mut writes = writes.iter().flat_map(|open| &open.writes);
            writes.try_for_each(|key| require(Right::Write, key))
        }
    }
}

/// Passes the messages to the local replica. Fails with `NotPrimary` if that replica is not the primary.
async fn handle_locally(
    node: &Node,
    shard: ShardId,
    messages: Vec<Checked>,
    limit: Duration,
) -> Result<Vec<Reply>, Failure> {
    let pending = messages
        .into_iter()
        .map(|message| async move { node.host.subscriber(shard, message?).await });
    let timed_out = |_| {
        let why = "the primary could not record the message in time; retry";
        Failure::unknown(Reason::DeadlinePassed, why)
    };
    let answers = timeout(limit, join_all(pending)).await.map_err(timed_out)?;
    let answers = answers.into_iter();
    let replies = answers.map(|answer| {
        let answer = answer.map_err(|failure| node.with_primary(shard, failure));
        match answer {
            // The whole call fails, so that the caller retries at another node.
            Err(failure) if failure.reason == Reason::NotPrimary => Err(failure),
            answer => Ok(wire::reply(answer)),
        }
    });
    replies.collect()
}

async fn forward_to(
    node: &Node,
    (primary, shard): (NodeId, ShardId),
    request: Request<TellRequest>,
    limit: Duration,
) -> Result<TellResponse, Failure> {
    let mut client = node.distribution_client(primary)?;
    let calling = forwarded(limit, client.tell(request));
    let answer = node.while_primary(primary, &[shard], calling).await;
    answer.map_err(|failure| node.with_address(primary, failure))
}

/// Sends this node's own messages to the primary, which may be local or remote.
pub(super) async fn send_to_primary(
    node: &Node,
    shard: ShardId,
    namespace: &str,
    messages: Vec<Word>,
) -> Result<Vec<Reply>, Failure> {
    if node.namespace(namespace)?.shard(0) != Some(shard) {
        let why = format!("another namespace has the name '{namespace}' now");
        return Err(Failure::no(Reason::NamespaceUnknown, why));
    }
    let Some(primary) = node.other_primary(shard) else {
        let messages = messages.into_iter().map(wire::to_subscriber_request);
        return handle_locally(node, shard, messages.collect(), OTHER_NODES_TIMEOUT).await;
    };
    let request = Request::new(TellRequest {
        namespace: namespace.to_string(),
        words: messages,
        refuse_forwarding: true,
    });
    let response = forward_to(node, (primary, shard), request, OTHER_NODES_TIMEOUT).await?;
    Ok(response.replies)
}
