//! Maps failures to the statuses that etcd clients know. Those clients compare codes and texts, and try another server
//! on `Unavailable`.

use super::NAMESPACE;
use super::methods::Method;
use crate::request_stats::Timer;
use tonic::{Code, Status};
use understudy_etcd::messages::Refusal;
use understudy_etcd::refusal::{self, Refused};
use understudy_proto::failure::{Applied, Failure, Reason};

pub use understudy_runtime::listening::Reply;

/// Converts one of etcd's predefined errors to a status.
pub fn status(refused: Refused) -> Status {
    Status::new(Code::from_i32(refused.code), refused.text)
}

/// Converts a refusal that the primary returned to a status.
pub fn refused(refusal: Refusal) -> Status {
    Status::new(Code::from_i32(refusal.code), refusal.text)
}

/// Returns etcd's "not capable" error, with a hint at Understudy's alternative.
pub fn not_supported(hint: &str) -> Status {
    let text = refusal::NOT_CAPABLE.text;
    Status::unavailable(format!("{text}: {hint}"))
}

pub fn unexpected_response() -> Status {
    Status::internal("unexpected response type from the primary")
}

/// Converts a failure to etcd's status. If etcd has no equivalent, the status has our own one-line message that says
/// what to do.
pub fn failed(failure: Failure) -> Status {
    match failure.reason {
        // An earlier attempt may have run. etcd clients assume that a write did not run after any status but a timeout.
        _ if failure.applied == Applied::Unknown && failure.ends_retries() => {
            status(refusal::TIMEOUT)
        }
        Reason::PermissionDenied => status(refusal::PERMISSION_DENIED),
        Reason::StorageFull => status(refusal::NO_SPACE),
        Reason::Compacted => status(refusal::COMPACTED),
        Reason::NamespaceUnknown => Status::failed_precondition(format!(
            "there is no namespace '{NAMESPACE}' for etcd's clients yet: make it with `understudy etcd enable`"
        )),
        Reason::TooLarge => with_cause(status(refusal::REQUEST_TOO_LARGE), &failure),
        Reason::Unauthenticated => Status::unauthenticated(failure.message),
        Reason::FieldInvalid => Status::invalid_argument(failure.message),
        Reason::NotAllowed => Status::failed_precondition(failure.message),
        Reason::Unimplemented => Status::unimplemented(failure.message),
        _ => status(refusal::TIMEOUT),
    }
}

/// Names the cause in the metadata, because clients would not recognise a text with an addition.
fn with_cause(mut status: Status, failure: &Failure) -> Status {
    if let Ok(cause) = failure.message.parse() {
        status.metadata_mut().insert("understudy-cause", cause);
    }
    status
}

/// Returns the error of Go's gRPC server for an oversized message.
pub fn message_too_large(bytes: usize, bytes_max: usize) -> Status {
    Status::resource_exhausted(format!(
        "grpc: received message larger than max ({bytes} vs. {bytes_max})"
    ))
}

/// Returns a call's final status in the form that etcd has for this method.
pub fn as_from_etcd(status: Status, method: &Method, message_bytes_max: usize) -> Status {
    if let Some(bytes) = size_refused_by_tonic(&status) {
        return message_too_large(bytes, message_bytes_max);
    }
    let Some(text) = status.message().strip_prefix("etcdserver: ") else {
        return status;
    };
    let auth_errors = [
        refusal::USER_EMPTY,
        refusal::PERMISSION_DENIED,
        refusal::INVALID_TOKEN,
    ];
    let is_auth_error = auth_errors.iter().any(|it| it.text == status.message());
    match method.names() {
        // These services of etcd lose the codes of errors. `Unavailable` is kept, so that clients try another node.
        ("v3lockpb.Lock" | "v3electionpb.Election", _) if status.code() != Code::Unavailable => {
            Status::unknown(status.message())
        }
        // These methods return the errors of etcd's user store unconverted.
        (_, "Defragment" | "Hash" | "HashKV" | "Snapshot") if is_auth_error => {
            Status::unknown(format!("auth: {text}"))
        }
        _ => status,
    }
}

/// Returns the size of a message that tonic's decoder refused. tonic reports it only in the text.
fn size_refused_by_tonic(status: &Status) -> Option<usize> {
    let rest = status
        .message()
        .strip_prefix("Error, decoded message length too large: found ")?;
    rest.split(' ').next()?.parse().ok()
}

/// Records the result of a call in the request metrics, and passes it on.
pub fn finish<T>(timer: Timer<'_>, result: Result<T, Status>) -> Result<T, Status> {
    timer.finish(result.as_ref().err().map(nearest_reason));
    result
}

fn nearest_reason(status: &Status) -> Reason {
    match status.code() {
        Code::InvalidArgument => Reason::FieldInvalid,
        Code::NotFound => Reason::NotFound,
        Code::OutOfRange if status.message() == refusal::COMPACTED.text => Reason::Compacted,
        Code::PermissionDenied => Reason::PermissionDenied,
        Code::Unauthenticated => Reason::Unauthenticated,
        Code::ResourceExhausted => Reason::StorageFull,
        Code::Unavailable | Code::DeadlineExceeded => Reason::DeadlinePassed,
        Code::Internal => Reason::Internal,
        _ => Reason::NotAllowed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_after_a_possibly_applied_attempt_becomes_a_timeout() {
        for reason in [Reason::PermissionDenied, Reason::NamespaceUnknown] {
            let text = |repeated| {
                let failure = Failure::no(reason, "x").for_request(repeated);
                failed(failure).message().to_string()
            };
            assert_ne!(text(false), refusal::TIMEOUT.text);
            assert_eq!(text(true), refusal::TIMEOUT.text);
        }
    }
}
