//! What a caller can get instead of an answer: one enum whose classes stay apart.
//!
//! *Wrong input* changed nothing and never will; *unavailable* means that no server could be asked or that all said no;
//! *storage* that the server was there and its store was not; *unknown* that the request may have run. Unknown is never
//! reported as failed, and bears the request id that settles it.

use std::fmt;
use understudy_proto::RequestId;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::limits::CLIENT_ID_FUTURE_MS;

/// What came back from one attempt instead of an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptError {
    /// The server refused, and said why.
    Failure(Failure),
    /// The request never left this process: no connection could be made, or no time was left.
    NotSent(String),
    /// The connection broke, the attempt's time passed, or the answer was no word of ours: the request may have run.
    Lost(String),
}

/// As the first release called it.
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

    /// What a server did not say itself names the server.
    #[cfg(feature = "grpc")]
    pub(crate) fn at(self, address: &str) -> AttemptError {
        let named = |why: String| match why.contains(address) {
            true => why,
            false => format!("{address}: {why}"),
        };
        match self {
            AttemptError::Failure(failure) => AttemptError::Failure(failure),
            AttemptError::NotSent(why) => AttemptError::NotSent(named(why)),
            AttemptError::Lost(why) => AttemptError::Lost(named(why)),
        }
    }

    /// `whose`: of the address that was asked.
    #[cfg(feature = "grpc")]
    pub(crate) fn noting(self, whose: &str) -> AttemptError {
        let whose = |why: String| format!("{why} ({whose})");
        match self {
            AttemptError::Failure(failure) => AttemptError::Failure(failure),
            AttemptError::NotSent(why) => AttemptError::NotSent(whose(why)),
            AttemptError::Lost(why) => AttemptError::Lost(whose(why)),
        }
    }

    /// The server's words, when there were any.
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

/// The class of an error: what a caller, a shell or a supervisor acts on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    /// The request is wrong: a field, a limit, keys of several shards, or an id that was used for other content. Nothing changed; the
    /// same request will always be refused.
    Invalid,
    /// The namespace, name or id does not exist.
    NotFound,
    /// The state of the cluster does not allow it, or this build cannot do it. Nothing changed.
    Refused,
    /// A failover cut off something that the caller has read. Call `forget_tokens` of the namespace, and read again.
    Forked,
    /// The log no longer goes back so far. Begin at `first` in the metadata.
    Compacted,
    /// No server could do it in time. Nothing changed.
    Unavailable,
    /// Servers answered and their stores were full, failed or damaged. Nothing changed.
    Storage,
    /// The request may have run, or may yet run. Ask again under the same request id.
    Unknown,
}

/// Why a call gave no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Wrong input: nothing changed, and trying again cannot help.
    #[error("wrong input: {0}")]
    Invalid(Failure),
    /// No such namespace, name or id.
    #[error("not found: {0}")]
    NotFound(Failure),
    /// Not allowed in the cluster's present state, or not built yet. Nothing changed.
    #[error("refused: {0}")]
    Refused(Failure),
    /// A failover cut off the branch of the caller's token or cursor (metadata `cut`).
    #[error("forked: {0}")]
    Forked(Failure),
    /// The revision or version asked for is no longer kept (metadata `first`).
    #[error("compacted: {0}")]
    Compacted(Failure),
    /// No server could do it before the deadline. The request certainly did not run.
    #[error("unavailable: {0}")]
    Unavailable(AttemptError),
    /// The servers were there, their stores were not. The request certainly did not run.
    #[error("storage: {0}")]
    Storage(Failure),
    /// The request may have run. The same call under the same request id settles it.
    #[error("outcome unknown{}: {last}", under(request_id))]
    OutcomeUnknown {
        /// `None` only for calls that bear no id (transfers and other commands to the managers).
        request_id: Option<RequestId>,
        /// What the last attempt met.
        last: AttemptError,
    },
    /// The request id is too old to be told: the request may have run long ago, and will not run now.
    #[error("expired{}: {failure}", under(request_id))]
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

    /// Whether the request was applied: `Unknown` only in the class of that name.
    pub fn applied(&self) -> Applied {
        match self.class() {
            Class::Unknown => Applied::Unknown,
            _ => Applied::No,
        }
    }

    /// The request whose outcome is unknown. After `OutcomeUnknown` the same content under this id settles it.
    pub fn request_id(&self) -> Option<RequestId> {
        match self {
            Error::OutcomeUnknown { request_id, .. } | Error::Expired { request_id, .. } => {
                *request_id
            }
            Error::RefusedAfterUnknown { request_id, .. } => Some(*request_id),
            _ => None,
        }
    }

    /// The last server's words, when there were any.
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

    /// The error of a call under an id that an earlier call may have run. A refusal does not become `OutcomeUnknown`, because callers
    /// retry that error in a loop, which the refusal would never end.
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

    /// The error of a request of which an earlier attempt may have run. It stays certain only if it holds for every attempt.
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

    /// The error of a failure that certainly changed nothing and that no other server can better.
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

/// Whether a refused client id is no UUIDv7, or dated in the future. Older nodes say `applied = no` also for an id that has expired.
fn was_never_valid(id: RequestId, refusal: &Failure) -> bool {
    let now_ms = refusal.metadata.get("table_time_ms");
    let now_ms = now_ms.and_then(|text| text.parse::<u64>().ok());
    !id.client.is_uuid_v7()
        || now_ms
            .is_some_and(|now_ms| id.client.unix_ms() > now_ms.saturating_add(CLIENT_ID_FUTURE_MS))
}

fn under(request_id: &Option<RequestId>) -> String {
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
