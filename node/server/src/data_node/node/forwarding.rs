//! Awaits the responses to calls that were forwarded to another node, and tells whether a failed call may have run.

use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::{Response, Status};
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::no_answer::{cause, never_connected};
use understudy_protocol::shard::forwarding::after_retry;

/// Awaits the response to a forwarded call. An error that the other node did not send itself has an unknown outcome,
/// unless no connection was made.
pub(in crate::data_node) async fn forwarded<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Failure> {
    await_response(limit, call)
        .await
        .map_err(ForwardError::failure)
}

/// Like `forwarded`, for a call that is safe to run twice. If the connection breaks, the call is retried once on a new
/// one, because certificates that become invalid close connections with calls in flight.
pub(in crate::data_node) async fn forwarded_with_retry<T, F>(
    limit: Duration,
    mut call: impl FnMut() -> F,
) -> Result<T, Failure>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let deadline = Instant::now() + limit;
    let broke = match await_response(limit, call()).await {
        Err(ForwardError::Broke(why)) => why,
        response => return response.map_err(ForwardError::failure),
    };
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        return Err(ForwardError::Broke(broke).failure());
    }
    let retry = await_response(left, call()).await;
    retry.map_err(|error| after_retry(error.failure()))
}

/// The reason why a forwarded call failed.
pub enum ForwardError {
    Refused(Failure),
    NeverConnected(String),
    /// The connection broke after the request may have been sent.
    Broke(String),
    TimedOut,
}

impl From<Status> for ForwardError {
    fn from(status: Status) -> ForwardError {
        match Failure::from_status(&status) {
            Some(failure) => ForwardError::Refused(failure),
            None if never_connected(&status) => ForwardError::NeverConnected(cause(&status)),
            None => ForwardError::Broke(cause(&status)),
        }
    }
}

impl ForwardError {
    pub(in crate::data_node) fn failure(self) -> Failure {
        let not_reached = |why| format!("the primary was not reached: {why}");
        match self {
            ForwardError::Refused(failure) => without_redirect(failure),
            ForwardError::NeverConnected(why) => {
                Failure::no(Reason::PeerUnreachable, not_reached(why))
            }
            ForwardError::Broke(why) => Failure::unknown(Reason::PeerUnreachable, not_reached(why)),
            ForwardError::TimedOut => {
                Failure::unknown(Reason::DeadlinePassed, "the primary did not answer in time")
            }
        }
    }
}

/// Converts a redirect into an error that asks for a retry. A caller that relies on forwarding does not follow
/// redirects, and gRPC's retry policies treat their status code as final.
///
/// `applied` stays the same, and both reasons ask for a retry under the same id, which deduplication makes safe.
pub(in crate::data_node) fn without_redirect(refusal: Failure) -> Failure {
    match refusal.reason {
        Reason::NotPrimary => Failure {
            reason: Reason::NoPrimary,
            message: "the shard's primary or replicas are changing; retry".to_string(),
            ..refusal
        },
        _ => refusal,
    }
}

/// Converts the error with which a forwarded stream failed to open.
pub(in crate::data_node) fn stream_not_opened(status: Status) -> Status {
    let failure = Failure {
        applied: Applied::No,
        ..ForwardError::from(status).failure()
    };
    failure.into()
}

/// Returns the failure of a forwarded write that was abandoned, because the tables name another primary.
pub(in crate::data_node) fn primary_replaced() -> Failure {
    let why = "the primary was replaced before it responded; retry with the same request id or idempotency key";
    Failure::unknown(Reason::PeerUnreachable, why)
}

async fn await_response<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, ForwardError> {
    match timeout(limit, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(status.into()),
        Err(_) => Err(ForwardError::TimedOut),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;
    use tonic::{Code, ConnectError};

    const LIMIT: Duration = Duration::from_secs(5);

    /// Forwards a call whose attempts have these results, in order. Also returns the number of unused results.
    async fn calls(responses: Vec<Result<u8, Status>>) -> (Result<u8, Failure>, usize) {
        let left = RefCell::new(responses.into_iter());
        let call = || async { left.borrow_mut().next().unwrap().map(Response::new) };
        let response = forwarded_with_retry(LIMIT, call).await;
        (response, left.into_inner().count())
    }

    #[tokio::test]
    async fn call_is_retried_once_if_its_connection_breaks() {
        let broken = || Err(Status::unavailable("transport error"));
        assert_eq!(calls(vec![broken(), Ok(7)]).await, (Ok(7), 0));
        let (response, left) = calls(vec![broken(), broken(), Ok(7)]).await;
        assert_eq!(left, 1);
        let failure = response.unwrap_err();
        assert_eq!(failure.reason, Reason::PeerUnreachable);
        assert_eq!(failure.applied, Applied::Unknown);
        assert!(failure.message.ends_with("transport error"), "{failure}");

        // The retry is refused, but the first attempt may have run.
        let refused = Failure::no(Reason::NotPrimary, "x");
        let (response, _) = calls(vec![broken(), Err(refused.clone().into())]).await;
        assert_eq!(response.unwrap_err().applied, Applied::Unknown);
        let (response, left) = calls(vec![Err(refused.into()), Ok(7)]).await;
        assert_eq!((response.unwrap_err().applied, left), (Applied::No, 1));

        // The first attempt's outcome may have been forgotten. The client must not take that as a reason to retry under
        // another id.
        for reason in [Reason::RequestExpired, Reason::ClientIdRefused] {
            let refused = || Err(Failure::no(reason, "x").into());
            let (response, _) = calls(vec![broken(), refused()]).await;
            let failure = response.unwrap_err();
            let actual = (failure.reason, failure.applied);
            assert_eq!(actual, (Reason::PeerUnreachable, Applied::Unknown));
            let (response, _) = calls(vec![refused()]).await;
            assert_eq!(response.unwrap_err().reason, reason);
        }
    }

    #[tokio::test]
    async fn redirect_of_a_former_primary_becomes_a_retryable_status() {
        let redirect = Failure::no(Reason::NotPrimary, "x");
        let (of_call, _) = calls(vec![Err(redirect.clone().into())]).await;
        let of_link = ForwardError::Refused(redirect.clone()).failure();
        let of_stream = stream_not_opened(redirect.into());
        for status in [of_call.unwrap_err().into(), of_link.into(), of_stream] {
            assert_eq!(status.code(), Code::Unavailable);
            let failure = Failure::from_status(&status).unwrap();
            let actual = (failure.reason, failure.applied);
            assert_eq!(actual, (Reason::NoPrimary, Applied::No));
        }
    }

    #[tokio::test]
    async fn call_that_never_connected_certainly_did_not_run() {
        let unreached = Status::from_error(Box::new(ConnectError("refused".into())));
        let (response, left) = calls(vec![Err(unreached), Ok(7)]).await;
        let failure = response.unwrap_err();
        assert_eq!((failure.applied, left), (Applied::No, 1));
        assert!(failure.message.ends_with("refused"), "{failure}");
    }
}
