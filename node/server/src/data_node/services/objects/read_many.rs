//! `ReadMany`: reads keys of several shards, with one ordinary read for each shard. In a namespace with transactions across
//! shards, one read takes all keys instead, unless the level is `Any`. Only then is the result a snapshot.

use super::gathering::Gathering;
use super::other_layout::adapt_tokens;
use super::scan::{LOCAL_WAIT_DIVISOR, check_tokens};
use super::{range, read};
use crate::data_node::node::{Deadline, Node, to_deadline_ms};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use prost::Message;
use std::collections::BTreeMap;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{INTERNAL_MESSAGE_BYTES_MAX, KEYS_PER_READ_MAX};
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::{ShardId, v1};
use understudy_protocol::tables::Namespace;
use understudy_runtime::access::Principal;
use understudy_runtime::clock;
use understudy_wire as wire;

/// The maximum number of shards that one call reads at once.
const CONCURRENCY_MAX: usize = 16;
/// An upper bound for the bytes that an entry of the response's `tokens` needs beyond its token.
const TOKEN_FRAMING_BYTES: usize = 8;

pub(super) async fn run(
    node: &Node,
    caller: &Principal,
    request: v1::ReadManyRequest,
) -> Result<v1::ReadManyResponse, Failure> {
    let retries = node.read_retries(caller, &request.namespace, request.deadline_ms, true);
    let attempt = || async {
        let namespace = node.resolve_namespace(&request.namespace).await?;
        let response =
            read_groups(node, caller, &namespace, request.clone(), retries.deadline).await;
        // The keys were grouped by shard, so the shards have changed since.
        response.map_err(|failure| match failure.reason {
            Reason::CrossShard => Failure::no(Reason::Starting, "the namespace has grown; retry"),
            _ => failure,
        })
    };
    retries.serve(attempt().await, |_| attempt()).await
}

async fn read_groups(
    node: &Node,
    caller: &Principal,
    namespace: &Namespace,
    mut request: v1::ReadManyRequest,
    deadline: Deadline,
) -> Result<v1::ReadManyResponse, Failure> {
    request.deadline_ms = deadline.left_ms();
    adapt_tokens(node, namespace, &mut request.level, &mut request.tokens);
    check_tokens(&request.tokens, request.level(), namespace.shards)?;
    let groups = group_by_shard(&request.keys, namespace.shards)?;
    if namespace.has_transactions() && request.level() != v1::ReadLevel::Any {
        return read_snapshot(node, caller, &request, namespace.shards, groups, deadline).await;
    }
    let gathering = Gathering {
        node,
        caller,
        namespace,
        deadline,
    };
    let _loan = match groups.len() {
        1 => None,
        _ => Some(gathering.borrow(&request.keys).await?),
    };
    let mut pending = groups.into_iter();
    let mut response = v1::ReadManyResponse {
        objects: vec![v1::ObjectOrAbsent::default(); request.keys.len()],
        ..v1::ReadManyResponse::default()
    };
    let (mut reading, mut bytes) = (FuturesUnordered::new(), 0);
    loop {
        while reading.len() < CONCURRENCY_MAX
            && let Some((index, slots)) = pending.next()
        {
            let shard = namespace
                .shard(index)
                .expect("the index is below the count");
            let read = shard_request(&request, index, &slots);
            reading.push(async move {
                (
                    index,
                    slots,
                    read_shard(node, caller, shard, read, deadline).await,
                )
            });
        }
        let Some((index, slots, part)) = reading.next().await else {
            return Ok(response);
        };
        let part = part?;
        bytes += part.encoded_len() + TOKEN_FRAMING_BYTES;
        if bytes > INTERNAL_MESSAGE_BYTES_MAX {
            return Err(too_many_bytes());
        }
        response
            .tokens
            .extend(part.token.map(|token| (index, token)));
        for (slot, object) in slots.into_iter().zip(part.objects) {
            response.objects[slot] = object;
        }
    }
}

/// The response has only the token of the shard that coordinates the read. Primaries serve the session's later reads too, so
/// it needs no others.
async fn read_snapshot(
    node: &Node,
    caller: &Principal,
    request: &v1::ReadManyRequest,
    shards: u32,
    groups: BTreeMap<u32, Vec<usize>>,
    deadline: Deadline,
) -> Result<v1::ReadManyResponse, Failure> {
    let (index, _) = wire::shard_of_keys(request.keys.iter(), None, shards, true)?;
    let mut read = v1::ReadRequest {
        keys: request.keys.clone(),
        deadline_ms: request.deadline_ms,
        ..shard_request(request, index, &[])
    };
    let found = read::attempt(node, caller, &mut read, clock::now()).await?;
    // The snapshot has checked only its coordinator's tokens. A read of one key reports `FORKED` for each other shard.
    let unchecked = groups
        .iter()
        .filter(|(other, _)| **other != index && request.tokens.contains_key(other));
    for chunk in Vec::from_iter(unchecked).chunks(CONCURRENCY_MAX) {
        let checks = chunk.iter().map(|(other, slots)| async {
            let mut check = shard_request(request, **other, &slots[..1]);
            check.deadline_ms = deadline.left_ms();
            read::attempt(node, caller, &mut check, clock::now()).await
        });
        try_join_all(checks).await?;
    }
    Ok(v1::ReadManyResponse {
        objects: found.objects,
        tokens: found
            .token
            .map(|token| (index, token))
            .into_iter()
            .collect(),
    })
}

/// Validates the keys. Returns, for each shard index, the positions of that shard's keys in the request.
fn group_by_shard(keys: &[Bytes], shards: u32) -> Result<BTreeMap<u32, Vec<usize>>, Failure> {
    if keys.is_empty() {
        return Err(Failure::field("keys", "at least one key is needed"));
    }
    if keys.len() > KEYS_PER_READ_MAX {
        return Err(Failure::too_large("keys", keys.len(), KEYS_PER_READ_MAX));
    }
    let mut groups: BTreeMap<u32, Vec<usize>> = BTreeMap::new();
    for (slot, key) in keys.iter().enumerate() {
        wire::check_key("keys", key)?;
        groups
            .entry(shard_index(key, shards))
            .or_default()
            .push(slot);
    }
    Ok(groups)
}

/// Builds the read of one shard, without a deadline.
fn shard_request(request: &v1::ReadManyRequest, index: u32, slots: &[usize]) -> v1::ReadRequest {
    let seen = request.tokens.get(&index);
    let mut tokens = seen.map(|seen| seen.pairs.clone()).unwrap_or_default();
    tokens.sort_by_key(|token| (token.epoch, token.version));
    v1::ReadRequest {
        namespace: request.namespace.clone(),
        keys: slots
            .iter()
            .map(|slot| request.keys[*slot].clone())
            .collect(),
        level: request.level,
        staleness_ms: request.staleness_ms,
        token: tokens.pop(),
        earlier_tokens: tokens,
        ..v1::ReadRequest::default()
    }
}

/// Reads one shard. Unlike a single read, a stale local replica is replaced by the primary, because the client may find
/// no node whose replicas are all fresh.
async fn read_shard(
    node: &Node,
    caller: &Principal,
    shard: ShardId,
    mut request: v1::ReadRequest,
    deadline: Deadline,
) -> Result<v1::ReadResponse, Failure> {
    let at_primary = matches!(
        request.level(),
        v1::ReadLevel::Unspecified | v1::ReadLevel::Primary
    );
    let Some(primary) = node.other_primary(shard).filter(|_| !at_primary) else {
        request.deadline_ms = deadline.left_ms();
        return read::attempt(node, caller, &mut request, clock::now()).await;
    };
    request.refuse_forwarding = true;
    request.deadline_ms = to_deadline_ms(deadline.left() / LOCAL_WAIT_DIVISOR);
    match read::attempt(node, caller, &mut request, clock::now()).await {
        Err(failure) if range::is_for_primary(&failure) => {}
        result => return result,
    }
    let shards = [shard];
    let forward = node.forward(caller, primary, &shards, deadline);
    forward.read_keys(&mut request).await
}

fn too_many_bytes() -> Failure {
    let limit = INTERNAL_MESSAGE_BYTES_MAX;
    let why = format!("the objects have more than {limit} bytes; read fewer keys at once, or scan");
    Failure::no(Reason::TooLarge, why)
        .with("field", "keys")
        .with("limit", limit.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_in_the_group_of_its_shard_even_if_it_is_repeated() {
        let keys = Vec::from_iter((0..100).map(|number| Bytes::from(format!("k{}", number % 40))));
        let mut all = Vec::new();
        for (index, slots) in group_by_shard(&keys, 7).unwrap() {
            assert!(
                slots
                    .iter()
                    .all(|slot| shard_index(&keys[*slot], 7) == index)
            );
            all.extend(slots);
        }
        all.sort_unstable();
        assert_eq!(all, Vec::from_iter(0..100));
    }

    #[test]
    fn invalid_keys_are_refused() {
        let reason = |keys: &[Bytes]| group_by_shard(keys, 7).unwrap_err().reason;
        assert_eq!(reason(&[]), Reason::FieldInvalid);
        assert_eq!(reason(&["a".into(), Bytes::new()]), Reason::FieldInvalid);
        assert_eq!(
            reason(&[Bytes::from_static(b"\xff\xfft")]),
            Reason::FieldInvalid
        );
        assert_eq!(
            reason(&vec![Bytes::from("a"); KEYS_PER_READ_MAX + 1]),
            Reason::TooLarge
        );
    }
}
