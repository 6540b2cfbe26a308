//! etcd's `Maintenance` service. The status and alarms are here, the rest in `hash.rs`, `snapshot.rs`, `reclaim.rs` and
//! `move_leader.rs`.

use super::caller::etcd_caller;
use super::kv::answered;
use super::snapshot::SnapshotStream;
use super::status::failed;
use super::{EtcdServer, NAMESPACE};
use tonic::{Request, Response, Status};
use understudy_etcd::messages::answer::Kind as Answered;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::maintenance_server::Maintenance;

/// The etcd version that this server reports. Clients infer a server's features from it.
pub const VERSION: &str = "3.5.16";

impl EtcdServer {
    pub(super) fn primary(&self) -> u64 {
        let directory = self.node.directory.read();
        let namespace = directory.namespace(NAMESPACE);
        let shard = namespace.and_then(|namespace| namespace.shard(0));
        let primary = shard.and_then(|shard| directory.primary(shard));
        primary.map_or(0, |primary| primary.0)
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
        let caller = etcd_caller(&request)?;
        caller.identity.mark_checked();
        let at = self
            .newest(&caller.identity)
            .await
            .map_err(|failure| failed(&failure))?;
        let header = self.header(at);
        let term = header.as_ref().map_or(0, |header| header.raft_term);
        let (total, in_use) = self.db_sizes().await;
        Ok(Response::new(pb::StatusResponse {
            header,
            db_size: total.cast_signed(),
            db_size_in_use: in_use.cast_signed(),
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
        self.defragment_store(&etcd_caller(&request)?).await?;
        // etcd's response has no header.
        Ok(Response::new(pb::DefragmentResponse::default()))
    }

    async fn hash(
        &self,
        request: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        let pb::HashKvResponse { header, hash, .. } =
            self.hash_keys(&etcd_caller(&request)?, 0).await?;
        Ok(Response::new(pb::HashResponse { header, hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let (caller, revision) = (etcd_caller(&request)?, request.get_ref().revision);
        Ok(Response::new(self.hash_keys(&caller, revision).await?))
    }

    type SnapshotStream = SnapshotStream;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        Ok(Response::new(self.stream_snapshot(request).await?))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let (caller, target) = (etcd_caller(&request)?, request.get_ref().target_id);
        self.move_primary(&caller, target).await?;
        Ok(Response::new(pb::MoveLeaderResponse::default()))
    }
}
