//! Sends one request to the copies of its shard until one answers: does what [`RetryPolicy`] says, in real time.
//!
//! The policy decides, this waits and sends. A request keeps its id over all attempts, and no longer lives than its
//! deadline.

use super::route_cache::RouteCache;
use crate::error::{AttemptError, Error};
use crate::retry::{RetryPolicy, Step};
use crate::route::{Redirect, Route, ShardRoute};
use crate::transport::progress::AttemptLimit;
use crate::transport::server::TraceContext;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use understudy_proto::NodeId;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{stream_answer, stream_item};

/// What is to be asked, and how its answer is read.
pub(crate) trait ShardRequest {
    type Answer;

    /// The message of one attempt. `left`: how long the server may take.
    fn message(&self, index: u32, forward: bool, left: Duration) -> stream_item::Kind;

    /// Of its keys and values.
    fn bytes(&self) -> usize;

    /// The trace in which it stands.
    fn trace(&self) -> Option<&TraceContext> {
        None
    }

    /// How long one attempt may go without progress.
    fn attempt_timeout(&self) -> Duration;

    fn read(&self, answer: stream_answer::Kind) -> Result<Self::Answer, AttemptError>;

    /// The client id was refused and the request ran nowhere.
    fn replace_id(&mut self, table_time_ms: Option<u64>, policy: &mut RetryPolicy);
}

/// Where a request goes, and until when.
pub(crate) struct Destination<'a> {
    pub cache: &'a Arc<RouteCache>,
    pub index: u32,
    pub deadline: Instant,
}

impl Destination<'_> {
    pub async fn send<R: ShardRequest>(
        &self,
        request: &mut R,
        mut policy: RetryPolicy,
    ) -> Result<R::Answer, Error> {
        let mut step = self.start(&mut policy)?;
        loop {
            step = match step {
                Step::Ask { node, forward } => match self.ask(request, node, forward).await {
                    Ok(answer) => return Ok(answer),
                    Err(error) => self.on_error(&mut policy, node, error)?,
                },
                Step::AskManagers => {
                    // Apart, as the next: what is rarely needed is no part of each request's future.
                    let answer = Box::pin(self.cache.refresh(self.deadline)).await;
                    let route = self.route().map_err(|error| policy.conclude(error))?;
                    let shard = self.shard(&route).map_err(|error| policy.conclude(error))?;
                    policy.on_managers(answer, shard, self.left(), rand::random())
                }
                Step::Wait(pause) => {
                    Box::pin(self.wait(pause)).await;
                    if self.left().is_zero() {
                        return Err(policy.give_up());
                    }
                    self.start(&mut policy)?
                }
                Step::NewClientId { table_time_ms } => {
                    request.replace_id(table_time_ms, &mut policy);
                    self.start(&mut policy)?
                }
                Step::Stop(error) => return Err(error),
            };
        }
    }

    fn start(&self, policy: &mut RetryPolicy) -> Result<Step, Error> {
        let route = self.route().map_err(|error| policy.conclude(error))?;
        let shard = self.shard(&route).map_err(|error| policy.conclude(error))?;
        Ok(policy.start(shard))
    }

    async fn ask<R: ShardRequest>(
        &self,
        request: &R,
        node: NodeId,
        forward: bool,
    ) -> Result<R::Answer, AttemptError> {
        let route = self.cache.current();
        let address = route.as_deref().and_then(|route| route.address(node));
        let Some(address) = address else {
            return Err(AttemptError::NotSent(format!("node {node} has no address")));
        };
        let shared = self.cache.shared();
        let through = shared.tunnel.choose_for(node, Instant::now());
        let direct = route.as_deref().filter(|_| through.is_none());
        let expected = direct.and_then(|route| route.node_at(address));
        let (address, forward) = match &through {
            Some(other) => (other.as_str(), true),
            None => (address, forward),
        };
        let server = shared.servers.at(address)?;
        // Waiting for room is no attempt yet: it is the caller that is slowed down, not the server that is slow.
        let _room = server.enter(request.bytes(), self.deadline).await?;
        let now = Instant::now();
        let limit = AttemptLimit::new(now, request.attempt_timeout(), self.deadline);
        // The server gets a little less than is left, so that its own word arrives in time.
        let left = self.deadline.saturating_duration_since(now);
        let margin = (left / 20).min(Duration::from_millis(100));
        let message = || request.message(self.index, forward, left - margin);
        let answer = server.send(expected, message, request.trace(), limit).await;
        if through.is_none() {
            let answer = answer.map_err(|error| self.noted(node, error))?;
            shared.tunnel.answered_directly();
            return request.read(answer);
        }
        request.read(answer.map_err(|error| self.tunnel_failed(address, node, error))?)
    }

    /// The endpoint may not be a tunnel at all, so its lack of the service must not end the request.
    fn tunnel_failed(&self, endpoint: &str, node: NodeId, error: AttemptError) -> AttemptError {
        let tunnel = &self.cache.shared().tunnel;
        tunnel.on_error(endpoint, Some(node), &error);
        let error = match error {
            AttemptError::Failure(failure) if failure.reason == Reason::Unimplemented => {
                AttemptError::NotSent(failure.message)
            }
            other => other,
        };
        error.noting("tried because an address that the cluster advertises was unreachable")
    }

    /// Of a node that was asked at its own address: where nobody answers, it is said whose that is.
    fn noted(&self, node: NodeId, error: AttemptError) -> AttemptError {
        let shared = self.cache.shared();
        let Some(route) = self.cache.current().filter(|_| error.failure().is_none()) else {
            shared.tunnel.answered_directly();
            return error;
        };
        shared.node_was_silent(route.nodes.values().map(|node| node.address.clone()));
        let name = route.nodes.get(&node).map_or("", |node| node.name.as_str());
        error.noting(&format!("the address that node '{name}' advertises"))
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
        let ended = |ended| policy.conclude_after(&error, ended);
        let route = self.route().map_err(ended)?;
        let shard = self.shard(&route).map_err(ended)?;
        Ok(policy.on_error(from, error, shard, self.left(), rand::random()))
    }

    /// So long, or until the route of this shard changes.
    async fn wait(&self, pause: Duration) {
        let mut changes = self.cache.changes();
        let before = self.epoch(changes.borrow_and_update().as_deref());
        let changed = async {
            while changes.changed().await.is_ok() {
                if self.epoch(changes.borrow_and_update().as_deref()) != before {
                    return;
                }
            }
            std::future::pending::<()>().await;
        };
        let _ = timeout_at(self.deadline.min(Instant::now() + pause), changed).await;
    }

    fn epoch(&self, route: Option<&Route>) -> Option<u64> {
        let shard = route?.shards.get(self.index as usize)?;
        Some(shard.epoch.0)
    }

    fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    fn route(&self) -> Result<Arc<Route>, Error> {
        self.cache.current().ok_or_else(|| {
            let why = "the route is not loaded".to_string();
            Error::Unavailable(AttemptError::NotSent(why))
        })
    }

    /// The shard by its index. It can only be missing when the namespace was made again with fewer shards meanwhile.
    fn shard<'r>(&self, route: &'r Route) -> Result<&'r ShardRoute, Error> {
        route.shards.get(self.index as usize).ok_or_else(|| {
            let message = "the namespace was made again with fewer shards; try again";
            Error::Refused(Failure::no(Reason::NotAllowed, message))
        })
    }
}
