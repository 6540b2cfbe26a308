//! Converts a failure for a message with several responses, where it cannot be a gRPC status.

use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::StreamFailure;

pub fn stream_failure(failure: Failure) -> StreamFailure {
    let applied = failure.applied.as_str().to_string();
    let metadata = failure.metadata.into_iter();
    StreamFailure {
        code: failure.reason.code() as u32,
        reason: failure.reason.as_str().to_string(),
        message: failure.message,
        metadata: metadata.chain([("applied".to_string(), applied)]).collect(),
    }
}

/// Reverses [`stream_failure`]. The error describes a failure whose reason this version does not know.
pub fn to_failure(failure: StreamFailure) -> Result<Failure, String> {
    match Reason::parse(&failure.reason) {
        Some(reason) => Ok(Failure::received(reason, failure.message, failure.metadata)),
        None => Err(format!("{}: {}", failure.reason, failure.message)),
    }
}
