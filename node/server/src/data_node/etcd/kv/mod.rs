//! etcd's `KV` service.
//!
//! - `range` serves reads. `pages` reads large ranges and older revisions, with the `index`.
//! - `deferred` completes large responses to writes, and `tombstones` completes large deletions.

pub mod compaction;
mod deferred;
pub mod index;
mod pages;
mod range;
mod request_size;
pub mod tombstones;
mod transaction;

use super::auth::AuthService;
use super::caller::{EtcdCaller, etcd_caller};
use super::shard::{EtcdShard, Executed, answered};
use super::status::{Reply, finish, unexpected_response};
use crate::request_stats::Operation;
use prost::Message;
use request_size::COPY_OVERHEAD_BYTES;
use std::sync::Arc;
use tonic::{Request, Response};
use understudy_etcd::COPY_HEADER;
use understudy_etcd::messages::answer::Kind as ResponseKind;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::kv_server::Kv;
use understudy_proto::LogPosition;

#[derive(Debug)]
pub struct KvService {
    shard: Arc<EtcdShard>,
    auth: Arc<AuthService>,
    /// Reads of ranges lock it, so the box keeps it out of the cache line of the other fields.
    index: Box<index::SharedIndex>,
}

impl KvService {
    pub fn new(shard: Arc<EtcdShard>, auth: Arc<AuthService>, memory_limit: Option<u64>) -> Self {
        let index = Box::new(index::SharedIndex::new(memory_limit));
        Self { shard, auth, index }
    }

    /// Executes a command, and completes its response if that was too large for the primary.
    pub fn execute(&self, caller: &EtcdCaller, kind: Kind) -> impl Future<Output = Executed> {
        let complete = |kind, deferred, at| {
            self.complete_deferred(caller.identity.memory(), kind, deferred, at)
        };
        self.shard.execute_with(caller, kind, complete)
    }

    fn header(&self, at: LogPosition) -> Option<pb::ResponseHeader> {
        self.shard.header(at)
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(&self, request: Request<pb::RangeRequest>) -> Reply<pb::RangeResponse> {
        let timer = self.shard.time_request(Operation::EtcdRange);
        let serve = async {
            let caller = etcd_caller(&request)?;
            self.check_message_size(request.get_ref().encoded_len())?;
            let response = self.read_range(&caller, request.into_inner()).await?;
            Ok(Response::new(response))
        };
        finish(timer, serve.await)
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Reply<pb::PutResponse> {
        let timer = self.shard.time_request(Operation::EtcdPut);
        let serve = async {
            self.check_put_size(request.get_ref())?;
            answered!(self, request, Put)
        };
        finish(timer, serve.await)
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Reply<pb::DeleteRangeResponse> {
        let timer = self.shard.time_request(Operation::EtcdDelete);
        let serve = async {
            self.check_delete_size(request.get_ref())?;
            answered!(self, request, DeleteRange)
        };
        finish(timer, serve.await)
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Reply<pb::TxnResponse> {
        let timer = self.shard.time_request(Operation::EtcdTxn);
        let serve = async {
            let caller = etcd_caller(&request)?;
            let free_bytes = match request.metadata().contains_key(COPY_HEADER) {
                true => COPY_OVERHEAD_BYTES,
                false => 0,
            };
            self.check_txn_size(request.get_ref(), free_bytes)?;
            let response = self.transaction(&caller, request.into_inner()).await?;
            Ok(Response::new(response))
        };
        finish(timer, serve.await)
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Reply<pb::CompactionResponse> {
        let (revision, is_physical) = (request.get_ref().revision, request.get_ref().physical);
        let response = answered!(self, request, Compact);
        if is_physical && response.is_ok() {
            self.finish_compaction(revision).await?;
        }
        response
    }
}
