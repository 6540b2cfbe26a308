//! `Count`: the number of keys in a range, over all shards of a namespace.
//!
//! Shards are counted in the order of their indexes, each by a node that has a replica. One shard's contribution to a
//! call is a *part*. A call ends at the first part that is incomplete, so the page token is just one shard index and one
//! key. The number of shards that are counted at once starts at one and doubles while the parts are complete. Many small
//! shards therefore take few round trips, and few parts of large shards are counted in vain.
//!
//! In a namespace that has grown, a token also has the cursors at which the count left the earlier layouts.

use super::range;
use crate::data_node::node::{
    Deadline, Node, ResponseSize, Retries, check_shard_count, not_applied,
};
use bytes::Bytes;
use futures::future::try_join_all;
use std::cmp::Ordering;
use std::time::{Duration, Instant};
use understudy_proto::failure::Failure;
use understudy_proto::limits::{COUNT_BYTES_MAX, COUNT_KEYS_MAX, COUNT_SHARDS_MAX, KEY_BYTES_MAX};
use understudy_proto::{ShardId, v1};
use understudy_protocol::features::Feature;
use understudy_protocol::shard::ReadLevel;
use understudy_runtime::access::Principal;
use understudy_store::storage::{Database, KeyCount};

/// The maximum number of shards that one call counts at once.
const CONCURRENCY_MAX: usize = 16;
/// A call starts no further part after this time, or after a quarter of its deadline.
const CALL_DURATION: Duration = Duration::from_millis(250);
/// The first bytes of a page token. No token of a scan starts with them.
const TOKEN_PREFIX: &[u8] = &[0xff, 0xff, b'n'];
/// The first bytes of a token with the cursors of several layouts.
const LAYOUTS_PREFIX: &[u8] = &[0xff, 0xff, b'g'];

/// The point at which a count continues.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Cursor {
    index: u32,
    /// The last key that was counted in the shard, if any.
    after: Option<Bytes>,
}

impl Cursor {
    fn start_of(index: u32) -> Cursor {
        Cursor { index, after: None }
    }

    fn token(&self) -> Bytes {
        let after = self.after.as_deref().unwrap_or_default();
        [TOKEN_PREFIX, &self.index.to_be_bytes(), after]
            .concat()
            .into()
    }

    /// Parses a page token. The empty token gives `None`.
    fn parse(token: &[u8]) -> Result<Option<Cursor>, Failure> {
        if token.is_empty() {
            return Ok(None);
        }
        let fields = token.strip_prefix(TOKEN_PREFIX);
        let fields = fields.and_then(|fields| fields.split_first_chunk::<4>());
        let fields = fields.filter(|(_, after)| after.len() <= KEY_BYTES_MAX);
        let (index, after) = fields.ok_or_else(invalid_token)?;
        Ok(Some(Cursor {
            index: u32::from_be_bytes(*index),
            after: (!after.is_empty()).then(|| Bytes::copy_from_slice(after)),
        }))
    }
}

/// The cursors that a count has reached, each with the number of shards in its layout.
#[derive(Debug, Default, PartialEq, Eq)]
struct Cursors(Vec<(u32, Cursor)>);

impl Cursors {
    /// `plain_shards` is the layout of a token that names none.
    fn parse(token: &[u8], plain_shards: u32) -> Result<Cursors, Failure> {
        let Some(mut rest) = token.strip_prefix(LAYOUTS_PREFIX) else {
            let cursor = Cursor::parse(token)?;
            return Ok(Cursors(Vec::from_iter(cursor.map(|it| (plain_shards, it)))));
        };
        let mut cursors = Cursors::default();
        while let Some((shards, after)) = rest.split_first_chunk::<4>()
            && let Some((length, after)) = after.split_first_chunk::<2>()
            && let Some((plain, after)) = after.split_at_checked(u16::from_be_bytes(*length).into())
            && let Some(cursor) = Cursor::parse(plain)?
            && let shards = u32::from_be_bytes(*shards)
            && cursors.0.last().map_or(0, |it| it.0) <= shards / 2
            && cursor.index < shards
        {
            cursors.0.push((shards, cursor));
            rest = after;
        }
        rest.is_empty().then_some(cursors).ok_or_else(invalid_token)
    }

    fn token(&self) -> Bytes {
        let mut token = LAYOUTS_PREFIX.to_vec();
        for (shards, cursor) in &self.0 {
            let plain = cursor.token();
            token.extend(shards.to_be_bytes());
            token.extend((plain.len() as u16).to_be_bytes());
            token.extend(plain);
        }
        token.into()
    }

    /// Returns where the count continues in the shard with this index, or `None` if the shard's keys are counted.
    fn start_of(&self, index: u32) -> Option<Cursor> {
        let mut start = Cursor::start_of(index);
        for (shards, cursor) in &self.0 {
            match (index % shards).cmp(&cursor.index) {
                Ordering::Less => return None,
                Ordering::Equal => start.after = start.after.max(cursor.after.clone()),
                Ordering::Greater => {}
            }
        }
        Some(start)
    }
}

fn invalid_token() -> Failure {
    Failure::field(
        "page_token",
        "the page token is not from a count of these shards",
    )
}

pub(super) async fn run(
    node: &Node,
    caller: &Principal,
    request: v1::CountRequest,
) -> Result<v1::CountResponse, Failure> {
    let retries = Retries {
        shard_count: request.shard_count,
        ..node.read_retries(
            caller,
            &request.namespace,
            request.deadline_ms,
            !request.refuse_forwarding,
        )
    };
    let attempt = |_| count_page(node, caller, request.clone(), retries.deadline);
    retries.run(attempt).await
}

async fn count_page(
    node: &Node,
    caller: &Principal,
    mut request: v1::CountRequest,
    deadline: Deadline,
) -> Result<v1::CountResponse, Failure> {
    let namespace = node.resolve_namespace(&request.namespace).await?;
    let level = check(&request)?;
    check_shard_count(&namespace, request.shard_count)?;
    let first = namespace
        .earlier
        .first()
        .filter(|_| request.shard_count == 0);
    let plain_shards = first.map_or(namespace.shards, |it| it.shards);
    let mut earlier = Cursors::parse(&request.page_token, plain_shards)?;
    let cursor = earlier.0.pop_if(|(shards, _)| *shards >= namespace.shards);
    check_shard_count(&namespace, cursor.as_ref().map_or(0, |it| it.0))?;
    let cursor = cursor.map(|(_, cursor)| cursor);
    request.shard_count = namespace.shards;
    let mut shards = range::shards(&namespace, &request.prefix, request.shard)?;
    // A node of an earlier version counts in all shards, so its page token may name a shard that the prefix excludes.
    let is_listed = |cursor: &Cursor| shards.iter().any(|(index, _)| *index == cursor.index);
    if !cursor.as_ref().is_none_or(is_listed) {
        shards = range::shards(&namespace, b"", request.shard)?;
    }
    node.require_feature(Feature::RangeReads, "counts").await?;
    let until = Instant::now() + CALL_DURATION.min(deadline.left() / 4);
    shards.retain(|(index, _)| earlier.start_of(*index).is_some());
    let count_part = |shard, mut cursor: Cursor| {
        let start = earlier.start_of(cursor.index);
        cursor.after = cursor.after.max(start.and_then(|it| it.after));
        count_part(node, caller, &request, level, shard, cursor, deadline)
    };
    let mut response = count_shards(&shards, cursor, until, count_part).await?;
    if first.is_some()
        && let Some(next) = Cursor::parse(&response.page_token)?
    {
        earlier.0.push((namespace.shards, next));
        response.page_token = earlier.token();
    }
    Ok(response)
}

/// Validates the request, and returns its read level.
fn check(request: &v1::CountRequest) -> Result<ReadLevel, Failure> {
    // A bound may be the successor of the longest key, which has one more byte.
    let limit = KEY_BYTES_MAX + 1;
    for (field, key) in [
        ("prefix", &request.prefix),
        ("start", &request.start),
        ("end", &request.end),
    ] {
        if key.len() > limit {
            return Err(Failure::too_large(field, key.len(), limit));
        }
    }
    if request.refuse_forwarding && request.shard.is_none() {
        return Err(Failure::field(
            "refuse_forwarding",
            "a count that refuses forwarding needs `shard`",
        ));
    }
    match request.level() {
        v1::ReadLevel::Unspecified | v1::ReadLevel::Primary => Ok(ReadLevel::Primary),
        v1::ReadLevel::Any => Ok(ReadLevel::Any),
        v1::ReadLevel::Session | v1::ReadLevel::Bounded => Err(Failure::field(
            "level",
            "a count needs level PRIMARY or ANY",
        )),
    }
}

/// Adds up parts from the cursor on, until the range is complete or the call has done its share of the work.
async fn count_shards<F: Future<Output = Result<KeyCount, Failure>>>(
    shards: &[(u32, ShardId)],
    cursor: Option<Cursor>,
    until: Instant,
    count_part: impl Fn(ShardId, Cursor) -> F,
) -> Result<v1::CountResponse, Failure> {
    let (first, mut after) = match cursor {
        None => (0, None),
        Some(cursor) => {
            let first = shards.iter().position(|(index, _)| *index == cursor.index);
            (first.ok_or_else(invalid_token)?, cursor.after)
        }
    };
    let end = shards.len().min(first + COUNT_SHARDS_MAX);
    let (mut next, mut at_once, mut count) = (first, 1, 0);
    while next < end {
        let batch = &shards[next..end.min(next + at_once)];
        let mut parts = Vec::with_capacity(batch.len());
        for &(index, shard) in batch {
            let after = after.take();
            parts.push(count_part(shard, Cursor { index, after }));
        }
        for part in try_join_all(parts).await? {
            count += part.keys;
            if part.resume_after.is_some() {
                let (index, after) = (shards[next].0, part.resume_after);
                let page_token = Cursor { index, after }.token();
                return Ok(v1::CountResponse { count, page_token });
            }
            next += 1;
        }
        if Instant::now() >= until {
            break;
        }
        at_once = CONCURRENCY_MAX.min(2 * at_once);
    }
    let next = shards.get(next).map(|(index, _)| Cursor::start_of(*index));
    let page_token = next.as_ref().map(Cursor::token).unwrap_or_default();
    Ok(v1::CountResponse { count, page_token })
}

/// Counts one part in the local replica, or lets the shard's primary count it.
async fn count_part(
    node: &Node,
    caller: &Principal,
    request: &v1::CountRequest,
    level: ReadLevel,
    shard: ShardId,
    cursor: Cursor,
    deadline: Deadline,
) -> Result<KeyCount, Failure> {
    let until = Instant::now() + deadline.left();
    let keys = range::user_keys(&request.prefix, &request.start, &request.end);
    let (after, awaited) = (cursor.after.clone(), keys.clone());
    let read = move |database: &Database| {
        database.count_keys(
            shard,
            &keys,
            after.as_deref(),
            COUNT_KEYS_MAX,
            COUNT_BYTES_MAX,
        )
    };
    let failure = match range::read_local(node, shard, &awaited, level, until, read).await {
        Ok(counted) => return Ok(counted.result),
        Err(failure) => failure,
    };
    let forward = range::is_for_primary(&failure) && !request.refuse_forwarding;
    let Some(primary) = node.other_primary(shard).filter(|_| forward) else {
        return Err(node.local_refusal(shard, failure, !request.refuse_forwarding));
    };
    let (shards, cursor) = ([shard], &cursor);
    let forward = node.forward(caller, primary, &shards, deadline);
    let counting = forward.call(0, ResponseSize::Small, |mut client, hop| async move {
        let onward = v1::CountRequest {
            page_token: cursor.token(),
            deadline_ms: hop.deadline_ms,
            shard: Some(cursor.index),
            refuse_forwarding: hop.refuse_forwarding,
            ..request.clone()
        };
        client.count(hop.request(onward)).await
    });
    let response = counting.await.map_err(not_applied)?;
    Ok(KeyCount {
        keys: response.count,
        resume_after: Cursor::parse(&response.page_token)?.and_then(|next| next.after),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::ready;

    /// The number of keys in a full part of the fake shards.
    const PART_KEYS: u64 = 10;

    /// Counts shards with these numbers of keys. Returns the total and the number of calls.
    async fn count_all(sizes: &[u64], call_duration: Duration) -> (u64, usize) {
        let shards = (0..sizes.len() as u32).map(|index| (index, ShardId(u64::from(index) + 1)));
        let shards = Vec::from_iter(shards);
        let count_part = |_: ShardId, cursor: Cursor| {
            let number = |key: Bytes| u64::from_be_bytes(key[..].try_into().unwrap());
            let (from, size) = (cursor.after.map_or(0, number), sizes[cursor.index as usize]);
            let to = size.min(from + PART_KEYS);
            ready(Ok(KeyCount {
                keys: to - from,
                resume_after: (to < size).then(|| Bytes::copy_from_slice(&to.to_be_bytes())),
            }))
        };
        let (mut total, mut calls, mut cursor) = (0, 0, None);
        loop {
            let until = Instant::now() + call_duration;
            let response = count_shards(&shards, cursor, until, count_part)
                .await
                .unwrap();
            assert!(response.page_token.len() <= TOKEN_PREFIX.len() + 4 + 8);
            (total, calls) = (total + response.count, calls + 1);
            cursor = Cursor::parse(&response.page_token).unwrap();
            if cursor.is_none() {
                return (total, calls);
            }
        }
    }

    #[tokio::test]
    async fn every_key_counts_once_however_the_calls_end() {
        let mixed = (0..200).map(|index| [0, 3, 10, 0, 1, 11, 47][index % 7]);
        for sizes in [vec![0], vec![35], vec![25; 16], mixed.collect()] {
            for call_duration in [Duration::ZERO, Duration::from_secs(3_600)] {
                let (total, _) = count_all(&sizes, call_duration).await;
                assert_eq!(total, sizes.iter().sum::<u64>());
            }
        }
    }

    #[tokio::test]
    async fn many_small_shards_take_few_calls() {
        let counted = count_all(&vec![2; 4_096], Duration::from_secs(3_600)).await;
        assert_eq!(counted, (8_192, 4_096 / COUNT_SHARDS_MAX));
    }

    #[test]
    fn a_count_continues_in_the_children_of_the_shards_that_it_had_not_finished() {
        let at = |index, after: &'static str| Cursor {
            index,
            after: Some(after.into()),
        };
        let mut cursors = Cursors::parse(&at(1, "m").token(), 3).unwrap();
        let starts = |cursors: &Cursors| Vec::from_iter((0..6).map(|it| cursors.start_of(it)));
        let whole = |index| Some(Cursor::start_of(index));
        let expected = [
            None,
            Some(at(1, "m")),
            whole(2),
            None,
            Some(at(4, "m")),
            whole(5),
        ];
        assert_eq!(starts(&cursors), expected);
        cursors.0.push((6, at(4, "t")));
        let expected = [None, None, None, None, Some(at(4, "t")), whole(5)];
        assert_eq!(starts(&cursors), expected);
        let token = cursors.token();
        assert_eq!(Cursors::parse(&token, 3), Ok(cursors));
        assert!(Cursors::parse(&token[..token.len() - 1], 3).is_err());
    }

    #[tokio::test]
    async fn a_foreign_page_token_is_refused() {
        for token in [&b"a key of a scan"[..], TOKEN_PREFIX] {
            assert_eq!(Cursor::parse(token), Err(invalid_token()));
        }
        let count_part = |_, _| ready(Ok(KeyCount::default()));
        let (shards, cursor) = ([(0, ShardId(1))], Some(Cursor::start_of(1)));
        let refused = count_shards(&shards, cursor, Instant::now(), count_part).await;
        assert_eq!(refused, Err(invalid_token()));
    }
}
