//! etcd transactions. The primary evaluates them, and knows only the newest state. Ranges at older revisions never
//! change, so this node reads them beforehand and inserts them into the response.

use super::KvService;
use crate::data_node::etcd::{caller::EtcdCaller, status::unexpected_response};
use prost::Message;
use tonic::Status;
use understudy_etcd::messages::answer::Kind as ResponseKind;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb::request_op::Request as Op;
use understudy_etcd::messages::etcdserverpb::response_op::Response as OpResponse;
use understudy_etcd::messages::etcdserverpb::{
    RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use understudy_etcd::{check_transaction, refusal};

/// The location of an operation. For each enclosing transaction: whether the operation is in the `success` branch, and
/// its index there.
type Path = Vec<(bool, usize)>;

impl KvService {
    pub async fn transaction(
        &self,
        caller: &EtcdCaller,
        mut req: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        let older = self.read_older(caller, &mut req).await?;
        let (ResponseKind::Txn(mut answer), at) = self.execute(caller, Kind::Txn(req)).await?
        else {
            return Err(unexpected_response());
        };
        for (path, response) in older {
            if let Some(placeholder) = range_at(&mut answer, &path) {
                let header = placeholder.header;
                *placeholder = RangeResponse { header, ..response };
            }
        }
        answer.header = self.header(at);
        Ok(answer)
    }

    /// Reads the ranges at older revisions in both branches, and replaces each with a range that is cheap for the
    /// primary.
    async fn read_older(
        &self,
        caller: &EtcdCaller,
        req: &mut TxnRequest,
    ) -> Result<Vec<(Path, RangeResponse)>, Status> {
        // Nothing is read for an invalid transaction. The primary reports the error.
        if older_ranges(req, &[]).is_empty()
            || check_transaction(req, self.shard.settings.max_txn_ops).is_err()
        {
            return Ok(Vec::new());
        }
        let (mut older, mut bytes) = (Vec::new(), 0);
        for (path, range) in older_ranges(req, &[]) {
            match self.read_range(caller, range.clone()).await {
                Ok(response) => {
                    bytes += response.encoded_len();
                    older.push((path, response));
                    *range = RangeRequest {
                        key: range.key.clone(),
                        count_only: true,
                        ..RangeRequest::default()
                    };
                }
                // The primary must refuse this range only if its branch is chosen, even if the revision exists by then.
                Err(status) if status.message() == refusal::FUTURE_REVISION.text => {
                    range.revision = i64::MAX;
                }
                // The primary likewise refuses a revision that a client compacted. It does not know how far back the
                // log reaches, so a trimmed log is an error here.
                Err(status) if status.message() == refusal::COMPACTED.text => {
                    let head = self.shard.head(&caller.identity).await;
                    if !head.is_ok_and(|head| head.compacted_after(range.revision).is_some()) {
                        return Err(status);
                    }
                }
                Err(status) => return Err(status),
            }
            self.index.check_response_size(bytes)?;
        }
        Ok(older)
    }
}

fn older_ranges<'a>(
    req: &'a mut TxnRequest,
    parent: &[(bool, usize)],
) -> Vec<(Path, &'a mut RangeRequest)> {
    let mut ranges = Vec::new();
    for (is_success, ops) in [(true, &mut req.success), (false, &mut req.failure)] {
        for (index, op) in ops.iter_mut().enumerate() {
            let path = || [parent, &[(is_success, index)]].concat();
            match &mut op.request {
                Some(Op::RequestRange(range)) if range.revision > 0 => ranges.push((path(), range)),
                Some(Op::RequestTxn(inner)) => ranges.extend(older_ranges(inner, &path())),
                _ => {}
            }
        }
    }
    ranges
}

/// Returns the range response at `path`, or `None` if its branch was not chosen.
fn range_at<'a>(
    response: &'a mut TxnResponse,
    path: &[(bool, usize)],
) -> Option<&'a mut RangeResponse> {
    let ((is_success, index), rest) = path.split_first()?;
    if response.succeeded != *is_success {
        return None;
    }
    match response.responses.get_mut(*index)?.response.as_mut()? {
        OpResponse::ResponseRange(range) => Some(range),
        OpResponse::ResponseTxn(inner) => range_at(inner, rest),
        _ => None,
    }
}
