//! The service `Maintenance`: how the namespace is. For snapshots and another primary there are Understudy's own commands.

use super::asker::{Asker, asker};
use super::kv::answered;
use super::status::{failed, not_here};
use super::{EtcdServer, NAMESPACE};
use bytes::Bytes;
use futures::Stream;
use prost::Message;
use std::pin::Pin;
use tonic::{Request, Response, Status};
use understudy_etcd::messages::answer::Kind as Answered;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::maintenance_server::Maintenance;

/// As whose protocol this is: clients read what a server can from its version.
pub const VERSION: &str = "3.5.16";
/// Keys that are read at once for a hash.
const HASHED_AT_ONCE: i64 = 500;

impl EtcdServer {
    fn primary(&self) -> u64 {
        let directory = self.node.directory.read();
        let namespace = directory.namespace(NAMESPACE);
        let shard = namespace.and_then(|namespace| namespace.shard(0));
        let primary = shard.and_then(|shard| directory.primary(shard));
        primary.map_or(0, |primary| primary.0)
    }

    /// Of all keys as they were at a revision, by default the newest. Every node reads them at the primary, so this tells whether keys
    /// changed, and not whether copies differ: `understudy cluster verify` does that.
    async fn hash_keys(&self, asker: &Asker, revision: i64) -> Result<pb::HashKvResponse, Status> {
        let head = self.check_root(asker).await?;
        let mut page = pb::RangeRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::from_static(&[0]),
            limit: HASHED_AT_ONCE,
            revision: if revision > 0 {
                revision
            } else {
                head.revision()
            },
            ..pb::RangeRequest::default()
        };
        let mut hash = 0;
        loop {
            let found = self.read_pages(&asker.who, &page, head).await?;
            for kv in &found.kvs {
                hash = crc32c::crc32c_append(hash, &kv.encode_length_delimited_to_vec());
            }
            match found.kvs.last().filter(|_| found.more) {
                Some(last) => page.key = [&last.key[..], &[0]].concat().into(),
                None => break,
            }
        }
        Ok(pb::HashKvResponse {
            header: self.header(head.at),
            hash,
            compact_revision: if head.compacted > 0 {
                head.compacted
            } else {
                -1
            },
        })
    }
}

#[tonic::async_trait]
impl Maintenance for EtcdServer {
    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        answered!(self, request, Alarm)
    }

    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let asker = asker(&request)?;
        asker.who.asks_for_each();
        let at = self
            .newest(&asker.who)
            .await
            .map_err(|failure| failed(&failure))?;
        let header = self.header(at);
        let term = header.as_ref().map_or(0, |header| header.raft_term);
        let database = self.node.database.clone();
        let bytes = tokio::task::spawn_blocking(move || database.bytes_on_disk()).await;
        let bytes = bytes.unwrap_or_default().cast_signed();
        Ok(Response::new(pb::StatusResponse {
            header,
            db_size: bytes,
            db_size_in_use: bytes,
            version: VERSION.to_string(),
            leader: self.primary(),
            raft_index: at.version.0,
            raft_term: term,
            raft_applied_index: at.version.0,
            ..pb::StatusResponse::default()
        }))
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        self.check_root(&asker(&request)?).await?;
        // The store frees room by itself. etcd's answer has no header.
        Ok(Response::new(pb::DefragmentResponse::default()))
    }

    async fn hash(
        &self,
        request: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        let pb::HashKvResponse { header, hash, .. } = self.hash_keys(&asker(&request)?, 0).await?;
        Ok(Response::new(pb::HashResponse { header, hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let (asker, revision) = (asker(&request)?, request.get_ref().revision);
        Ok(Response::new(self.hash_keys(&asker, revision).await?))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        asker(&request)?.who.asks_for_each();
        Err(Status::unimplemented("use `understudy backup`"))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        asker(&request)?.who.asks_for_each();
        Err(not_here("use `understudy cluster transfer`"))
    }
}
