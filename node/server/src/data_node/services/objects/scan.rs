//! `Scan`: one page of a range of keys over all shards of a namespace, in ascending or descending key order.
//!
//! The shards are read in groups: from the local replicas (see `local`), and with one call to each node that has
//! primaries of the others (see `shard_list`). Each group contributes a *part*: its first objects in the range. The size
//! requested for a part is the group's *share*. The first keys of all parts form the page (see `page`). A page is
//! consistent only within each shard. The page token holds the last key returned (see `direction`).

mod direction;
mod local;
mod one_shard;
mod page;

use super::other_layout::adapt_tokens;
use super::range;
use super::read::bounded;
use super::shard_list::{self, Group, Shard};
use crate::data_node::node::{
    Deadline, Forward, Node, ResponseSize, Retries, check_shard_count, not_applied,
};
use crate::shard::ReadMode;
use direction::Direction;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use one_shard::OneShard;
use page::{Page, Part, Share};
use std::collections::HashMap;
use std::time::Duration;
use tonic::metadata::MetadataMap;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{SCAN_PAGE_BYTES_MAX, SCAN_PAGE_OBJECTS_MAX, SESSION_TOKENS_MAX};
use understudy_proto::v1;
use understudy_protocol::features::Feature;
use understudy_protocol::shard::{Freshness, ReadLevel};
use understudy_protocol::time::Duration as CoreDuration;
use understudy_runtime::access::Principal;
use understudy_runtime::clock;
use understudy_runtime::memory::pool::Use;
use understudy_store::storage::ObjectRange;
use understudy_wire as wire;

/// The default number of objects per page.
const DEFAULT_LIMIT: usize = 1_000;
/// The maximum number of local shards that one store thread reads in a row. Larger groups are split, because a read may
/// wait for the disk.
const LOCAL_GROUP_MAX: usize = 128;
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

    fn read_mode(
        &self,
        request: &v1::ScanRequest,
        index: u32,
        keys: &ObjectRange,
        wait: Duration,
    ) -> ReadMode {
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
        ReadMode::BeforeScan(freshness, clock::now() + wait, Box::new(keys.clone()))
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

/// One call of `Scan`.
struct Scan<'a> {
    node: &'a Node,
    caller: &'a Principal,
    request: v1::ScanRequest,
    level: ScanLevel,
    /// False if this node has to serve all shards itself, because the caller may be a node that assembles a page.
    may_forward: bool,
    /// Whether only primaries serve the level.
    at_primaries: bool,
    deadline: Deadline,
}

pub(super) async fn run(
    node: &Node,
    caller: &Principal,
    headers: &MetadataMap,
    request: v1::ScanRequest,
) -> Result<v1::ScanResponse, Failure> {
    // The scan of a former shard continues at the primaries of the new ones.
    let may_retry = !shard_list::is_in(headers)
        && (may_forward(node, &request) || node.is_switching(&request.namespace));
    let retries = Retries {
        shard_count: request.shard_count,
        ..node.read_retries(caller, &request.namespace, request.deadline_ms, may_retry)
    };
    let attempt = || read_page(node, caller, headers, request.clone(), retries.deadline);
    retries.serve(attempt().await, |_| attempt()).await
}

async fn read_page(
    node: &Node,
    caller: &Principal,
    headers: &MetadataMap,
    mut request: v1::ScanRequest,
    deadline: Deadline,
) -> Result<v1::ScanResponse, Failure> {
    let namespace = node.namespace(&request.namespace)?;
    check_shard_count(&namespace, request.shard_count)?;
    // A node that lists shards has adapted the tokens already.
    if request.shard_count == 0 && request.shard.is_none() {
        adapt_tokens(node, &namespace, &mut request.level, &mut request.tokens);
    }
    let one_shard = OneShard::take(&namespace, &mut request)?;
    let descendants = one_shard.and_then(|it| it.descendants(&namespace));
    if descendants.is_some() {
        // The session's tokens are under the former index.
        (request.shard, request.tokens) = (None, HashMap::new());
        request.set_level(v1::ReadLevel::Primary);
    }
    request.shard_count = namespace.shards;
    let level = ScanLevel::from_request(&request, namespace.shards)?;
    let full = Share {
        objects: match request.limit as usize {
            0 => DEFAULT_LIMIT,
            limit => limit.min(SCAN_PAGE_OBJECTS_MAX),
        },
        bytes: match request.bytes as usize {
            0 => SCAN_PAGE_BYTES_MAX,
            bytes => bytes.min(SCAN_PAGE_BYTES_MAX),
        },
    };
    let may_relay = descendants.is_none();
    let (shards, may_forward) = match (shard_list::parse(headers, &namespace)?, descendants) {
        (Some(listed), _) => (listed, false),
        (None, Some(descendants)) => (descendants, true),
        (None, None) => (
            range::shards(&namespace, routing_prefix(&request), request.shard)?,
            may_forward(node, &request),
        ),
    };
    let direction = Direction::of(&request);
    direction.parse_token(&request.page_token)?;
    if request.reverse {
        node.require_feature(Feature::RangeReads, "reverse scans")
            .await?;
    }
    let at_primaries = match level {
        ScanLevel::Now(level) => level == ReadLevel::Primary,
        ScanLevel::Session | ScanLevel::Bounded(_) => namespace.has_transactions(),
    };
    let scan = Scan {
        node,
        caller,
        request,
        level,
        may_forward,
        at_primaries,
        deadline,
    };
    let mut primaries = shards.iter().filter_map(|it| node.other_primary(it.1));
    let mut page = if may_forward
        && may_relay
        && at_primaries
        && let Some(relay) = primaries.find_map(|it| node.relay_to(it))
    {
        let forward = Forward {
            relay: Some(relay),
            ..node.forward(caller, relay, &[], deadline)
        };
        call(&forward, None, &scan.request).await?
    } else {
        scan.assemble(shards, Page::new(full, direction)).await?
    };
    if let Some(one_shard) = one_shard {
        one_shard.name_in(&mut page.page_token);
    }
    Ok(page)
}

/// Returns the prefix that selects the shards. A scan for one key, without its value and without a level, reads all shards.
/// Libraries send that request to learn the end of every shard's log from the response's `tokens`. Their other scans have a level.
fn routing_prefix(request: &v1::ScanRequest) -> &[u8] {
    let has_level = request.level() != v1::ReadLevel::Unspecified;
    match request.keys_only && request.limit == 1 && !has_level {
        true => b"",
        false => &request.prefix,
    }
}

/// Returns whether a request without a list of shards may be passed on to other nodes. With `shard` and a weaker level, the
/// caller has chosen this replica. Until the lists are enabled, a request with `shard` may come from a node.
fn may_forward(node: &Node, request: &v1::ScanRequest) -> bool {
    let needs_primary = matches!(
        request.level(),
        v1::ReadLevel::Unspecified | v1::ReadLevel::Primary
    );
    request.shard.is_none() || (needs_primary && shard_list::is_enabled(node))
}

impl Scan<'_> {
    /// Reads in rounds. A later round queries the groups whose parts were too short, and the primaries of the shards that
    /// the local replicas could not serve.
    async fn assemble(
        &self,
        shards: Vec<Shard>,
        mut page: Page,
    ) -> Result<v1::ScanResponse, Failure> {
        let total = shards.len();
        let mut new = match self.at_primaries && self.may_forward {
            true => shard_list::by_primary(self.node, &shards),
            false => vec![Group::local(shards)],
        };
        let mut groups: Vec<Group> = Vec::new();
        loop {
            let mut pending = page.too_short();
            for group in new.into_iter().flat_map(split_local) {
                pending.push((groups.len(), page.share(group.shards.len(), total)));
                groups.push(group);
            }
            if pending.is_empty() {
                return Ok(page.finish(self.request.keys_only));
            }
            let mut refused = Vec::new();
            for (source, shards) in self.gather(&groups, pending, &mut page).await? {
                groups[source]
                    .shards
                    .retain(|shard| !shards.contains(shard));
                refused.extend(shards);
            }
            new = shard_list::by_primary(self.node, &refused);
        }
    }

    /// Reads the pending groups, a few at a time. Each is only queried for keys that can still be in the page. Returns the
    /// shards of each group that only their primaries can serve.
    async fn gather(
        &self,
        groups: &[Group],
        pending: Vec<(usize, Share)>,
        page: &mut Page,
    ) -> Result<Vec<(usize, Vec<Shard>)>, Failure> {
        let mut pending = pending.into_iter();
        let (mut reading, mut refused) = (FuturesUnordered::new(), Vec::new());
        loop {
            while reading.len() < page.parts_at_once()
                && let Some((source, share)) = pending.next()
            {
                let query = self.query(&groups[source].shards, share, page);
                reading
                    .push(async move { (source, share, self.read(&groups[source], query).await) });
            }
            let Some((source, share, result)) = reading.next().await else {
                return Ok(refused);
            };
            let (response, shards) = result?;
            page.add(
                source,
                share,
                to_part(Direction::of(&self.request), response)?,
            );
            refused.push((source, shards));
        }
    }

    /// Builds the request for the part of a group.
    fn query(&self, shards: &[Shard], share: Share, page: &Page) -> v1::ScanRequest {
        let request = &self.request;
        let (start, end) = page.narrow(&request.start, &request.end);
        let tokens_of = |(index, _): &Shard| Some((*index, request.tokens.get(index)?.clone()));
        v1::ScanRequest {
            namespace: request.namespace.clone(),
            prefix: request.prefix.clone(),
            start,
            end,
            limit: share.objects as u32,
            bytes: share.bytes as u32,
            page_token: request.page_token.clone(),
            shard: (shards.len() == 1).then(|| shards[0].0),
            tokens: shards.iter().filter_map(tokens_of).collect(),
            ..*request
        }
    }

    /// Returns the group's page, and the shards that the page leaves to their primaries.
    async fn read(
        &self,
        group: &Group,
        query: v1::ScanRequest,
    ) -> Result<(v1::ScanResponse, Vec<Shard>), Failure> {
        let Some(primary) = group.primary else {
            // Even a small share may be one object of the largest size.
            let _loan = (self
                .deadline
                .borrow(self.caller, Use::Reading, SCAN_PAGE_BYTES_MAX))
            .await?;
            return local::read(self, &group.shards, query).await;
        };
        let ids = Vec::from_iter(group.shards.iter().map(|(_, id)| *id));
        let forward = Forward {
            relay: None,
            ..self.node.forward(self.caller, primary, &ids, self.deadline)
        };
        Ok((
            call(&forward, Some(&group.shards), &query).await?,
            Vec::new(),
        ))
    }
}

/// Lets another node read these shards, or else the whole page.
async fn call(
    forward: &Forward<'_>,
    shards: Option<&[Shard]>,
    query: &v1::ScanRequest,
) -> Result<v1::ScanResponse, Failure> {
    let scanning = forward.call(0, ResponseSize::Unknown, |mut client, hop| async move {
        let mut request = hop.request(v1::ScanRequest {
            deadline_ms: hop.deadline_ms,
            ..query.clone()
        });
        if let Some(shards) = shards {
            shard_list::attach(&mut request, shards);
        }
        client.scan(request).await
    });
    scanning.await.map_err(not_applied)
}

fn split_local(group: Group) -> Vec<Group> {
    if group.primary.is_some() {
        return vec![group];
    }
    let chunks = group.shards.chunks(LOCAL_GROUP_MAX);
    chunks.map(|chunk| Group::local(chunk.to_vec())).collect()
}

/// Converts the page of a group.
fn to_part(direction: Direction, page: v1::ScanResponse) -> Result<Part, Failure> {
    if direction == Direction::Reverse && !page.reversed {
        let why = "the primary of a shard has an older version, which cannot scan in reverse; upgrade all nodes";
        return Err(Failure::no(Reason::NotAllowed, why));
    }
    Ok(Part {
        upto: direction.parse_token(&page.page_token)?,
        objects: page.objects,
        tokens: page.tokens.into_iter().collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reverse_scan_refuses_an_ascending_page_of_an_older_node() {
        let page = v1::ScanResponse::default;
        assert!(to_part(Direction::Forward, page()).is_ok());
        let refused = to_part(Direction::Reverse, page()).unwrap_err();
        assert_eq!(refused.reason, Reason::NotAllowed);
    }
}
