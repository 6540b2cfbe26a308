//! What a node may conclude from a refusal, when it passed a client's write on to the primary.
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
        return Failure {
            applied: Applied::Unknown,
            ..refusal
        };
    }
    let why = format!(
        "the connection to the primary broke, and the request may have run; asked again it said: {}",
        refusal.message
    );
    Failure::unknown(Reason::PeerUnreachable, why)
}
