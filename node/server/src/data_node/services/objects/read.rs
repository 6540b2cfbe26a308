//! One read of keys: checked, handed to its shard's thread here, or forwarded to the shard's primary.

use super::write::stopping;
use crate::data_node::node::{Node, forwarded_again};
use crate::shard::{ReadMode, ReadResponder};
use bytes::Bytes;
use std::time::Duration;
use tokio::sync::oneshot;
use understudy_ports::access::Who;
use understudy_ports::clock;
use understudy_ports::wire;
use understudy_ports::wire::deadline::deadline_ms;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::limits::{KEYS_PER_READ_MAX, NAME_BYTES_MAX, SESSION_TOKENS_MAX};
use understudy_proto::{LogPosition, ShardId, v1};
use understudy_protocol::shard::{Freshness, ReadAnswer, ReadLevel};
use understudy_protocol::time::Duration as Length;

/// A read that was checked.
pub(super) struct CheckedRead {
    pub shard: ShardId,
    pub keys: Vec<Bytes>,
    pub mode: ReadMode,
}

pub(super) fn check(node: &Node, asked: &v1::ReadRequest) -> Result<CheckedRead, Failure> {
    let namespace = node.namespace(&asked.namespace)?;
    if asked.keys.len() > KEYS_PER_READ_MAX {
        return Err(Failure::too_large(
            "keys",
            asked.keys.len(),
            KEYS_PER_READ_MAX,
        ));
    }
    for key in &asked.keys {
        wire::check_key("keys", key)?;
    }
    let index = wire::one_shard(asked.keys.iter(), asked.shard, namespace.shards)?;
    let shard = namespace
        .shard(index)
        .expect("the index is below the count");
    let mode = mode(asked)?;
    let at_primary = matches!(mode, ReadMode::Now(ReadLevel::Primary));
    let elsewhere = match at_primary {
        true => node.other_primary(shard).is_some(),
        false => {
            let directory = node.directory.read();
            let row = directory.shard(shard);
            row.is_some_and(|row| !row.names(node.me.copy()))
        }
    };
    // Else it is counted where it is answered.
    if !elsewhere {
        let site = Some(&asked.site).filter(|site| site.len() <= NAME_BYTES_MAX);
        let site = site.map_or("", String::as_str);
        let usage = &node.counts.usage;
        usage.read(namespace.id, site, asked.keys.len(), !at_primary);
    }
    Ok(CheckedRead {
        shard,
        keys: asked.keys.clone(),
        mode,
    })
}

async fn run_here(node: &Node, read: CheckedRead) -> Result<v1::ReadResponse, Failure> {
    let (reply, answer) = oneshot::channel();
    node.host.read(
        read.shard,
        read.keys.clone(),
        read.mode,
        ReadResponder::Call(reply),
    );
    let answer = answer.await.map_err(|_| stopping())??;
    Ok(response(node, read.shard, &read.keys, answer))
}

/// The answer of a copy as clients get it.
pub(super) fn response(
    node: &Node,
    shard: ShardId,
    keys: &[Bytes],
    answer: ReadAnswer,
) -> v1::ReadResponse {
    let objects = keys.iter().zip(answer.objects);
    v1::ReadResponse {
        objects: objects
            .map(|(key, found)| wire::object_or_absent(key, found))
            .collect(),
        token: Some(wire::log_position(answer.token)),
        shard: shard.0,
        node: node.me.node.0,
        // Rounded up: it is never told younger than it is.
        age_ms: answer.age.map(|age| age.0.div_ceil(1_000)),
    }
}

/// Here, or at the primary.
pub(super) async fn run(
    node: &Node,
    who: &Who,
    asked: v1::ReadRequest,
) -> Result<v1::ReadResponse, Failure> {
    node.look_for_namespace(&asked.namespace).await;
    let read = check(node, &asked)?;
    let shard = read.shard;
    let primary_only = matches!(read.mode, ReadMode::Now(ReadLevel::Primary));
    let refused = match run_here(node, read).await {
        Ok(answer) => return Ok(answer),
        Err(refused) => refused,
    };
    // How old a copy is, is an answer; that there is none here is not.
    let may_pass_on = primary_only || refused.reason == Reason::NotPrimary;
    let passes_on = may_pass_on && !asked.refuse_forwarding;
    match node.elsewhere(shard, &refused).filter(|_| passes_on) {
        Some(primary) => {
            let limit = Duration::from_millis(deadline_ms(asked.deadline_ms));
            let client = node.objects_client_for(primary, prost::Message::encoded_len(&asked))?;
            let asked = v1::ReadRequest {
                refuse_forwarding: true,
                ..asked
            };
            let read = || {
                let (mut client, request) = (client.clone(), who.asks(asked.clone()));
                async move { client.read(request).await }
            };
            let answer = forwarded_again(limit, read).await;
            answer.map_err(|failure| Failure {
                applied: Applied::No,
                ..node.with_address(primary, failure)
            })
        }
        None => Err(node.with_primary(shard, refused)),
    }
}

fn mode(asked: &v1::ReadRequest) -> Result<ReadMode, Failure> {
    let freshness = match asked.level() {
        v1::ReadLevel::Unspecified | v1::ReadLevel::Primary => {
            return Ok(ReadMode::Now(ReadLevel::Primary));
        }
        v1::ReadLevel::Any => return Ok(ReadMode::Now(ReadLevel::Any)),
        v1::ReadLevel::Session => Freshness::Session(session_tokens(asked)?),
        v1::ReadLevel::Bounded => bounded(asked.staleness_ms)?,
    };
    let limit = Length::from_millis(deadline_ms(asked.deadline_ms));
    Ok(ReadMode::Fresh(freshness, clock::now() + limit))
}

fn session_tokens(asked: &v1::ReadRequest) -> Result<Vec<LogPosition>, Failure> {
    let count = 1 + asked.earlier_tokens.len();
    if count > SESSION_TOKENS_MAX {
        let limit = SESSION_TOKENS_MAX - 1;
        return Err(Failure::too_large("earlier_tokens", count - 1, limit));
    }
    let tokens = asked.earlier_tokens.iter().copied().chain(asked.token);
    Ok(tokens
        .map(|token| wire::to_log_position(Some(token)))
        .collect())
}

pub(super) fn bounded(staleness_ms: u32) -> Result<Freshness, Failure> {
    match staleness_ms {
        0 => Err(Failure::field(
            "staleness_ms",
            "level BOUNDED says how old the answer may be, at least 1 ms",
        )),
        ms => Ok(Freshness::Bounded(Length::from_millis(u64::from(ms)))),
    }
}
