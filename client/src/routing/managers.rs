//! Discovers the managers' addresses, for a client that was given only nodes or whose known managers were replaced.

use crate::error::AttemptError;
use crate::shared::Shared;
use crate::transport::progress::AttemptLimit;
use crate::transport::status::attempt_error;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status};
use understudy_proto::failure::{Advice, Reason};
use understudy_proto::v1::{self, naming_client::NamingClient};

/// How long to wait for further responses after the first one.
const RESPONSE_WINDOW: Duration = Duration::from_millis(100);

/// Returns the addresses to try for a call to the managers. If none is known yet, queries the seeds (the caller's
/// endpoints) first.
pub(crate) async fn find(shared: &Arc<Shared>, deadline: Instant) -> Vec<String> {
    if shared.managers().is_empty() {
        query_seeds(shared, deadline).await;
    }
    shared.managers_then_seeds()
}

/// Queries the seeds one by one, until one returns the managers' addresses.
async fn query_seeds(shared: &Arc<Shared>, deadline: Instant) {
    for address in shared.seeds() {
        match get_addresses(shared, &address, deadline).await {
            Some(Ok(response)) => return shared.learn_addresses(response.get_ref()),
            // A manager of an earlier version responds this way. As a seed, it gets the call anyway.
            Some(Err(status))
                if attempt_error(&address, &status).reason() == Some(Reason::NamespaceUnknown) =>
            {
                return;
            }
            _ => {}
        }
    }
}

/// Queries all known addresses at once, for use when no known manager responds. The newest revision wins.
///
/// Returns false if every server refuses the query for good, so that no retry can find the managers.
pub(super) async fn rediscover(shared: &Arc<Shared>, deadline: Instant) -> bool {
    let mut until = deadline;
    let mut may_find = false;
    let requests = shared.all_addresses().into_iter();
    let requests =
        requests.map(|address| async move { get_addresses(shared, &address, deadline).await });
    let mut responses: FuturesUnordered<_> = requests.collect();
    while let Ok(Some(response)) = timeout_at(until, responses.next()).await {
        may_find |= !matches!(&response, Some(Err(status)) if is_final(status));
        if let Some(Ok(response)) = response {
            shared.learn_addresses(response.get_ref());
            until = until.min(Instant::now() + RESPONSE_WINDOW);
        }
    }
    may_find
}

fn is_final(status: &Status) -> bool {
    let reason = attempt_error("", status).reason();
    reason.is_some_and(|reason| reason.advice() == Advice::Stop)
}

/// Makes one attempt to get the addresses. Returns `None` if the server did not respond.
async fn get_addresses(
    shared: &Shared,
    address: &str,
    deadline: Instant,
) -> Option<Result<Response<v1::RouteResponse>, Status>> {
    let (channel, transfer) = shared.servers.at(address).ok()?.channel().tracked();
    let limit = AttemptLimit::new(Instant::now(), shared.settings.attempt_timeout, deadline);
    let mut naming = NamingClient::new(channel);
    // Without a namespace, the response has only the addresses.
    let response = naming.route(v1::RouteRequest::default());
    let response = transfer.run(limit, response).await;
    let error = match &response {
        Some(Ok(_)) => return response,
        Some(Err(status)) => attempt_error(address, status),
        None => AttemptError::Lost(transfer.why_timed_out(limit)),
    };
    shared.on_attempt_failed(address, limit.began(), &error);
    response
}
