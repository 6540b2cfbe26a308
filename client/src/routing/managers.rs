//! Finds the managers: for a client that was given nodes only, and when those that it knows were replaced.

use crate::shared::Shared;
use crate::transport::progress::AttemptLimit;
use crate::transport::status::attempt_error;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status};
use understudy_proto::failure::Reason;
use understudy_proto::v1::{self, naming_client::NamingClient};

/// Between the first answer and the last that counts.
const FURTHER_ANSWERS: Duration = Duration::from_millis(100);

/// Who answers for the tables. Where only nodes were named, they are asked for the managers first.
pub(crate) async fn find(shared: &Arc<Shared>, deadline: Instant) -> Vec<String> {
    if shared.managers().is_empty() {
        ask_seeds(shared, deadline).await;
    }
    shared.managers_then_seeds()
}

/// One after the other. Nobody who knows: nothing is learned.
async fn ask_seeds(shared: &Arc<Shared>, deadline: Instant) {
    for address in shared.seeds() {
        match ask_for_addresses(shared, &address, deadline).await {
            Some(Ok(answer)) => return shared.learn_addresses(answer.get_ref()),
            // Of a manager of an earlier version: it is asked for the rest anyway.
            Some(Err(status))
                if attempt_error(&address, &status).reason() == Some(Reason::NamespaceUnknown) =>
            {
                return;
            }
            _ => {}
        }
    }
}

/// When none of the known managers answers: everyone who was ever named is asked at once, and the newest answer holds.
pub(super) async fn ask_everyone(shared: &Arc<Shared>, deadline: Instant) {
    let mut until = deadline;
    let asking = shared.everyone().into_iter();
    let asking =
        asking.map(|address| async move { ask_for_addresses(shared, &address, deadline).await });
    let mut answers: FuturesUnordered<_> = asking.collect();
    while let Ok(Some(answer)) = timeout_at(until, answers.next()).await {
        if let Some(Ok(answer)) = answer {
            shared.learn_addresses(answer.get_ref());
            until = until.min(Instant::now() + FURTHER_ANSWERS);
        }
    }
}

/// One attempt. `None`: the server did not respond.
async fn ask_for_addresses(
    shared: &Shared,
    address: &str,
    deadline: Instant,
) -> Option<Result<Response<v1::RouteResponse>, Status>> {
    let (channel, transfer) = shared.servers.at(address).ok()?.channel().tracked();
    let limit = AttemptLimit::new(Instant::now(), shared.settings.attempt_timeout, deadline);
    let mut naming = NamingClient::new(channel);
    // Without a namespace, the response has only the addresses.
    let response = naming.route(v1::RouteRequest::default());
    transfer.run(limit, response).await
}
