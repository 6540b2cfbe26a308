//! etcd's `KV` service.

use super::caller::etcd_caller;
use super::request_size::COPY_OVERHEAD_BYTES;
use super::status::finish;
use super::{EtcdServer, NAMESPACE};
use crate::request_stats::Operation;
use prost::Message;
use tonic::{Request, Response, Status};
use understudy_etcd::COPY_HEADER;
use understudy_etcd::messages::answer::Kind as Answered;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::kv_server::Kv;

/// Executes the request on the primary, and returns the response of the matching type with its header.
macro_rules! answered {
    ($server:expr, $request:expr, $kind:ident) => {{
        let caller = etcd_caller(&$request)?;
        let command = Kind::$kind($request.into_inner());
        match $server.execute(&caller, command).await? {
            (Answered::$kind(mut answer), at) => {
                answer.header = $server.header(at);
                Ok(Response::new(answer))
            }
            _ => Err(Status::internal(
                "unexpected response type from the primary",
            )),
        }
    }};
}
pub(super) use answered;

#[tonic::async_trait]
impl Kv for EtcdServer {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let timer = self.node.time_request(NAMESPACE, Operation::EtcdRange);
        let serve = async {
            let caller = etcd_caller(&request)?;
            self.check_message_size(request.get_ref().encoded_len())?;
            let answer = self.read_range(&caller, request.into_inner()).await?;
            Ok(Response::new(answer))
        };
        finish(timer, serve.await)
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let timer = self.node.time_request(NAMESPACE, Operation::EtcdPut);
        let serve = async {
            self.check_put_size(request.get_ref())?;
            answered!(self, request, Put)
        };
        finish(timer, serve.await)
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let timer = self.node.time_request(NAMESPACE, Operation::EtcdDelete);
        let serve = async {
            self.check_delete_size(request.get_ref())?;
            answered!(self, request, DeleteRange)
        };
        finish(timer, serve.await)
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let timer = self.node.time_request(NAMESPACE, Operation::EtcdTxn);
        let serve = async {
            let caller = etcd_caller(&request)?;
            let free_bytes = match request.metadata().contains_key(COPY_HEADER) {
                true => COPY_OVERHEAD_BYTES,
                false => 0,
            };
            self.check_txn_size(request.get_ref(), free_bytes)?;
            let answer = self.transaction(&caller, request.into_inner()).await?;
            Ok(Response::new(answer))
        };
        finish(timer, serve.await)
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let (revision, is_physical) = (request.get_ref().revision, request.get_ref().physical);
        let response = answered!(self, request, Compact);
        if is_physical && response.is_ok() {
            self.finish_compaction(revision).await?;
        }
        response
    }
}
