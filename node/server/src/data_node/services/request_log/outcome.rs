//! `GetOutcome`: looks up the outcome of one request across the cluster.
//!
//! Every node searches its logs and its orphans, several shards at a time. A request that no node has may still be in a
//! queue or on the network. The primaries therefore write a [`fence`], a record that keeps the request from ever
//! running. Only then is "not found" reported as final.
//!
//! A shard is *unserved* if no primary could give a final result for it. An *open update* is a request that waits for
//! the consent of subscribers. The time limit of each round of queries grows with the number of shards, and is capped
//! by the caller's timeout.

use super::orphan_reader::OrphanReader;
use super::part_fates::part_fates;
use crate::data_node::node::{
    Node, OTHER_NODES_TIMEOUT, SWITCH_POLL, SWITCH_WAIT, check_shard_count, forwarded,
    store_failure,
};
use crate::request_ids;
use crate::shard::{ClientWrite, DedupLookup, Responder};
use futures::StreamExt;
use futures::stream::{Buffered, Iter};
use std::collections::HashSet;
use std::ops::Range;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Request;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{OUTCOME_NODES_MAX, OUTCOME_SHARDS_MAX};
use understudy_proto::v1::get_outcome_response::{Found, Part, found::Where, part};
use understudy_proto::v1::op_result;
use understudy_proto::{LogPosition, NodeId, RequestId, ShardId, v1};
use understudy_protocol::dedup::Fate;
use understudy_protocol::features::Feature;
use understudy_protocol::fence::{fence, has_outcome_of, is_fenced};
use understudy_protocol::shard::ReadLevel;
use understudy_protocol::shard::effect::DurabilityLevel;
use understudy_protocol::store::Stored;
use understudy_protocol::tables::Namespace;
use understudy_protocol::tables::access::Right;
use understudy_protocol::time::Duration as CoreDuration;
use understudy_runtime::access::{OutcomeLookup, Principal, Resource, principal_of};
use understudy_runtime::clock;
use understudy_wire as wire;
use understudy_wire::deadline::call_timeout;
use understudy_wire::log_record::log_record;

/// The time that each shard adds to a round's limit. Slow disks and distant replicas need it for each fence.
const TIME_PER_SHARD: Duration = Duration::from_millis(2);
/// The longest pause between two rounds during a growth.
const ROUND_PAUSE_MAX: Duration = Duration::from_millis(320);

/// The request, with its namespace and shards resolved.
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
    let until = Instant::now() + caller_timeout(&request);
    let caller = principal_of(&request)?;
    let request = request.into_inner();
    let id = request_ids::of_lookup(&request);
    let own = id.as_ref().is_ok_and(|id| {
        // An idempotency key has no owner and may be guessed, so its lookup needs rights for the whole namespace.
        if id.client.is_keyed() {
            return caller.is_member();
        }
        let directory = node.directory.read();
        let session = directory.session(id.client);
        caller.may_use(session.and_then(|session| session.owner.as_deref()))
    });
    let lookup = &request;
    caller.check(&OutcomeLookup {
        request: lookup,
        own,
    })?;
    let id = id?;
    if id.client.is_keyed() && !node.database.may_use(Feature::IdempotencyKeys) {
        // An older primary would take the fence for the request of a session.
        node.require_feature(Feature::IdempotencyKeys, "idempotency keys")
            .await?;
    }
    // No shard serves during a switch. The wait leaves time for a last round, in case the cause is another one.
    let now = Instant::now();
    let retry_until = now + SWITCH_WAIT.min(until.saturating_duration_since(now) * 3 / 4);
    let mut pause = SWITCH_POLL;
    let response = loop {
        let response = look_up(node, &caller, request.clone(), id, until).await?;
        let is_final = request.local_only || is_complete(&response);
        if is_final || Instant::now() >= retry_until || !node.is_switching(&request.namespace) {
            break response;
        }
        // Each round queries every node, and a node may be down for the whole copy.
        tokio::time::sleep_until(retry_until.min(Instant::now() + pause)).await;
        pause = (pause * 2).min(ROUND_PAUSE_MAX);
    };
    if response.found.iter().any(has_objects) {
        // The outcome does not name the keys that were read, so the caller needs read access to the whole log.
        let namespace = &request.namespace;
        caller.require(Right::Read, Resource::Log { namespace })?;
    }
    Ok(response)
}

/// Asks the primary of one shard whether it has logged the request's id, even without a commit, or may have dropped the outcome.
/// Writes no fence.
pub(in crate::data_node::services) async fn is_logged(
    node: &Node,
    namespace: &Namespace,
    index: u32,
    id: RequestId,
    left: Duration,
) -> Result<bool, Failure> {
    let request = &v1::GetOutcomeRequest {
        namespace: namespace.name.clone(),
        request_id: Some(wire::request_id(id)),
        shard: Some(index),
        local_only: true,
        shard_count: namespace.shards,
        ..v1::GetOutcomeRequest::default()
    };
    let query = Query {
        request,
        namespace,
        indexes: index..index + 1,
        id,
    };
    let until = Instant::now() + round_limit(1, left);
    let response = match namespace.shard(index).and_then(|it| node.other_primary(it)) {
        Some(primary) => query_node(node, primary, request.clone(), until).await,
        None => at_this_node(node, &query, false, until).await,
    };
    match response {
        Ok(response) if is_complete(&response) => {
            Ok(!response.found.is_empty() || !response.parts.is_empty())
        }
        _ => {
            let why = format!("the primary of shard {index} has not responded; retry");
            Err(Failure::unknown(Reason::Starting, why))
        }
    }
}

/// Looks the request up in the namespace's current shards.
async fn look_up(
    node: &Node,
    caller: &Principal,
    mut request: v1::GetOutcomeRequest,
    id: RequestId,
    until: Instant,
) -> Result<v1::GetOutcomeResponse, Failure> {
    let namespace = node.resolve_namespace(&request.namespace).await?;
    check_shard_count(&namespace, request.shard_count)?;
    request.shard_count = namespace.shards;
    // The caller may have the index from another layout.
    if !request.local_only && (namespace.growth.is_some() || !namespace.earlier.is_empty()) {
        request.shard = None;
    }
    if request.shard.is_some_and(|index| index >= namespace.shards) {
        let why = format!("the namespace has {} shards", namespace.shards);
        return Err(Failure::field("shard", why));
    }
    // Only the coordinator of a transaction across shards has its outcome. Any other shard would report that it never ran.
    if request.shard.is_some()
        && !request.local_only
        && namespace.shards > 1
        && node.has_transactions(&namespace.name).await != Some(false)
    {
        request.shard = None;
    }
    let indexes = match request.shard {
        Some(index) => index..index + 1,
        None => 0..namespace.shards,
    };
    let query = Query {
        request: &request,
        namespace: &namespace,
        indexes,
        id,
    };
    match request.local_only {
        true => at_this_node(node, &query, request.fence, until).await,
        false => match through_relay(node, caller, &request, until).await {
            Some(response) => Ok(response),
            None => at_all_nodes(node, &query, until).await,
        },
    }
}

fn is_complete(response: &v1::GetOutcomeResponse) -> bool {
    response.unreachable_nodes.is_empty() && response.unserved_shards.is_empty()
}

/// Whether the outcome contains objects that the request read. An empty result, as of an addition with `no_result`,
/// reveals no more than `existed` does.
fn has_objects(found: &Found) -> bool {
    let results = found.outcome.iter().flat_map(|outcome| &outcome.results);
    let mut kinds = results.filter_map(|result| result.kind.as_ref());
    kinds.any(|kind| matches!(kind, op_result::Kind::Object(found) if found.object.is_some()))
}

/// Returns the caller's timeout. A node of an older release sends none.
fn caller_timeout(request: &Request<v1::GetOutcomeRequest>) -> Duration {
    let has_timeout = request.metadata().contains_key("grpc-timeout");
    match request.get_ref().local_only && !has_timeout {
        true => OTHER_NODES_TIMEOUT,
        false => call_timeout(request),
    }
}

/// Returns the time limit of one round of queries, leaving time for the response to reach the caller.
fn round_limit(shards: usize, left: Duration) -> Duration {
    let needed = OTHER_NODES_TIMEOUT + TIME_PER_SHARD * shards as u32;
    needed.min(left.mul_f64(0.9))
}

/// Lets a third node run the whole lookup, with half of the time, if this node has a broken link. Returns `None` if this node
/// has to run the lookup itself.
async fn through_relay(
    node: &Node,
    caller: &Principal,
    request: &v1::GetOutcomeRequest,
    until: Instant,
) -> Option<v1::GetOutcomeResponse> {
    let relay = node.others().into_iter().find_map(|it| node.relay_to(it))?;
    let timeout = until.saturating_duration_since(Instant::now()) / 2;
    // The relay may have a broken link too. This minimum ends the chain while a round of queries still has time.
    if timeout < OTHER_NODES_TIMEOUT {
        return None;
    }
    let mut client = node.request_log_client(relay).ok()?;
    let mut request = caller.forwarded(request.clone());
    request.set_timeout(timeout);
    forwarded(timeout, client.get_outcome(request)).await.ok()
}

async fn at_all_nodes(
    node: &Node,
    query: &Query<'_>,
    until: Instant,
) -> Result<v1::GetOutcomeResponse, Failure> {
    let mut response = query_all(node, query, false, until).await?;
    if !response.found.iter().any(is_known) && is_complete(&response) {
        // An orphan may have been resubmitted meanwhile to a log that was already searched. A second round finds it.
        response = query_all(node, query, false, until).await?;
    }
    let (has_transactions, was_complete) =
        (query.namespace.has_transactions(), is_complete(&response));
    let mut parts = part_fates(&response);
    if !has_transactions {
        parts.clear();
    }
    if response.found.is_empty() && was_complete {
        if query.request.look_only {
            let why = "no node has an outcome of the request at the moment; an attempt that is in flight may still run";
            response.reasons.push(why.to_string());
            return Ok(v1::GetOutcomeResponse { parts, ..response });
        }
        response = query_all(node, query, true, until).await?;
    }
    let never_runs = response.found.is_empty() && is_complete(&response);
    if never_runs {
        parts.clear();
    } else if has_transactions && was_complete {
        // The shards of a transaction were searched at different times. A round that begins after one of them has shown the
        // request finds every intent, and the outcome that goes with an applied part, which reports only `Expired`.
        let again = query_all(node, query, false, until).await?;
        parts = part_fates(&again);
        let has_only_expired =
            |it: &v1::GetOutcomeResponse| !it.found.is_empty() && !it.found.iter().any(is_known);
        if again.found.iter().any(is_known)
            || (has_only_expired(&response) && has_only_expired(&again))
        {
            response = again;
        }
    }
    response.parts = parts;
    let may_be_known = has_transactions && !is_complete(&response);
    if may_be_known || response.found.iter().any(is_known) {
        // The request belongs to one shard, so `Expired` entries of other shards are irrelevant.
        response.found.retain(is_known);
    }
    if let Some(earlier) = query.namespace.earlier.last() {
        // Each child has the entries of its parent, which do not show where the request's keys are now.
        let is_inherited = |it: &Found| it.pair.is_some_and(|it| it.epoch < earlier.next_epoch.0);
        if response.found.iter().any(is_inherited) {
            let is_settled =
                |it: &Part| matches!(it.fate(), part::Fate::Applied | part::Fate::Failed);
            response.parts.retain(|it| !is_settled(it));
        }
        response.found.sort_by_key(|it| it.shard);
        let mut seen = HashSet::new();
        response
            .found
            .retain(|it| it.r#where() != Where::Log || seen.insert(it.pair));
    }
    response.fenced_shards.clear();
    Ok(response)
}

/// Whether the entry is the request itself, rather than a notice that its outcome may have expired.
fn is_known(found: &Found) -> bool {
    found.r#where() != Where::Expired
}

/// Runs one round of queries at all nodes. With `fence`, a shard counts as served only if it has the request or has
/// fenced it.
async fn query_all(
    node: &Node,
    query: &Query<'_>,
    fence: bool,
    until: Instant,
) -> Result<v1::GetOutcomeResponse, Failure> {
    let left = until.saturating_duration_since(Instant::now());
    let until = Instant::now() + round_limit(query.indexes.len(), left);
    let others = node.others();
    let calls = others.iter().copied().map(|other| {
        let request = v1::GetOutcomeRequest {
            local_only: true,
            fence,
            ..query.request.clone()
        };
        query_node(node, other, request, until)
    });
    let calls = futures::stream::iter(calls).buffered(OUTCOME_NODES_MAX);
    let (local, responses) = tokio::join!(
        at_this_node(node, query, fence, until),
        calls.collect::<Vec<_>>()
    );
    let mut response = local?;
    for (other, answer) in others.iter().zip(responses) {
        match answer {
            Ok(answer) => {
                response.found.extend(answer.found);
                response.fenced_shards.extend(answer.fenced_shards);
                response.reasons.extend(answer.reasons);
                response.open.extend(answer.open);
                response.parts.extend(answer.parts);
                let unserved = &mut response.unserved_shards;
                unserved.retain(|index| answer.unserved_shards.contains(index));
            }
            Err(failure) => {
                node.suspect_link(*other, &failure);
                response.unreachable_nodes.push(other.0);
            }
        }
    }
    if fence && response.found.is_empty() {
        let fenced = &response.fenced_shards;
        let unfenced = query
            .indexes
            .clone()
            .filter(|index| !fenced.contains(index));
        response.unserved_shards = unfenced.collect();
    }
    Ok(response)
}

async fn query_node(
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

/// Searches this node's shards. The response must reach the caller by `until`.
async fn at_this_node(
    node: &Node,
    query: &Query<'_>,
    fence: bool,
    until: Instant,
) -> Result<v1::GetOutcomeResponse, Failure> {
    let mut response = v1::GetOutcomeResponse::default();
    let mut to_fence = Vec::new();
    let lookups = query.indexes.clone().map(|index| {
        let shard = query.namespace.shard(index);
        search_shard(
            node,
            index,
            shard.expect("the index is below the count"),
            query,
        )
    });
    let mut lookups = in_shards(lookups);
    while let Some(lookup) = lookups.next().await {
        let result = lookup?;
        response.found.extend(result.found);
        // After a growth, `is_logged` needs this state too.
        let namespace = query.namespace;
        if result.is_in_progress && (namespace.has_transactions() || !namespace.earlier.is_empty())
        {
            let (shard, fate) = (result.index, part::Fate::InProgress.into());
            response.parts.push(Part { shard, fate });
        }
        if let Some(open) = result.open {
            // The request may still run. Reporting the shard as unserved shows that even to clients that do not know
            // about consent.
            response.unserved_shards.push(result.index);
            response.reasons.push(why_open(&open));
            response.open.push(open);
        } else if !result.served {
            response.unserved_shards.push(result.index);
        } else if result.absent {
            to_fence.push((result.index, result.shard));
        }
    }
    if fence {
        // Half of the time is left for the response.
        let limit = until.saturating_duration_since(Instant::now()) / 2;
        let deadline = clock::now() + CoreDuration(limit.as_micros() as u64);
        let fencing = to_fence
            .into_iter()
            .map(|(index, shard)| fence_shard(node, index, shard, query.id, deadline));
        let mut fencing = in_shards(fencing);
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

/// Runs one step for each shard, several at a time, and yields the results in order.
fn in_shards<I: Iterator<Item: Future>>(steps: I) -> Buffered<Iter<I>> {
    futures::stream::iter(steps).buffered(OUTCOME_SHARDS_MAX)
}

/// The result of searching one shard on this node.
struct ShardLookup {
    index: u32,
    shard: ShardId,
    found: Vec<Found>,
    /// Whether this node is the shard's primary.
    served: bool,
    /// Whether the primary's log has no trace of the request, apart from a fence.
    absent: bool,
    /// Whether the primary is working on the request, and has no entry for it yet.
    is_in_progress: bool,
    /// The open update, if the request waits for the consent of subscribers.
    open: Option<v1::OpenUpdate>,
}

fn why_open(open: &v1::OpenUpdate) -> String {
    let (accepted, total) = (open.accepted, open.asked);
    format!("it waits for consent: {accepted} of {total} subscribers accepted it so far")
}

/// Returns the request's open update from the local primary of a distribution.
async fn open_update(node: &Node, shard: ShardId, id: RequestId) -> Option<v1::OpenUpdate> {
    let report = node.host.distribution(shard).await.ok()?;
    let mut open = wire::open_updates(&report).into_iter();
    let id = Some(wire::request_id(id));
    open.find(|open| open.request_id == id)
}

async fn search_shard(
    node: &Node,
    index: u32,
    shard: ShardId,
    query: &Query<'_>,
) -> Result<ShardLookup, Failure> {
    let id = query.id;
    let mut found = Vec::new();
    let (mut absent, mut is_in_progress) = (false, false);
    let mut served = is_primary(node, shard).await;
    // Open updates are checked first, so that an update decided in between is found by its dedup entry.
    let open = match served && query.namespace.is_distribution() {
        true => open_update(node, shard, id).await,
        false => None,
    };
    if served && open.is_none() {
        let lookup = node.host.dedup(shard, id).await?;
        // If this node is still the primary, no other node can have accepted the request meanwhile.
        served = is_primary(node, shard).await;
        let node_id = node.me.node.0;
        match lookup {
            // The conflict of a part keeps the entry of a fence, although the part may have run or been taken.
            DedupLookup::Entry(entry)
                if is_fenced(&entry)
                    && (entry.conflicts.is_empty() || !query.namespace.has_transactions()) =>
            {
                absent = true
            }
            DedupLookup::Entry(entry) if entry.fate != Fate::Unknown && !is_fenced(&entry) => found
                .push(Found {
                    shard: index,
                    pair: Some(wire::log_position(entry.position)),
                    outcome: Some(wire::current_outcome(entry.outcome, entry.fate, &[])),
                    conflict: entry.fate == Fate::InConflict,
                    r#where: Where::Log as i32,
                    part_applied: false,
                    node: node_id,
                }),
            DedupLookup::Entry(entry) => found.push(Found {
                shard: index,
                r#where: Where::Expired as i32,
                node: node_id,
                conflict: entry.fate == Fate::InConflict,
                part_applied: entry.is_of_part(),
                ..Found::default()
            }),
            DedupLookup::Forgotten => found.push(Found {
                shard: index,
                r#where: Where::Expired as i32,
                node: node_id,
                ..Found::default()
            }),
            DedupLookup::InProgress => (absent, is_in_progress) = (true, true),
            DedupLookup::Nothing => absent = true,
        }
    }
    let mut reader = OrphanReader::open(node, shard, LogPosition::ZERO).await;
    let mut orphans = Vec::new();
    while let Some(page) = reader.next_page(node).await? {
        orphans.extend(
            page.into_iter()
                .filter(|(_, record)| has_outcome_of(record, id)),
        );
    }
    for (orphan, _) in orphans {
        let record = log_record(&orphan.record).map_err(|error| store_failure(&error))?;
        found.push(Found {
            shard: index,
            pair: record.pair,
            outcome: record.outcome,
            r#where: Where::Orphan as i32,
            conflict: false,
            part_applied: false,
            node: node.me.node.0,
        });
    }
    Ok(ShardLookup {
        index,
        shard,
        found,
        served,
        absent,
        is_in_progress,
        open,
    })
}

async fn is_primary(node: &Node, shard: ShardId) -> bool {
    node.host.view(shard, ReadLevel::Primary).await.is_ok()
}

/// Makes the primary record that the request must never run, and waits until every replica that can be promoted has
/// that record. The error explains why the fence is not in place.
async fn fence_shard(
    node: &Node,
    index: u32,
    shard: ShardId,
    id: RequestId,
    deadline: understudy_protocol::time::Instant,
) -> (u32, Result<(), String>) {
    let (reply, answer) = oneshot::channel();
    // The fence is written even for an unregistered client, whose request could run after its registration.
    let responder = Responder::Unary(reply);
    let write = ClientWrite {
        is_bulk: false,
        request: fence(id),
        copies: 0,
        deadline,
        consent: None,
        site: None,
    };
    node.host.write(shard, write, responder);
    let fenced = match answer.await {
        Ok(Ok(answer)) if answer.level != DurabilityLevel::Primary => Ok(()),
        Ok(Ok(_)) => {
            Err("not every copy has recorded yet that the request must not run; retry".to_string())
        }
        Ok(Err(failure)) if failure.reason == Reason::RequestIdReused => {
            Err("the request is being recorded right now; retry".to_string())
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
    fn the_round_limit_grows_with_shards_up_to_the_callers_timeout() {
        let ms = |shards, left| round_limit(shards, left).as_millis();
        assert_eq!(ms(1, LONG), 2_002);
        assert_eq!(ms(4_096, LONG), 10_192);
        assert_eq!(ms(4_096, Duration::from_secs(5)), 4_500);
        assert_eq!(ms(4_096, Duration::ZERO), 0);
    }

    #[test]
    fn only_a_returned_object_needs_the_right_to_read_the_log() {
        let found = |object| {
            let kind = Some(op_result::Kind::Object(v1::ObjectOrAbsent { object }));
            let outcome = Some(v1::Outcome {
                results: vec![v1::OpResult { kind }],
                ..v1::Outcome::default()
            });
            Found {
                outcome,
                ..Found::default()
            }
        };
        assert!(has_objects(&found(Some(v1::Object::default()))));
        assert!(!has_objects(&found(None)));
    }

    #[test]
    fn slow_shards_do_not_wait_for_each_other() {
        let started = std::cell::Cell::new(0);
        let fences = (0..4_096).map(|_| async {
            started.set(started.get() + 1);
            std::future::pending::<()>().await;
        });
        assert_eq!(
            futures::FutureExt::now_or_never(in_shards(fences).next()),
            None
        );
        assert_eq!(started.get(), OUTCOME_SHARDS_MAX);
    }

    #[test]
    fn a_node_call_without_a_timeout_gets_two_seconds() {
        let timeout_for = |local_only, timeout: Option<Duration>| {
            let mut request = Request::new(v1::GetOutcomeRequest {
                local_only,
                ..v1::GetOutcomeRequest::default()
            });
            if let Some(timeout) = timeout {
                request.set_timeout(timeout);
            }
            caller_timeout(&request)
        };
        assert_eq!(timeout_for(true, None), OTHER_NODES_TIMEOUT);
        assert_eq!(timeout_for(true, Some(LONG)), LONG);
        assert_eq!(timeout_for(false, None), Duration::from_secs(10));
    }
}
