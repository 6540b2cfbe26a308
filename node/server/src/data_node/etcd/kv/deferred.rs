//! Completes the response to a write or a transaction that was too large for the primary to evaluate in full.
//!
//! The primary has then evaluated only the comparisons and the writes. The ranges, the numbers of deleted keys and the
//! previous values follow from the revision before the request, which never changes. This node reads them from its index.

use super::KvService;
use crate::data_node::etcd::status::{status, unexpected_response};
use bytes::Bytes;
use prost::Message;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use understudy_etcd::index::{View, Write};
use understudy_etcd::messages::Deferred;
use understudy_etcd::messages::answer::Kind as ResponseKind;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::response_op::Response;
use understudy_etcd::messages::etcdserverpb::{
    RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use understudy_etcd::{Keys, as_transaction, refusal, to_shard_key};
use understudy_proto::LogPosition;
use understudy_runtime::memory::pool::Borrower;

/// How long a deletion waits for its sweeps. Most deletions are thus complete for native clients too when they return, and
/// all return well within etcdctl's timeout of five seconds. The primary's node sweeps the rest.
const SWEEP_WAIT: Duration = Duration::from_secs(1);

impl KvService {
    /// Returns the full response to `request`, whose result is at the log position `at`.
    pub(super) async fn complete_deferred(
        &self,
        memory: Borrower,
        request: Kind,
        deferred: Deferred,
        at: LogPosition,
    ) -> Result<ResponseKind, Status> {
        let transaction = as_transaction(&request).unwrap_or_default();
        let mut response = deferred.response.unwrap_or_default();
        let all = steps(&transaction, &mut response);
        let is_read_only = all
            .iter()
            .all(|(it, _)| matches!(it, Request::RequestRange(_)));
        let revision = deferred.revision_before;
        let mut filled = self.fill_steps(&memory, all, revision, at, false).await;
        if !is_read_only
            && filled
                .as_ref()
                .is_err_and(|it| it.code() == tonic::Code::ResourceExhausted)
        {
            tracing::warn!(
                "etcd: the response to a write is too large, so its ranges have only their counts"
            );
            filled = self
                .fill_steps(
                    &memory,
                    steps(&transaction, &mut response),
                    revision,
                    at,
                    true,
                )
                .await;
        }
        match filled {
            Ok(()) => {}
            Err(error) if is_read_only => return Err(error),
            // The writes have run. After any status but a timeout, clients would assume that they have not.
            Err(error) => {
                let error = error.message();
                tracing::warn!(
                    error,
                    "etcd: a write has run, but its response cannot be built"
                );
                return Err(status(refusal::TIMEOUT));
            }
        }
        if deferred.has_tombstone {
            let _ = timeout(SWEEP_WAIT, self.finish_sweeps()).await;
        }
        if let Kind::Txn(_) = request {
            return Ok(ResponseKind::Txn(response));
        }
        match response.responses.pop().and_then(|only| only.response) {
            Some(Response::ResponsePut(put)) => Ok(ResponseKind::Put(put)),
            Some(Response::ResponseDeleteRange(delete)) => Ok(ResponseKind::DeleteRange(delete)),
            _ => Err(unexpected_response()),
        }
    }

    async fn fill_steps(
        &self,
        memory: &Borrower,
        steps: Vec<(&Request, &mut Response)>,
        revision: i64,
        at: LogPosition,
        counts_only: bool,
    ) -> Result<(), Status> {
        let (mut view, mut bytes) = (View::at(revision), 0);
        let previous = |key: &Bytes, range_end: &Bytes, with_keys: bool| RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            count_only: !with_keys,
            ..RangeRequest::default()
        };
        for step in steps {
            match step {
                (Request::RequestRange(range), Response::ResponseRange(response)) => {
                    let is_shortened = counts_only && !range.count_only;
                    let range = RangeRequest {
                        count_only: range.count_only || counts_only,
                        ..range.clone()
                    };
                    let (header, found) = (
                        response.header,
                        self.read_view(memory, &range, &view, at).await?,
                    );
                    *response = RangeResponse {
                        header,
                        more: found.more || is_shortened && found.count > 0,
                        ..found
                    };
                    bytes += response.encoded_len();
                }
                (Request::RequestPut(put), Response::ResponsePut(response)) => {
                    if put.prev_kv {
                        let range = previous(&put.key, &Bytes::new(), true);
                        response.prev_kv =
                            self.read_view(memory, &range, &view, at).await?.kvs.pop();
                    }
                    view.writes.push(Write::Put(to_shard_key(&put.key)));
                    bytes += response.encoded_len();
                }
                (Request::RequestDeleteRange(delete), Response::ResponseDeleteRange(response)) => {
                    let range = previous(
                        &delete.key,
                        &delete.range_end,
                        delete.prev_kv && !counts_only,
                    );
                    let found = self.read_view(memory, &range, &view, at).await?;
                    (response.deleted, response.prev_kvs) = (found.count, found.kvs);
                    view.writes
                        .push(Write::Delete(Keys::new(&delete.key, &delete.range_end)));
                    bytes += response.encoded_len();
                }
                _ => return Err(unexpected_response()),
            }
            self.index.check_response_size(bytes)?;
        }
        Ok(())
    }
}

/// Returns the operations that ran, in order, each with its response.
fn steps<'a>(
    request: &'a TxnRequest,
    response: &'a mut TxnResponse,
) -> Vec<(&'a Request, &'a mut Response)> {
    let branch = match response.succeeded {
        true => &request.success,
        false => &request.failure,
    };
    let mut all = Vec::new();
    for (request, response) in branch.iter().zip(&mut response.responses) {
        match request.request.as_ref().zip(response.response.as_mut()) {
            Some((Request::RequestTxn(request), Response::ResponseTxn(response))) => {
                all.extend(steps(request, response));
            }
            step => all.extend(step),
        }
    }
    all
}
