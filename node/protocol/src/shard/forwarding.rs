//! Interprets errors for a node that forwarded a client's write to the primary, or tried to register the write's client
//! id.
//!
//! For some callers, such as HTTP clients, the node assigns the request ids. If the node's client id is rejected, the
//! node takes a new one and resends the write. That is safe only if nothing ran under the old id. So if an earlier
//! attempt may have reached a primary, the rejection is changed into an error that causes no resend.

use understudy_proto::failure::{Applied, Failure, Reason};

/// Whether the node must resend the write under a new client id.
pub fn needs_new_id(refusal: &Failure) -> bool {
    matches!(
        refusal.reason,
        Reason::RequestExpired | Reason::ClientIdRefused
    )
}

/// Converts the error of a retried call. The first attempt may have run, or may still run. A rejection of the id may
/// even be a result of that attempt, whose outcome has since expired.
pub fn after_retry(refusal: Failure) -> Failure {
    if !needs_new_id(&refusal) {
        return refusal.into_unknown();
    }
    let why = format!(
        "the connection to the primary broke, and the request may have run; the retry failed with: {}",
        refusal.message
    );
    Failure::unknown(Reason::PeerUnreachable, why)
}

/// Converts the error of a write whose client id could not be registered. This attempt did not start. But the managers
/// forget ended ids, so an id that they do not know may have written before. `has_ended` says whether the node's own
/// tables show the id as ended.
pub fn after_registration(failure: Failure, has_ended: bool) -> Failure {
    if !failure.ends_retries() {
        return Failure {
            applied: Applied::No,
            ..failure
        };
    }
    let is_about_id = needs_new_id(&failure);
    if is_about_id && failure.applied == Applied::No {
        // The id's timestamp is in the future, so the id was never registered.
        return failure;
    }
    let may_have_run = is_about_id || has_ended;
    failure.for_this_attempt(may_have_run)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::Refusal;

    fn refused(future: bool) -> Failure {
        Failure::from(Refusal::ClientIdRefused {
            table_time_ms: 1,
            future,
            why: String::new(),
        })
    }

    #[test]
    fn failed_registration_reports_not_applied_only_if_the_id_cannot_have_written() {
        let full = || Failure::too_large("clients", 2, 1);
        let lost = || Failure::unknown(Reason::NoManager, "x");
        for (failure, has_ended, applied) in [
            (refused(false), false, Applied::Unknown),
            (refused(true), false, Applied::No),
            (full(), true, Applied::Unknown),
            (full(), false, Applied::No),
            (lost().with("lasting", "true"), true, Applied::Unknown),
            (lost(), true, Applied::No),
        ] {
            let failure = after_registration(failure, has_ended);
            assert_eq!(failure.applied, applied, "{failure}");
            assert_eq!(failure.attempt_applied(), Applied::No, "{failure}");
            assert_eq!(after_retry(failure).attempt_applied(), Applied::Unknown);
        }
    }
}
