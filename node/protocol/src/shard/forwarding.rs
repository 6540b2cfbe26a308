//! What a node may conclude from a refusal, when it passed a client's write on to the primary, or tried to register its client id.
//!
//! A node that draws request ids for its callers, as for HTTP, takes another client id when its own is refused, and sends the write
//! again. That runs the write once only if nothing under the old id has run. So a refusal keeps such a reason only where it answers the
//! first attempt that may have reached a primary.

use understudy_proto::failure::{Applied, Failure, Reason};

/// Whether the write gets another id, and is sent again.
pub fn needs_another_id(refusal: &Failure) -> bool {
    matches!(
        refusal.reason,
        Reason::RequestExpired | Reason::ClientIdRefused
    )
}

/// How a call failed that was made once more: what was sent first may have run, or may yet. What is said of its client may come of that
/// first run, whose outcome is kept no more.
pub fn after_repeat(refusal: Failure) -> Failure {
    if !needs_another_id(&refusal) {
        return refusal.into_unknown();
    }
    let why = format!(
        "the connection to the primary broke, and the request may have run; asked again it said: {}",
        refusal.message
    );
    Failure::unknown(Reason::PeerUnreachable, why)
}

/// The failure of a write whose client id could not be registered. This attempt did not begin. But the managers forget ids that have
/// ended, so an id that they do not know may have written before. `has_ended`: the node's own tables say so of this id.
pub fn after_registration(failure: Failure, has_ended: bool) -> Failure {
    if !failure.ends_retries() {
        return Failure {
            applied: Applied::No,
            ..failure
        };
    }
    let is_about_id = needs_another_id(&failure);
    if is_about_id && failure.applied == Applied::No {
        // The id is dated in the future, so it was never registered.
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
    fn a_failed_registration_says_no_only_if_the_id_cannot_have_written() {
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
            assert_eq!(after_repeat(failure).attempt_applied(), Applied::Unknown);
        }
    }
}
