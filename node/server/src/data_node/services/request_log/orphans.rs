//! `RequestLog.ListOrphans`. An orphan is a record that a failover abandoned, and whose outcome is not yet durable
//! elsewhere.
//!
//! Fences (records that keep a request id from ever running) are omitted. A fence would look like the request with that
//! id, failed on a precondition.

use super::orphan_reader::OrphanReader;
use crate::data_node::node::{Node, OTHER_NODES_TIMEOUT, forwarded, store_failure};
use prost::Message;
use understudy_proto::failure::Failure;
use understudy_proto::limits::{ORPHANS_PAGE_BYTES_MAX, RECORD_BYTES_MAX};
use understudy_proto::v1::list_orphans_response::Orphan as Listed;
use understudy_proto::{LogPosition, NodeId, ShardId, v1};
use understudy_protocol::fence::is_about_fence;
use understudy_protocol::tables::Namespace;
use understudy_wire as wire;
use understudy_wire::log_record::log_record;

/// The default and the maximum number of orphans per response.
const DEFAULT_LIMIT: usize = 1_000;
const LIMIT_MAX: usize = 10_000;

/// A response under construction. It always accepts the first orphan, and accepts none after one that did not fit.
struct Page {
    response: v1::ListOrphansResponse,
    limit: usize,
    bytes_left: usize,
    is_full: bool,
}

impl Page {
    fn new(query: &v1::ListOrphansRequest) -> Page {
        Page {
            response: v1::ListOrphansResponse::default(),
            limit: match query.limit as usize {
                0 => DEFAULT_LIMIT,
                limit => limit.min(LIMIT_MAX),
            },
            bytes_left: match query.in_pages {
                true => ORPHANS_PAGE_BYTES_MAX,
                false => RECORD_BYTES_MAX,
            },
            is_full: false,
        }
    }

    fn push(&mut self, orphan: Listed) {
        let (bytes, count) = (orphan.encoded_len(), self.response.orphans.len());
        self.is_full |= count == self.limit || (count > 0 && bytes > self.bytes_left);
        self.response.more |= self.is_full;
        if !self.is_full {
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            self.response.orphans.push(orphan);
        }
    }
}

/// Returns the shard and the log position after which the listing of `node` resumes.
fn resume_point(query: &v1::ListOrphansRequest, node: NodeId) -> Option<(ShardId, LogPosition)> {
    let after = query.after.iter().find(|after| after.node == node.0)?;
    Some((ShardId(after.shard), wire::to_log_position(after.pair)))
}

pub(super) async fn list(
    node: &Node,
    query: v1::ListOrphansRequest,
) -> Result<v1::ListOrphansResponse, Failure> {
    let only = match query.namespace.as_str() {
        "" => None,
        name => Some(node.resolve_namespace(name).await?),
    };
    let mut page = Page::new(&query);
    let after = resume_point(&query, node.me.node);
    at_this_node(node, only.as_deref(), after, &mut page).await?;
    if query.local_only {
        return Ok(page.response);
    }
    let others = node.others();
    let calls = others.iter().map(|other| {
        let request = v1::ListOrphansRequest {
            local_only: true,
            ..query.clone()
        };
        async move {
            let mut client = node.request_log_client(*other)?;
            forwarded(OTHER_NODES_TIMEOUT, client.list_orphans(request)).await
        }
    });
    let responses = futures::future::join_all(calls).await;
    for (other, response) in others.iter().zip(responses) {
        let Ok(response) = response else {
            page.response.unreachable_nodes.push(other.0);
            continue;
        };
        // A node of an older release ignores the resume point, and always starts at its first orphan.
        let after = resume_point(&query, *other);
        let is_new = |orphan: &Listed| {
            let record = orphan.record.as_ref();
            record.map(|it| (ShardId(it.shard), wire::to_log_position(it.pair))) > after
        };
        for orphan in response.orphans.into_iter().filter(is_new) {
            page.push(orphan);
        }
        page.response.more |= response.more;
    }
    Ok(page.response)
}

async fn at_this_node(
    node: &Node,
    only: Option<&Namespace>,
    after: Option<(ShardId, LogPosition)>,
    page: &mut Page,
) -> Result<(), Failure> {
    let mut shards: Vec<ShardId> = match only {
        Some(namespace) => namespace.shard_ids().collect(),
        None => {
            let reading = node.read_store(|database| database.shards());
            reading.await?.map_err(|error| store_failure(&error))?
        }
    };
    shards.sort_unstable();
    shards.retain(|shard| after.is_none_or(|(first, _)| *shard >= first));
    for shard in shards {
        let after = after.filter(|(first, _)| *first == shard);
        list_shard(node, shard, after.map(|(_, position)| position), page).await?;
        if page.is_full {
            break;
        }
    }
    Ok(())
}

async fn list_shard(
    node: &Node,
    shard: ShardId,
    after: Option<LogPosition>,
    page: &mut Page,
) -> Result<(), Failure> {
    let mut reader = OrphanReader::open(node, shard, after.unwrap_or_default()).await;
    while !page.is_full
        && let Some(orphans) = reader.next_page(node).await?
    {
        for (orphan, _) in orphans.iter().filter(|(_, record)| !is_about_fence(record)) {
            page.push(Listed {
                node: node.me.node.0,
                record: Some(log_record(&orphan.record).map_err(|error| store_failure(&error))?),
                cut: reader.cut_of(orphan).map(wire::log_position),
            });
        }
    }
    Ok(())
}
