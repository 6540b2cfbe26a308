//! Failures as etcd's clients know them: they compare codes and texts, and ask another server upon `Unavailable`.

use super::NAMESPACE;
use tonic::{Code, Status};
use understudy_etcd::messages::Refusal;
use understudy_etcd::refusal::{self, Refused};
use understudy_proto::failure::{Applied, Failure, Reason};

pub fn status(refused: Refused) -> Status {
    Status::new(Code::from_i32(refused.code), refused.text)
}

pub fn refused(refusal: Refusal) -> Status {
    Status::new(Code::from_i32(refusal.code), refusal.text)
}

/// What Understudy does in another way, and how.
pub fn not_here(what: &str) -> Status {
    let text = refusal::NOT_CAPABLE.text;
    Status::unavailable(format!("{text}: {what}"))
}

/// What etcd has no word for is told in ours: one line that says what to do.
pub fn failed(failure: &Failure) -> Status {
    match failure.reason {
        // An earlier attempt may have run. etcd's clients take every status but a timeout for a write that did not run.
        _ if failure.applied == Applied::Unknown && failure.ends_retries() => {
            status(refusal::TIMEOUT)
        }
        Reason::PermissionDenied => status(refusal::PERMISSION_DENIED),
        Reason::StorageFull => status(refusal::NO_SPACE),
        Reason::Compacted => status(refusal::COMPACTED),
        Reason::NamespaceUnknown => Status::failed_precondition(format!(
            "there is no namespace '{NAMESPACE}' for etcd's clients yet: make it with `understudy etcd enable`"
        )),
        Reason::TooLarge => Status::invalid_argument(format!(
            "{}: {}",
            refusal::REQUEST_TOO_LARGE.text,
            failure.message
        )),
        Reason::Unauthenticated => Status::unauthenticated(failure.message.clone()),
        Reason::FieldInvalid => Status::invalid_argument(failure.message.clone()),
        Reason::NotAllowed => Status::failed_precondition(failure.message.clone()),
        Reason::Unimplemented => Status::unimplemented(failure.message.clone()),
        _ => status(refusal::TIMEOUT),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_after_an_attempt_that_may_have_run_is_a_timeout() {
        for reason in [Reason::PermissionDenied, Reason::NamespaceUnknown] {
            let text = |repeated| {
                let failure = Failure::no(reason, "x").for_request(repeated);
                failed(&failure).message().to_string()
            };
            assert_ne!(text(false), refusal::TIMEOUT.text);
            assert_eq!(text(true), refusal::TIMEOUT.text);
        }
    }
}
