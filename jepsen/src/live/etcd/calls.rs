//! The parts of requests, and what it means if one gets no answer: what may have happened is `info`, what certainly did not is `fail`.

use crate::live::system::{Completion, Op};
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, ConnectError, Response, Status};
use understudy_etcd::messages::etcdserverpb::compare::{CompareTarget, TargetUnion};
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::{Compare, PutRequest, RangeRequest};

/// A few elections, so that one is waited for, and a client is not idle for a whole fault.
pub const OPERATION_LIMIT: Duration = Duration::from_secs(3);

pub enum NoAnswer {
    Silent,
    Status(Status),
}

pub async fn in_time<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, NoAnswer> {
    match timeout(OPERATION_LIMIT, call).await {
        Ok(answer) => answer.map(Response::into_inner).map_err(NoAnswer::Status),
        Err(_) => Err(NoAnswer::Silent),
    }
}

impl NoAnswer {
    /// It changes nothing, so without an answer it failed.
    pub fn of_a_read(&self, op: &Op) -> Completion {
        Completion::fail(op, self.why())
    }

    /// Only these say that nothing was done and nothing will be: whatever else a server says, it may say it after it handed the write
    /// to its log.
    pub fn of_a_write(&self, op: &Op) -> Completion {
        let certain = match self {
            NoAnswer::Silent => false,
            NoAnswer::Status(status) => {
                let never_in_the_log = status.message() == "raft proposal dropped";
                let refused = [
                    Code::InvalidArgument,
                    Code::ResourceExhausted,
                    Code::Unimplemented,
                ];
                // With a cause it is no answer: tonic has codes for a connection that broke, too.
                match std::error::Error::source(status) {
                    Some(cause) => is_of_connecting(cause),
                    None => never_in_the_log || refused.contains(&status.code()),
                }
            }
        };
        match certain {
            true => Completion::fail(op, self.why()),
            false => Completion::info(op, self.why()),
        }
    }

    fn why(&self) -> String {
        match self {
            NoAnswer::Silent => "no answer in time".to_string(),
            NoAnswer::Status(status) => format!("{:?}: {}", status.code(), status.message()),
        }
    }
}

/// Whether it was not even sent.
fn is_of_connecting(error: &(dyn std::error::Error + 'static)) -> bool {
    error.is::<ConnectError>() || error.source().is_some_and(is_of_connecting)
}

pub fn only(key: String) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    }
}

/// All keys that begin so.
pub fn prefix(prefix: &str) -> RangeRequest {
    let mut end = prefix.as_bytes().to_vec();
    // No text has the greatest byte.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    RangeRequest {
        range_end: end.into(),
        ..only(prefix.to_string())
    }
}

pub fn put(key: String, value: String) -> Request {
    Request::RequestPut(PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    })
}

/// If nobody wrote it since. 0: if there is no such key.
pub fn unchanged(key: String, mod_revision: i64) -> Compare {
    equal(
        key,
        CompareTarget::Mod,
        TargetUnion::ModRevision(mod_revision),
    )
}

pub fn has_value(key: String, value: String) -> Compare {
    equal(key, CompareTarget::Value, TargetUnion::Value(value.into()))
}

fn equal(key: String, target: CompareTarget, expected: TargetUnion) -> Compare {
    Compare {
        target: target.into(),
        key: key.into(),
        target_union: Some(expected),
        ..Compare::default()
    }
}
