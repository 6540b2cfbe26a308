//! Transactions. The primary works them out, and knows only the newest state. What was at an older revision never changes, so such
//! ranges are read before, and put into the answer afterwards.

use super::EtcdServer;
use super::asker::Asker;
use prost::Message;
use tonic::Status;
use understudy_etcd::messages::answer::Kind as Answered;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb::request_op::Request as Op;
use understudy_etcd::messages::etcdserverpb::response_op::Response as OpResponse;
use understudy_etcd::messages::etcdserverpb::{
    RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use understudy_etcd::{check_transaction, refusal};

/// Of all ranges at older revisions in one transaction.
const OLDER_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Where an operation stands: for each transaction on the way to it, whether in its `success`, and at which place.
type Path = Vec<(bool, usize)>;

impl EtcdServer {
    pub(super) async fn transaction(
        &self,
        asker: &Asker,
        mut asked: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        let older = self.read_older(asker, &mut asked).await?;
        let (Answered::Txn(mut answer), at) = self.ask(asker, Kind::Txn(asked)).await? else {
            return Err(Status::internal("an answer of another kind"));
        };
        for (path, found) in older {
            if let Some(told) = range_at(&mut answer, &path) {
                let header = told.header;
                *told = RangeResponse { header, ..found };
            }
        }
        answer.header = self.header(at);
        Ok(answer)
    }

    /// Reads them in both branches, and leaves in their places what costs the primary next to nothing.
    async fn read_older(
        &self,
        asker: &Asker,
        asked: &mut TxnRequest,
    ) -> Result<Vec<(Path, RangeResponse)>, Status> {
        // The primary says why, and nothing is read for it.
        if older_ranges(asked, &[]).is_empty() || check_transaction(asked).is_err() {
            return Ok(Vec::new());
        }
        let (mut older, mut bytes) = (Vec::new(), 0);
        for (path, range) in older_ranges(asked, &[]) {
            match self.read_range(asker, range.clone()).await {
                Ok(found) => {
                    bytes += found.encoded_len();
                    older.push((path, found));
                    *range = RangeRequest {
                        key: range.key.clone(),
                        count_only: true,
                        ..RangeRequest::default()
                    };
                }
                // Refused only if its branch is chosen, also if the revision has come by then.
                Err(status) if status.message() == refusal::FUTURE_REVISION.text => {
                    range.revision = i64::MAX;
                }
                // The same where a client gave it up, which the primary knows. It does not know how far the log reaches.
                Err(status) if status.message() == refusal::COMPACTED.text => {
                    let head = self.head(&asker.who).await;
                    if !head.is_ok_and(|head| range.revision < head.compacted) {
                        return Err(status);
                    }
                }
                Err(status) => return Err(status),
            }
            if bytes > OLDER_BYTES_MAX {
                let why = "the transaction reads more than 16 MiB at older revisions; ask for these ranges one by one";
                return Err(Status::resource_exhausted(why));
            }
        }
        Ok(older)
    }
}

fn older_ranges<'a>(
    asked: &'a mut TxnRequest,
    before: &[(bool, usize)],
) -> Vec<(Path, &'a mut RangeRequest)> {
    let mut found = Vec::new();
    for (is_success, ops) in [(true, &mut asked.success), (false, &mut asked.failure)] {
        for (place, op) in ops.iter_mut().enumerate() {
            let path = || [before, &[(is_success, place)]].concat();
            match &mut op.request {
                Some(Op::RequestRange(range)) if range.revision > 0 => found.push((path(), range)),
                Some(Op::RequestTxn(inner)) => found.extend(older_ranges(inner, &path())),
                _ => {}
            }
        }
    }
    found
}

/// `None`: its branch was not chosen.
fn range_at<'a>(
    answer: &'a mut TxnResponse,
    path: &[(bool, usize)],
) -> Option<&'a mut RangeResponse> {
    let ((is_success, place), rest) = path.split_first()?;
    if answer.succeeded != *is_success {
        return None;
    }
    match answer.responses.get_mut(*place)?.response.as_mut()? {
        OpResponse::ResponseRange(range) => Some(range),
        OpResponse::ResponseTxn(inner) => range_at(inner, rest),
        _ => None,
    }
}
