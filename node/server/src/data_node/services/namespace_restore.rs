//! The data node's part of restoring one namespace into a running cluster.
//!
//! The node writes only shards that its tables reserve on this store, and only for the newest attempt. Each write checks
//! that under the read lock of `Node::restore`. A new stream and a removal take the write lock once, after the tables have
//! changed, so no write of an older attempt follows them.

use super::restore::{
    base_response, catch_up, decode_part, malformed, orphans, superseded, truncated,
};
use crate::data_node::node::{Node, store_failure};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::{Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{RestoreResponse, RestoreShardRequest};
use understudy_proto::{Revision, ShardId};
use understudy_protocol::backup::{
    Relocation, Restoring, SavedPart, SavedShardPart, Split, delete_changes, restore_orphans,
};
use understudy_protocol::codec::Malformed;
use understudy_protocol::store::{DiskSpace, Orphan, StoreChange, Stored};
use understudy_protocol::tables::Reservation;

/// The number of batches in flight for one stream. They share a sync, and each may hold a copy of the same part.
const CONCURRENT_BATCHES: usize = 4;

/// Receives and stores the parts of one source shard, up to the end marker. `first` is the stream's first message.
pub(super) async fn receive(
    node: &Node,
    first: RestoreShardRequest,
    mut rest: Streaming<RestoreShardRequest>,
) -> Result<RestoreResponse, Status> {
    let mut receiver = Receiver::new(node, &first).await?;
    let mut message = first;
    loop {
        let skipped_versions = message.part.as_ref().map_or(0, |it| it.skipped_versions);
        let (shard, part) = decode_part(node, message.part)?;
        let is_end = part == SavedPart::End;
        receiver.add_part((shard, part)).await?;
        receiver.apply_records().await?;
        if is_end {
            return Ok(receiver.finish(skipped_versions).await?);
        }
        message = rest.message().await?.ok_or_else(truncated)?;
    }
}

/// The state of one stream.
struct Receiver<'a> {
    node: &'a Node,
    reservation: Arc<Reservation>,
    until_ms: Option<u64>,
    /// `None` before the head, and in a stream of orphans.
    relocation: Option<Relocation>,
}

impl<'a> Receiver<'a> {
    async fn new(node: &'a Node, first: &RestoreShardRequest) -> Result<Receiver<'a>, Failure> {
        let attempt = Revision(first.restore);
        if node.directory.read().revision < attempt {
            catch_up(node, attempt).await?;
        }
        let reservation = find_reservation(node, attempt)?;
        drop(node.restore.write().await);
        Ok(Receiver {
            node,
            reservation,
            until_ms: Some(first.until_ms).filter(|until_ms| *until_ms > 0),
            relocation: None,
        })
    }

    async fn add_part(&mut self, (shard, part): SavedShardPart) -> Result<(), Failure> {
        let index = self.reservation.source_index(shard);
        let index = index.filter(|index| self.reservation.stores[*index] == self.node.me.copy());
        let index = index
            .ok_or_else(|| Failure::field("part", "the shard is not restored on this node"))?;
        let changes = match (part, &mut self.relocation) {
            (SavedPart::Head(head), None) => {
                let begun = Relocation::begin(&self.reservation, shard, head, self.until_ms);
                let (relocation, changes) = begun.map_err(malformed)?;
                self.relocation = Some(relocation);
                changes
            }
            (part, Some(relocation)) if relocation.source().shard() == shard => {
                relocation.add_part(part).map_err(malformed)?
            }
            (SavedPart::Orphans(orphans), None) => return self.add_orphans(index, orphans).await,
            (SavedPart::End, None) => return Ok(()),
            _ => return Err(malformed(Malformed("a part is out of order"))),
        };
        self.write(changes.into_batches()).await
    }

    async fn add_orphans(&self, source_index: usize, orphans: Vec<Orphan>) -> Result<(), Failure> {
        let split = Split::new(&self.reservation, source_index);
        let mut batches: BTreeMap<ShardId, Vec<StoreChange>> = BTreeMap::new();
        for orphan in orphans {
            let (target, orphan) = split.relocate_orphan(orphan).map_err(malformed)?;
            for change in restore_orphans(vec![orphan], self.until_ms).map_err(malformed)? {
                batches.entry(target).or_default().push(change);
            }
        }
        self.write(batches.into_iter()).await
    }

    async fn apply_records(&mut self) -> Result<(), Failure> {
        while let Some(mut relocation) = self.relocation.take_if(|it| it.source().has_unapplied()) {
            let step = self.node.read_store(move |database| {
                let changes = relocation.apply_records(database)?;
                Ok((relocation, changes))
            });
            let step = step.await?;
            // If a newer attempt has replaced the objects, the step fails although the store is intact.
            find_reservation(self.node, self.reservation.attempt())?;
            let (relocation, changes) = step.map_err(|error| store_failure(&error))?;
            self.relocation = Some(relocation);
            self.write(changes.into_batches()).await?;
        }
        Ok(())
    }

    async fn finish(&self, skipped_versions: u64) -> Result<RestoreResponse, Failure> {
        if let Some(relocation) = &self.relocation {
            let changes = relocation.finish(skipped_versions).map_err(malformed)?;
            self.write(changes.into_batches()).await?;
        }
        let source = self.relocation.as_ref().map(Relocation::source);
        Ok(RestoreResponse {
            objects: source.map_or(0, Restoring::objects),
            reaches_ms: source.and_then(Restoring::complete_until_ms).unwrap_or(0),
            ..base_response(self.node)
        })
    }

    /// Writes the batches, and waits until they are durable.
    async fn write(
        &self,
        batches: impl Iterator<Item = (ShardId, Vec<StoreChange>)>,
    ) -> Result<(), Failure> {
        let _guard = self.node.restore.read().await;
        find_reservation(self.node, self.reservation.attempt())?;
        let mut writes = FuturesUnordered::new();
        for (shard, changes) in batches {
            if self.node.database.disk_space() != DiskSpace::Enough {
                let why = "the node's disk is nearly full, and the remaining space is kept for the other namespaces";
                return Err(Failure::no(Reason::StorageFull, why));
            }
            writes.push(self.node.host.restore(shard, changes));
            if writes.len() == CONCURRENT_BATCHES {
                writes.next().await.transpose()?;
            }
        }
        while writes.next().await.transpose()?.is_some() {}
        Ok(())
    }
}

fn find_reservation(node: &Node, attempt: Revision) -> Result<Arc<Reservation>, Failure> {
    let directory = node.directory.read();
    let found = directory.reservations().find(|it| it.attempt() == attempt);
    found.cloned().ok_or_else(superseded)
}

/// Deletes the data of a restore that was removed. Its replicas are not open, so the managers do not know them. After a
/// restart they are open, and are deleted like those of any deleted namespace.
pub(in crate::data_node) async fn discard(node: Arc<Node>, reservation: Arc<Reservation>) {
    drop(node.restore.write().await);
    let shards: Vec<ShardId> = reservation.shards_on(node.me.copy()).collect();
    for shard in shards {
        if let Err(failure) = discard_shard(&node, shard).await {
            tracing::warn!(%shard, %failure, "restore: cannot delete the data of a removed restore; it is deleted after the next restart");
            return;
        }
    }
}

async fn discard_shard(node: &Node, shard: ShardId) -> Result<(), Failure> {
    let positions = node.read_store(move |database| orphans(database, shard));
    let positions = positions.await?.map_err(|error| store_failure(&error))?;
    node.host.restore(shard, delete_changes(positions)).await
}
