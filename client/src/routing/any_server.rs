//! Sends a call that several servers can serve. Tries each in turn, until one responds or the deadline passes.
//!
//! All calls except the pipelined reads and writes go through here: scans, watches, the request log, naming and cluster
//! administration. [`Attempts`] classifies the errors here as it does for reads and writes, so the error classes are
//! the same everywhere.
//!
//! A *tunnel* is an endpoint of the caller through which the client reaches the nodes if their advertised addresses are
//! unreachable.

use super::managers;
use crate::error::{AttemptError, Error};
use crate::retry::Attempts;
use crate::route::Route;
use crate::shared::Shared;
use crate::transport::channel::Channel;
use crate::transport::progress::AttemptLimit;
use crate::transport::server::ConnectionUse;
use crate::transport::status::attempt_error;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use tonic::{Response, Status};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{NodeId, RequestId};

/// Builds the argument `send` of [`call`]. Each attempt sends a copy of the request to a method of `$stub(channel)`.
macro_rules! sender {
    ($stub:expr, $method:ident, $request:expr) => {{
        let request = $request;
        move |channel| {
            let request = request.clone();
            async move { $stub(channel).$method(request).await }
        }
    }};
}
pub(crate) use sender;

/// Whether and why a call is safe to retry.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Idempotent {
    /// The call changes nothing.
    Read,
    /// The command carries this id, and runs only once.
    WithId(RequestId),
    /// A second run has no further effect.
    Repeatable,
    /// A second run could have another effect, so an unknown outcome is returned without a retry.
    Once,
}

#[derive(Debug)]
pub(crate) struct Call {
    servers: Vec<String>,
    deadline: Instant,
    /// No attempt begins after this time. It is never after the deadline.
    retry_until: Instant,
    kind: Idempotent,
    /// Whether one attempt may use all of the time up to the deadline.
    is_long: bool,
    for_managers: bool,
    /// The lower bound on the attempt timeout.
    attempt_min: Duration,
    connection: ConnectionUse,
    /// Only these servers can serve the call, and no other server forwards it.
    direct_only: bool,
    /// The route that says which node to expect at each address.
    route: Option<Arc<Route>>,
}

impl Call {
    pub fn new(servers: Vec<String>, deadline: Instant, kind: Idempotent) -> Call {
        Call {
            servers,
            deadline,
            retry_until: deadline,
            kind,
            is_long: false,
            for_managers: false,
            attempt_min: Duration::ZERO,
            connection: ConnectionUse::default(),
            direct_only: false,
            route: None,
        }
    }

    /// Sets the route that the node addresses came from.
    pub fn with_route(mut self, route: Arc<Route>) -> Call {
        self.route = Some(route);
        self
    }

    /// Restricts the call to its own servers, because no other server forwards it.
    pub fn direct_only(mut self) -> Call {
        self.direct_only = true;
        self
    }

    /// Marks the call as one for the managers. If none responds, the client discovers their addresses again.
    pub fn for_managers(mut self) -> Call {
        self.for_managers = true;
        self
    }

    /// Lets one attempt use all of the time up to the deadline.
    pub fn long_running(mut self) -> Call {
        self.is_long = true;
        self
    }

    /// Ends the call at this time, unless an attempt is making progress then.
    pub fn retry_until(mut self, until: Instant) -> Call {
        self.retry_until = self.deadline.min(until);
        self
    }

    /// Sets a lower bound on the attempt timeout, for calls that make the server contact other servers.
    pub fn min_timeout(mut self, at_least: Duration) -> Call {
        self.attempt_min = at_least;
        self
    }

    /// Puts the nodes at the front of the list into a random order. A rotation can return to the same node every time, if the
    /// client makes a constant number of other calls in between.
    pub fn shuffled(mut self) -> Call {
        let route = self.route.as_deref();
        let is_node = |address: &&String| route.is_some_and(|it| it.node_at(address).is_some());
        let nodes = self.servers.iter().take_while(is_node).count();
        rand::seq::SliceRandom::shuffle(&mut self.servers[..nodes], &mut rand::rng());
        self
    }

    /// Begins with the shard's primary, so that the call does not wait for an unrelated node that is frozen.
    pub fn primary_first(mut self, shard: u32) -> Call {
        let primary = self.route.as_deref().and_then(|route| {
            let node = route.shards.get(shard as usize)?.primary?;
            Some(&route.nodes.get(&node)?.address)
        });
        self.servers.sort_by_key(|address| Some(address) != primary);
        self
    }

    /// Sends the call over another connection than the one for ordinary requests.
    pub fn over(mut self, connection: ConnectionUse) -> Call {
        self.connection = connection;
        self
    }

    /// Returns the tunnel endpoint that forwards this call, if the nodes are not directly reachable.
    fn tunnel_endpoint(&self, shared: &Shared) -> Option<String> {
        let may_forward = !self.direct_only && !self.for_managers;
        may_forward.then(|| shared.tunnel.endpoint(Instant::now()))?
    }

    /// Returns the node that must be at this address, so that any other server refuses the call. Only the first round
    /// expects a particular node: the route is not refreshed during a call and may be outdated, and any node of the
    /// cluster can forward these calls.
    fn expected_node(&self, address: &str, round: u32) -> Option<NodeId> {
        self.route.as_ref().filter(|_| round == 0)?.node_at(address)
    }

    /// Whether exactly one node of the route advertises this address, so that a new connection leads to the same node.
    fn is_one_node(&self, address: &str) -> bool {
        self.route
            .as_ref()
            .is_some_and(|route| route.node_at(address).is_some())
    }

    pub(super) fn route(&self) -> Option<Arc<Route>> {
        self.route.clone()
    }

    /// Returns the time limits of an attempt that starts now.
    fn attempt_limit(&self, shared: &Shared) -> AttemptLimit {
        let now = Instant::now();
        let mut timeout = match self.is_long {
            true => Duration::MAX,
            false => shared.settings.attempt_timeout.max(self.attempt_min),
        };
        if self.retry_until < self.deadline {
            timeout = timeout.min(self.retry_until - now);
        }
        AttemptLimit::new(now, timeout, self.deadline)
    }

    /// Whether the error may come from servers of another role, because the call was sent to no known manager.
    fn may_have_missed_managers(&self, shared: &Shared, error: &Error) -> bool {
        let is_wrong_role =
            matches!(error, Error::Refused(failure) if failure.reason == Reason::Unimplemented);
        let is_asked = |manager: &String| self.servers.contains(manager);
        self.for_managers && is_wrong_role && !shared.managers().iter().any(is_asked)
    }

    fn attempts(&self) -> Attempts {
        match self.kind {
            Idempotent::Read => Attempts::new(None, false),
            Idempotent::WithId(id) => Attempts::new(Some(id), true),
            Idempotent::Repeatable | Idempotent::Once => Attempts::new(None, true),
        }
    }
}

/// Tries all servers in rounds, until one responds or the time is up.
pub(crate) async fn call<T, F, R>(shared: &Arc<Shared>, call: Call, send: F) -> Result<T, Error>
where
    F: Fn(Channel) -> R,
    R: Future<Output = Result<Response<T>, Status>>,
{
    let result = all_rounds(shared, call, send).await;
    result.map_err(|error| shared.servers.cluster().explain(error))
}

async fn all_rounds<T, F, R>(shared: &Arc<Shared>, mut call: Call, send: F) -> Result<T, Error>
where
    F: Fn(Channel) -> R,
    R: Future<Output = Result<Response<T>, Status>>,
{
    let mut attempts = call.attempts();
    let mut rounds = 0;
    loop {
        match one_round(shared, &call, rounds, &mut attempts, &send).await {
            Ok(Some(response)) => return Ok(response),
            Ok(None) => {}
            // The endpoints may be nodes that did not name the managers in time, or do not know them yet.
            Err(error) if call.may_have_missed_managers(shared, &error) => {
                if !managers::rediscover(shared, call.retry_until).await {
                    return Err(error);
                }
                call.servers = shared.managers_then_seeds();
            }
            Err(error) => return Err(error),
        }
        let retry_at = Instant::now() + shared.settings.backoff.after(rounds, rand::random());
        rounds += 1;
        sleep_until(retry_at.min(call.retry_until)).await;
        if Instant::now() >= call.retry_until {
            return Err(attempts.give_up());
        }
        if call.for_managers && attempts.got_no_response() {
            managers::rediscover(shared, call.retry_until).await;
            call.servers = shared.managers_then_seeds();
        }
    }
}

/// Sends the call to all servers at once, and returns the first successful response, if any. For calls that every
/// server can serve locally.
pub(crate) async fn first_response<T, F, R>(
    shared: &Arc<Shared>,
    call: &Call,
    send: &F,
) -> Option<T>
where
    F: Fn(Channel) -> R,
    R: Future<Output = Result<Response<T>, Status>>,
{
    let limit = call.attempt_limit(shared);
    let requests = call.servers.iter();
    let requests = requests.map(|address| attempt(shared, call, address, None, limit, send));
    let mut responses: FuturesUnordered<_> = requests.collect();
    while let Some(response) = responses.next().await {
        if let Ok(response) = response {
            return Some(response);
        }
    }
    None
}

/// Tries each server once. Returns `None` if none could serve the call and a later round may succeed.
async fn one_round<T, F, R>(
    shared: &Arc<Shared>,
    call: &Call,
    round: u32,
    attempts: &mut Attempts,
    send: &F,
) -> Result<Option<T>, Error>
where
    F: Fn(Channel) -> R,
    R: Future<Output = Result<Response<T>, Status>>,
{
    let tunnel = call.tunnel_endpoint(shared).into_iter();
    let mut queue: VecDeque<String> = tunnel.chain(call.servers.iter().cloned()).collect();
    let mut tried: Vec<String> = Vec::new();
    let mut deferred = DeferredRefusal::default();
    while let Some(address) = queue.pop_front() {
        if Instant::now() >= call.retry_until {
            return Err(attempts.give_up());
        }
        if tried.contains(&address) {
            continue;
        }
        let limit = call.attempt_limit(shared);
        let node = call.expected_node(&address, round);
        let error = match attempt(shared, call, &address, node, limit, send).await {
            Ok(response) => return Ok(Some(response)),
            Err(error) => error,
        };
        if call
            .tunnel_endpoint(shared)
            .is_some_and(|tunnel| tunnel == address)
        {
            shared.tunnel.on_error(&address, None, &error);
        }
        let is_cut_short = round > 0 && Instant::now() >= call.retry_until;
        if is_cut_short && !attempts.is_informative(&error) {
            return Err(attempts.give_up());
        }
        tried.push(address);
        if let Some(leader) = redirect_address(&error) {
            queue.push_front(leader);
        }
        // This failure may have just activated a tunnel.
        if let Some(endpoint) = call
            .tunnel_endpoint(shared)
            .filter(|it| !tried.contains(it))
        {
            queue.push_front(endpoint);
        }
        if let Some(error) = deferred.defer(error)
            && let Some(error) = attempts.note(error)
        {
            return Err(error);
        }
        if matches!(call.kind, Idempotent::Once) && attempts.may_have_run() {
            return Err(attempts.give_up());
        }
    }
    match deferred.into_final().and_then(|error| attempts.note(error)) {
        Some(error) => Err(error),
        None => Ok(None),
    }
}

/// Holds back a refusal until the round ends, because a server with another role or newer tables may still serve the
/// call.
#[derive(Default)]
struct DeferredRefusal {
    refusal: Option<Failure>,
    has_other_errors: bool,
}

impl DeferredRefusal {
    /// Stores the error if it is such a refusal, and otherwise returns it.
    fn defer(&mut self, error: AttemptError) -> Option<AttemptError> {
        match error {
            AttemptError::Failure(failure)
                if matches!(
                    failure.reason,
                    Reason::Unimplemented | Reason::NamespaceUnknown
                ) =>
            {
                // Prefer NAMESPACE_UNKNOWN, which is more informative than UNIMPLEMENTED from a server with another
                // role.
                let is_better = |known: &Failure| known.reason == Reason::NamespaceUnknown;
                if !self.refusal.as_ref().is_some_and(is_better) {
                    self.refusal = Some(failure);
                }
                None
            }
            other => {
                self.has_other_errors = true;
                Some(other)
            }
        }
    }

    /// Returns the refusal if it is final. UNIMPLEMENTED is not final if other servers failed for other reasons.
    fn into_final(self) -> Option<AttemptError> {
        let refusal = self.refusal?;
        let is_final = !self.has_other_errors || refusal.reason == Reason::NamespaceUnknown;
        is_final.then_some(AttemptError::Failure(refusal))
    }
}

async fn attempt<T, F, R>(
    shared: &Arc<Shared>,
    call: &Call,
    address: &str,
    node: Option<NodeId>,
    limit: AttemptLimit,
    send: &F,
) -> Result<T, AttemptError>
where
    F: Fn(Channel) -> R,
    R: Future<Output = Result<Response<T>, Status>>,
{
    let server = shared.servers.at(address)?;
    let (channel, transfer) = server
        .channel_for(call.connection)
        .expecting(node)
        .tracked();
    let error = match transfer.run(limit, send(channel)).await {
        Some(Ok(response)) => {
            shared.on_response(address);
            return Ok(response.into_inner());
        }
        Some(Err(status)) => attempt_error(address, &status),
        None => AttemptError::Lost(transfer.why_timed_out(limit)).with_address(address),
    };
    if !call.is_one_node(address) {
        shared.on_attempt_failed(address, limit.began(), &error);
    }
    Err(record_failure(shared, address, error))
}

/// Records whether the server responded. If it did not and the cluster advertised the address, adds that to the error.
fn record_failure(shared: &Shared, address: &str, error: AttemptError) -> AttemptError {
    if error.failure().is_some() {
        shared.on_response(address);
        return error;
    }
    match shared.on_no_response(address) {
        true => error.with_note("an address that the cluster advertises"),
        false => error,
    }
}

/// Returns the address of the leader or primary that a refusal redirects to.
fn redirect_address(error: &AttemptError) -> Option<String> {
    let failure = error.failure()?;
    let is_redirect = matches!(
        failure.reason,
        Reason::NotLeader | Reason::NotPrimary | Reason::StaleEpoch
    );
    let address = failure.metadata.get("address")?;
    (is_redirect && !address.is_empty()).then(|| address.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::v1;

    #[test]
    fn the_primary_is_tried_first_if_the_route_names_it() {
        let wire = v1::RouteResponse {
            shard_count: 1,
            shards: vec![v1::ShardRoute {
                primary: 3,
                ..Default::default()
            }],
            nodes: vec![v1::NodeAddress {
                node: 3,
                address: "c".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let route = Arc::new(Route::from_wire(&wire, "").unwrap());
        for (shard, order) in [(0, ["c", "a", "b"]), (1, ["a", "b", "c"])] {
            let servers = ["a", "b", "c"].map(String::from).into();
            let call = Call::new(servers, Instant::now(), Idempotent::Read);
            let call = call.with_route(route.clone()).primary_first(shard);
            assert_eq!(call.servers, order);
        }
    }
}
