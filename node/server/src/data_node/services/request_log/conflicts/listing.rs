//! `RequestLog.ListConflicts`. A listing queries every node for the shards whose primary it is, and merges the parts.
//! Shards without a reachable primary are reported as unserved.

use super::{decode, keys_of};
use crate::data_node::node::{
    Node, OTHER_NODES_TIMEOUT, check_shard_count, forwarded, store_failure,
};
use bytes::{BufMut, Bytes, BytesMut};
use std::collections::BTreeSet;
use std::ops::Range;
use understudy_proto::failure::Failure;
use understudy_proto::limits::{CONFLICTS_PAGE_MAX, SHARDS_PER_NAMESPACE_MAX};
use understudy_proto::v1::list_conflicts_response::Conflict as Listed;
use understudy_proto::{NodeId, ShardId, v1};
use understudy_protocol::object::Object;
use understudy_protocol::record::conflict::{
    CONFLICT_PREFIX, conflict_key, is_conflict_key, parse_conflict_key,
};
use understudy_protocol::shard::ReadLevel;
use understudy_protocol::store::{Page, StoreError, Stored};
use understudy_protocol::tables::Namespace;
use understudy_wire as wire;

/// The default number of conflicts per page.
const DEFAULT_LIMIT: usize = 100;
/// The number of bytes of conflicts per disk read.
const READ_BYTES: usize = 1024 * 1024;
/// The maximum total size of the keys shown for a listed conflict. The first key is shown whatever its length.
const KEYS_BYTES: usize = 1024;

/// The sort key of a conflict in a listing: the shard's index, then the conflict's key.
type SortKey = (u32, Bytes);

/// One node's part of a listing: its conflicts in order, whether more follow, and the shards that the node does not
/// serve.
struct Part {
    conflicts: Vec<(SortKey, Listed)>,
    more: bool,
    unserved: BTreeSet<u32>,
}

pub(crate) async fn list(
    node: &Node,
    mut request: v1::ListConflictsRequest,
) -> Result<v1::ListConflictsResponse, Failure> {
    let namespace = node.resolve_namespace(&request.namespace).await?;
    check_shard_count(&namespace, request.shard_count)?;
    request.shard_count = namespace.shards;
    let limit = match request.limit as usize {
        0 => DEFAULT_LIMIT,
        limit => limit.min(CONFLICTS_PAGE_MAX),
    };
    let after = decode_token(&request.page_token)?;
    let indexes = indexes(&namespace, request.shard, after.as_ref())?;
    let local = at_this_node(node, &namespace, indexes, after.as_ref(), limit).await?;
    if request.local_only {
        return Ok(merge_page(vec![local], limit));
    }
    let others = node.others();
    let calls = others
        .iter()
        .map(|other| at_other_node(node, *other, &request, limit));
    let mut parts: Vec<Part> = futures::future::join_all(calls).await;
    parts.push(local);
    Ok(merge_page(parts, limit))
}

/// Returns the indexes of the shards that remain to be listed.
fn indexes(
    namespace: &Namespace,
    only: Option<u32>,
    after: Option<&SortKey>,
) -> Result<Range<u32>, Failure> {
    let first = after.map_or(0, |(index, _)| *index);
    match only {
        None => Ok(first.min(namespace.shards)..namespace.shards),
        Some(index) if index < namespace.shards => Ok(index.max(first)..index + 1),
        Some(_) => {
            let message = format!("the namespace has {} shards", namespace.shards);
            Err(Failure::field("shard", message))
        }
    }
}

async fn at_this_node(
    node: &Node,
    namespace: &Namespace,
    indexes: Range<u32>,
    after: Option<&SortKey>,
    limit: usize,
) -> Result<Part, Failure> {
    let shard = |index: u32| {
        namespace
            .shard(index)
            .expect("the index is below the count")
    };
    let mut part = Part {
        conflicts: Vec::new(),
        more: false,
        unserved: BTreeSet::new(),
    };
    let host = &node.host;
    let checks = indexes.clone().map(|index| {
        let shard = shard(index);
        async move { host.view(shard, ReadLevel::Primary).await.is_ok() }
    });
    let served = futures::future::join_all(checks).await;
    for (index, served) in indexes.zip(served) {
        let left = limit - part.conflicts.len();
        if !served {
            part.unserved.insert(index);
            continue;
        }
        if left == 0 {
            part.more = true;
            continue;
        }
        let from = after.filter(|(at, _)| *at == index).map(|(_, key)| key);
        match list_shard(node, index, shard(index), from.cloned(), left).await? {
            None => drop(part.unserved.insert(index)),
            Some((conflicts, more)) => {
                part.conflicts.extend(conflicts);
                part.more |= more;
            }
        }
    }
    Ok(part)
}

/// Lists up to `limit` conflicts of a shard, and whether more follow. Returns `None` if the primary is no longer on
/// this node.
async fn list_shard(
    node: &Node,
    index: u32,
    shard: ShardId,
    mut after: Option<Bytes>,
    limit: usize,
) -> Result<Option<(Vec<(SortKey, Listed)>, bool)>, Failure> {
    let Ok(view) = node.host.view(shard, ReadLevel::Primary).await else {
        return Ok(None);
    };
    let generation = view.log.generation;
    let mut conflicts = Vec::new();
    let mut done = false;
    while !done && conflicts.len() < limit {
        let from = after.unwrap_or(Bytes::from_static(CONFLICT_PREFIX));
        let reading = node.read_replica(shard, move |database| {
            summarize(
                index,
                database.objects_after(shard, generation, Some(&from[..]), READ_BYTES)?,
            )
        });
        let page = reading.await?;
        let page = page.map_err(|error| store_failure(&error))?;
        done = page.done;
        after = page.items.last().map(|((_, key), _)| key.clone());
        conflicts.extend(page.items);
    }
    done &= conflicts.len() <= limit;
    conflicts.truncate(limit);
    // The lease must still hold after the read.
    let recheck = node.host.view(shard, ReadLevel::Primary).await;
    let unchanged = recheck.is_ok_and(|view| view.log.generation == generation);
    Ok(unchanged.then_some((conflicts, !done)))
}

fn summarize(
    index: u32,
    page: Page<(Bytes, Object)>,
) -> Result<Page<(SortKey, Listed)>, StoreError> {
    let mut items = Vec::with_capacity(page.items.len());
    let mut done = page.done;
    for (key, object) in page.items {
        if !is_conflict_key(&key) {
            done = true;
            break;
        }
        let conflict = decode(&key, &object)?;
        let keys = keys_of(&conflict);
        let mut bytes = 0;
        let shown_keys = keys.iter().take_while(|key| {
            bytes += key.len();
            bytes <= KEYS_BYTES || bytes == key.len()
        });
        let listed = Listed {
            shard: index,
            id: parse_conflict_key(&key).map(wire::conflict_id),
            pair: Some(wire::log_position(object.last.pair)),
            reason: conflict.reason.as_str().to_string(),
            keys: shown_keys.cloned().collect(),
            key_count: keys.len() as u32,
            primary_time_ms: conflict.orphan.time_ms,
        };
        items.push(((index, key), listed));
    }
    Ok(Page { items, done })
}

/// Fetches another node's part. If the node does not respond, all shards count as unserved by that node.
async fn at_other_node(
    node: &Node,
    other: NodeId,
    query: &v1::ListConflictsRequest,
    limit: usize,
) -> Part {
    let request = v1::ListConflictsRequest {
        local_only: true,
        limit: limit as u32,
        ..query.clone()
    };
    let response = async {
        let mut client = node.request_log_client(other)?;
        forwarded(OTHER_NODES_TIMEOUT, client.list_conflicts(request)).await
    };
    match response.await {
        Ok(response) => Part {
            more: !response.page_token.is_empty(),
            unserved: response.unserved_shards.into_iter().collect(),
            conflicts: (response.conflicts.into_iter())
                .filter_map(|listed| Some((sort_key_of(&listed)?, listed)))
                .collect(),
        },
        Err(_) => Part {
            conflicts: Vec::new(),
            more: false,
            unserved: (0..SHARDS_PER_NAMESPACE_MAX).collect(),
        },
    }
}

/// Merges the parts into one page. The page ends no later than the last conflict of a part that has more, because later
/// conflicts of that part are not known yet.
fn merge_page(parts: Vec<Part>, limit: usize) -> v1::ListConflictsResponse {
    let unserved = parts
        .iter()
        .map(|part| part.unserved.clone())
        .reduce(|all, one| all.intersection(&one).copied().collect())
        .unwrap_or_default();
    let bound = parts
        .iter()
        .filter(|part| part.more)
        .filter_map(|part| part.conflicts.last())
        .map(|(sort_key, _)| sort_key.clone())
        .min();
    let mut all: Vec<(SortKey, Listed)> =
        parts.into_iter().flat_map(|part| part.conflicts).collect();
    all.sort_by(|(a, _), (b, _)| a.cmp(b));
    // The primary may have moved during the listing, so that two nodes returned the same conflict.
    all.dedup_by(|(a, _), (b, _)| a == b);
    let total = all.len();
    if let Some(bound) = &bound {
        all.retain(|(sort_key, _)| sort_key <= bound);
    }
    all.truncate(limit);
    let last = all.last().map(|(sort_key, _)| sort_key.clone());
    let last = last.filter(|_| bound.is_some() || all.len() < total);
    let upto = last.as_ref().map_or(u32::MAX, |(index, _)| *index);
    v1::ListConflictsResponse {
        conflicts: all.into_iter().map(|(_, listed)| listed).collect(),
        page_token: last.map_or(Bytes::new(), |sort_key| encode_token(&sort_key)),
        unserved_shards: unserved.into_iter().filter(|index| *index < upto).collect(),
    }
}

fn sort_key_of(listed: &Listed) -> Option<SortKey> {
    let (request, cut_off) = wire::to_conflict_id("id", listed.id.clone()).ok()?;
    Some((listed.shard, conflict_key(request, cut_off)))
}

fn encode_token((index, key): &SortKey) -> Bytes {
    let mut out = BytesMut::with_capacity(4 + key.len());
    out.put_u32(*index);
    out.put_slice(key);
    out.freeze()
}

fn decode_token(token: &Bytes) -> Result<Option<SortKey>, Failure> {
    if token.is_empty() {
        return Ok(None);
    }
    let invalid = || Failure::field("page_token", "not a page token that a listing returned");
    let (index, key) = token.split_first_chunk::<4>().ok_or_else(invalid)?;
    parse_conflict_key(key).ok_or_else(invalid)?;
    Ok(Some((u32::from_be_bytes(*index), token.slice(4..))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, LogPosition, RequestId, Sequence};

    fn conflict(shard: u32, sequence: u64) -> (SortKey, Listed) {
        let id = RequestId {
            client: ClientId(7),
            sequence: Sequence(sequence),
        };
        let cut_off = LogPosition::new(1, 3);
        let listed = Listed {
            shard,
            id: Some(wire::conflict_id((id, cut_off))),
            ..Listed::default()
        };
        ((shard, conflict_key(id, cut_off)), listed)
    }

    fn part(conflicts: &[(u32, u64)], more: bool, unserved: &[u32]) -> Part {
        Part {
            conflicts: conflicts.iter().map(|(s, n)| conflict(*s, *n)).collect(),
            more,
            unserved: unserved.iter().copied().collect(),
        }
    }

    fn found(response: &v1::ListConflictsResponse) -> Vec<(u32, u64)> {
        let one = |listed: &Listed| {
            let id = listed.id.clone().unwrap_or_default();
            (listed.shard, id.request_id.unwrap_or_default().sequence)
        };
        response.conflicts.iter().map(one).collect()
    }

    #[test]
    fn a_page_ends_where_a_part_has_more() {
        let parts = vec![
            part(&[(0, 1), (2, 1)], true, &[1, 3, 4]),
            part(&[(1, 5), (3, 9)], false, &[0, 2, 4]),
        ];
        let first = merge_page(parts, 10);
        assert_eq!(found(&first), [(0, 1), (1, 5), (2, 1)]);
        assert_eq!(decode_token(&first.page_token), Ok(Some(conflict(2, 1).0)));
        // The unserved shard is reported on a later page.
        assert!(first.unserved_shards.is_empty());
        let parts = vec![
            part(&[(2, 2)], false, &[1, 3, 4]),
            part(&[(3, 9)], false, &[0, 2, 4]),
        ];
        let last = merge_page(parts, 10);
        assert_eq!(found(&last), [(2, 2), (3, 9)]);
        assert!(last.page_token.is_empty());
        assert_eq!(last.unserved_shards, [4]);
    }

    #[test]
    fn a_page_ends_at_its_limit_and_has_no_duplicates() {
        let parts = vec![
            part(&[(0, 1), (0, 2), (0, 3)], false, &[]),
            part(&[(0, 2)], false, &[0]),
        ];
        let first = merge_page(parts, 2);
        assert_eq!(found(&first), [(0, 1), (0, 2)]);
        assert_eq!(decode_token(&first.page_token), Ok(Some(conflict(0, 2).0)));
        assert!(decode_token(&Bytes::from_static(b"abcdefgh")).is_err());
    }
}
