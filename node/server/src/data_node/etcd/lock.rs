//! etcd's `Lock` service. Callers wait in a queue of keys (see `queue.rs`), and the first one holds the lock.

use super::EtcdServer;
use super::caller::etcd_caller;
use bytes::Bytes;
use tonic::{Request, Response, Status};
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb::DeleteRangeRequest;
use understudy_etcd::messages::v3lockpb as pb;
use understudy_etcd::messages::v3lockpb::lock_server::Lock;

#[tonic::async_trait]
impl Lock for EtcdServer {
    async fn lock(
        &self,
        request: Request<pb::LockRequest>,
    ) -> Result<Response<pb::LockResponse>, Status> {
        let caller = etcd_caller(&request)?;
        let pb::LockRequest { name, lease } = request.into_inner();
        let (entry, header) = self
            .wait_in_queue(caller, name, lease, Bytes::new())
            .await?;
        let key = entry.key;
        Ok(Response::new(pb::LockResponse { header, key }))
    }

    async fn unlock(
        &self,
        request: Request<pb::UnlockRequest>,
    ) -> Result<Response<pb::UnlockResponse>, Status> {
        let caller = etcd_caller(&request)?;
        let req = DeleteRangeRequest {
            key: request.into_inner().key,
            ..DeleteRangeRequest::default()
        };
        self.check_delete_size(&req)?;
        let (_, at) = self.execute(&caller, Kind::DeleteRange(req)).await?;
        let header = self.header(at);
        Ok(Response::new(pb::UnlockResponse { header }))
    }
}
