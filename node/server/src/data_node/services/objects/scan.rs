//! `Scan`: one page of a range of keys over all shards of a namespace, in ascending or descending key order.
//!
//! Each shard contributes a *part*: its first objects in the range, read from the local replica or from the primary.
//! The size requested for a part is the shard's *share*. The first keys of all parts form the page (see `page`). A
//! page is consistent only within each shard. The page token holds the last key returned (see `direction`).

mod direction;
mod page;

use super::range;
use super::read::bounded;
use crate::data_node::node::{Node, forwarded_with_retry};
use crate::shard::ReadMode;
use direction::Direction;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use page::{Page, Part, Share};
use std::collections::HashMap;
use std::time::{Duration, Instant};
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::limits::{SCAN_PAGE_BYTES_MAX, SCAN_PAGE_OBJECTS_MAX, SESSION_TOKENS_MAX};
use understudy_proto::{ShardId, v1};
use understudy_protocol::features;
use understudy_protocol::shard::{Freshness, ReadLevel};
use understudy_protocol::time::Duration as CoreDuration;
use understudy_runtime::access::Principal;
use understudy_runtime::clock;
use understudy_store::storage::Database;
use understudy_wire as wire;
use understudy_wire::deadline::deadline_ms;

/// The default number of objects per page.
const DEFAULT_LIMIT: usize = 1_000;
/// The maximum number of parts that the node reads at once, across all scans. Each part may be an object of 1 MiB.
pub const PARTS_MAX: usize = 256;
/// The local replica may use the deadline divided by this number to catch up. After that, the primary is queried.
pub(super) const LOCAL_WAIT_DIVISOR: u32 = 4;

/// The freshness that each part requires.
enum ScanLevel {
    Now(ReadLevel),
    Session,
    Bounded(Freshness),
}

impl ScanLevel {
    fn from_request(request: &v1::ScanRequest, shards: u32) -> Result<ScanLevel, Failure> {
        let level = match request.level() {
            v1::ReadLevel::Unspecified | v1::ReadLevel::Primary => {
                ScanLevel::Now(ReadLevel::Primary)
            }
            v1::ReadLevel::Any => ScanLevel::Now(ReadLevel::Any),
            v1::ReadLevel::Bounded => ScanLevel::Bounded(bounded(request.staleness_ms)?),
            v1::ReadLevel::Session => ScanLevel::Session,
        };
        check_tokens(&request.tokens, request.level(), shards)?;
        Ok(level)
    }

    fn read_mode(&self, request: &v1::ScanRequest, index: u32, wait: Duration) -> ReadMode {
        let freshness = match self {
            ScanLevel::Now(level) => return ReadMode::Now(*level),
            ScanLevel::Bounded(freshness) => freshness.clone(),
            ScanLevel::Session => {
                let seen = request.tokens.get(&index);
                let seen = seen.into_iter().flat_map(|tokens| &tokens.pairs);
                Freshness::Session(
                    seen.map(|position| wire::to_log_position(Some(*position)))
                        .collect(),
                )
            }
        };
        let wait = CoreDuration::from_millis(wait.as_millis() as u64);
        ReadMode::Fresh(freshness, clock::now() + wait)
    }
}

/// Validates the session tokens of a request that reads several shards.
pub(super) fn check_tokens(
    tokens: &HashMap<u32, v1::SessionTokens>,
    level: v1::ReadLevel,
    shards: u32,
) -> Result<(), Failure> {
    for (index, tokens) in tokens {
        if level != v1::ReadLevel::Session || *index >= shards {
            let why = "tokens need level SESSION, and are keyed by a shard index of the namespace";
            return Err(Failure::field("tokens", why));
        }
        if tokens.pairs.len() > SESSION_TOKENS_MAX {
            let count = tokens.pairs.len();
            return Err(Failure::too_large("tokens", count, SESSION_TOKENS_MAX));
        }
    }
    Ok(())
}

pub(super) async fn run(
    node: &Node,
    caller: &Principal,
    request: v1::ScanRequest,
) -> Result<v1::ScanResponse, Failure> {
    let namespace = node.namespace(&request.namespace)?;
    let level = ScanLevel::from_request(&request, namespace.shards)?;
    let limit = match request.limit as usize {
        0 => DEFAULT_LIMIT,
        limit => limit.min(SCAN_PAGE_OBJECTS_MAX),
    };
    let shards = range::shards(&namespace, request.shard)?;
    let direction = Direction::of(&request);
    direction.parse_token(&request.page_token)?;
    if request.reverse {
        node.require_feature(features::RANGE_READS, "reverse scans")
            .await?;
    }
    let mut page = Page::new(limit, direction);
    let share = match request.bytes as usize {
        0 => page.share(shards.len()),
        bytes => Share {
            objects: limit,
            bytes: bytes.min(SCAN_PAGE_BYTES_MAX),
        },
    };
    let mut pending: Vec<_> = shards.into_iter().map(|shard| (shard, share)).collect();
    while !pending.is_empty() {
        gather(node, caller, &request, &level, pending, &mut page).await?;
        let short = page.too_short().into_iter().filter(|_| request.bytes == 0);
        let shard_id = |index| namespace.shard(index).expect("the shard was read before");
        pending = short
            .map(|(index, share)| ((index, shard_id(index)), share))
            .collect();
    }
    Ok(page.finish(request.keys_only))
}

/// Reads the pending shards, a few at a time. Each is only queried for keys that can still be in the page.
async fn gather(
    node: &Node,
    caller: &Principal,
    request: &v1::ScanRequest,
    level: &ScanLevel,
    pending: Vec<((u32, ShardId), Share)>,
    page: &mut Page,
) -> Result<(), Failure> {
    let mut pending = pending.into_iter();
    let mut reading = FuturesUnordered::new();
    loop {
        while reading.len() < page.parts_at_once()
            && let Some((shard, share)) = pending.next()
        {
            let (start, end) = page.narrow(&request.start, &request.end);
            let request = v1::ScanRequest {
                start,
                end,
                ..request.clone()
            };
            reading.push(async move {
                // A single-shard scan takes no permit: its caller may be a node that assembles a page and already holds
                // one.
                let _permit = match request.shard {
                    None => node.scan_parts.acquire().await.ok(),
                    Some(_) => None,
                };
                let part = read_part(node, caller, &request, shard, level, share).await;
                (shard.0, share, part)
            });
        }
        match reading.next().await {
            Some((index, share, part)) => page.add(index, share, part?),
            None => return Ok(()),
        }
    }
}

async fn read_part(
    node: &Node,
    caller: &Principal,
    query: &v1::ScanRequest,
    (index, shard): (u32, ShardId),
    level: &ScanLevel,
    share: Share,
) -> Result<Part, Failure> {
    let began = Instant::now();
    let wait = Duration::from_millis(deadline_ms(query.deadline_ms));
    let is_remote = query.shard.is_none() && node.other_primary(shard).is_some();
    let local_wait = if is_remote {
        wait / LOCAL_WAIT_DIVISOR
    } else {
        wait
    };
    let mode = level.read_mode(query, index, local_wait);
    match read_local_part(node, query, shard, mode, share, began + local_wait).await {
        Err(failure) if range::is_for_primary(&failure) && query.shard.is_none() => {
            let Some(primary) = node.other_primary(shard) else {
                return Err(node.with_primary(shard, failure));
            };
            let wait = wait.saturating_sub(began.elapsed());
            let seen = query.tokens.get(&index);
            let request = v1::ScanRequest {
                namespace: query.namespace.clone(),
                prefix: query.prefix.clone(),
                start: query.start.clone(),
                end: query.end.clone(),
                limit: share.objects as u32,
                bytes: share.bytes as u32,
                page_token: query.page_token.clone(),
                level: query.level,
                deadline_ms: (wait.as_millis() as u32).max(1),
                keys_only: query.keys_only,
                reverse: query.reverse,
                shard: Some(index),
                staleness_ms: query.staleness_ms,
                tokens: seen.map(|seen| (index, seen.clone())).into_iter().collect(),
            };
            let client = node.objects_client(primary)?;
            let scan = || {
                let (mut client, request) = (client.clone(), caller.forwarded(request.clone()));
                async move { client.scan(request).await }
            };
            let page = forwarded_with_retry(wait, scan).await;
            let page = page.map_err(|failure| Failure {
                applied: Applied::No,
                ..node.with_address(primary, failure)
            })?;
            remote_part(Direction::of(query), index, page)
        }
        Err(failure) => Err(node.with_primary(shard, failure)),
        Ok(part) => Ok(part),
    }
}

async fn read_local_part(
    node: &Node,
    query: &v1::ScanRequest,
    shard: ShardId,
    level: ReadMode,
    share: Share,
    until: Instant,
) -> Result<Part, Failure> {
    let range = range::user_keys(&query.prefix, &query.start, &query.end);
    let direction = Direction::of(query);
    let last = direction.parse_token(&query.page_token)?;
    let read = move |database: &Database| {
        let (last, Share { objects, bytes }) = (last.as_deref(), share);
        match direction {
            Direction::Forward => database.scan(shard, &range, last, objects, bytes),
            Direction::Reverse => database.scan_reverse(shard, &range, last, objects, bytes),
        }
    };
    let scanned = range::read_local(node, shard, level, until, read).await?;
    let items = scanned.result.items;
    let last = items.last().map(|(key, _)| key.clone());
    let objects = items.into_iter().map(|(key, object)| {
        let mut object = wire::object(&key, object);
        node.fill_ttl(&mut object);
        object
    });
    Ok(Part {
        upto: last.filter(|_| !scanned.result.done),
        objects: objects.collect(),
        token: Some(wire::log_position(scanned.position)),
    })
}

/// Converts the page that a shard's primary returned.
fn remote_part(direction: Direction, index: u32, page: v1::ScanResponse) -> Result<Part, Failure> {
    if direction == Direction::Reverse && !page.reversed {
        let why = "the primary of a shard has an older version, which cannot scan in reverse; upgrade all nodes";
        return Err(Failure::no(Reason::NotAllowed, why));
    }
    Ok(Part {
        upto: direction.parse_token(&page.page_token)?,
        objects: page.objects,
        token: page.tokens.get(&index).copied(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reverse_scan_refuses_an_ascending_page_of_an_older_node() {
        let page = v1::ScanResponse::default;
        assert!(remote_part(Direction::Forward, 0, page()).is_ok());
        let refused = remote_part(Direction::Reverse, 0, page()).unwrap_err();
        assert_eq!(refused.reason, Reason::NotAllowed);
    }
}
