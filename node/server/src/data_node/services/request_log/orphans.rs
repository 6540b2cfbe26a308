//! `RequestLog.ListOrphans`: the records that a failover cut off and whose outcome is not durable elsewhere yet.
//!
//! Fences are left out: one would look like the request whose id it bears, with a condition that failed.

use crate::data_node::node::{Node, OTHERS_LIMIT, forwarded, store_failure};
use understudy_ports::wire;
use understudy_ports::wire::log_record::log_record;
use understudy_proto::failure::Failure;
use understudy_proto::{ShardId, v1};
use understudy_protocol::fence::is_about_fence;
use understudy_protocol::record::Record;
use understudy_protocol::shard::{ReadLevel, branch};
use understudy_protocol::store::{Orphan, StoreError};
use understudy_protocol::tables::Namespace;

/// Orphans of an answer when the caller does not say, and at most.
const DEFAULT: usize = 1_000;
const MOST: usize = 10_000;
/// Bytes of them that are read at a time.
const READ_BYTES: usize = 256 * 1024;

pub(super) async fn list(
    node: &Node,
    asked: v1::ListOrphansRequest,
) -> Result<v1::ListOrphansResponse, Failure> {
    let limit = match asked.limit as usize {
        0 => DEFAULT,
        limit => limit.min(MOST),
    };
    let wanted = match asked.namespace.as_str() {
        "" => None,
        name => Some(node.new_namespace(name).await?),
    };
    let mut response = at_this_node(node, wanted.as_deref(), limit).await?;
    if !asked.local_only {
        let others = node.others();
        let asking = others.iter().map(|other| {
            let request = v1::ListOrphansRequest {
                local_only: true,
                ..asked.clone()
            };
            async move {
                let mut client = node.request_log_client(*other)?;
                forwarded(OTHERS_LIMIT, client.list_orphans(request)).await
            }
        });
        let answers = futures::future::join_all(asking).await;
        for (other, answer) in others.iter().zip(answers) {
            match answer {
                Ok(answer) => {
                    response.orphans.extend(answer.orphans);
                    response.more |= answer.more;
                }
                Err(_) => response.unreachable_nodes.push(other.0),
            }
        }
    }
    response.more |= response.orphans.len() > limit;
    response.orphans.truncate(limit);
    Ok(response)
}

async fn at_this_node(
    node: &Node,
    wanted: Option<&Namespace>,
    limit: usize,
) -> Result<v1::ListOrphansResponse, Failure> {
    let shards: Vec<ShardId> = match wanted {
        Some(namespace) => namespace.shard_ids().collect(),
        None => {
            let reading = node.read_store(|database| database.shards());
            reading.await?.map_err(|error| store_failure(&error))?
        }
    };
    let mut response = v1::ListOrphansResponse::default();
    for shard in shards {
        let room = limit + 1 - response.orphans.len();
        // A copy that has no contents at the moment cannot tell where the branches part.
        let log = node.host.view(shard, ReadLevel::Any).await;
        let log = log.ok().map(|view| view.log);
        for orphan in orphans_of(node, shard, room, |record| !is_about_fence(record)).await? {
            response.orphans.push(v1::list_orphans_response::Orphan {
                node: node.me.node.0,
                record: Some(log_record(&orphan.record).map_err(|error| store_failure(&error))?),
                cut: log.as_ref().map(|log| {
                    let end = orphan.record.pair;
                    let starts = &orphan.epoch_starts;
                    wire::log_position(branch::cut(&log.epoch_starts, log.durable, starts, end))
                }),
            });
        }
        if response.orphans.len() > limit {
            response.orphans.truncate(limit);
            response.more = true;
            break;
        }
    }
    Ok(response)
}

/// The orphans of a shard that fit, at most so many.
pub(super) async fn orphans_of(
    node: &Node,
    shard: ShardId,
    limit: usize,
    fits: impl Fn(&Record) -> bool + Send + 'static,
) -> Result<Vec<Orphan>, Failure> {
    let reading = node.read_store(move |database| {
        let mut found = Vec::new();
        let mut after = None;
        loop {
            let page = database.orphans(shard, after, READ_BYTES)?;
            after = page.items.last().map(|orphan| orphan.record.pair);
            for orphan in page.items {
                let (record, _) = Record::decode(&orphan.record.bytes)
                    .map_err(|malformed| StoreError::Corrupt(malformed.to_string()))?;
                if fits(&record) && found.len() < limit {
                    found.push(orphan);
                }
            }
            if page.done || after.is_none() || found.len() >= limit {
                return Ok::<_, StoreError>(found);
            }
        }
    });
    reading.await?.map_err(|error| store_failure(&error))
}
