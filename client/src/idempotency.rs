//! The request ids of writes with an idempotency key.
//!
//! The id is derived from the key, so every process that has the key sends the same id. It belongs to no session and
//! is never replaced.

use crate::error::Error;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use understudy_proto::{RequestId, Sequence};

const FIELD: &str = "idempotency_key";

/// Returns the id that the caller chose for a write, directly or by a key. If both are given, they must agree.
pub(crate) fn chosen_id(
    id: Option<RequestId>,
    key: Option<&[u8]>,
) -> Result<Option<RequestId>, Failure> {
    if id.is_some_and(|id| id.client.is_keyed() && id.sequence != Sequence(1)) {
        let why = "the request id of an idempotency key has the sequence number 1";
        return Err(Failure::field("request_id", why));
    }
    let Some(key) = key else {
        return Ok(id);
    };
    if key.is_empty() || key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        let why = format!(
            "an idempotency key has 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes, not {}",
            key.len()
        );
        return Err(Failure::field(FIELD, why));
    }
    let derived = RequestId::from_idempotency_key(key);
    if id.is_some_and(|id| id != derived) {
        let why = "a write has a request id or an idempotency key, not both";
        return Err(Failure::field(FIELD, why));
    }
    Ok(Some(derived))
}

/// Adjusts the error of a write with a key, which another process may have run.
pub(crate) fn final_error(id: RequestId, error: Error) -> Error {
    match error.after_earlier_call(id) {
        // Only a server that predates keys refuses the id. Its cluster has never run a write with a key.
        Error::Refused(mut failure) if failure.reason == Reason::ClientIdRefused => {
            failure.message =
                "the server does not support idempotency keys; upgrade the cluster".to_string();
            Error::Refused(failure)
        }
        error => error,
    }
}
