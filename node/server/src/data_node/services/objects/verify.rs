//! `Verify`: compares the objects of a shard's replicas, a few pages per call. Any node accepts the call, and the
//! shard's primary runs it.

use crate::data_node::node::{Deadline, Forward, Node, ResponseSize};
use crate::data_node::scrub;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::failure::Failure;
use understudy_proto::limits::SCRUB_KEYS_TOLD_MAX;
use understudy_proto::{ReplicaId, v1};
use understudy_protocol::shard::{ScrubbedPage, ScrubbedReplica};
use understudy_protocol::ttl::parse_index_key;
use understudy_runtime::access::Principal;
use v1::verify_response::Copy;

/// A call ends after the first page that finishes later than this. The next call resumes there.
const CALL_SPAN: Duration = Duration::from_millis(500);

pub(crate) async fn run(
    node: &Node,
    caller: &Principal,
    request: v1::VerifyRequest,
) -> Result<v1::VerifyResponse, Failure> {
    let namespace = node.namespace(&request.namespace)?;
    let shard = namespace.shard(request.shard).ok_or_else(|| {
        let why = format!(
            "the namespace has {} shards, numbered from 0",
            namespace.shards
        );
        Failure::field("shard", why)
    })?;
    let primary_wins = request.primary_wins && [0, node.me.node.0].contains(&request.trusted_node);
    let end = Instant::now() + CALL_SPAN;
    let mut after = request.after.clone();
    let mut total = v1::VerifyResponse::default();
    let mut replicas: BTreeMap<ReplicaId, Copy> = BTreeMap::new();
    loop {
        let page = match scrub::compare(node, shard, after.clone(), primary_wins).await {
            Ok(page) => page,
            // Return the results so far. The caller resumes after them.
            Err(_) if total.pages > 0 => break,
            Err(failure) => {
                let primary = node.forward_target(shard, &failure);
                let Some(primary) = primary.filter(|_| !request.refuse_forwarding) else {
                    return Err(node.local_refusal(shard, failure, !request.refuse_forwarding));
                };
                let (shards, deadline) = ([shard], Deadline::from_now(request.deadline_ms));
                let forward = Forward {
                    relay: None,
                    ..node.forward(caller, primary, &shards, deadline)
                };
                let request = &v1::VerifyRequest {
                    refuse_forwarding: true,
                    ..request
                };
                let calling = forward.call(0, ResponseSize::Small, |mut client, hop| async move {
                    client.verify(hop.request(request.clone())).await
                });
                return calling.await;
            }
        };
        after.clone_from(&page.next);
        add_page(&mut total, &mut replicas, page);
        if after.is_none() || Instant::now() >= end {
            break;
        }
    }
    total.next = after;
    total.primary = node.me.node.0;
    total.copies = replicas.into_values().collect();
    Ok(total)
}

/// Returns the key to report for a difference. An entry of the expiry index is reported under its object's key.
fn shown_key(key: Bytes) -> Bytes {
    if let Some(id) = understudy_protocol::shard::scrubbed_request(&key) {
        return format!("(outcome of {id})").into();
    }
    parse_index_key(&key).map_or(key, |(_, object_key)| object_key)
}

fn add_page(
    total: &mut v1::VerifyResponse,
    replicas: &mut BTreeMap<ReplicaId, Copy>,
    page: ScrubbedPage,
) {
    total.pages += 1;
    total.objects += page.objects;
    total.bytes += page.bytes;
    total
        .primary_differs
        .extend(page.primary_differs.into_iter().map(shown_key));
    total.primary_differs.truncate(SCRUB_KEYS_TOLD_MAX);
    for (id, result) in page.copies {
        let replica = replicas.entry(id).or_insert_with(|| Copy {
            node: id.node.0,
            store_id: id.store.to_bytes().to_vec().into(),
            ..Copy::default()
        });
        match result {
            ScrubbedReplica::Same => replica.pages_compared += 1,
            ScrubbedReplica::NotCompared => {}
            ScrubbedReplica::Differs { objects, keys } => {
                replica.pages_compared += 1;
                replica.differing += objects;
                replica.keys.extend(keys.into_iter().map(shown_key));
                replica.keys.truncate(SCRUB_KEYS_TOLD_MAX);
            }
        }
    }
}
