//! `GetOutcome`: what became of one request, wherever it is.
//!
//! Every node is asked for its logs and orphans, and looks at its shards side by side. What nobody has may still be on its way, in a
//! queue or on the network; so the primaries of the shards then record that it never runs ([`fence`]), and only what they recorded is
//! told as final. Each round of questions may take longer with more shards, and never longer than the caller waits.

use super::orphans::orphans_of;
use crate::data_node::node::{Node, OTHERS_LIMIT, forwarded, store_failure};
use crate::shard::{ClientWrite, DedupLookup, Responder};
use futures::StreamExt;
use std::ops::Range;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Request;
use understudy_ports::access::{On, Outcome, who};
use understudy_ports::clock;
use understudy_ports::wire;
use understudy_ports::wire::deadline::call_limit;
use understudy_ports::wire::log_record::log_record;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{OUTCOME_NODES_MAX, OUTCOME_SHARDS_MAX};
use understudy_proto::v1::get_outcome_response::{Found, found::Where};
use understudy_proto::v1::op_result;
use understudy_proto::{NodeId, RequestId, ShardId, v1};
use understudy_protocol::fence::{fence, is_fenced, tells_of_request};
use understudy_protocol::shard::ReadLevel;
use understudy_protocol::shard::effect::DurabilityLevel;
use understudy_protocol::tables::Namespace;
use understudy_protocol::tables::access::Right;
use understudy_protocol::time::Duration as Length;

/// What each shard adds to the time of a round: a disk that is slow, and copies that are far, take it for every fence.
const MORE_FOR_A_SHARD: Duration = Duration::from_millis(2);

/// The question, with its names looked up.
struct Query<'a> {
    request: &'a v1::GetOutcomeRequest,
    namespace: &'a Namespace,
    indexes: Range<u32>,
    id: RequestId,
}

pub(super) async fn get(
    node: &Node,
    request: Request<v1::GetOutcomeRequest>,
) -> Result<v1::GetOutcomeResponse, Failure> {
    let until = Instant::now() + time(&request);
    let who = who(&request)?;
    let request = request.into_inner();
    let id = wire::to_request_id(request.request_id.clone());
    let own = id.as_ref().is_ok_and(|id| {
        let directory = node.directory.read();
        let session = directory.session(id.client);
        who.may_use(session.and_then(|session| session.owner.as_deref()))
    });
    let asked = &request;
    who.check(&Outcome { asked, own })?;
    let id = id?;
    let namespace = node.new_namespace(&request.namespace).await?;
    let indexes = match request.shard {
        Some(index) if index >= namespace.shards => {
            return Err(Failure::field(
                "shard",
                format!("the namespace has {} shards", namespace.shards),
            ));
        }
        Some(index) => index..index + 1,
        None => 0..namespace.shards,
    };
    let asked = Query {
        request: &request,
        namespace: &namespace,
        indexes,
        id,
    };
    let response = match request.local_only {
        true => at_this_node(node, &asked, request.fence, until).await?,
        false => everywhere(node, &asked, until).await?,
    };
    if response.found.iter().any(has_objects) {
        // It does not say of which keys.
        let namespace = &request.namespace;
        who.may(Right::Read, On::Log { namespace })?;
    }
    Ok(response)
}

/// Whether the request read, and its outcome tells what.
fn has_objects(found: &Found) -> bool {
    let results = found.outcome.iter().flat_map(|outcome| &outcome.results);
    let mut kinds = results.filter_map(|result| result.kind.as_ref());
    kinds.any(|kind| matches!(kind, op_result::Kind::Object(_)))
}

/// How long the caller waits. Another node of an earlier version does not say it.
fn time(request: &Request<v1::GetOutcomeRequest>) -> Duration {
    let says = request.metadata().contains_key("grpc-timeout");
    match request.get_ref().local_only && !says {
        true => OTHERS_LIMIT,
        false => call_limit(request),
    }
}

/// How long a round of questions may take, with a rest for the way back to the caller.
fn round_limit(shards: usize, left: Duration) -> Duration {
    let wanted = OTHERS_LIMIT + MORE_FOR_A_SHARD * shards as u32;
    wanted.min(left.mul_f64(0.9))
}

async fn everywhere(
    node: &Node,
    asked: &Query<'_>,
    until: Instant,
) -> Result<v1::GetOutcomeResponse, Failure> {
    let complete = |response: &v1::GetOutcomeResponse| {
        response.unreachable_nodes.is_empty() && response.unserved_shards.is_empty()
    };
    let mut response = ask_all(node, asked, false, until).await?;
    if !response.found.iter().any(is_known) && complete(&response) {
        // An orphan may have been given back meanwhile, to a log that was read before: then it is there now.
        response = ask_all(node, asked, false, until).await?;
    }
    if response.found.is_empty() && complete(&response) {
        if asked.request.look_only {
            let why = "nobody has it at the moment; an attempt that is on its way may still run";
            response.reasons.push(why.to_string());
            return Ok(response);
        }
        response = ask_all(node, asked, true, until).await?;
    }
    if response.found.iter().any(is_known) {
        // It is in one shard; what others forgot was not about it.
        response.found.retain(is_known);
    }
    response.fenced_shards.clear();
    Ok(response)
}

/// Whether that is the request itself, not that it may have been forgotten.
fn is_known(found: &Found) -> bool {
    found.r#where() != Where::Expired
}

/// With `fence` a shard counts as served only when the request never runs there, or is there.
async fn ask_all(
    node: &Node,
    asked: &Query<'_>,
    fence: bool,
    until: Instant,
) -> Result<v1::GetOutcomeResponse, Failure> {
    let left = until.saturating_duration_since(Instant::now());
    let until = Instant::now() + round_limit(asked.indexes.len(), left);
    let others = node.others();
    let asking = others.iter().copied().map(|other| {
        let request = v1::GetOutcomeRequest {
            local_only: true,
            fence,
            ..asked.request.clone()
        };
        ask_one(node, other, request, until)
    });
    let asking = futures::stream::iter(asking).buffered(OUTCOME_NODES_MAX);
    let (here, answers) = tokio::join!(
        at_this_node(node, asked, fence, until),
        asking.collect::<Vec<_>>()
    );
    let mut response = here?;
    for (other, answer) in others.iter().zip(answers) {
        match answer {
            Ok(answer) => {
                response.found.extend(answer.found);
                response.fenced_shards.extend(answer.fenced_shards);
                response.reasons.extend(answer.reasons);
                response.open.extend(answer.open);
                let unserved = &mut response.unserved_shards;
                unserved.retain(|index| answer.unserved_shards.contains(index));
            }
            Err(_) => response.unreachable_nodes.push(other.0),
        }
    }
    if fence && response.found.is_empty() {
        let fenced = &response.fenced_shards;
        let open = asked
            .indexes
            .clone()
            .filter(|index| !fenced.contains(index));
        response.unserved_shards = open.collect();
    }
    Ok(response)
}

async fn ask_one(
    node: &Node,
    other: NodeId,
    request: v1::GetOutcomeRequest,
    until: Instant,
) -> Result<v1::GetOutcomeResponse, Failure> {
    let mut client = node.request_log_client(other)?;
    let left = until.saturating_duration_since(Instant::now());
    let mut request = Request::new(request);
    request.set_timeout(left);
    forwarded(left, client.get_outcome(request)).await
}

/// `until`: when the caller has to have the answer.
async fn at_this_node(
    node: &Node,
    asked: &Query<'_>,
    fence: bool,
    until: Instant,
) -> Result<v1::GetOutcomeResponse, Failure> {
    let mut response = v1::GetOutcomeResponse::default();
    let mut nowhere = Vec::new();
    let looking = asked.indexes.clone().map(|index| {
        let shard = asked.namespace.shard(index);
        look(
            node,
            index,
            shard.expect("the index is below the count"),
            asked,
        )
    });
    let mut looking = futures::stream::iter(looking).buffered(OUTCOME_SHARDS_MAX);
    while let Some(looked) = looking.next().await {
        let looked = looked?;
        response.found.extend(looked.found);
        if let Some(open) = looked.open {
            // It may yet run: whoever does not know of consent is told so, too.
            response.unserved_shards.push(looked.index);
            response.reasons.push(why_open(&open));
            response.open.push(open);
        } else if !looked.served {
            response.unserved_shards.push(looked.index);
        } else if looked.nothing {
            nowhere.push((looked.index, looked.shard));
        }
    }
    if fence {
        // The answer needs its time as well.
        let limit = until.saturating_duration_since(Instant::now()) / 2;
        let deadline = clock::now() + Length(limit.as_micros() as u64);
        let fencing = nowhere
            .into_iter()
            .map(|(index, shard)| fence_shard(node, index, shard, asked.id, deadline));
        let mut fencing = futures::stream::iter(fencing).buffered(OUTCOME_SHARDS_MAX);
        while let Some((index, fenced)) = fencing.next().await {
            match fenced {
                Ok(()) => response.fenced_shards.push(index),
                Err(why) => {
                    response.unserved_shards.push(index);
                    response.reasons.push(format!("shard {index}: {why}"));
                }
            }
        }
    }
    Ok(response)
}

/// What this node knows of a request in one shard.
struct Looked {
    index: u32,
    shard: ShardId,
    found: Vec<Found>,
    /// This node is the primary.
    served: bool,
    /// As such it has nothing of it in its log.
    nothing: bool,
    /// It waits for the consent of subscribers.
    open: Option<v1::OpenUpdate>,
}

fn why_open(open: &v1::OpenUpdate) -> String {
    let (accepted, asked) = (open.accepted, open.asked);
    format!("it waits for consent: {accepted} of {asked} subscribers accepted it so far")
}

/// As the primary of a distribution knows it.
async fn open_update(node: &Node, shard: ShardId, id: RequestId) -> Option<v1::OpenUpdate> {
    let report = node.host.distribution(shard).await.ok()?;
    let mut open = wire::open_updates(&report).into_iter();
    let id = Some(wire::request_id(id));
    open.find(|open| open.request_id == id)
}

async fn look(
    node: &Node,
    index: u32,
    shard: ShardId,
    asked: &Query<'_>,
) -> Result<Looked, Failure> {
    let id = asked.id;
    let mut found = Vec::new();
    let mut nothing = false;
    let mut served = is_primary(node, shard).await;
    // Asked first: what is decided meanwhile has its entry then.
    let open = match served && asked.namespace.is_distribution() {
        true => open_update(node, shard, id).await,
        false => None,
    };
    if served && open.is_none() {
        let known = node.host.dedup(shard, id).await?;
        // As long as it is still the primary nobody else can have accepted the request meanwhile.
        served = is_primary(node, shard).await;
        let here = node.me.node.0;
        match known {
            DedupLookup::Entry(entry) if is_fenced(&entry) => nothing = true,
            DedupLookup::Entry(entry) => found.push(Found {
                shard: index,
                pair: Some(wire::log_position(entry.pair)),
                outcome: Some(wire::outcome(entry.outcome, &[])),
                r#where: Where::Log as i32,
                node: here,
            }),
            DedupLookup::Forgotten => found.push(Found {
                shard: index,
                r#where: Where::Expired as i32,
                node: here,
                ..Found::default()
            }),
            DedupLookup::Nothing => nothing = true,
        }
    }
    let orphans = orphans_of(node, shard, usize::MAX, move |record| {
        tells_of_request(record, id)
    })
    .await?;
    for orphan in orphans {
        let record = log_record(&orphan.record).map_err(|error| store_failure(&error))?;
        found.push(Found {
            shard: index,
            pair: record.pair,
            outcome: record.outcome,
            r#where: Where::Orphan as i32,
            node: node.me.node.0,
        });
    }
    Ok(Looked {
        index,
        shard,
        found,
        served,
        nothing,
        open,
    })
}

async fn is_primary(node: &Node, shard: ShardId) -> bool {
    node.host.view(shard, ReadLevel::Primary).await.is_ok()
}

/// Has the primary record that the request never runs, and waits until every copy that may be promoted has that. An error says
/// what stands in the way.
async fn fence_shard(
    node: &Node,
    index: u32,
    shard: ShardId,
    id: RequestId,
    deadline: understudy_protocol::time::Instant,
) -> (u32, Result<(), String>) {
    let (reply, answer) = oneshot::channel();
    // Whether the client is registered does not matter: what it sent may run once it is.
    let responder = Responder::Call(reply);
    let write = ClientWrite {
        request: fence(id),
        copies: 0,
        deadline,
        consent: None,
        site: None,
    };
    node.host.write(shard, write, responder);
    let fenced = match answer.await {
        Ok(Ok(answer)) if answer.level != DurabilityLevel::Primary => Ok(()),
        Ok(Ok(_)) => Err("not every copy knows yet that it is not to run; ask again".to_string()),
        Ok(Err(failure)) if failure.reason == Reason::RequestIdReused => {
            Err("the request is just being recorded; ask again".to_string())
        }
        Ok(Err(failure)) => Err(failure.message),
        Err(_) => Err("this node is stopping; ask another".to_string()),
    };
    (index, fenced)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn more_shards_get_more_time_and_never_more_than_the_caller_has() {
        let ms = |shards, left| round_limit(shards, left).as_millis();
        assert_eq!(ms(1, LONG), 2_002);
        assert_eq!(ms(4_096, LONG), 10_192);
        assert_eq!(ms(4_096, Duration::from_secs(5)), 4_500);
        assert_eq!(ms(4_096, Duration::ZERO), 0);
    }

    #[test]
    fn a_node_that_does_not_say_how_long_it_waits_waits_two_seconds() {
        let asks = |local_only, timeout: Option<Duration>| {
            let mut request = Request::new(v1::GetOutcomeRequest {
                local_only,
                ..v1::GetOutcomeRequest::default()
            });
            if let Some(timeout) = timeout {
                request.set_timeout(timeout);
            }
            time(&request)
        };
        assert_eq!(asks(true, None), OTHERS_LIMIT);
        assert_eq!(asks(true, Some(LONG)), LONG);
        assert_eq!(asks(false, None), Duration::from_secs(10));
    }
}
