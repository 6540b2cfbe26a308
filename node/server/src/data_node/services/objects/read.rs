//! Validates a read of keys, and passes it to the shard's local thread or forwards it to the shard's primary.
//!
//! In a namespace with transactions across shards, only primaries serve the levels other than `Any`. Keys of several shards
//! go to the primary of the smallest key, which reads them at one moment.

use super::gathering::Gathering;
use super::other_layout::adapt_read;
use super::write::stopping;
use crate::data_node::node::{Deadline, Node, Retries, with_setting};
use crate::shard::{ReadMode, ReadResponder, Traffic};
use bytes::Bytes;
use prost::Message;
use tokio::sync::oneshot;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{KEYS_PER_READ_MAX, NAME_BYTES_MAX, SESSION_TOKENS_MAX};
use understudy_proto::{LogPosition, NodeId, ShardId, v1};
use understudy_protocol::shard::{Freshness, ReadLevel, ShardReadResponse};
use understudy_protocol::tables::Namespace;
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::access::Principal;
use understudy_runtime::clock;
use understudy_runtime::memory::pool::LARGE_BYTES;
use understudy_wire as wire;
use understudy_wire::deadline::deadline_ms;

/// A validated read.
pub(super) struct CheckedRead {
    pub shard: ShardId,
    pub mode: ReadMode,
    /// The shard's primary, if the read needs the primary and that is another node.
    pub primary: Option<NodeId>,
}

/// Validates a read in `namespace`. Its deadline counts from `now`.
pub(super) fn check(
    node: &Node,
    namespace: &Namespace,
    request: &v1::ReadRequest,
    now: Instant,
) -> Result<CheckedRead, Failure> {
    if request.keys.len() > KEYS_PER_READ_MAX {
        return Err(Failure::too_large(
            "keys",
            request.keys.len(),
            KEYS_PER_READ_MAX,
        ));
    }
    for key in &request.keys {
        wire::check_key("keys", key)?;
    }
    let (keys, has_transactions) = (request.keys.iter(), namespace.has_transactions());
    // Unlike a write, a read is refused without a wait for newer tables. Clients fall back to one read for each shard.
    let found = wire::shard_of_keys(keys, request.shard, namespace.shards, has_transactions);
    let (index, spans_shards) = found.map_err(|failure| with_setting(&namespace.name, failure))?;
    let shard = namespace
        .shard(index)
        .expect("the index is below the count");
    let mode = mode(request, spans_shards, now)?;
    let at_primary =
        mode.needs_primary() || (has_transactions && matches!(mode, ReadMode::Fresh(..)));
    let primary = at_primary.then(|| node.other_primary(shard)).flatten();
    let is_remote = match at_primary {
        true => primary.is_some(),
        false => {
            let directory = node.directory.read();
            let assignment = directory.shard(shard);
            assignment.is_some_and(|assignment| !assignment.has_replica(node.me.copy()))
        }
    };
    // A read that another node will serve is counted there.
    if !is_remote {
        let site = Some(&request.site).filter(|site| site.len() <= NAME_BYTES_MAX);
        let site = site.map_or("", |site| node.site_of(site));
        let usage = &node.counts.usage;
        usage.count_read(namespace.id, site, request.keys.len(), !at_primary);
        if spans_shards {
            usage.count_traffic(namespace.id, Traffic::ReadAcrossShards);
        }
    }
    Ok(CheckedRead {
        shard,
        mode,
        primary,
    })
}

/// Whether the read is a transaction across shards.
#[inline]
pub(super) fn spans_shards(namespace: &Namespace, request: &v1::ReadRequest) -> bool {
    let find = || wire::shard_of_keys(request.keys.iter(), request.shard, namespace.shards, true);
    request.keys.len() > 1 && namespace.has_transactions() && matches!(find(), Ok((_, true)))
}

/// Converts a replica's result to the client's response.
pub(super) fn response(
    node: &Node,
    shard: ShardId,
    keys: &[Bytes],
    answer: ShardReadResponse,
) -> v1::ReadResponse {
    let mut response = wire::read_response(answer, keys, shard, node.me.node);
    for object in response.objects.iter_mut().flat_map(|it| &mut it.object) {
        node.fill_ttl(object);
    }
    response
}

/// Runs the read on the local replica, or forwards it to the primary.
pub(super) async fn run(
    node: &Node,
    caller: &Principal,
    request: &mut v1::ReadRequest,
) -> Result<v1::ReadResponse, Failure> {
    let now = clock::now();
    match attempt(node, caller, request, now).await {
        Ok(response) if response.encoded_len() < LARGE_BYTES => Ok(response),
        first => Box::pin(finish(node, caller, request, now, first)).await,
    }
}

/// Continues a read whose first attempt has failed, or has a large response.
async fn finish(
    node: &Node,
    caller: &Principal,
    request: &v1::ReadRequest,
    arrived: Instant,
    first: Result<v1::ReadResponse, Failure>,
) -> Result<v1::ReadResponse, Failure> {
    let deadline = Deadline::after(arrived, request.deadline_ms);
    let retries = Retries {
        deadline,
        ..node.read_retries(caller, &request.namespace, 0, !request.refuse_forwarding)
    };
    let again = |_| async {
        let mut request = v1::ReadRequest {
            deadline_ms: deadline.left_ms(),
            ..request.clone()
        };
        attempt(node, caller, &mut request, clock::now()).await
    };
    retries.serve(first, again).await
}

/// Makes one attempt, whose deadline counts from `now`.
pub(super) async fn attempt(
    node: &Node,
    caller: &Principal,
    request: &mut v1::ReadRequest,
    now: Instant,
) -> Result<v1::ReadResponse, Failure> {
    let namespace = node.resolve_namespace(&request.namespace).await?;
    adapt_read(node, &namespace, request);
    let CheckedRead {
        shard,
        mode,
        primary,
    } = check(node, &namespace, request, now)?;
    let primary = match primary.filter(|_| !request.refuse_forwarding) {
        Some(primary) => primary,
        None => {
            let gathering = || Gathering {
                node,
                caller,
                namespace: &namespace,
                deadline: Deadline::after(now, request.deadline_ms),
            };
            let _loan = match spans_shards(&namespace, request) {
                true => Some(gathering().borrow(&request.keys).await?),
                false => None,
            };
            let (reply, answer) = oneshot::channel();
            node.host.read(
                shard,
                request.keys.clone(),
                mode,
                ReadResponder::Unary(reply),
            );
            let failure = match answer
                .await
                .map_err(|_| stopping())
                .and_then(|answer| answer)
            {
                Ok(answer) => return Ok(response(node, shard, &request.keys, answer)),
                Err(failure) => failure,
            };
            // If the replica is merely stale, the failure goes to the client.
            let may_forward = !request.refuse_forwarding && failure.reason != Reason::CopyBehind;
            let primary = node.forward_target(shard, &failure).filter(|_| may_forward);
            primary.ok_or_else(|| node.local_refusal(shard, failure, !request.refuse_forwarding))?
        }
    };
    if request.site.is_empty() {
        request.site.clone_from(&node.site);
    }
    let usage = &node.counts.usage;
    usage.count_traffic(namespace.id, Traffic::Forwarded);
    let (shards, deadline) = ([shard], Deadline::after(now, request.deadline_ms));
    let forward = node.forward(caller, primary, &shards, deadline);
    let response = forward.read_keys(request).await;
    response.map_err(|failure| match failure.reason {
        Reason::CrossShard => {
            let why = "the primary and this node disagree on the namespace's shards or its setting --transactions; retry";
            Failure::no(Reason::Starting, why)
        }
        _ => failure,
    })
}

fn mode(request: &v1::ReadRequest, spans_shards: bool, now: Instant) -> Result<ReadMode, Failure> {
    let freshness = match request.level() {
        v1::ReadLevel::Unspecified | v1::ReadLevel::Primary => Freshness::Unexpired,
        v1::ReadLevel::Any if spans_shards => Freshness::Unexpired,
        v1::ReadLevel::Any => return Ok(ReadMode::Now(ReadLevel::Any)),
        v1::ReadLevel::Session => Freshness::Session(session_tokens(request)?),
        v1::ReadLevel::Bounded => bounded(request.staleness_ms)?,
    };
    let limit = CoreDuration::from_millis(deadline_ms(request.deadline_ms));
    Ok(ReadMode::Fresh(freshness, now + limit))
}

fn session_tokens(request: &v1::ReadRequest) -> Result<Vec<LogPosition>, Failure> {
    let count = 1 + request.earlier_tokens.len();
    if count > SESSION_TOKENS_MAX {
        let limit = SESSION_TOKENS_MAX - 1;
        return Err(Failure::too_large("earlier_tokens", count - 1, limit));
    }
    let tokens = request.earlier_tokens.iter().copied().chain(request.token);
    Ok(tokens
        .map(|token| wire::to_log_position(Some(token)))
        .collect())
}

pub(super) fn bounded(staleness_ms: u32) -> Result<Freshness, Failure> {
    match staleness_ms {
        0 => Err(Failure::field(
            "staleness_ms",
            "level BOUNDED needs a maximum staleness of at least 1 ms",
        )),
        ms => Ok(Freshness::Bounded(CoreDuration::from_millis(u64::from(ms)))),
    }
}
