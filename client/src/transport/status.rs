//! What a gRPC status tells of an attempt that failed: above all, whether the request may have run.

use crate::error::AttemptError;
use crate::identity::Mismatch;
use tonic::{Code, Status};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::no_answer::{NoAnswer, never_connected};

/// In place of an address, for a stream that somebody of several serves.
pub(crate) const STREAMING: &str = "the server of the stream";

/// What a status of that server tells. Only our own ErrorInfo, and that no connection was made, say for certain that nothing ran.
pub(crate) fn attempt_error(address: &str, status: &Status) -> AttemptError {
    // The intended server was not reached, as if the address were dead.
    if Mismatch::of(status).is_some() {
        return AttemptError::NotSent(format!("{address}: {}", status.message()));
    }
    if let Some(mut failure) = Failure::from_status(status) {
        // Of a port of another kind, which may know itself under another address.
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
        // Another address may be of the right kind.
        return AttemptError::Failure(Failure::no(Reason::Unimplemented, why));
    }
    AttemptError::Lost(why)
}

/// Whether a stream failed to open because its address leads to the wrong server, or to a server without this service. None of the
/// requests that were sent on it has run.
pub(super) fn is_wrong_server(status: &Status) -> bool {
    Mismatch::of(status).is_some() || status.code() == Code::Unimplemented
}

/// So gRPC itself refuses a message. Each further answer would be as large. In a stream the node says the same.
pub(super) fn too_large(status: &Status, changes: bool) -> Option<AttemptError> {
    if status.code() != Code::OutOfRange || Failure::from_status(status).is_some() {
        return None;
    }
    let why = status.message();
    Some(AttemptError::Failure(match changes {
        false => Failure::no(Reason::TooLarge, why),
        true => Failure::unknown(Reason::NotAllowed, why),
    }))
}
