//! The client's errors, and the classes that callers act on.
//!
//! *Wrong input* changed nothing and will never succeed. *Unavailable* means that no server was reachable or that all
//! refused. *Storage* means that a server responded but its store failed. *Unknown* means that the request may have
//! run. An unknown outcome is never reported as a failure, and carries the request id to retry under.

use std::fmt;
use understudy_proto::RequestId;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::limits::CLIENT_ID_FUTURE_MS;

/// The error of a single attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptError {
    /// The server returned an error.
    Failure(Failure),
    /// The request never left this process: no connection could be made, or no time was left.
    NotSent(String),
    /// The connection broke, the attempt timed out, or the response was not from Understudy. The request may have run.
    Lost(String),
}

/// The name in release 558b942.
#[doc(hidden)]
pub use self::AttemptError as Trouble;

impl AttemptError {
    /// Whether this attempt was applied, as far as the caller can know.
    pub fn applied(&self) -> Applied {
        match self {
            AttemptError::Failure(failure) => failure.attempt_applied(),
            AttemptError::NotSent(_) => Applied::No,
            AttemptError::Lost(_) => Applied::Unknown,
        }
    }

    /// Prefixes the server's address to an error that the server did not send itself.
    #[cfg(feature = "grpc")]
    pub(crate) fn with_address(self, address: &str) -> AttemptError {
        let prefixed = |why: String| match why.contains(address) {
            true => why,
            false => format!("{address}: {why}"),
        };
        match self {
            AttemptError::Failure(failure) => AttemptError::Failure(failure),
            AttemptError::NotSent(why) => AttemptError::NotSent(prefixed(why)),
            AttemptError::Lost(why) => AttemptError::Lost(prefixed(why)),
        }
    }

    /// Appends a note about the address that was tried to an error that the server did not send itself.
    #[cfg(feature = "grpc")]
    pub(crate) fn with_note(self, note: &str) -> AttemptError {
        let append = |why: String| format!("{why} ({note})");
        match self {
            AttemptError::Failure(failure) => AttemptError::Failure(failure),
            AttemptError::NotSent(why) => AttemptError::NotSent(append(why)),
            AttemptError::Lost(why) => AttemptError::Lost(append(why)),
        }
    }

    /// Returns the server's error, if it sent one.
    pub fn failure(&self) -> Option<&Failure> {
        match self {
            AttemptError::Failure(failure) => Some(failure),
            AttemptError::NotSent(_) | AttemptError::Lost(_) => None,
        }
    }

    pub fn reason(&self) -> Option<Reason> {
        self.failure().map(|failure| failure.reason)
    }
}

impl fmt::Display for AttemptError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AttemptError::Failure(failure) => failure.fmt(f),
            AttemptError::NotSent(why) => write!(f, "not sent: {why}"),
            AttemptError::Lost(why) => write!(f, "no answer: {why}"),
        }
    }
}

/// The class of an error, which determines how a caller, a script or a supervisor should react.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    /// The request is wrong: a field, a limit, keys of several shards, or an id that was used for other content. Nothing changed; the
    /// same request will always be refused.
    Invalid,
    /// The namespace, name or id does not exist.
    NotFound,
    /// The cluster's state does not allow the request, or this build does not support it. Nothing changed.
    Refused,
    /// A failover cut off something that the caller has read. Call `forget_tokens` of the namespace, and read again.
    Forked,
    /// The requested part of the log was compacted. Start at `first` in the metadata.
    Compacted,
    /// No server could serve the request in time. Nothing changed.
    Unavailable,
    /// Servers responded, but their stores were full, failed or corrupt. Nothing changed.
    Storage,
    /// The request may have run, or may still run. Retry under the same request id.
    Unknown,
}

/// The error of a call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request is invalid. Nothing changed, and a retry cannot succeed.
    #[error("wrong input: {0}")]
    Invalid(Failure),
    /// No such namespace, name or id.
    #[error("not found: {0}")]
    NotFound(Failure),
    /// The request is not allowed in the cluster's current state, or is not implemented. Nothing changed.
    #[error("refused: {0}")]
    Refused(Failure),
    /// A failover abandoned the branch of the caller's token or cursor (metadata `cut`).
    #[error("forked: {0}")]
    Forked(Failure),
    /// The requested revision or version is no longer retained (metadata `first`).
    #[error("compacted: {0}")]
    Compacted(Failure),
    /// No server could serve the request before the deadline. The request certainly did not run.
    #[error("unavailable: {0}")]
    Unavailable(AttemptError),
    /// Servers responded, but their stores were full, failed or corrupt. The request certainly did not run.
    #[error("storage: {0}")]
    Storage(Failure),
    /// The request may have run. Retry the same call under the same request id to learn its outcome.
    #[error("outcome unknown{}: {last}", id_suffix(request_id))]
    OutcomeUnknown {
        /// `None` only for calls without an id, such as transfers and some other commands to the managers.
        request_id: Option<RequestId>,
        /// The error of the last attempt.
        last: AttemptError,
    },
    /// The request id has expired, so its outcome is no longer known. The request may have run long ago, and will not
    /// run now.
    #[error("expired{}: {failure}", id_suffix(request_id))]
    Expired {
        request_id: Option<RequestId>,
        failure: Failure,
    },
    /// This call was refused, but an earlier call under the same request id may have run. Retry only after fixing the cause.
    #[error("refused, but an earlier attempt may have run (request id {request_id}): {failure}")]
    RefusedAfterUnknown {
        request_id: RequestId,
        failure: Failure,
    },
}

impl Error {
    pub fn class(&self) -> Class {
        match self {
            Error::Invalid(_) => Class::Invalid,
            Error::NotFound(_) => Class::NotFound,
            Error::Refused(_) => Class::Refused,
            Error::Forked(_) => Class::Forked,
            Error::Compacted(_) => Class::Compacted,
            Error::Unavailable(_) => Class::Unavailable,
            Error::Storage(_) => Class::Storage,
            Error::OutcomeUnknown { .. }
            | Error::Expired { .. }
            | Error::RefusedAfterUnknown { .. } => Class::Unknown,
        }
    }

    /// Whether the request was applied: `Unknown` for the class `Unknown`, and `No` for all others.
    pub fn applied(&self) -> Applied {
        match self.class() {
            Class::Unknown => Applied::Unknown,
            _ => Applied::No,
        }
    }

    /// Returns the id of the request whose outcome is unknown. After `OutcomeUnknown`, retry the same content under
    /// this id.
    pub fn request_id(&self) -> Option<RequestId> {
        match self {
            Error::OutcomeUnknown { request_id, .. } | Error::Expired { request_id, .. } => {
                *request_id
            }
            Error::RefusedAfterUnknown { request_id, .. } => Some(*request_id),
            _ => None,
        }
    }

    /// Returns the last server's error, if a server sent one.
    pub fn failure(&self) -> Option<&Failure> {
        match self {
            Error::Invalid(failure)
            | Error::NotFound(failure)
            | Error::Refused(failure)
            | Error::Forked(failure)
            | Error::Compacted(failure)
            | Error::Storage(failure)
            | Error::Expired { failure, .. }
            | Error::RefusedAfterUnknown { failure, .. } => Some(failure),
            Error::Unavailable(last) | Error::OutcomeUnknown { last, .. } => last.failure(),
        }
    }

    /// For `REQUEST_ID_REUSED`, returns whether the first write under the id or idempotency key was applied. `None` for other
    /// errors, and if the server does not know.
    pub fn first_applied(&self) -> Option<bool> {
        match self.failure()?.metadata.get("first_applied")?.as_str() {
            "yes" => Some(true),
            "no" => Some(false),
            _ => None,
        }
    }

    /// Adjusts the error of a call, given that an earlier call with the same request id may have run. A refusal does
    /// not become `OutcomeUnknown`, because callers retry that error in a loop, which would then never end.
    #[cfg(feature = "grpc")]
    pub(crate) fn after_earlier_call(self, request_id: RequestId) -> Error {
        let is_refusal = !matches!(
            self.class(),
            Class::Unknown | Class::Unavailable | Class::Storage
        );
        match self.after_possible_run(Some(request_id)) {
            Error::OutcomeUnknown {
                last: AttemptError::Failure(failure),
                ..
            } if is_refusal => Error::RefusedAfterUnknown {
                request_id,
                failure,
            },
            error => error,
        }
    }

    /// Adjusts the error of a request that may have run in an earlier attempt. The error stays definite only if it
    /// holds for every attempt.
    pub(crate) fn after_possible_run(self, request_id: Option<RequestId>) -> Error {
        let last = match self {
            Error::OutcomeUnknown { .. }
            | Error::Expired { .. }
            | Error::RefusedAfterUnknown { .. } => return self,
            Error::Invalid(ref failure) if failure.covers_all_attempts() => return self,
            Error::Refused(failure) if failure.reason == Reason::ClientIdRefused => {
                return match request_id.is_some_and(|id| was_never_valid(id, &failure)) {
                    true => Error::Refused(failure),
                    false => Error::Expired {
                        request_id,
                        failure,
                    },
                };
            }
            Error::Unavailable(last) => last,
            Error::Invalid(failure)
            | Error::NotFound(failure)
            | Error::Refused(failure)
            | Error::Forked(failure)
            | Error::Compacted(failure)
            | Error::Storage(failure) => AttemptError::Failure(failure),
        };
        Error::OutcomeUnknown { request_id, last }
    }

    /// Converts a failure that certainly changed nothing and that is not retried.
    pub(crate) fn certain(failure: Failure) -> Error {
        match failure.reason {
            Reason::FieldInvalid
            | Reason::TooLarge
            | Reason::CrossShard
            | Reason::RequestIdReused => Error::Invalid(failure),
            Reason::NamespaceUnknown | Reason::NotFound => Error::NotFound(failure),
            Reason::Forked => Error::Forked(failure),
            Reason::Compacted => Error::Compacted(failure),
            Reason::StorageFull | Reason::StorageFailed | Reason::StorageCorrupt => {
                Error::Storage(failure)
            }
            _ if failure.reason.advice() == understudy_proto::failure::Advice::TryElsewhere => {
                Error::Unavailable(AttemptError::Failure(failure))
            }
            _ => Error::Refused(failure),
        }
    }
}

/// Whether a refused client id can never have been valid, because it is not a UUIDv7 or is dated in the future. The
/// client has to check this itself, because older nodes also report `applied = no` for an id that has merely expired.
fn was_never_valid(id: RequestId, refusal: &Failure) -> bool {
    let now_ms = refusal.metadata.get("table_time_ms");
    let now_ms = now_ms.and_then(|text| text.parse::<u64>().ok());
    !id.client.is_uuid_v7()
        || now_ms
            .is_some_and(|now_ms| id.client.unix_ms() > now_ms.saturating_add(CLIENT_ID_FUTURE_MS))
}

fn id_suffix(request_id: &Option<RequestId>) -> String {
    match request_id {
        Some(id) => format!(" (request id {id})"),
        None => String::new(),
    }
}

#[cfg(feature = "grpc")]
#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, Sequence};

    #[test]
    fn a_refusal_after_an_unknown_outcome_ends_a_retry_loop_without_claiming_that_nothing_ran() {
        let id = RequestId {
            client: ClientId::from_slice(&[7; 16]).unwrap(),
            sequence: Sequence(1),
        };
        let after = |reason| Error::certain(Failure::no(reason, "x")).after_earlier_call(id);
        let denied = after(Reason::PermissionDenied);
        assert!(matches!(denied, Error::RefusedAfterUnknown { .. }));
        assert_eq!(
            (denied.applied(), denied.request_id()),
            (Applied::Unknown, Some(id))
        );
        assert!(matches!(
            after(Reason::StorageFull),
            Error::OutcomeUnknown { .. }
        ));
        assert!(matches!(after(Reason::CrossShard), Error::Invalid(_)));
    }
}
