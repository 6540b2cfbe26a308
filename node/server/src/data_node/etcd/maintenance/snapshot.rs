//! Streams a snapshot of the namespace (`backup_format.rs`). The primary's node reads it as it would for a backup, and
//! other nodes relay that stream. A node holds only a few parts at a time.

use super::MaintenanceService;
use crate::backup_format::{
    FILE_MAGIC, SNAPSHOT_MAGIC, file_trailer, part_header, snapshot_padding,
};
use crate::data_node::etcd::status::{failed, status};
use crate::data_node::etcd::{NAMESPACE, caller::etcd_caller};
use crate::data_node::services::backup::{SavedParts, Selection, read_from_primary};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use ring::digest::{Context, SHA256};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Request, Status};
use understudy_etcd::messages::etcdserverpb::maintenance_client::MaintenanceClient;
use understudy_etcd::messages::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use understudy_etcd::refusal;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{NodeId, ShardId, v1};
use understudy_protocol::control::message;
use understudy_runtime::access::Principal;
use understudy_runtime::clock;
use understudy_wire::saved::shard_part;

/// The size of one response, as in etcd.
const BLOB_BYTES: usize = 32 * 1024;
/// The number of responses that are prepared ahead of the client.
const BLOBS_AHEAD: usize = 8;
/// The same size as in a backup.
const TABLES_PART_BYTES: usize = 1024 * 1024;
/// Marks a relayed call, so that nodes with different tables do not pass it back and forth.
const RELAYED: &str = "understudy-relayed";

pub type SnapshotStream = BoxStream<'static, Result<SnapshotResponse, Status>>;

impl MaintenanceService {
    pub(super) async fn stream_snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<SnapshotStream, Status> {
        let caller = etcd_caller(&request)?;
        // The right to read all keys includes the log, whose end is in the snapshot.
        let all_keys = v1::ScanRequest {
            namespace: NAMESPACE.to_string(),
            ..v1::ScanRequest::default()
        };
        caller
            .identity
            .check_while_open(all_keys)
            .map_err(refused)?;
        self.auth.check_root(&caller).await?;
        let node = &self.shard.node;
        let shard = node.namespace(NAMESPACE).map_err(refused)?.first_shard;
        if let Some(primary) = node.other_primary(shard) {
            return self
                .relay_snapshot(primary, &caller.identity, request.metadata())
                .await;
        }
        let parts = read_from_primary(node, shard, Selection::Replica(None))
            .await
            .map_err(refused)?;
        let (responses, receiver) = mpsc::channel(BLOBS_AHEAD);
        let service = self.clone();
        tokio::spawn(async move {
            let writer = SnapshotWriter::new(responses.clone());
            if let Err(error) = service.write_snapshot(shard, parts, writer).await {
                // The client may have disconnected.
                let _ = responses.send(Err(error)).await;
            }
        });
        Ok(ReceiverStream::new(receiver).boxed())
    }

    /// Calls the primary's node with the caller's credentials. A slow reader must not stall other calls, so the stream
    /// gets its own connection.
    async fn relay_snapshot(
        &self,
        primary: NodeId,
        identity: &Principal,
        headers: &MetadataMap,
    ) -> Result<SnapshotStream, Status> {
        if headers.contains_key(RELAYED) {
            return Err(status(refusal::NO_LEADER));
        }
        let mut request = identity.forwarded(SnapshotRequest {});
        request
            .metadata_mut()
            .insert(RELAYED, MetadataValue::from_static("1"));
        if let Some(token) = headers.get("token").or(headers.get("authorization")) {
            request.metadata_mut().insert("token", token.clone());
        }
        let node = &self.shard.node;
        let connections = node.channels.dedicated();
        let channel = node.own_channel(&connections, primary).map_err(refused)?;
        let response = MaintenanceClient::new(channel).snapshot(request).await?;
        let responses = response.into_inner().inspect(move |_| {
            let _held_until_the_end = &connections;
        });
        Ok(responses.boxed())
    }

    async fn write_snapshot(
        &self,
        shard: ShardId,
        mut parts: SavedParts,
        mut writer: SnapshotWriter,
    ) -> Result<(), Status> {
        let time = clock::unix_ms().to_be_bytes();
        writer
            .put(&[SNAPSHOT_MAGIC, &time[..], FILE_MAGIC].concat())
            .await?;
        loop {
            let part = parts.recv().await.ok_or_else(interrupted)?;
            let part = shard_part(part.map_err(refused)?);
            writer.put_part(&part.encode_to_vec()).await?;
            if part.end {
                break;
            }
        }
        writer.end_file().await?;

        // The tables are read last, so that they have every session that the shard saw ended.
        let tables = self.shard.node.directory.read().saved_tables(shard);
        let mut tables = tables.ok_or_else(interrupted)?;
        tables.cluster = Some(self.shard.node.cluster);
        writer.put(FILE_MAGIC).await?;
        for chunk in message::encode(&tables).chunks(TABLES_PART_BYTES) {
            let part = v1::TablesPart {
                part: Bytes::copy_from_slice(chunk),
                ..v1::TablesPart::default()
            };
            writer.put_part(&part.encode_to_vec()).await?;
        }
        writer.end_file().await?;
        writer.finish().await
    }
}

/// Frames the parts, and sends the bytes as responses.
struct SnapshotWriter {
    responses: mpsc::Sender<Result<SnapshotResponse, Status>>,
    digest: Context,
    bytes: u64,
    /// The number of parts in the current backup file.
    parts: u32,
}

impl SnapshotWriter {
    fn new(responses: mpsc::Sender<Result<SnapshotResponse, Status>>) -> SnapshotWriter {
        SnapshotWriter {
            responses,
            digest: Context::new(&SHA256),
            bytes: 0,
            parts: 0,
        }
    }

    async fn put_part(&mut self, part: &[u8]) -> Result<(), Status> {
        let header = part_header(part)
            .ok_or_else(|| Status::internal("a part of the snapshot is too large"))?;
        self.parts += 1;
        self.put(&header).await?;
        self.put(part).await
    }

    async fn end_file(&mut self) -> Result<(), Status> {
        let trailer = file_trailer(std::mem::take(&mut self.parts));
        self.put(&trailer).await
    }

    async fn finish(mut self) -> Result<(), Status> {
        let zeros = vec![0; snapshot_padding(self.bytes)];
        self.put(&zeros).await?;
        self.send(self.digest.clone().finish().as_ref(), 0).await
    }

    async fn put(&mut self, bytes: &[u8]) -> Result<(), Status> {
        self.digest.update(bytes);
        self.bytes += bytes.len() as u64;
        for blob in bytes.chunks(BLOB_BYTES) {
            // The size is not known in advance. Some clients stop reading at zero, so report a lower bound.
            self.send(blob, SHA256.output_len() as u64).await?;
        }
        Ok(())
    }

    async fn send(&self, blob: &[u8], remaining_bytes: u64) -> Result<(), Status> {
        let response = SnapshotResponse {
            header: None,
            remaining_bytes,
            blob: Bytes::copy_from_slice(blob),
        };
        self.responses
            .send(Ok(response))
            .await
            .map_err(|_| interrupted())
    }
}

/// Keeps the message of a failure that would otherwise be reported as a timeout.
fn refused(failure: Failure) -> Status {
    match failure.reason {
        Reason::Overloaded | Reason::StorageFailed | Reason::StorageCorrupt => {
            Status::unavailable(failure.message)
        }
        _ => failed(failure),
    }
}

fn interrupted() -> Status {
    Status::unavailable(
        "the snapshot was interrupted, because the primary changed or the client read too slowly; retry",
    )
}
