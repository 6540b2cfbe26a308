//! Builds requests and classifies failed calls: `info` if the call may have taken effect, `fail` if it certainly did
//! not.

use crate::system::{Completion, Op};
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, ConnectError, Response, Status};
use understudy_etcd::messages::etcdserverpb::compare::{CompareTarget, TargetUnion};
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::{Compare, PutRequest, RangeRequest};

/// Long enough to wait out an election, and short enough that a client is not idle for a whole fault.
pub const OPERATION_TIMEOUT: Duration = Duration::from_secs(3);

pub enum CallError {
    Timeout,
    Status(Status),
}

pub async fn with_timeout<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, CallError> {
    match timeout(OPERATION_TIMEOUT, call).await {
        Ok(response) => response
            .map(Response::into_inner)
            .map_err(CallError::Status),
        Err(_) => Err(CallError::Timeout),
    }
}

impl CallError {
    /// A read has no effect, so any error is a definite failure.
    pub fn for_read(&self, op: &Op) -> Completion {
        Completion::fail(op, self.reason())
    }

    /// Only a few errors prove that the write never takes effect. A server may return any other error after it has
    /// proposed the write to its log.
    pub fn for_write(&self, op: &Op) -> Completion {
        let has_no_effect = match self {
            CallError::Timeout => false,
            CallError::Status(status) => {
                let never_in_the_log = status.message() == "raft proposal dropped";
                let refused = [
                    Code::InvalidArgument,
                    Code::ResourceExhausted,
                    Code::Unimplemented,
                ];
                // A status with a source is a transport error, not a response: tonic uses the same codes for both.
                match std::error::Error::source(status) {
                    Some(cause) => is_connect_error(cause),
                    None => never_in_the_log || refused.contains(&status.code()),
                }
            }
        };
        match has_no_effect {
            true => Completion::fail(op, self.reason()),
            false => Completion::info(op, self.reason()),
        }
    }

    fn reason(&self) -> String {
        match self {
            CallError::Timeout => "no answer in time".to_string(),
            CallError::Status(status) => format!("{:?}: {}", status.code(), status.message()),
        }
    }
}

/// Whether connecting failed, so that the request was never sent.
fn is_connect_error(error: &(dyn std::error::Error + 'static)) -> bool {
    error.is::<ConnectError>() || error.source().is_some_and(is_connect_error)
}

pub fn single_key(key: String) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    }
}

/// The range of all keys with this prefix.
pub fn prefix(prefix: &str) -> RangeRequest {
    let mut end = prefix.as_bytes().to_vec();
    // Cannot overflow: UTF-8 never contains 0xff.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    RangeRequest {
        range_end: end.into(),
        ..single_key(prefix.to_string())
    }
}

pub fn put(key: String, value: String) -> Request {
    Request::RequestPut(PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    })
}

/// The condition that the key was last modified at `mod_revision`. 0 means that the key does not exist.
pub fn unchanged(key: String, mod_revision: i64) -> Compare {
    equal(
        key,
        CompareTarget::Mod,
        TargetUnion::ModRevision(mod_revision),
    )
}

pub fn value_equals(key: String, value: String) -> Compare {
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
