//! Adapts requests from callers that know a growing namespace with another number of shards than this node does.
//!
//! Such a caller computes a key's shard index by its own layout, and keeps its session tokens under that index. It cannot
//! follow a redirect to a shard that it does not know, so this node forwards the request instead.

use crate::data_node::node::{Node, check_shard_count, has_grown};
use bytes::Bytes;
use std::collections::HashMap;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::shard_of_key::{shard_index, tag};
use understudy_proto::{Epoch, v1};
use understudy_protocol::tables::Namespace;
use understudy_wire as wire;

#[inline]
fn has_other_layouts(namespace: &Namespace) -> bool {
    namespace.growth.is_some() || !namespace.earlier.is_empty()
}

/// Replaces the key's index in another layout by the current one. Returns whether the index was from an earlier layout.
fn translate(namespace: &Namespace, key: &[u8], shard: &mut Option<u32>) -> bool {
    let current = shard_index(key, namespace.shards);
    let Some(index) = shard.filter(|index| *index != current) else {
        return false;
    };
    let fits = |shards| shard_index(key, shards) == index;
    let is_earlier = namespace.earlier.iter().any(|it| fits(it.shards));
    if is_earlier || namespace.growth.is_some_and(|it| fits(it.shards)) {
        *shard = Some(current);
    }
    is_earlier
}

/// Returns the key that decides the write's shard.
fn smallest_key(request: &v1::ExecuteRequest) -> Option<&Bytes> {
    let tested = request.preconditions.iter().map(|it| &it.key);
    let named = request.ops.iter().filter_map(wire::key_of);
    named.chain(tested).min()
}

pub(super) fn adapt_write(
    namespace: &Namespace,
    request: &mut v1::ExecuteRequest,
) -> Result<(), Failure> {
    if let Some(call) = &request.call {
        check_has_layout(namespace, call)?;
    }
    if !has_other_layouts(namespace) {
        return Ok(());
    }
    let key = match &request.call {
        None => smallest_key(request),
        // All keys with this prefix have its tag.
        Some(call) if tag(&call.input).len() < call.input.len() => Some(&call.input),
        Some(call) => return check_call(namespace, call),
    };
    let mut shard = request.shard;
    let is_earlier = key.is_some_and(|key| translate(namespace, key, &mut shard));
    request.shard = shard;
    request.refuse_forwarding &= !is_earlier;
    Ok(())
}

/// Fails if the caller knows only a deleted namespace of this name. Its indexes would name the wrong shards.
fn check_has_layout(namespace: &Namespace, call: &v1::Call) -> Result<(), Failure> {
    let (name, shards, assumed) = (&namespace.name, namespace.shards, call.shard_count);
    let has_layout = [0, shards].contains(&assumed)
        || namespace.earlier.iter().any(|it| it.shards == assumed)
        || namespace.growth.is_some_and(|it| it.shards == assumed);
    if has_layout {
        return Ok(());
    }
    let why = format!(
        "the namespace '{name}' has {shards} shards, not {assumed}; delete the prefix again in all of them"
    );
    let failure = Failure::no(Reason::NotAllowed, why).with("shards", shards.to_string());
    Err(failure.for_this_attempt(!call.first_attempt))
}

/// A caller that deletes a prefix in each shard that it knows would leave the keys of the other shards, without an error.
fn check_call(namespace: &Namespace, call: &v1::Call) -> Result<(), Failure> {
    if call.shard_count == 0 || call.shard_count >= namespace.shards {
        return check_shard_count(namespace, call.shard_count);
    }
    let failure = has_grown(
        namespace,
        Reason::NotAllowed,
        "delete the prefix again in all of them",
    );
    // An earlier attempt may have run in the old shard.
    Err(failure.for_this_attempt(!call.first_attempt))
}

/// Sends a session read to the primary if the session's tokens may be under the wrong index.
pub(super) fn adapt_read(node: &Node, namespace: &Namespace, request: &mut v1::ReadRequest) {
    if !has_other_layouts(namespace) {
        return;
    }
    let Some(key) = request.keys.iter().min() else {
        return;
    };
    let index = shard_index(key, namespace.shards);
    let is_earlier = translate(namespace, key, &mut request.shard);
    let tokens = request.earlier_tokens.iter().chain(&request.token);
    let needs_primary = request.level() == v1::ReadLevel::Session
        && (is_earlier
            || node.has_just_grown(namespace)
            || is_misplaced(node, namespace, index, tokens));
    if needs_primary {
        request.set_level(v1::ReadLevel::Primary);
        (request.token, request.earlier_tokens) = (None, Vec::new());
    }
    request.refuse_forwarding &= !(is_earlier || needs_primary);
}

/// Does the same for a read of several shards, with its level and tokens.
pub(super) fn adapt_tokens(
    node: &Node,
    namespace: &Namespace,
    level: &mut i32,
    tokens: &mut HashMap<u32, v1::SessionTokens>,
) {
    if *level != v1::ReadLevel::Session as i32 || !has_other_layouts(namespace) {
        return;
    }
    let is_foreign = |(index, seen): (&u32, &v1::SessionTokens)| match *index < namespace.shards {
        true => is_misplaced(node, namespace, *index, seen.pairs.iter()),
        false => namespace.growth.is_some(),
    };
    if node.has_just_grown(namespace) || tokens.iter().any(is_foreign) {
        *level = v1::ReadLevel::Primary.into();
        tokens.clear();
    }
}

/// Whether one of a shard's tokens is from another shard.
fn is_misplaced<'a>(
    node: &Node,
    namespace: &Namespace,
    index: u32,
    mut tokens: impl Iterator<Item = &'a v1::Pair>,
) -> bool {
    let own = || Some(node.directory.read().shard(namespace.shard(index)?)?.epoch);
    tokens.any(|token| {
        let epoch = Epoch(token.epoch);
        namespace.is_epoch_of_sibling(index, epoch) && Some(epoch) != own()
    })
}
