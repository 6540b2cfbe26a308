//! The `Backup` service of a data node: streams a consistent snapshot of a replica for a backup, and accepts restores
//! of a cluster (`restore.rs`) or of one namespace (`namespace_restore.rs`).

use super::{namespace_restore, restore};
use crate::data_node::node::Node;
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{COPY_CHUNK_BYTES_MAX, KEY_BYTES_MAX};
use understudy_proto::v1::backup_server::Backup;
use understudy_proto::v1::{
    PrepareRestoreRequest, RaiseClocksRequest, RaiseClocksResponse, ReadOrphansRequest,
    ReadShardRequest, RestoreResponse, RestoreShardRequest, ShardClock, ShardPart,
};
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::backup::{LogEnd, SavedPart, SavedShardPart};
use understudy_protocol::record::conflict::RESERVED_PREFIX;
use understudy_protocol::shard::ReadLevel;
use understudy_protocol::tables::Namespace;
use understudy_protocol::transaction::TRANSACTION_PREFIX;
use understudy_runtime::access::{Principal, principal_of};
use understudy_runtime::listening::Reply;
use understudy_store::storage::ObjectRange;
use understudy_wire::saved::{log_end, shard_part};

/// The number of shards whose clocks one call reads at a time, so that it leaves room in the data threads' queues.
const CONCURRENT_CLOCKS: usize = 64;

/// The service on a node's public port.
#[derive(Clone, Debug)]
pub struct BackupServer {
    node: Arc<Node>,
}

impl BackupServer {
    pub fn new(node: Arc<Node>) -> BackupServer {
        BackupServer { node }
    }
}

/// The parts of a replica. They end without the end marker if the read was interrupted.
pub type SavedParts = mpsc::Receiver<Result<SavedShardPart, Failure>>;

type Parts = Pin<Box<dyn Stream<Item = Result<ShardPart, Status>> + Send>>;

#[tonic::async_trait]
impl Backup for BackupServer {
    type ReadShardStream = Parts;
    type ReadOrphansStream = Parts;

    async fn read_shard(&self, request: Request<ReadShardRequest>) -> Reply<Parts> {
        let (caller, req) = (principal_of(&request)?, request.into_inner());
        if let Some(clocks) = req.clocks {
            let part = ShardPart {
                clocks: Some(raise_clocks(&self.node, clocks).await?),
                ..ShardPart::default()
            };
            return Ok(Response::new(Box::pin(stream::iter([Ok(part)]))));
        }
        let namespace = self.node.resolve_namespace(&req.namespace).await?;
        let shard = shard_at(&namespace, "shard", req.shard)?;
        if namespace.settings.transactions && namespace.shards > 1 && !req.aligns_shards {
            let why = "the namespace has transactions across shards, which this program's backup could split; use the version that the servers run";
            return Err(Failure::no(Reason::NotAllowed, why).into());
        }
        let since = req.since.map(|since| log_end(since, req.since_checksum));
        let selection = match req.prefix {
            Some(prefix) => Selection::of_prefix(prefix)?,
            None => Selection::Replica(since),
        };
        let receiver = read_from_primary(&self.node, shard, selection).await?;
        Ok(parts(&caller, receiver))
    }

    async fn read_orphans(&self, request: Request<ReadOrphansRequest>) -> Reply<Parts> {
        let caller = principal_of(&request)?;
        let permit = acquire_permit(&self.node)?;
        let receiver = self.node.stream_store(None, move |database, emit| {
            let _permit = permit;
            database.save_orphans(COPY_CHUNK_BYTES_MAX, emit)
        });
        Ok(parts(&caller, receiver))
    }

    async fn prepare_restore(
        &self,
        request: Request<PrepareRestoreRequest>,
    ) -> Reply<RestoreResponse> {
        let req = request.into_inner().restore;
        Ok(Response::new(restore::prepare(&self.node, req).await?))
    }

    async fn restore_shard(
        &self,
        request: Request<Streaming<RestoreShardRequest>>,
    ) -> Reply<RestoreResponse> {
        let mut parts = request.into_inner();
        let first = parts.message().await?.ok_or_else(restore::truncated)?;
        understudy_wire::check_unix_ms("until_ms", first.until_ms)?;
        // Only the restore of a whole cluster is prepared. Both kinds of id are revisions, so they never collide.
        let is_prepared = *self.node.restore.read().await == first.restore;
        Ok(Response::new(match is_prepared {
            true => restore::restore(&self.node, first, parts).await?,
            false => namespace_restore::receive(&self.node, first, parts).await?,
        }))
    }
}

fn shard_at(namespace: &Namespace, field: &str, index: u32) -> Result<ShardId, Failure> {
    namespace.shard(index).ok_or_else(|| {
        let shards = namespace.shards;
        let why = format!("the namespace has {shards} shards, numbered from 0");
        Failure::field(field, why)
    })
}

async fn raise_clocks(
    node: &Node,
    req: RaiseClocksRequest,
) -> Result<RaiseClocksResponse, Failure> {
    let at_least_ms = req.at_least_ms;
    understudy_wire::check_unix_ms("at_least_ms", at_least_ms)?;
    let namespace = node.resolve_namespace(&req.namespace).await?;
    if at_least_ms > 0 && !namespace.settings.transactions {
        let why = "clocks are raised only in a namespace with transactions across shards";
        return Err(Failure::no(Reason::NotAllowed, why));
    }
    if req.shards.len() > namespace.shards as usize {
        let why = format!("the namespace has only {} shards", namespace.shards);
        return Err(Failure::field("shards", why));
    }
    let mut calls = Vec::with_capacity(req.shards.len());
    for index in req.shards {
        let shard = shard_at(&namespace, "shards", index)?;
        calls.push(raise_clock(node, shard, at_least_ms));
    }
    let clocks = stream::iter(calls).buffer_unordered(CONCURRENT_CLOCKS);
    let clocks: Vec<Option<ShardClock>> = clocks.collect().await;
    let clocks = clocks.into_iter().flatten().collect();
    Ok(RaiseClocksResponse { clocks })
}

/// Returns `None` unless this node serves the shard as its primary.
async fn raise_clock(node: &Node, shard: ShardId, at_least_ms: u64) -> Option<ShardClock> {
    let (epoch, time_ms) = node.host.raise_clock(shard, at_least_ms).await.ok()?;
    let view = node.host.view(shard, ReadLevel::Primary).await.ok()?;
    Some(ShardClock {
        shard: shard.0,
        epoch: epoch.0,
        time_ms,
        // A record commits only when it is durable at the primary.
        position: Some(understudy_wire::log_position(view.report.durable)),
    })
}

/// The data of a shard that a read returns.
#[derive(Debug)]
pub enum Selection {
    /// All of it, or the records after this position if the log has them.
    Replica(Option<LogEnd>),
    Objects(Vec<ObjectRange>),
}

impl Selection {
    /// Selects the clients' objects with this prefix, and all intents and decisions.
    fn of_prefix(prefix: Bytes) -> Result<Selection, Failure> {
        if prefix.len() > KEY_BYTES_MAX {
            let why = format!("a prefix has at most {KEY_BYTES_MAX} bytes");
            return Err(Failure::field("prefix", why));
        }
        let objects = ObjectRange {
            prefix,
            start: Bytes::new(),
            end: Some(Bytes::from_static(RESERVED_PREFIX)),
        };
        let transactions = ObjectRange {
            prefix: Bytes::from_static(TRANSACTION_PREFIX),
            ..ObjectRange::default()
        };
        Ok(Selection::Objects(vec![objects, transactions]))
    }
}

/// Reads a shard whose primary is on this node.
pub async fn read_from_primary(
    node: &Node,
    shard: ShardId,
    selection: Selection,
) -> Result<SavedParts, Failure> {
    let permit = acquire_permit(node)?;
    let view = node.host.view(shard, ReadLevel::Primary).await;
    let view = view.map_err(|failure| node.with_primary(shard, failure))?;
    let min_end = view.report.durable;
    let receiver = node.stream_store(Some(shard), move |database, emit| {
        let _permit = permit;
        // The replica may have been deleted since, or truncated under another primary. The stream then ends early,
        // and the client retries.
        let mut emit = |(shard, part)| has_at_least(&part, min_end) && emit((shard, part));
        let bytes = COPY_CHUNK_BYTES_MAX;
        match selection {
            Selection::Replica(since) => database.save_replica(shard, since, bytes, &mut emit),
            Selection::Objects(ranges) => database.save_objects(shard, &ranges, bytes, &mut emit),
        }
    });
    Ok(receiver)
}

/// Returns a permit, which is held for as long as the stream is read.
fn acquire_permit(node: &Node) -> Result<OwnedSemaphorePermit, Failure> {
    node.backup_permits
        .clone()
        .try_acquire_owned()
        .map_err(|_| {
            let why = "this node reads as many shards for backups as it can; retry later";
            Failure::no(Reason::Overloaded, why)
        })
}

fn has_at_least(part: &SavedPart, min_end: LogPosition) -> bool {
    match part {
        SavedPart::Head(head) => head.end.position >= min_end,
        _ => true,
    }
}

fn parts(caller: &Principal, receiver: SavedParts) -> Response<Parts> {
    let parts = ReceiverStream::new(receiver);
    let parts = parts.map(|part| part.map(shard_part).map_err(Status::from));
    Response::new(Box::pin(crate::client_queue::paced(caller.memory(), parts)))
}
