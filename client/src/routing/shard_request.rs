//! Sends one request to the replicas of its shard until one responds.
//!
//! [`RetryPolicy`] makes the decisions, and this module does the sending and waiting. A request keeps its id across all
//! attempts, and ends at its deadline.
//!
//! The index in a request is only a check: a server refuses it unless the keys are in that shard. So a request whose index
//! came from the route of a deleted namespace can be sent again with another index, under the same id.
//!
//! If the nodes' advertised addresses are unreachable, attempts go through a *tunnel*: one of the caller's endpoints,
//! behind which a node may forward the request.

use super::route_cache::RouteCache;
use crate::error::{AttemptError, Error};
use crate::retry::{RetryPolicy, Step};
use crate::route::{Redirect, Route, ShardRoute};
use crate::transport::progress::AttemptLimit;
use crate::transport::retry_budget::TIMEOUT_FACTOR;
use crate::transport::server::TraceContext;
use crate::transport::stream_item::{SMALL_BYTES_MAX, StreamItem};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{stream_answer, stream_item};
use understudy_proto::{Epoch, NodeId};

/// A read or write: builds its message and parses the response.
pub(crate) trait ShardRequest {
    type Response;

    /// Builds the message of one attempt. `forward` allows a secondary to forward it to the primary. `left` is the time
    /// that the server may take.
    fn message(&self, shard_index: u32, forward: bool, left: Duration) -> stream_item::Kind;

    /// Encodes the same message as [`ShardRequest::message`], without building it.
    fn encode(&self, shard_index: u32, forward: bool, left: Duration) -> StreamItem;

    /// Chooses the request's shard by another route. Returns `None` if the caller named a shard that does not fit the route.
    fn choose_shard(&mut self, route: &Route) -> Option<u32>;

    /// Returns the size of the request's keys and values.
    fn bytes(&self) -> usize;

    /// Returns the request's trace context, if it is traced.
    fn trace(&self) -> Option<&TraceContext> {
        None
    }

    /// How long one attempt may go without progress.
    fn attempt_timeout(&self) -> Duration;

    fn parse(&self, response: stream_answer::Kind) -> Result<Self::Response, AttemptError>;

    /// Gives the request a new id. Called if its client id was refused and the request has not run. `table_time_ms` is
    /// the cluster's time as the refusal reports it, and becomes the timestamp of the new client id.
    fn replace_id(&mut self, table_time_ms: Option<u64>, policy: &mut RetryPolicy);
}

/// The shard that a request goes to, and its deadline.
pub(crate) struct Destination<'a> {
    pub cache: &'a Arc<RouteCache>,
    /// The shard's index within its namespace.
    pub index: u32,
    pub deadline: Instant,
}

impl Destination<'_> {
    /// Changes `index` if the namespace was recreated with another number of shards.
    pub async fn send<R: ShardRequest>(
        &mut self,
        request: &mut R,
        policy: &mut RetryPolicy,
    ) -> Result<R::Response, Error> {
        loop {
            let error = match self.send_to_shard(request, policy).await {
                Err(error) if is_wrong_shard(&error) => error,
                result => return result,
            };
            // After a failed refresh, the cached route decides.
            let _ = Box::pin(self.cache.refresh(self.deadline)).await;
            match (self.cache.current()).and_then(|route| request.choose_shard(&route)) {
                Some(index) if index != self.index && !self.time_left().is_zero() => {
                    self.index = index;
                }
                _ => return Err(error),
            }
        }
    }

    async fn send_to_shard<R: ShardRequest>(
        &self,
        request: &mut R,
        policy: &mut RetryPolicy,
    ) -> Result<R::Response, Error> {
        let (mut step, mut timed_out_at) = (self.start(policy)?, None);
        loop {
            step = match step {
                Step::Ask { node, forward } => match self
                    .attempt(
                        request,
                        node,
                        policy.last_epoch(),
                        forward,
                        &mut timed_out_at,
                    )
                    .await
                {
                    Ok(response) => return Ok(response),
                    Err(error) => self.on_error(policy, node, error)?,
                },
                Step::AskManagers => {
                    // Boxed, like the wait below, to keep rare paths out of each request's future.
                    let response = Box::pin(self.cache.refresh(self.deadline)).await;
                    let route = self.route().map_err(|error| policy.finalize(error))?;
                    let shard = self.shard(&route).map_err(|error| policy.finalize(error))?;
                    policy.on_managers(response, shard, self.time_left(), rand::random())
                }
                Step::Wait(pause) => {
                    Box::pin(self.wait(pause, policy.last_epoch())).await;
                    if self.time_left().is_zero() {
                        return Err(policy.give_up());
                    }
                    self.start(policy)?
                }
                Step::NewClientId { table_time_ms } => {
                    request.replace_id(table_time_ms, policy);
                    self.start(policy)?
                }
                Step::Stop(error) => return Err(error),
            };
        }
    }

    fn start(&self, policy: &mut RetryPolicy) -> Result<Step, Error> {
        let route = self.route().map_err(|error| policy.finalize(error))?;
        let shard = self.shard(&route).map_err(|error| policy.finalize(error))?;
        Ok(policy.start(shard))
    }

    /// `node` was chosen in `epoch`. `timed_out_at` is the first node at which an attempt of the request has timed out.
    async fn attempt<R: ShardRequest>(
        &self,
        request: &R,
        node: NodeId,
        epoch: Epoch,
        forward: bool,
        timed_out_at: &mut Option<NodeId>,
    ) -> Result<R::Response, AttemptError> {
        let route = self.cache.current();
        let address = route.as_deref().and_then(|route| route.address(node));
        let Some(address) = address else {
            return Err(AttemptError::NotSent(format!("node {node} has no address")));
        };
        let shared = self.cache.shared();
        let tunnel = match shared.tunnel.is_direct() {
            true => None,
            false => shared.tunnel.choose_for(node, Instant::now()),
        };
        let direct = route.as_deref().filter(|_| tunnel.is_none());
        let expected_node = move || direct.and_then(|route| route.node_at(address));
        let (address, forward) = match &tunnel {
            Some(other) => (other.as_str(), true),
            None => (address, forward),
        };
        let server = shared.servers.at(address)?;
        // Waiting for a permit is backpressure on the caller, so it does not count towards the attempt timeout.
        let _permit = server.acquire(request.bytes(), self.deadline).await?;
        let now = Instant::now();
        if *timed_out_at == Some(node) {
            server.retry_budget.on_wasted_retry();
        }
        let is_extended = server.retry_budget.is_spent();
        let timeout = match is_extended {
            true => request.attempt_timeout().saturating_mul(TIMEOUT_FACTOR),
            false => request.attempt_timeout(),
        };
        let limit = AttemptLimit::new(now, timeout, self.deadline);
        // The server gets slightly less than the remaining time, so that its own error arrives before the deadline.
        let left = self.deadline.saturating_duration_since(now);
        let left = left - (left / 20).min(Duration::from_millis(100));
        let response = {
            let sending = pin!(async {
                if server.uses_stream(request.trace()) {
                    let item = match request.bytes() <= SMALL_BYTES_MAX {
                        true => request.encode(self.index, forward, left),
                        false => {
                            StreamItem::from_message(request.message(self.index, forward, left))
                        }
                    };
                    server.send_in_stream(expected_node, item, &limit).await
                } else {
                    let trace = request.trace().cloned();
                    let message = || request.message(self.index, forward, left);
                    // Boxed, so that the future of a request on a stream stays small.
                    Box::pin(server.send_unary(expected_node(), message(), trace, limit)).await
                }
            });
            match is_extended {
                true => Box::pin(self.within_epoch(epoch, sending)).await,
                false => sending.await,
            }
        };
        match &response {
            Ok(_) => server.retry_budget.on_response(),
            Err(_) if now.elapsed() >= timeout => *timed_out_at = timed_out_at.or(Some(node)),
            Err(_) => {}
        }
        if let Err(error) = &response
            && expected_node().is_none()
        {
            shared.on_attempt_failed(address, now, error);
        }
        match response {
            Ok(response) => {
                if tunnel.is_none() {
                    shared.tunnel.on_direct_response();
                }
                request.parse(response)
            }
            Err(error) if tunnel.is_none() => Err(self.direct_failed(node, error)),
            Err(error) => Err(self.tunnel_failed(address, node, error)),
        }
    }

    /// Records a failed attempt through a tunnel. The server behind the endpoint may not be a node at all, so
    /// UNIMPLEMENTED from it counts as "not sent" and does not end the request.
    fn tunnel_failed(&self, endpoint: &str, node: NodeId, error: AttemptError) -> AttemptError {
        let tunnel = &self.cache.shared().tunnel;
        tunnel.on_error(endpoint, Some(node), &error);
        let error = match error {
            AttemptError::Failure(failure) if failure.reason == Reason::Unimplemented => {
                AttemptError::NotSent(failure.message)
            }
            other => other,
        };
        error.with_note("tried because an address that the cluster advertises was unreachable")
    }

    /// Records whether a node responded at its advertised address. If it did not, adds the node's name to the error.
    fn direct_failed(&self, node: NodeId, error: AttemptError) -> AttemptError {
        let shared = self.cache.shared();
        let Some(route) = self.cache.current().filter(|_| error.failure().is_none()) else {
            shared.tunnel.on_direct_response();
            return error;
        };
        shared.on_node_unreachable(route.nodes.values().map(|node| node.address.clone()));
        let name = route.nodes.get(&node).map_or("", |node| node.name.as_str());
        error.with_note(&format!("the address that node '{name}' advertises"))
    }

    fn on_error(
        &self,
        policy: &mut RetryPolicy,
        from: NodeId,
        error: AttemptError,
    ) -> Result<Step, Error> {
        if let Some(redirect) = error.failure().and_then(Redirect::of) {
            self.cache.redirect(self.index, &redirect);
        }
        let finalize = |finalize| policy.finalize_after(&error, finalize);
        let route = self.route().map_err(finalize)?;
        let shard = self.shard(&route).map_err(finalize)?;
        Ok(policy.on_error(from, error, shard, self.time_left(), rand::random()))
    }

    /// Abandons an attempt if the shard's epoch changes, so that a long timeout does not delay a failover.
    async fn within_epoch<T>(
        &self,
        epoch: Epoch,
        attempt: impl Future<Output = Result<T, AttemptError>>,
    ) -> Result<T, AttemptError> {
        tokio::select! {
            biased;
            response = attempt => response,
            () = self.end_of(epoch) => Err(AttemptError::Lost("the shard's primary was replaced".to_string())),
        }
    }

    /// Waits for `pause`, or until the end of `epoch`.
    async fn wait(&self, pause: Duration, epoch: Epoch) {
        let _ = timeout_at(
            self.deadline.min(Instant::now() + pause),
            self.end_of(epoch),
        )
        .await;
    }

    /// Returns when the shard has another epoch, which may already be the case.
    async fn end_of(&self, epoch: Epoch) {
        let has_ended = |route: &Option<Arc<Route>>| {
            let shard = route
                .as_ref()
                .and_then(|it| it.shards.get(self.index as usize));
            shard.is_none_or(|shard| shard.epoch != epoch)
        };
        // The cache owns the sender, so the channel cannot close.
        let _ = self.cache.changes().wait_for(has_ended).await;
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    fn route(&self) -> Result<Arc<Route>, Error> {
        self.cache.current().ok_or_else(|| {
            let why = "the route is not loaded".to_string();
            Error::Unavailable(AttemptError::NotSent(why))
        })
    }

    /// Returns the request's shard, which is missing only if the namespace was recreated with fewer shards.
    fn shard<'r>(&self, route: &'r Route) -> Result<&'r ShardRoute, Error> {
        route.shards.get(self.index as usize).ok_or_else(|| {
            let message = "the namespace was recreated with fewer shards; try again";
            Error::Refused(Failure::no(Reason::NotAllowed, message).with("field", "shard"))
        })
    }
}

/// Whether a server or the route has rejected the request's shard index.
fn is_wrong_shard(error: &Error) -> bool {
    let field = error.failure().and_then(|it| it.metadata.get("field"));
    field.is_some_and(|field| field == "shard")
}
