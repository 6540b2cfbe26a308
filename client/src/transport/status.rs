//! Classifies the gRPC status of a failed attempt, above all by whether the request may have run.

use crate::error::AttemptError;
use crate::identity::Mismatch;
use tonic::{Code, Status};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::no_answer::{NoAnswer, never_connected};

/// The placeholder for the address of a stream, which any of several servers may be serving.
pub(crate) const STREAMING: &str = "the server of the stream";

/// Converts a status from this address. Only Understudy's own ErrorInfo, or a failure to connect, proves that nothing
/// ran.
pub(crate) fn attempt_error(address: &str, status: &Status) -> AttemptError {
    // The intended server was not reached, as if the address were dead.
    if Mismatch::of(status).is_some() {
        return AttemptError::NotSent(format!("{address}: {}", status.message()));
    }
    if let Some(mut failure) = Failure::from_status(status) {
        // The port has another role, and its server may know itself under a different address.
        if failure.reason == Reason::Unimplemented && !failure.message.contains(address) {
            failure.message = format!("{address}: {}", failure.message);
        }
        return AttemptError::Failure(failure);
    }
    let NoAnswer { why, foreign } = NoAnswer::of(address, status);
    if never_connected(status) {
        return AttemptError::NotSent(why);
    }
    if foreign {
        // Another address may have the right service.
        return AttemptError::Failure(Failure::no(Reason::Unimplemented, why));
    }
    AttemptError::Lost(why)
}

/// Whether a stream failed to open because its address leads to the wrong server, or to a server without this service. None of the
/// requests that were sent on it has run.
pub(super) fn is_wrong_server(status: &Status) -> bool {
    Mismatch::of(status).is_some() || status.code() == Code::Unimplemented
}

/// Recognizes gRPC's own refusal of an oversized response. The error is final, because a retry would get an equally
/// large one. On a stream, the node returns the same error.
pub(super) fn too_large(status: &Status, is_write: bool) -> Option<AttemptError> {
    if status.code() != Code::OutOfRange || Failure::from_status(status).is_some() {
        return None;
    }
    let why = status.message();
    Some(AttemptError::Failure(match is_write {
        false => Failure::no(Reason::TooLarge, why),
        true => Failure::unknown(Reason::NotAllowed, why),
    }))
}
