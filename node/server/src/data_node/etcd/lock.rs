//! The service `Lock`: whoever is first in a `queue` holds it.

use super::EtcdServer;
use super::asker::asker;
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
        let asker = asker(&request)?;
        let pb::LockRequest { name, lease } = request.into_inner();
        let (place, header) = self.queue(asker, name, lease, Bytes::new()).await?;
        let key = place.key;
        Ok(Response::new(pb::LockResponse { header, key }))
    }

    async fn unlock(
        &self,
        request: Request<pb::UnlockRequest>,
    ) -> Result<Response<pb::UnlockResponse>, Status> {
        let asker = asker(&request)?;
        let asked = DeleteRangeRequest {
            key: request.into_inner().key,
            ..DeleteRangeRequest::default()
        };
        let (_, at) = self.ask(&asker, Kind::DeleteRange(asked)).await?;
        let header = self.header(at);
        Ok(Response::new(pb::UnlockResponse { header }))
    }
}
