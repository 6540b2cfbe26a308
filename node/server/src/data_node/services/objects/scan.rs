//! `Scan`: one page of a range of keys over all shards of a namespace, in key order.
//!
//! Each shard contributes a *part*: its first objects in the range, read from the local replica or from the primary.
//! The size requested for a part is the shard's *share*. The smallest keys of all parts form the page (see `page`). A
//! page is consistent only within each shard. The page token is the last key returned.

mod page;

use super::read::bounded;
use crate::data_node::node::{Node, forwarded_with_retry, stopping, store_failure};
use crate::shard::{ReadMode, ReadResponder};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use page::{Page, Part, Share};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::limits::{SCAN_PAGE_BYTES_MAX, SCAN_PAGE_OBJECTS_MAX, SESSION_TOKENS_MAX};
use understudy_proto::{LogPosition, ShardId, v1};
use understudy_protocol::record::conflict::RESERVED_PREFIX;
use understudy_protocol::shard::{Freshness, ReadLevel, branch};
use understudy_protocol::tables::Namespace;
use understudy_protocol::time::Duration as CoreDuration;
use understudy_runtime::access::Principal;
use understudy_runtime::clock;
use understudy_store::storage::ObjectRange;
use understudy_wire as wire;
use understudy_wire::deadline::deadline_ms;

/// The default number of objects per page.
const DEFAULT_LIMIT: usize = 1_000;
/// The maximum number of parts that the node reads at once, across all scans. Each part may be an object of 1 MiB.
pub const PARTS_MAX: usize = 256;
/// The local replica may use the deadline divided by this number to catch up. After that, the primary is queried.
const LOCAL_WAIT_DIVISOR: u32 = 4;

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
        let session = matches!(level, ScanLevel::Session);
        for (index, tokens) in &request.tokens {
            if !session || *index >= shards {
                let why =
                    "tokens need level SESSION, and are keyed by a shard index of the namespace";
                return Err(Failure::field("tokens", why));
            }
            if tokens.pairs.len() > SESSION_TOKENS_MAX {
                let count = tokens.pairs.len();
                return Err(Failure::too_large("tokens", count, SESSION_TOKENS_MAX));
            }
        }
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
    let shards = shards(&namespace, request.shard)?;
    let mut page = Page::new(limit);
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
            let request = v1::ScanRequest {
                end: page.end(&request.end),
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

fn shards(namespace: &Namespace, only: Option<u32>) -> Result<Vec<(u32, ShardId)>, Failure> {
    let with_id = |index: u32| namespace.shard(index).map(|shard| (index, shard));
    match only {
        None => Ok((0..namespace.shards).filter_map(with_id).collect()),
        Some(index) => with_id(index).map(|one| vec![one]).ok_or_else(|| {
            Failure::field(
                "shard",
                format!("the namespace has {} shards", namespace.shards),
            )
        }),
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
        Err(failure)
            if matches!(
                failure.reason,
                Reason::NotPrimary | Reason::Starting | Reason::CopyBehind
            ) && query.shard.is_none() =>
        {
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
            Ok(Part {
                upto: Some(page.page_token).filter(|token| !token.is_empty()),
                objects: page.objects,
                token: page.tokens.get(&index).copied(),
            })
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
    // A bounded or session scan first waits, like a read of no keys, until the replica is fresh enough. After that, the
    // scan only checks that the position that the replica reached is still in its log.
    let (level, reached) = match level {
        ReadMode::Now(level) => (level, None),
        fresh => (
            ReadLevel::Any,
            Some(wait_until_fresh(node, shard, fresh).await?),
        ),
    };
    // A scan reads the store, which may not yet contain all committed, and thus acknowledged, writes.
    let view = node.host.view(shard, level).await?;
    let required = match level {
        ReadLevel::Primary => Some(view.report.committed),
        ReadLevel::Any => reached,
    };
    if required.is_some_and(|required| view.log.durable < required) {
        wait_until_durable(node, shard, required.unwrap_or(LogPosition::ZERO), until).await?;
    }
    let range = ObjectRange {
        prefix: query.prefix.clone(),
        start: query.start.clone(),
        // Reserved keys sort after all user keys, and are excluded.
        end: Some(match query.end.is_empty() {
            true => Bytes::from_static(RESERVED_PREFIX),
            false => query.end.clone().min(Bytes::from_static(RESERVED_PREFIX)),
        }),
    };
    let after = (!query.page_token.is_empty()).then(|| query.page_token.clone());
    let scanned = node
        .read_store(move |database| {
            database.scan(shard, &range, after.as_deref(), share.objects, share.bytes)
        })
        .await?;
    let scanned = scanned.map_err(|error| store_failure(&error))?;
    if level == ReadLevel::Primary {
        // A later read of a key must see everything that the scan has returned.
        wait_until_durable(node, shard, scanned.position, until).await?;
    }
    // After the read, check again that the lease holds, and that no full copy has replaced the data (which changes its
    // generation). The store may be ahead of the position that the replica knows to be durable.
    let log = node.host.view(shard, level).await?.log;
    let end = log.durable.max(scanned.position);
    let is_in_log = |position| branch::contains(&log.epoch_starts, end, position);
    let minimum = reached.unwrap_or(LogPosition::ZERO);
    let intact = minimum <= scanned.position && is_in_log(minimum) && is_in_log(scanned.position);
    if log.generation != scanned.generation || !intact {
        return Err(Failure::no(
            Reason::Starting,
            "the copy was rebuilt or its log was truncated during the scan; retry",
        ));
    }
    let items = scanned.page.items;
    let last = items.last().map(|(key, _)| key.clone());
    let items = items.into_iter();
    Ok(Part {
        upto: last.filter(|_| !scanned.page.done),
        objects: items
            .map(|(key, object)| wire::object(&key, object))
            .collect(),
        token: Some(wire::log_position(scanned.position)),
    })
}

/// Waits until the replica is fresh enough for `mode`, and returns its log position at that time.
async fn wait_until_fresh(
    node: &Node,
    shard: ShardId,
    mode: ReadMode,
) -> Result<LogPosition, Failure> {
    let (reply, answer) = oneshot::channel();
    let responder = ReadResponder::Unary(reply);
    node.host.read(shard, Vec::new(), mode, responder);
    let answer = answer.await.map_err(|_| stopping())??;
    Ok(answer.token)
}

/// Waits until the replica knows that `position` is durable.
async fn wait_until_durable(
    node: &Node,
    shard: ShardId,
    position: LogPosition,
    until: Instant,
) -> Result<(), Failure> {
    let mut log = node.host.follow(shard).await?;
    let durable = log.wait_for(|log| log.durable >= position);
    match tokio::time::timeout_at(until.into(), durable).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(stopping()),
        Err(_) => Err(Failure::no(
            Reason::DeadlinePassed,
            "the deadline passed before the objects were on this disk",
        )),
    }
}
