//! Retries a write under the same id until its deadline, so that the caller does not notice a failover.
//!
//! Only the node that the caller reached waits, because forwarded attempts have `refuse_forwarding`. A waiting write
//! counts against its client's limits like any other request without a response.

use super::write::{self, RESPONSE_MARGIN};
use crate::data_node::node::{Node, stopping};
use crate::request_ids;
use std::time::Duration;
use tokio::time::sleep;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::v1;
use understudy_protocol::shard::forwarding::after_retry;
use understudy_protocol::time::Instant;
use understudy_runtime::access::Principal;
use understudy_runtime::clock;

/// The delay before the first retry. Each further delay is twice as long, up to the maximum.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(160);

/// Whether the caller wants this node to retry the write. A keyed request id alone does not imply that.
pub(super) fn is_requested(request: &v1::ExecuteRequest) -> bool {
    !request.refuse_forwarding && (request.wait || !request.idempotency_key.is_empty())
}

/// The state of a write between its attempts.
pub(super) struct Retries {
    deadline: Instant,
    delay: Duration,
    earlier_may_have_run: bool,
}

impl Retries {
    pub fn new(request: &v1::ExecuteRequest, arrived: Instant) -> Retries {
        Retries {
            deadline: write::deadline_of(request, arrived),
            delay: RETRY_DELAY_MIN,
            earlier_may_have_run: false,
        }
    }

    /// Waits for the next attempt after `failure`. Returns the error for the caller if the failure is final, the deadline
    /// is near, the caller is gone or the node stops.
    pub async fn wait(
        &mut self,
        node: &Node,
        caller: &Principal,
        request: &mut v1::ExecuteRequest,
        failure: Failure,
        is_caller_gone: impl Fn() -> bool,
    ) -> Result<(), Failure> {
        // The margin lets the failure reach the caller before the caller's own timeout.
        let left = write::time_left(self.deadline, clock::now());
        let has_time = left.is_ok_and(|left| left > self.delay + RESPONSE_MARGIN);
        if !is_worth_retrying(&failure) || !has_time {
            return Err(final_failure(request, failure, self.earlier_may_have_run));
        }
        self.earlier_may_have_run |= failure.applied == Applied::Unknown;
        sleep(self.delay).await;
        self.delay = (self.delay * 2).min(RETRY_DELAY_MAX);
        if let Some(call) = &mut request.call {
            call.first_attempt = false;
        }
        let may_retry = match () {
            () if node.stop.is_stopping() => Err(stopping()),
            () if is_caller_gone() => Err(failure),
            // The caller may have lost a permission during the wait.
            () => caller.check(&*request),
        };
        may_retry.map_err(|last| final_failure(request, last, self.earlier_may_have_run))
    }
}

/// Returns the error for the caller, from the failure of the last attempt.
fn final_failure(
    request: &v1::ExecuteRequest,
    last: Failure,
    earlier_may_have_run: bool,
) -> Failure {
    if earlier_may_have_run {
        after_retry(last)
    } else if request_ids::is_keyed(request) {
        // A proxy or another process may have sent the key before. A caller that read "no" could write again with a new key.
        last.for_request(true)
    } else {
        last
    }
}

/// `OVERLOADED` is returned at once, because retries by the node would add to the load and hide it from the caller.
fn is_worth_retrying(failure: &Failure) -> bool {
    !failure.ends_retries() && failure.reason != Reason::Overloaded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_invalid_content_proves_that_a_keyed_write_did_not_run() {
        let plain = v1::ExecuteRequest::default();
        let keyed = v1::ExecuteRequest {
            idempotency_key: "order-17".into(),
            ..plain.clone()
        };
        let applied =
            |request, reason| final_failure(request, Failure::no(reason, ""), false).applied;
        assert_eq!(applied(&plain, Reason::NoLease), Applied::No);
        assert_eq!(applied(&keyed, Reason::NoLease), Applied::Unknown);
        assert_eq!(applied(&keyed, Reason::FieldInvalid), Applied::No);
    }
}
