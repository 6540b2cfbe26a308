//! Makes one attempt of a call at another node, and tells whether a failed call may have run.

use super::Node;
use super::retries::{Deadline, RESPONSE_MARGIN, to_deadline_ms};
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Request, Response, Status};
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::limits::{INTERNAL_MESSAGE_BYTES_MAX, VALUE_BYTES_MAX};
use understudy_proto::no_answer::{cause, never_connected};
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::shard::forwarding::after_retry;
use understudy_runtime::access::Principal;
use understudy_runtime::client_limits::{Call, HEAVY_CLIENT, SMALL_RESPONSE};
use understudy_runtime::clock;
use understudy_runtime::connector::LARGE_REQUEST_BYTES;
use understudy_runtime::identity::Channel;
use understudy_runtime::memory::pool::Use;

/// A client that is fetching more than this uses the connection for transfers, and so does not delay the other clients.
const LIGHT_CLIENT_BYTES_MAX: usize = 4 * VALUE_BYTES_MAX;
/// The least that a fetch counts, so that a client with many fetches is not light.
const FETCH_BYTES_MIN: usize = 256 * 1024;

/// The size of a forwarded call's response.
#[derive(Clone, Copy)]
pub(in crate::data_node) enum ResponseSize {
    Small,
    /// The next node refuses a large response, and names its size.
    SmallOnly,
    Known(usize),
    Unknown,
}

impl ResponseSize {
    /// Returns the size that another node has named in its refusal of a large response.
    pub fn refused(failure: &Failure) -> Option<usize> {
        failure.metadata.get(SMALL_RESPONSE)?.parse().ok()
    }
}

/// One attempt of a client's call at the primary of some shards.
pub(in crate::data_node) struct Forward<'a> {
    pub node: &'a Node,
    pub caller: &'a Principal,
    pub to: NodeId,
    /// The third node through which to reach `to`.
    pub relay: Option<NodeId>,
    /// The attempt ends when one of these shards has another primary. A frozen node would use up the whole deadline.
    pub shards: &'a [ShardId],
    pub deadline: Deadline,
}

#[derive(Clone, Copy, PartialEq)]
pub(in crate::data_node) enum Round {
    Only,
    SmallOnly,
    /// The next node has run the request, and has refused to send its large response.
    Repeated,
}

/// The facts of one call to the next node.
pub(in crate::data_node) struct Hop<'a> {
    caller: &'a Principal,
    pub round: Round,
    pub deadline_ms: u32,
    pub refuse_forwarding: bool,
}

impl Hop<'_> {
    pub fn request<M>(&self, message: M) -> Request<M> {
        let mut request = self.caller.forwarded(message);
        if self.round == Round::SmallOnly {
            request.metadata_mut().insert(SMALL_RESPONSE, 1.into());
        }
        if self.caller.call().is_some_and(Call::is_heavy) {
            request.metadata_mut().insert(HEAVY_CLIENT, 1.into());
        }
        request
    }
}

/// Returns the `deadline_ms` for a primary. It is slightly shorter than the time that is left, so that the response arrives.
pub(in crate::data_node) fn primary_deadline_ms(left: Duration) -> u32 {
    to_deadline_ms(left - (left / 20).min(RESPONSE_MARGIN))
}

impl<'a> Forward<'a> {
    /// Makes a call of its own. `send` builds and sends the request, which has about `request_bytes`.
    ///
    /// A response needs a loan before it arrives. A client that is fetching much already, or has no room, first asks for a small
    /// response. So a small one never waits behind large ones, in the pool or on the connection for transfers.
    pub async fn call<T, F>(
        &self,
        request_bytes: usize,
        size: ResponseSize,
        send: impl Fn(ObjectsClient<Channel>, Hop<'a>) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let memory = self.caller.memory();
        let is_light = |bytes| memory.held(Use::Fetch) + bytes <= LIGHT_CLIENT_BYTES_MAX;
        let is_large = request_bytes >= LARGE_REQUEST_BYTES;
        let (bytes, round) = match size {
            ResponseSize::Small => return self.send(is_large, Round::Only, &send).await,
            ResponseSize::SmallOnly => return self.send(is_large, Round::SmallOnly, &send).await,
            ResponseSize::Known(bytes) => (bytes, Round::Only),
            ResponseSize::Unknown
                if is_light(VALUE_BYTES_MAX) && memory.has_room(Use::Fetch, VALUE_BYTES_MAX) =>
            {
                let _loan = memory.take(Use::Fetch, VALUE_BYTES_MAX);
                return self.send(is_large, Round::Only, &send).await;
            }
            ResponseSize::Unknown => match self.send(is_large, Round::SmallOnly, &send).await {
                Err(failure) => (
                    ResponseSize::refused(&failure).ok_or(failure)?,
                    Round::Repeated,
                ),
                response => return response,
            },
        };
        let fetch = async {
            let loan = self
                .deadline
                .borrow(self.caller, Use::Fetch, bytes.max(FETCH_BYTES_MIN));
            let _loan = loan.await?;
            self.send(is_large || !is_light(0), round, &send).await
        };
        fetch.await.map_err(|failure| match round {
            Round::Repeated => after_retry(failure),
            _ => failure,
        })
    }

    async fn send<T, F>(
        &self,
        is_bulk: bool,
        round: Round,
        send: impl Fn(ObjectsClient<Channel>, Hop<'a>) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (node, left) = (self.node, self.deadline.check(clock::now())?);
        let channel = match (self.relay.unwrap_or(self.to), is_bulk) {
            (next, true) => node.transfer_channel(next)?,
            (next, false) => node.channel_to(next)?,
        };
        let client = ObjectsClient::new(channel)
            .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX);
        let hop = Hop {
            caller: self.caller,
            round,
            deadline_ms: match self.relay {
                // Two nodes that both cannot reach the primary must not pass the request back and forth for long.
                Some(_) => to_deadline_ms(left / 2),
                None => primary_deadline_ms(left),
            },
            refuse_forwarding: self.relay.is_none(),
        };
        let calling = forwarded(left, send(client, hop));
        let response = node.while_primary(self.to, self.shards, calling).await;
        response.map_err(|failure| node.with_address(self.to, failure))
    }
}

impl Node {
    pub(in crate::data_node) fn forward<'a>(
        &'a self,
        caller: &'a Principal,
        to: NodeId,
        shards: &'a [ShardId],
        deadline: Deadline,
    ) -> Forward<'a> {
        Forward {
            node: self,
            caller,
            to,
            relay: self.relay_to(to),
            shards,
            deadline,
        }
    }

    /// Returns when one of the shards is gone, or has a primary other than `primary`.
    pub(in crate::data_node) async fn until_replaced(&self, primary: NodeId, shards: &[ShardId]) {
        let mut changes = self.directory.read().route_changes();
        let is_replaced = |shard: &ShardId| self.directory.read().is_replaced(*shard, primary);
        while !shards.iter().any(is_replaced) && changes.changed().await.is_ok() {}
    }

    /// Runs a call to the shards' primary, and abandons it when that node is replaced.
    pub(in crate::data_node) async fn while_primary<T>(
        &self,
        primary: NodeId,
        shards: &[ShardId],
        call: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            result = call => result,
            () = self.until_replaced(primary, shards) => Err(primary_replaced()),
        }
    }
}

/// Converts the failure of a call that changes nothing.
pub(in crate::data_node) fn not_applied(failure: Failure) -> Failure {
    Failure {
        applied: Applied::No,
        ..failure
    }
}

/// Awaits the response to a forwarded call. An error that the other node did not send itself has an unknown outcome,
/// unless no connection was made.
pub(in crate::data_node) async fn forwarded<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Failure> {
    match timeout(limit, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(ForwardError::from(status).failure()),
        Err(_) => Err(ForwardError::TimedOut.failure()),
    }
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
pub(in crate::data_node) fn stream_not_opened(status: Status) -> Failure {
    not_applied(ForwardError::from(status).failure())
}

/// Returns the failure of a forwarded call that was abandoned, because the tables name another primary.
pub(in crate::data_node) fn primary_replaced() -> Failure {
    let why = "the primary was replaced before it responded; retry with the same request id or idempotency key";
    Failure::unknown(Reason::PeerUnreachable, why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::{Code, ConnectError};

    async fn failure_of(status: Status) -> Failure {
        let call = std::future::ready(Err::<Response<()>, _>(status));
        forwarded(Duration::from_secs(5), call).await.unwrap_err()
    }

    #[tokio::test]
    async fn redirect_of_a_former_primary_becomes_a_retryable_status() {
        let redirect = Failure::no(Reason::NotPrimary, "x");
        let of_call = failure_of(redirect.clone().into()).await;
        let of_link = ForwardError::Refused(redirect.clone()).failure();
        for failure in [of_call, of_link, stream_not_opened(redirect.into())] {
            let actual = (failure.reason, failure.applied);
            assert_eq!(actual, (Reason::NoPrimary, Applied::No));
            assert_eq!(Status::from(failure).code(), Code::Unavailable);
        }
    }

    #[tokio::test]
    async fn only_a_call_that_never_connected_certainly_did_not_run() {
        let unreached = Status::from_error(Box::new(ConnectError("refused".into())));
        let broken = Status::unavailable("transport error");
        for (status, applied, cause) in [
            (unreached, Applied::No, "refused"),
            (broken, Applied::Unknown, "transport error"),
        ] {
            let failure = failure_of(status).await;
            let actual = (failure.reason, failure.applied);
            assert_eq!(actual, (Reason::PeerUnreachable, applied));
            assert!(failure.message.ends_with(cause), "{failure}");
        }
    }
}
