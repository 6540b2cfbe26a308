//! Retries a write under the same id until its deadline, so that the caller does not notice a failover.
//!
//! Only the node that the caller reached waits, because forwarded attempts have `refuse_forwarding`. A waiting write
//! counts against its client's limits like any other request without a response.

use super::write::{self, ANSWER_MARGIN, Trace};
use crate::data_node::node::{Node, stopping};
use std::borrow::Cow;
use std::time::Duration;
use tokio::time::sleep;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::{NodeId, ShardId, v1};
use understudy_protocol::shard::forwarding::after_retry;
use understudy_protocol::time::Instant;
use understudy_runtime::access::Principal;

/// The delay before the first retry. Each further delay is twice as long, up to the maximum.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(160);
/// The interval at which a forwarded attempt checks the tables for a new primary.
const PRIMARY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether the caller wants this node to retry the write. A keyed request id alone does not imply that.
pub(super) fn is_requested(request: &v1::ExecuteRequest) -> bool {
    !request.refuse_forwarding && (request.wait || !request.idempotency_key.is_empty())
}

/// Runs the write, and retries it until it has a final result, the deadline is near, the caller is gone or the node
/// stops.
pub(super) async fn run(
    node: &Node,
    caller: &Principal,
    mut request: v1::ExecuteRequest,
    arrived: Instant,
    trace: &Trace,
    is_caller_gone: impl Fn() -> bool,
) -> Result<v1::ExecuteResponse, Failure> {
    let deadline = write::deadline_of(&request, arrived);
    let mut delay = RETRY_DELAY_MIN;
    let mut earlier_may_have_run = false;
    let failure = loop {
        let for_forwarding = Some(Cow::Borrowed(&request));
        let attempt = write::attempt(
            node,
            caller,
            request.clone(),
            for_forwarding,
            arrived,
            trace,
        );
        let failure = match attempt.await {
            Ok(response) => return Ok(response),
            Err(failure) => failure,
        };
        // The margin lets the failure reach the caller before the caller's own timeout.
        let has_time = write::time_left(deadline).is_ok_and(|left| left > delay + ANSWER_MARGIN);
        if !is_worth_retrying(&failure) || !has_time {
            break failure;
        }
        earlier_may_have_run |= failure.applied == Applied::Unknown;
        sleep(delay).await;
        delay = (delay * 2).min(RETRY_DELAY_MAX);
        if node.stop.is_stopping() {
            break stopping();
        }
        if is_caller_gone() {
            break failure;
        }
        // The caller may have lost a permission during the wait.
        if let Err(refusal) = caller.check(&request) {
            break refusal;
        }
        if let Some(call) = &mut request.call {
            call.first_attempt = false;
        }
    };
    Err(final_failure(&request, failure, earlier_may_have_run))
}

/// Returns the error for the caller, from the failure of the last attempt.
fn final_failure(
    request: &v1::ExecuteRequest,
    last: Failure,
    earlier_may_have_run: bool,
) -> Failure {
    if earlier_may_have_run {
        after_retry(last)
    } else if !request.idempotency_key.is_empty() {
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

/// Awaits an attempt that was forwarded to `primary`, and abandons it when the tables name another primary. A frozen or
/// unreachable node would otherwise use up the whole deadline.
pub(super) async fn while_primary(
    node: &Node,
    shard: ShardId,
    primary: NodeId,
    attempt: impl Future<Output = Result<v1::ExecuteResponse, Failure>>,
) -> Result<v1::ExecuteResponse, Failure> {
    let is_replaced = || {
        let current = node.directory.read().primary(shard);
        current.is_some_and(|current| current != primary)
    };
    let replaced = async {
        while !is_replaced() {
            sleep(PRIMARY_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        result = attempt => result,
        () = replaced => {
            let why = "the primary was replaced before it responded; retry with the same request id or idempotency key";
            Err(Failure::unknown(Reason::PeerUnreachable, why))
        }
    }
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
